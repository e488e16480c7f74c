//! Tells a new container image from new files of the host, and configuration from code. A root image has them all.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use lockstep_cluster::state::View;
use lockstep_image::tree::{Kind, Tree};
use lockstep_operations::roots::{files_of, first_difference};
use lockstep_spec::VmSpec;
use lockstep_spec::root_files::ProgramRoot;

use crate::snapshots::Cause;

/// Whatever is mounted in or at a directory with such a name is configuration.
const CONFIGURATION_DIRECTORIES: [&str; 3] = ["etc", "conf", "config"];

/// What is new in the root image of `new`. All is if there is no `old` one, or if they cannot be compared.
pub(super) async fn between(view: &View, old: Option<&VmSpec>, new: &VmSpec) -> Option<Cause> {
    match old {
        Some(old) if old.has_same_image(new) => None,
        Some(old) => Some(compare(view, old, new).await.unwrap_or(Cause::Image)),
        None => Some(Cause::Image),
    }
}

async fn compare(view: &View, old: &VmSpec, new: &VmSpec) -> anyhow::Result<Cause> {
    let (old_roots, new_roots) = (ProgramRoot::all(old)?, ProgramRoot::all(new)?);
    if old.origin() != new.origin()
        || old_roots.iter().map(|it| &it.service).ne(new_roots.iter().map(|it| &it.service))
        || old_roots.iter().chain(&new_roots).all(|it| it.mounts.host.is_empty())
    {
        return Ok(Cause::Image);
    }
    let (old_files, new_files) = (files_of(view, old).await?, files_of(view, new).await?);
    let mut cause = Cause::Configuration;
    for (old_root, new_root) in old_roots.iter().zip(&new_roots) {
        let files = [old_root.files(&old_files)?, new_root.files(&new_files)?];
        cause = cause.max(in_program([old_root, new_root], files, new.origin().is_some())?.unwrap_or(cause));
    }
    Ok(cause)
}

/// Moves what is at `place` into a tree of its own.
fn take_out(files: &mut Tree, place: &Path) -> Tree {
    let mut taken = Tree::default();
    if let Some(id) = files.resolve(place) {
        taken.graft(Path::new("/taken"), files, id);
    }
    // The place may be a link to a directory.
    files.clear(place);
    files.remove(place);
    taken
}

/// Whether there is a directory or an executable file at `place`.
fn may_be_code(files: &Tree, place: &Path) -> bool {
    let node = files.resolve(place).map(|id| files.node(id));
    node.is_some_and(|node| matches!(node.kind, Kind::Directory(_)) || node.permissions & 0o111 != 0)
}

/// How two versions of one program's files differ. Unless it is known that they `share_their_image`, all are read.
pub fn in_program(
    roots: [&ProgramRoot; 2],
    mut files: [Tree; 2],
    share_their_image: bool,
) -> io::Result<Option<Cause>> {
    let mounts =
        roots.into_iter().flat_map(|root| root.mounts.host.iter().map(move |it| (root.place_of(it), (root, it))));
    let mut cause = None;
    // What is mounted in a directory comes before that directory.
    for (place, (root, mount)) in BTreeMap::from_iter(mounts).into_iter().rev() {
        let is_configuration = root.mounts.is_seed(mount)
            || mount.target.split('/').any(|name| CONFIGURATION_DIRECTORIES.contains(&name))
            || !files.iter().any(|it| may_be_code(it, &place));
        let [old, new] = files.each_mut().map(|it| take_out(it, &place));
        if first_difference(&old, &new)?.is_some() {
            cause = cause.max(Some(if is_configuration { Cause::Configuration } else { Cause::Code }));
        }
    }
    let has_new_image = !share_their_image && first_difference(&files[0], &files[1])?.is_some();
    Ok(if has_new_image { Some(Cause::Image) } else { cause })
}

#[cfg(test)]
mod tests {
    use lockstep_image::tree::Node;
    use lockstep_spec::mounts::Mounts;

    use super::*;

    #[test]
    fn configuration_is_told_from_code_and_both_from_the_image() {
        let targets = ["/app", "/app/settings", "/data/ini", "/entry", "/etc/site", "/srv/config", "/data"];
        let mounts = targets.iter().map(|target| format!("/host:{target}:ro")).chain(["v:/data".into()]);
        let mounts = Mounts::of(&Vec::from_iter(mounts)).unwrap();
        let root = ProgramRoot { service: None, directory: "/".into(), mounts, covered: vec!["/data".into()] };
        let expected = [
            ("/app/settings", Cause::Configuration),
            ("/.lockstep/mounts/data/ini", Cause::Configuration),
            ("/etc/site/one", Cause::Configuration),
            ("/srv/config/one", Cause::Configuration),
            ("/data/seed", Cause::Configuration),
            ("/app/main", Cause::Code),
            ("/entry", Cause::Code),
            ("/etc/release", Cause::Image),
        ];
        let cause_of = |changed: &[&str]| {
            let files = [&[][..], changed].map(|changed| {
                let mut tree = Tree::default();
                for (path, _) in expected {
                    let kind = Node::file(vec![changed.contains(&path).into()]).kind;
                    let permissions = if path == "/entry" { 0o755 } else { 0o644 };
                    tree.insert(Path::new(path), Node { kind, permissions, ..Node::directory() });
                }
                tree
            });
            in_program([&root, &root], files, false).unwrap()
        };
        for (path, cause) in expected {
            assert_eq!([cause_of(&[path]), cause_of(&[path, "/app/settings"])], [Some(cause); 2], "{path}");
        }
        assert_eq!(cause_of(&[]), None);
    }
}
