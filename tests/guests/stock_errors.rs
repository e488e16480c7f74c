//! Tests that a stock machine's errors say what is wrong. This needs no hardware virtualisation.

use lockstep_machine::any::{AnyBlank, AnyMachine};
use lockstep_machine::machine::Tracking;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::vcpu::host_cpuid;
use lockstep_machine::stock::template;
use support::recording::machine::boot_image;

#[test]
fn a_boot_of_a_later_release_is_called_so() {
    let boot = Boot { cpuid: template(&host_cpuid().unwrap(), Cpu::BASELINE), ..boot_image(vec![0xff; 64], "") };
    for error in [AnyMachine::new(&boot, Tracking::Off).err(), AnyBlank::new(&boot, Tracking::Off).err()] {
        assert_eq!(error.unwrap().to_string(), "the guest's boot is not valid, or of a later release");
    }
}
