//! Limits where the threads of a VM's process may create and change files, with Landlock (Linux 5.13 and later). The
//! limit also holds for root. Files that are open already are not affected.

use std::path::PathBuf;
use std::sync::OnceLock;

use landlock::{
    ABI, AccessFs, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr, make_bitflags, path_beneath_rules,
};

use super::ConfinementError;

/// A VM opens these again: for each new machine, and when its TAP device was deleted and made anew.
const DEVICES: [&str; 2] = ["/dev/kvm", "/dev/net/tun"];

static RULES: OnceLock<RulesetCreated> = OnceLock::new();

/// Threads that are confined from now on may create and change files only at and below these paths. One that does not
/// exist is left out. Only the first call has an effect, and none on a kernel without Landlock.
pub fn allow_writes_only_in(paths: &[PathBuf]) -> Result<(), ConfinementError> {
    // No symbolic links and no device files: they could lead a process with more rights elsewhere.
    let ordinary = make_bitflags!(AccessFs::{WriteFile | Truncate | MakeReg | MakeDir | RemoveFile | RemoveDir});
    let rules = Ruleset::default()
        .handle_access(AccessFs::from_write(ABI::V3))?
        .create()?
        .add_rules(path_beneath_rules(paths, ordinary))?
        .add_rules(path_beneath_rules(DEVICES, AccessFs::WriteFile))?;
    let _ = RULES.set(rules);
    Ok(())
}

/// Applies the limit, if there is one, to the calling thread and to those that it starts from now on.
pub(super) fn restrict_thread() -> Result<(), ConfinementError> {
    if let Some(rules) = RULES.get() {
        rules.try_clone().map_err(ConfinementError::FileRules)?.restrict_self()?;
    }
    Ok(())
}
