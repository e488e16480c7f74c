//! Checks whether the running process may use a file.

use linux_raw_sys::general::{CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER};

use crate::errno::{Answer, EACCES, EPERM};
use crate::fs::{Attributes, Change, EXECUTE, Node, TYPE, mode};
use crate::process::credentials::{self, Credentials};

/// Checks that the running process may access a file.
pub fn permit(node: &dyn Node, wanted: u32) -> Answer<()> {
    permits(&credentials::current(), &node.attributes(), wanted)
}

/// Checks that a user may access a file.
pub fn permits(who: &Credentials, attributes: &Attributes, wanted: u32) -> Answer<()> {
    if who.may(CAP_DAC_OVERRIDE) {
        // Root may do everything, except run a file that nobody may run.
        let runs = wanted & EXECUTE == 0 || attributes.mode & 0o111 != 0 || attributes.mode & TYPE == mode::DIRECTORY;
        return if runs { Ok(()) } else { Err(EACCES) };
    }
    let bits = if attributes.user == who.fs_user {
        attributes.mode >> 6
    } else if who.is_in(attributes.group) {
        attributes.mode >> 3
    } else {
        attributes.mode
    };
    if bits & wanted == wanted { Ok(()) } else { Err(EACCES) }
}

/// Checks that the running process may change the owner. Root may; others may only change the group of their own files
/// to one of their groups.
pub fn permit_giving(attributes: &Attributes, change: &Change) -> Answer<()> {
    let who = credentials::current();
    let keeps =
        change.user.is_none_or(|user| user == attributes.user) && change.group.is_none_or(|group| who.is_in(group));
    if who.may(CAP_CHOWN) || keeps { Ok(()) } else { Err(EPERM) }
}

/// Checks that the running process owns a file, or is root.
pub fn permit_owner(node: &dyn Node) -> Answer<()> {
    let who = credentials::current();
    if who.may(CAP_FOWNER) || who.fs_user == node.attributes().user { Ok(()) } else { Err(EPERM) }
}
