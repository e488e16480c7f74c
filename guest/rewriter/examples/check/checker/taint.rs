//! Proves that wrong values do no harm, by following them forwards through the original code until all are overwritten.

use super::file::File;
use iced_x86::{CpuidFeature, FlowControl, InstructionInfoFactory, Mnemonic, OpAccess, Register, RflagsBits};

/// Fails unless the code at `address` overwrites these registers and flags before it or a signal handler can read them.
/// The proof may use only the code in `page`, because another page can change while the patch stays.
pub fn prove_dead(
    file: &File,
    factory: &mut InstructionInfoFactory,
    (mut address, page): (u64, u64),
    mut registers: Vec<Register>,
    mut flags: u32,
) -> Result<(), String> {
    use CpuidFeature::{CET_IBT, INTEL186, INTEL386, INTEL8086, MULTIBYTENOP, X64};
    use Mnemonic::*;
    while !registers.is_empty() || flags != 0 {
        let one = file.instruction(address);
        let (info, mnemonic) = (factory.info(&one), one.mnemonic());
        let is_basic = matches!(one.cpuid_features(), [INTEL8086 | INTEL186 | INTEL386 | X64 | MULTIBYTENOP | CET_IBT]);
        let may_fault = !is_basic
            || one.is_privileged()
            || matches!(mnemonic, Div | Idiv | Wait)
            || !info.used_memory().is_empty()
            || info.used_registers().iter().any(|used| !used.register().is_gpr());
        let leaves = one.flow_control() != FlowControl::Next || [address >> 12, (one.next_ip() - 1) >> 12] != [page; 2];
        let mut tainted =
            info.used_registers().iter().filter(|used| registers.contains(&used.register().full_register()));
        let reads = one.rflags_read() & flags != 0 || tainted.any(|used| used.access() != OpAccess::Write);
        if may_fault || leaves || reads {
            let names = registers.iter().map(|register| format!("{register:?}"));
            let names: Vec<String> = names.chain((flags != 0).then(|| "flags".into())).collect();
            return Err(format!("{mnemonic:?} at {address:#x} gets wrong {}", names.join(", ")));
        }
        if !matches!(mnemonic, Bsf | Bsr) {
            let whole =
                info.used_registers().iter().map(|used| used.register()).filter(|register| register.size() >= 4);
            whole.for_each(|written| registers.retain(|&register| register != written.full_register()));
        }
        // A processor may keep a flag that is undefined, but all clear AF after logic. A shift by 0 keeps all flags.
        let written = one.rflags_written() | one.rflags_cleared() | one.rflags_set();
        flags &= !match mnemonic {
            And | Or | Xor | Test => written | RflagsBits::AF,
            Shl | Sal | Shr | Sar | Rol | Ror | Rcl | Rcr | Shld | Shrd => 0,
            _ => written,
        };
        address = one.next_ip();
    }
    Ok(())
}
