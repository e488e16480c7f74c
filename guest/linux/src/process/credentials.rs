//! Users, groups and capabilities (`credentials(7)`, `capabilities(7)`). As on Linux, each thread has its own; the C
//! library keeps those of a process alike.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_FSETID, CAP_LAST_CAP, CAP_LINUX_IMMUTABLE,
    CAP_MAC_OVERRIDE, CAP_MKNOD, CAP_SETPCAP, S_ISGID, S_ISUID, S_IXGRP,
};

use crate::errno::{Answer, EPERM};
use crate::fs::Attributes;
use crate::process::filter::Confinement;
use crate::process::thread;

/// All capabilities.
const ALL: u64 = (2 << CAP_LAST_CAP) - 1;

/// The capabilities that follow the file-system user.
const FOR_FILES: u64 = 1 << CAP_CHOWN
    | 1 << CAP_DAC_OVERRIDE
    | 1 << CAP_DAC_READ_SEARCH
    | 1 << CAP_FOWNER
    | 1 << CAP_FSETID
    | 1 << CAP_LINUX_IMMUTABLE
    | 1 << CAP_MAC_OVERRIDE
    | 1 << CAP_MKNOD;

/// `SECBIT_…`. The next higher bit locks each.
pub mod secure {
    /// Root gains no capabilities by running a program.
    pub const NO_ROOT: u32 = 1;
    /// A change of user leaves the capabilities alone.
    pub const NO_SETUID_FIXUP: u32 = 1 << 2;
    /// The permitted capabilities stay when the thread stops being root.
    pub const KEEP_CAPS: u32 = 1 << 4;
    /// No ambient capability can be added.
    pub const NO_AMBIENT_RAISE: u32 = 1 << 6;
}

/// The credentials of the running thread.
pub fn current() -> Rc<Credentials> {
    thread::current().credentials.borrow().clone()
}

/// Whether the running thread has a capability (`CAP_…`).
pub fn may(capability: u32) -> bool {
    thread::current().credentials.borrow().may(capability)
}

/// Fails with EPERM unless the running thread has a capability.
pub fn require(capability: u32) -> Answer<()> {
    if may(capability) { Ok(()) } else { Err(EPERM) }
}

/// Changes the running thread's credentials, unless `change` fails.
pub fn change<T>(change: impl FnOnce(&mut Credentials) -> Answer<T>) -> Answer<T> {
    let mut new = Credentials::clone(&current());
    let answer = change(&mut new)?;
    replace(new);
    Ok(answer)
}

/// Gives the running thread other credentials.
pub fn replace(new: Credentials) {
    let (thread, new) = (thread::current(), Rc::new(new));
    let old = thread.credentials.replace(new.clone());
    let acting = |who: &Credentials| [who.user, who.group, who.fs_user, who.fs_group];
    if acting(&old) != acting(&new) || new.capabilities.permitted & !old.capabilities.permitted != 0 {
        thread.process.dumpable.set(false);
        thread.process.orphaned_signal.set(0);
    }
    if thread.process.threads.borrow().first().is_some_and(|first| Rc::ptr_eq(first, &thread)) {
        thread.process.credentials.replace(new);
    }
}

/// The capabilities that a program's file gives (`setcap`).
#[derive(Clone, Copy, Default)]
pub struct FileCapabilities {
    permitted: u64,
    inheritable: u64,
    are_effective: bool,
}

impl FileCapabilities {
    /// The extended attribute that has them.
    pub const NAME: &[u8] = b"security.capability";

    /// Reads `struct vfs_cap_data`, of revision 2, or of revision 3 for the root of this machine.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let word = |index: usize| Some(u64::from(u32::from_le_bytes(*value.as_chunks().0.get(index)?)));
        let is_valid = matches!((word(0)? >> 24, value.len(), word(5)), (2, 20, _) | (3, 24, Some(0)));
        let [permitted, inheritable] = [word(1)? | word(3)? << 32, word(2)? | word(4)? << 32];
        is_valid.then_some(FileCapabilities { permitted, inheritable, are_effective: word(0)? & 1 != 0 })
    }
}

/// Applies the set-user-ID and set-group-ID bits and the capabilities of the program that the running thread starts.
pub fn execute(file: &Attributes, capabilities: Option<FileCapabilities>) {
    let mut new = Credentials::clone(&current());
    new.execute(file, capabilities);
    let dumpable = !new.is_set_id();
    replace(new);
    thread::current().process.dumpable.set(dumpable);
}

/// Users, groups and capabilities of a thread. The default is root.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub real_user: u32,
    /// The effective user.
    pub user: u32,
    pub saved_user: u32,
    /// The user who accesses and owns files.
    pub fs_user: u32,
    pub real_group: u32,
    /// The effective group.
    pub group: u32,
    pub saved_group: u32,
    /// The group that accesses and owns files.
    pub fs_group: u32,
    /// Supplementary groups, sorted.
    pub groups: Rc<[u32]>,
    pub capabilities: Capabilities,
    /// Bits of [`secure`].
    pub secure_bits: u32,
    /// Whether no program can give it more rights (`PR_SET_NO_NEW_PRIVS`).
    pub no_new_privileges: bool,
    /// Its filters of system calls.
    pub confinement: Confinement,
}

/// Sets of capabilities, one bit for each.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    /// Those in effect.
    pub effective: u64,
    /// Those that the thread may make effective.
    pub permitted: u64,
    /// Those that may become ambient.
    pub inheritable: u64,
    /// Those that root gains by running a program.
    pub bounding: u64,
    /// Those that stay when another user runs a program.
    pub ambient: u64,
}

