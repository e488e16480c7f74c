//! Users, groups and capabilities of processes.

use alloc::vec::Vec;

use linux_raw_sys::general::{CAP_LAST_CAP, S_ISGID, S_ISUID, S_IXGRP};

use crate::errno::{Answer, EPERM};
use crate::fs::Attributes;
use crate::process;

/// All capabilities.
const ALL: u64 = (2 << CAP_LAST_CAP) - 1;

/// Whether the running process has a capability (`CAP_…`).
pub fn may(capability: u32) -> bool {
    process::current().credentials.borrow().may(capability)
}

/// Users, groups and capabilities of a process.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub real_user: u32,
    pub user: u32,
    pub saved_user: u32,
    pub real_group: u32,
    pub group: u32,
    pub saved_group: u32,
    pub groups: Vec<u32>,
    pub capabilities: Capabilities,
    /// Whether set-user-ID and set-group-ID bits are ignored from now on (`PR_SET_NO_NEW_PRIVS`).
    pub no_new_privileges: bool,
}

/// Sets of capabilities (`capabilities(7)`), one bit for each.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    /// Those in effect.
    pub effective: u64,
    /// Those that the process may make effective.
    pub permitted: u64,
    /// Stored without effect: files have no capabilities here.
    pub inheritable: u64,
    /// Whether the permitted capabilities stay when the process stops being root (`PR_SET_KEEPCAPS`).
    pub kept: bool,
}

impl Default for Capabilities {
    /// The capabilities of root.
    fn default() -> Self {
        Capabilities { effective: ALL, permitted: ALL, inheritable: 0, kept: false }
    }
}

impl Credentials {
    /// Whether the process is in a group.
    pub fn is_in(&self, group: u32) -> bool {
        self.group == group || self.groups.contains(&group)
    }

    /// Whether the process has a capability (`CAP_…`).
    pub fn may(&self, capability: u32) -> bool {
        self.capabilities.effective & (1 << capability) != 0
    }

    /// The users: real, effective, saved.
    pub fn users(&self) -> [u32; 3] {
        [self.real_user, self.user, self.saved_user]
    }

    /// Adjusts the capabilities after a change of users from `before`. A process that stops being root loses them.
    pub fn users_changed(&mut self, before: [u32; 3]) {
        let now = self.users();
        let sets = &mut self.capabilities;
        if before.contains(&0) && !now.contains(&0) && !sets.kept {
            (sets.permitted, sets.effective) = (0, 0);
        }
        match (before[1], now[1]) {
            (0, 1..) => sets.effective = 0,
            (1.., 0) => sets.effective = sets.permitted,
            _ => {}
        }
    }

    /// `capset`
    pub fn set_capabilities(&mut self, effective: u64, permitted: u64, inheritable: u64) -> Answer<()> {
        let sets = &mut self.capabilities;
        if permitted & !sets.permitted != 0 || effective & !permitted != 0 {
            return Err(EPERM);
        }
        (sets.effective, sets.permitted, sets.inheritable) = (effective & ALL, permitted & ALL, inheritable & ALL);
        Ok(())
    }

    /// Applies the set-user-ID and set-group-ID bits of a program that starts.
    pub fn execute(&mut self, file: &Attributes) {
        let may_lend = !self.no_new_privileges;
        if may_lend && file.mode & S_ISUID != 0 {
            self.user = file.user;
        }
        if may_lend && file.mode & S_ISGID != 0 && file.mode & S_IXGRP != 0 {
            self.group = file.group;
        }
        (self.saved_user, self.saved_group) = (self.user, self.group);
        let permitted = if self.user == 0 || self.real_user == 0 { ALL } else { 0 };
        let effective = if self.user == 0 { ALL } else { 0 };
        self.capabilities = Capabilities { effective, permitted, kept: false, ..self.capabilities };
    }

    /// Whether the program runs as another user or group than its caller. It then must not trust its environment.
    pub fn is_set_id(&self) -> bool {
        self.user != self.real_user || self.group != self.real_group
    }
}
