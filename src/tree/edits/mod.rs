//! Carries the user's edits of the host's files into a running guest.
//!
//! Events only say when to look. What is sent follows from a comparison of two scans, or of a scan with the guest. So
//! neither a lost event nor a lost connection loses an edit.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `scan`, `patterns` | list the host's files |
//! | `events` | waits for edits, and knows which files are being written |
//! | `guest` | the client of the guest's kernel |
//! | `mirror` | files of which the host has the true version |
//! | `folder`, `databases` | a folder that the services write to as well |
//! | `feed`, `round` | follow several of these, and report |

mod databases;
mod events;
mod feed;
mod folder;
mod guest;
mod mirror;
mod patterns;
mod round;
mod scan;

pub use lockstep_abi::edit::Rule;

pub use self::feed::Feed;
pub use self::folder::{FirstCopy, Folder, Verdict};
pub use self::guest::{Guest, OldKernel};
pub use self::mirror::{Destination, Mirror};
pub use self::patterns::Patterns;
pub use self::round::{Reaction, Round};
pub use self::scan::Source;

/// "a", "a, b", or "a, b, c and 4 more".
pub fn some_of(names: &[String]) -> String {
    const SHOWN: usize = 3;
    match names.len() {
        0..=SHOWN => names.join(", "),
        count => format!("{} and {} more", names[..SHOWN].join(", "), count - SHOWN),
    }
}
