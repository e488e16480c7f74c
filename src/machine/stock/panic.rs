//! Tells a panic of the guest's kernel from a reboot, without a driver in the guest.
//!
//! Linux hangs after a panic, unless it is told to reboot. It can also be told to make only that reboot a warm one, which
//! it announces to the BIOS by a flag in memory (`Documentation/admin-guide/kernel-parameters.txt`).

use vm_memory::{Bytes, GuestAddress};

use crate::machine::memory::Memory;

/// The kernel ignores the quotes. They hide `panic=` from Debian's initrd, which would reboot instead of giving a shell
/// when it finds no root. Before 5.2, Linux takes `panic_warm` for `pci`, which `acpi` undoes.
const ARGUMENTS: &str = r#""panic=-1" reboot=panic_warm,acpi"#;
/// The BIOS's reset flag, and its value for a warm reboot.
const WARM: (u64, u16) = (0x472, 0x1234);
/// The status of a guest whose kernel has panicked, as with lockstep's own.
pub(super) const STATUS: u8 = 101;

/// The arguments by which a panic ends the machine. `None`: the user's own arguments say what follows a panic, or make
/// every reboot warm.
pub fn arguments<'a>(mut given: impl Iterator<Item = &'a str>) -> Option<&'static str> {
    let is_in_the_way = |word: &str| match word.split_once('=') {
        Some(("panic" | "sysctl.kernel.panic", _)) => true,
        Some(("reboot", ways)) => ways.split(',').any(|way| way.starts_with('w') || way.starts_with("panic_")),
        _ => false,
    };
    (!given.any(is_in_the_way)).then_some(ARGUMENTS)
}

/// Whether a guest that asks for a reset does so after a panic.
pub(super) fn has_happened(command_line: &str, memory: &Memory) -> bool {
    command_line.contains(ARGUMENTS) && memory.read_obj(GuestAddress(WARM.0)).is_ok_and(|flag: u16| flag == WARM.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_s_own_answer_to_a_panic_stands() {
        for (line, ends) in [
            ("root=/dev/vda reboot=k panic_on_warn=1 oops=panic", true),
            ("panic=10", false),
            ("sysctl.kernel.panic=0", false),
            ("reboot=k,warm", false),
            ("reboot=panic_cold", false),
        ] {
            assert_eq!(arguments(line.split(' ')).is_some(), ends, "{line}");
        }
    }
}
