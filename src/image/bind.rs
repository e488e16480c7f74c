//! Adds files of this host to an image, where Docker would mount them. They are copies, because a replay must find the
//! same bytes.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::tree::{Kind, Node, Tree};

/// Directories on which the guest's kernel mounts its own file systems.
const KERNELS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Puts the file or directory `from` at `to`, in place of what is there.
pub fn add(tree: &mut Tree, from: &Path, to: &Path) -> anyhow::Result<()> {
    let from = fs::canonicalize(from).with_context(|| format!("cannot read {}", from.display()))?;
    ensure!(
        from.is_file() || from.is_dir(),
        "{} is a socket, a device or a pipe: a guest gets only copies of files",
        from.display()
    );
    ensure!(
        from != Path::new("/") && !KERNELS.iter().any(|unreal| from.starts_with(unreal)),
        "{} shows this host's kernel, which a guest cannot see",
        from.display()
    );
    ensure!(
        to.file_name().is_some() && !KERNELS.iter().any(|own| to.starts_with(own)),
        "the guest's {} cannot be replaced",
        to.display()
    );
    let to = behind_links(tree, to, from.is_dir());
    if let Some(there) = tree.find(&to).map(|id| &tree.node(id).kind).filter(|kind| !matches!(kind, Kind::Link(_))) {
        let what = |is_directory| if is_directory { "a directory" } else { "a file" };
        let (ours, theirs) = (what(from.is_dir()), what(matches!(there, Kind::Directory(_))));
        ensure!(ours == theirs, "{} is {ours}, but {} is {theirs} in the image", from.display(), to.display());
    }
    tree.remove(&to);
    tree.insert_host(&to, &from).with_context(|| format!("cannot read {}", from.display()))
}

/// Puts an empty directory where [`add`] would put its files, so that two trees are equal there.
pub fn blank_out(tree: &mut Tree, place: &Path) {
    let is_directory = tree.resolve(place).is_some_and(|id| matches!(tree.node(id).kind, Kind::Directory(_)));
    let place = behind_links(tree, place, is_directory);
    tree.remove(&place);
    tree.insert(&place, Node::directory());
}

/// The path without links at which [`add`] has put files for this `place`. `None`: the tree has nothing there.
pub fn real_place(tree: &Tree, place: &Path) -> Option<PathBuf> {
    let path_of = |directory| tree.walk().find(|(_, id)| *id == directory).map(|(path, _)| path);
    match tree.resolve(place)? {
        id if matches!(tree.node(id).kind, Kind::Directory(_)) => path_of(id),
        _ => Some(path_of(tree.resolve(place.parent()?)?)?.join(place.file_name()?)),
    }
}

/// A mount covers the directory to which a link leads, such as `/var/run`. A link to a file is replaced instead, so that
/// `/etc/localtime` does not change a time zone's own file.
fn behind_links(tree: &Tree, path: &Path, is_directory: bool) -> PathBuf {
    let target = tree.resolve(path).filter(|&target| is_directory && Some(target) != tree.find(path));
    let found = target.and_then(|target| tree.walk().skip(1).find(|(_, id)| *id == target));
    found.map_or(path.into(), |(path, _)| path)
}
