//! Knows which digest the file of a root image must have. A machine computes the digest anyway, so the check is free.
//!
//! In a directory of [`Roots`](crate::roots::Roots), that is the file's name. In the [cache], where the
//! name stands for the image's sources, it is an extended attribute. Any other file is the user's, who may change it.

use std::path::{Path, PathBuf};

pub use super::digest::{digest_of, tune_for_command};
pub use super::file::damaged;
use super::{cache, digest};

/// By this variable, an agent tells its processes its own directory of `Roots`.
pub const ROOTS_VARIABLE: &str = "LOCKSTEP_AGENT_IMAGES";
/// Those below the cache.
const CACHED_ROOTS: [&str; 2] = ["pulled/roots", "fetched"];

/// The digest that this file had when it was made. `None`: that is not known.
pub fn expected_digest(path: &Path) -> Option<u128> {
    let name = path.file_name()?.to_str()?.strip_suffix(".img").filter(|name| name.len() == 32)?;
    let (name, path) = (u128::from_str_radix(name, 16).ok()?, path.canonicalize().ok()?);
    let has_it = |directory: &Path| directory.canonicalize().ok().as_deref() == path.parent();
    let cache = cache::directory();
    if cache.as_deref().is_some_and(has_it) {
        return digest::recorded(&path).ok();
    }
    let cached = cache.iter().flat_map(|cache| CACHED_ROOTS.map(|roots| cache.join(roots)));
    cached.chain(std::env::var_os(ROOTS_VARIABLE).map(PathBuf::from)).any(|roots| has_it(&roots)).then_some(name)
}
