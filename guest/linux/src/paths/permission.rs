//! Checks whether the running thread may use a file.

use linux_raw_sys::general::{CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_FSETID};

use crate::errno::{Answer, EACCES, EPERM, EROFS};
use crate::fs::{Attributes, Dentry, EXECUTE, Node, READ, TYPE, WRITE, mode};
use crate::process::credentials::{self, Credentials};

/// Checks that the running thread may access a file.
pub fn permit(file: &Dentry, wanted: u32) -> Answer<()> {
    permit_for(&credentials::current(), file, wanted)
}

/// Checks that a user may access a file.
pub fn permit_for(who: &Credentials, file: &Dentry, wanted: u32) -> Answer<()> {
    let attributes = file.node.attributes();
    let is_stored = matches!(attributes.mode & TYPE, mode::REGULAR | mode::DIRECTORY | mode::LINK);
    if wanted & WRITE != 0 && is_stored && file.is_read_only() {
        return Err(EROFS);
    }
    permits(who, &attributes, wanted)
}

/// Checks that a file's owner and mode allow a user to access it.
pub fn permits(who: &Credentials, attributes: &Attributes, wanted: u32) -> Answer<()> {
    let bits = if attributes.user == who.fs_user {
        attributes.mode >> 6
    } else if who.is_in(attributes.group) {
        attributes.mode >> 3
    } else {
        attributes.mode
    };
    let is_directory = attributes.mode & TYPE == mode::DIRECTORY;
    let only_looks = if is_directory { wanted & WRITE == 0 } else { wanted == READ };
    // Not even root may run a file that nobody may run.
    let can_override = is_directory || wanted & EXECUTE == 0 || attributes.mode & 0o111 != 0;
    let allowed = bits & wanted == wanted
        || only_looks && who.may(CAP_DAC_READ_SEARCH)
        || can_override && who.may(CAP_DAC_OVERRIDE);
    if allowed { Ok(()) } else { Err(EACCES) }
}

/// Checks that the running thread owns a file, or is root.
pub fn permit_owner(node: &dyn Node) -> Answer<()> {
    let who = credentials::current();
    if who.may(CAP_FOWNER) || who.fs_user == node.attributes().user { Ok(()) } else { Err(EPERM) }
}

/// Whether the running thread may make a file of this group set-group-ID.
pub fn may_set_group_id(group: u32) -> bool {
    let who = credentials::current();
    who.is_in(group) || who.may(CAP_FSETID)
}
