//! Keeps the files of Compose projects in the cluster, so that no command needs a project's folder.
//!
//! They are stored as two small images, which travel like root images: every agent fetches them, snapshots keep them,
//! and backups contain them. The hosts get both before the [record](crate::projects) names them, and one write of that
//! record replaces a version. So an interrupted command leaves the old version or the new one.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `bundle` | an image with a manifest |
//! | `folder` | which files of a project are stored |
//! | `roots` | finds a service's files in the root images that the cluster has |
//! | `images` | which container image each service has, and how to get that back from a root image |
//! | `stored` | lets this computer read a project from the cluster's files, and writes them into a new folder |
//! | `difference` | what a folder would change, and whether it is behind |
//! | `update` | replaces the cluster's files by those of a folder |

mod bundle;
mod difference;
mod folder;
mod images;
mod roots;
mod stored;
#[cfg(test)]
mod tests;
mod update;

pub use self::difference::{Change, ChangeKind};
pub use self::images::{ServiceImage, StoredImages};
pub use self::stored::{Checkout, StoredFiles, forget, ignored_variables};
pub use self::update::{Update, is_current, keep_current};
