//! Gives an unpacked file its owner, mode, extended attributes and times.

use std::collections::BTreeSet;
use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use anyhow::ensure;
use lockstep_image::extended::{self, ACCESS_ACL, Extended};
use nix::libc::{S_ISGID, S_ISUID};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::ids::IdMaps;
use crate::node::{Kind, Node};

/// Where a stream comes from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Provenance {
    /// A directory of the same host. The stream has all attributes, and the copy gets exactly those.
    Host,
    /// A volume. That has no access control lists, so each file keeps those of the one that it replaces.
    Volume,
    /// A volume for an engine with `userns-remap`. The volume has a container's IDs, in which all other users of the
    /// host are `nobody`. Its files get no privilege on the host that a container could not have given them.
    RemappedVolume(IdMaps),
}

/// What a file is to get.
struct Wanted {
    uid: u32,
    gid: u32,
    mode: u32,
    extended: Extended,
}

/// The mode without the group's rights beyond its own entry in this list. With a list, those bits are its mask.
fn without_mask(mode: u32, acl: &[u8]) -> u32 {
    // After a header of four bytes, each entry has a tag and rights of two bytes each, and an ID.
    const GROUP_TAG: [u8; 2] = [4, 0];
    let entry = acl.get(4..).unwrap_or_default().chunks_exact(8).find(|entry| entry[..2] == GROUP_TAG);
    mode & (!0o070 | (entry.map_or(0, |entry| u32::from(entry[2])) << 3))
}

pub(crate) struct Attributes<'a> {
    provenance: &'a Provenance,
    /// The names of the extended attributes that some file has lost.
    lost: BTreeSet<Vec<u8>>,
}

impl<'a> Attributes<'a> {
    pub fn new(provenance: &'a Provenance) -> Self {
        Attributes { provenance, lost: BTreeSet::new() }
    }

    /// Fails if no container of the engine could make such a file.
    pub(crate) fn check_kind(&self, kind: &Kind) -> anyhow::Result<()> {
        let is_device = matches!(kind, Kind::CharacterDevice(..) | Kind::BlockDevice(..));
        let is_remapped = matches!(self.provenance, Provenance::RemappedVolume(_));
        ensure!(!is_device || !is_remapped, "it is a device, which Docker's userns-remap forbids");
        Ok(())
    }

    /// Gives a new directory its owner at once, so that [`set`](Self::set) does not take this process for its former one.
    pub fn claim(&self, path: &Path, node: &Node) -> anyhow::Result<()> {
        let Provenance::RemappedVolume(maps) = self.provenance else { return Ok(()) };
        let (uid, gid) = maps.on_host(node.uid, node.gid)?;
        Ok(lchown(path, Some(uid), Some(gid))?)
    }

    fn warn_of_loss(&mut self, inner: &Path, name: &[u8], why: Errno) {
        if self.lost.insert(name.into()) {
            note!(
                "warning: {inner:?} loses its attribute {:?}, and so may others: {why}",
                String::from_utf8_lossy(name)
            );
        }
    }

    /// Translates what is `wanted` in a container to the host. `former`: the file that is replaced.
    fn remap(
        &mut self,
        wanted: &mut Wanted,
        maps: &IdMaps,
        inner: &Path,
        former: Option<&Metadata>,
    ) -> anyhow::Result<()> {
        let (uid, gid) = maps.on_host(wanted.uid, wanted.gid)?;
        let hidden_uid = former.and_then(|former| maps.users.hidden(wanted.uid, former.uid()));
        let hidden_gid = former.and_then(|former| maps.groups.hidden(wanted.gid, former.gid()));
        (wanted.uid, wanted.gid) = (hidden_uid.unwrap_or(uid), hidden_gid.unwrap_or(gid));
        // A guest has written the program, so it must not run as a user of the host.
        let set_ids = hidden_uid.map_or(0, |_| S_ISUID) | hidden_gid.map_or(0, |_| S_ISGID);
        if wanted.mode & set_ids != 0 && former.is_some_and(Metadata::is_file) {
            note!("warning: {inner:?} loses its set-ID bit, because its owner is outside of Docker's userns-remap");
            wanted.mode &= !set_ids;
        }
        if let Some(capability) = wanted.extended.get_mut(&b"security.capability"[..]) {
            *capability = maps.confine_capability(capability)?;
        }
        for (name, _) in wanted.extended.extract_if(.., |name, _| name.starts_with(b"trusted.")) {
            self.warn_of_loss(inner, &name, Errno::PERM);
        }
        Ok(())
    }

    fn wanted(&mut self, path: &Path, replaced: &Path, inner: &Path, node: &Node) -> anyhow::Result<Wanted> {
        let extended = node.extended.iter().cloned().collect();
        let mut wanted = Wanted { uid: node.uid, gid: node.gid, mode: node.permissions.into(), extended };
        if let Provenance::Host = self.provenance {
            return Ok(wanted);
        }
        let file_type = path.symlink_metadata()?.file_type();
        let former = replaced.symlink_metadata().ok().filter(|former| former.file_type() == file_type);
        wanted.extended.retain(|name, _| extended::is_kept(name));
        // A new file keeps the list that it has inherited from its directory.
        wanted.extended.extend(extended::of_host_if(if former.is_some() { replaced } else { path }, extended::is_acl)?);
        if let Provenance::RemappedVolume(maps) = self.provenance {
            self.remap(&mut wanted, maps, inner, former.as_ref())?;
        }
        Ok(wanted)
    }

    /// Sets those of the file at `path`, which is to take the place of `replaced`. For a directory, both are the same.
    ///
    /// A new owner clears the set-ID bits and the capabilities, so it comes first. The mode sets the mask of an access
    /// control list, so it comes after that.
    pub fn set(&mut self, path: &Path, replaced: &Path, inner: &Path, node: &Node) -> anyhow::Result<()> {
        let Wanted { uid, gid, mut mode, extended } = self.wanted(path, replaced, inner, node)?;
        lchown(path, Some(uid), Some(gid))?;
        let present = extended::of_host_if(path, |name| extended::is_kept(name) || extended::is_acl(name))?;
        for name in present.keys().filter(|name| !extended.contains_key(*name)) {
            rustix::fs::lremovexattr(path, &name[..])?;
        }
        for (name, value) in extended.iter().filter(|(name, value)| present.get(*name) != Some(value)) {
            let Err(error) = rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()) else { continue };
            // A file system without them must not keep the project from leaving.
            ensure!([Errno::NOTSUP, Errno::PERM, Errno::ACCESS, Errno::INVAL].contains(&error), error);
            self.warn_of_loss(inner, name, error);
            if name == ACCESS_ACL {
                mode = without_mask(mode, value);
            }
        }
        if !matches!(node.kind, Kind::Symlink(_)) {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        let time = |ns: i64| Timespec { tv_sec: ns.div_euclid(1_000_000_000), tv_nsec: ns.rem_euclid(1_000_000_000) };
        let times = Timestamps { last_access: time(node.accessed_ns), last_modification: time(node.modified_ns) };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