impl Default for Capabilities {
    /// The capabilities of root.
    fn default() -> Self {
        Capabilities { effective: ALL, permitted: ALL, inheritable: 0, bounding: ALL, ambient: 0 }
    }
}

impl Credentials {
    /// The credentials of a user who has logged in.
    pub fn of(user: u32, group: u32, groups: &mut [u32]) -> Self {
        groups.sort_unstable();
        let mut who = Credentials { groups: Rc::from(&*groups), ..Credentials::default() };
        who.set_groups([group; 3]);
        who.set_users([user; 3]);
        who
    }

    /// Whether the thread is in a group, as far as files are concerned.
    pub fn is_in(&self, group: u32) -> bool {
        self.fs_group == group || self.groups.binary_search(&group).is_ok()
    }

    /// Whether the thread has a capability (`CAP_…`).
    pub fn may(&self, capability: u32) -> bool {
        self.capabilities.effective & (1 << capability) != 0
    }

    /// The users: real, effective, saved.
    pub fn users(&self) -> [u32; 3] {
        [self.real_user, self.user, self.saved_user]
    }

    /// The groups: real, effective, saved.
    pub fn primary_groups(&self) -> [u32; 3] {
        [self.real_group, self.group, self.saved_group]
    }

    /// Whether all users and groups of `other` are this thread's real ones. It may then inspect `other`.
    pub fn is_same_as(&self, other: &Credentials) -> bool {
        other.users() == [self.real_user; 3] && other.primary_groups() == [self.real_group; 3]
    }

    /// The credentials with which `access` checks: those of the real user and group.
    pub fn as_real(&self) -> Self {
        let mut who = Credentials { fs_user: self.real_user, fs_group: self.real_group, ..self.clone() };
        if self.secure_bits & secure::NO_SETUID_FIXUP == 0 {
            who.capabilities.effective = if self.real_user == 0 { self.capabilities.permitted } else { 0 };
        }
        who
    }

    /// Sets the real, effective and saved user. A thread that stops being root loses its capabilities.
    pub fn set_users(&mut self, new: [u32; 3]) {
        let old = self.users();
        [self.real_user, self.user, self.saved_user] = new;
        self.fs_user = self.user;
        if self.secure_bits & secure::NO_SETUID_FIXUP != 0 {
            return;
        }
        let sets = &mut self.capabilities;
        if old.contains(&0) && !new.contains(&0) {
            sets.ambient = 0;
            if self.secure_bits & secure::KEEP_CAPS == 0 {
                (sets.permitted, sets.effective) = (0, 0);
            }
        }
        match (old[1], new[1]) {
            (0, 1..) => sets.effective = 0,
            (1.., 0) => sets.effective = sets.permitted,
            _ => {}
        }
    }

    /// Sets the real, effective and saved group.
    pub fn set_groups(&mut self, new: [u32; 3]) {
        [self.real_group, self.group, self.saved_group] = new;
        self.fs_group = self.group;
    }

    /// Sets the file-system user.
    pub fn set_fs_user(&mut self, new: u32) {
        let sets = &mut self.capabilities;
        match (core::mem::replace(&mut self.fs_user, new), new) {
            _ if self.secure_bits & secure::NO_SETUID_FIXUP != 0 => {}
            (0, 1..) => sets.effective &= !FOR_FILES,
            (1.., 0) => sets.effective |= sets.permitted & FOR_FILES,
            _ => {}
        }
    }

    /// `capset`
    pub fn set_capabilities(&mut self, sets: [u64; 3]) -> Answer<()> {
        let [effective, permitted, inheritable] = sets.map(|set| set & ALL);
        let old = self.capabilities;
        let may_inherit = old.inheritable | old.bounding & if self.may(CAP_SETPCAP) { ALL } else { old.permitted };
        if inheritable & !may_inherit != 0 || permitted & !old.permitted != 0 || effective & !permitted != 0 {
            return Err(EPERM);
        }
        let ambient = old.ambient & permitted & inheritable;
        self.capabilities = Capabilities { effective, permitted, inheritable, ambient, ..old };
        Ok(())
    }

    fn execute(&mut self, file: &Attributes, of_file: Option<FileCapabilities>) {
        if !self.no_new_privileges && file.mode & S_ISUID != 0 {
            self.user = file.user;
        }
        if !self.no_new_privileges && file.mode & S_ISGID != 0 && file.mode & S_IXGRP != 0 {
            self.group = file.group;
        }
        (self.saved_user, self.fs_user) = (self.user, self.user);
        (self.saved_group, self.fs_group) = (self.group, self.group);
        let old = self.capabilities;
        let ambient = if self.is_set_id() || of_file.is_some() { 0 } else { old.ambient };
        let of_file = of_file.unwrap_or_default();
        let is_root = self.secure_bits & secure::NO_ROOT == 0 && (self.user == 0 || self.real_user == 0);
        let given = old.bounding & of_file.permitted | old.inheritable & of_file.inheritable;
        let gained = if is_root { old.bounding | old.inheritable } else { given };
        let permitted = ambient | if self.no_new_privileges { gained & old.permitted } else { gained };
        let effective = if self.user == 0 || of_file.are_effective { permitted } else { ambient };
        self.capabilities = Capabilities { effective, permitted, ambient, ..old };
        self.secure_bits &= !secure::KEEP_CAPS;
    }

    /// Whether the program runs as another user or group than its caller. It then must not trust its environment.
    pub fn is_set_id(&self) -> bool {
        self.user != self.real_user || self.group != self.real_group
    }
}
