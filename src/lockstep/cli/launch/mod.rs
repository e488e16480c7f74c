//! Runs a VM in this process: connects the hypervisor to the options, the terminal, the signals and the exit status.

mod background;
pub mod devices;
pub mod replica;
pub mod solo;
