//! Takes scheduled snapshots, copies them into restic repositories, and gets them back.
//!
//! restic reads a snapshot through FUSE, so it deduplicates file by file, and restores files without lockstep. In a tar
//! stream or an image, each changed file would cost a chunk of about a megabyte.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `messages` | what restic's statuses and messages mean |
//! | `restic` | runs restic |
//! | `locks` | holds restic's locks, and removes dead ones |
//! | `access` | creates a repository, and tries its credentials |
//! | `check` | looks for damage in a repository |
//! | `layout` | what a backup has, and when it is complete |
//! | `lineage` | which cluster's backups continue which |
//! | `retention` | which backups expire |
//! | `pins` | keeps a snapshot from expiring while it is read |
//! | `mount` | shows file systems and images through FUSE |
//! | `upload` | copies a snapshot into a repository |
//! | `worker` | one run of a schedule |
//! | `library` | lists, finds, requests and deletes snapshots, and reads single files |
//! | `restore` | brings a project or a VM back from a repository |

mod access;
mod check;
mod layout;
mod library;
mod lineage;
mod locks;
mod messages;
mod mount;
mod pins;
mod restic;
mod restore;
mod retention;
#[cfg(test)]
mod tests;
mod upload;
mod worker;

pub use self::library::{Library, Listed, Sources};
pub use self::restore::Restore;
pub use self::worker::serve;
