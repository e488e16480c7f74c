//! A machine of either kind, for the hosts that run it, copy it and take it over.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::machine::blocks::Requests;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{EndReason, Halt, Inputs, Outputs};
use crate::machine::pages::Pages;
use crate::machine::safe_mode::SafeMode;
use crate::machine::safepoint::{PAGE, Safepoints};
use crate::machine::snapshot::{Boot, MachineState};
use crate::machine::{Blank, Machine, MachineError, Tracking};
use crate::stock::{StockError, StockMachine, is_stock};

/// Why a machine of either kind cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum AnyError {
    /// The deterministic machine has failed.
    #[error(transparent)]
    Deterministic(#[from] MachineError),
    /// The machine for stock kernels has failed.
    #[error(transparent)]
    Stock(#[from] StockError),
}

/// A machine of either kind. Its methods are those of [`Machine`].
pub enum AnyMachine {
    /// It runs our own kernel, and can be replayed.
    Deterministic(Box<Machine>),
    /// It runs a stock kernel.
    Stock(Box<StockMachine>),
}

impl From<Machine> for AnyMachine {
    fn from(machine: Machine) -> Self {
        AnyMachine::Deterministic(Box::new(machine))
    }
}

/// Evaluates an expression for the machine, whichever kind it is.
macro_rules! either {
    ($any:expr, $machine:ident => $expression:expr) => {
        match $any {
            AnyMachine::Deterministic($machine) => $expression,
            AnyMachine::Stock($machine) => $expression,
        }
    };
}

#[allow(missing_docs, reason = "`Machine` describes them")]
impl AnyMachine {
    /// The machine of the kind that `boot` asks for. A stock machine takes no digests.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, AnyError> {
        match is_stock(boot) {
            true => Ok(AnyMachine::Stock(Box::new(StockMachine::new(boot)?))),
            false => Ok(Machine::new(boot, tracking)?.into()),
        }
    }

    pub fn boot(&self) -> &Arc<Boot> {
        either!(self, machine => machine.boot())
    }

    pub fn set_boot_time(&mut self, boot_time_ns: u64) {
        either!(self, machine => machine.set_boot_time(boot_time_ns));
    }

    pub fn pages(&self) -> Pages {
        either!(self, machine => machine.pages())
    }

    pub fn safepoints(&self) -> Safepoints {
        either!(self, machine => machine.safepoints())
    }

    pub fn safe_mode(&self) -> SafeMode {
        either!(self, machine => machine.safe_mode())
    }

    pub fn paused(&self) -> bool {
        either!(self, machine => machine.paused())
    }

    pub fn disk_in_flight(&self) -> Requests {
        either!(self, machine => machine.disk_in_flight())
    }

    pub fn run<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<EndReason, Halt> {
        either!(self, machine => machine.run(interface))
    }

    pub fn at(&self) -> ExecutionPoint {
        self.deterministic().map_or(ExecutionPoint::BOOT, Machine::at)
    }

    /// The machine, if it can be replayed.
    pub fn deterministic(&self) -> Option<&Machine> {
        if let AnyMachine::Deterministic(machine) = self { Some(machine) } else { None }
    }

    /// Starts the threads that it needs beside the one that calls [`run`](Self::run).
    pub fn start_threads(&mut self) -> io::Result<()> {
        if let AnyMachine::Stock(machine) = self { machine.start_threads() } else { Ok(()) }
    }

    /// Whether its state says that the power button was pressed. Only a stock machine's does.
    pub fn was_asked_to_end(&self) -> bool {
        matches!(self, AnyMachine::Stock(machine) if machine.was_asked_to_end())
    }
}

/// A [`Blank`] of either kind.
pub enum AnyBlank {
    /// For our own kernel.
    Deterministic(Box<Blank>),
    /// For a stock kernel.
    Stock(Box<StockMachine>),
}

impl AnyBlank {
    /// With zeroed memory.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, AnyError> {
        Ok(match is_stock(boot) {
            true => AnyBlank::Stock(Box::new(StockMachine::blank(boot, None)?)),
            false => AnyBlank::Deterministic(Box::new(Blank::new(boot, tracking)?)),
        })
    }

    /// With the memory of a machine that has booted from `boot`, and will never run again. It takes no digests.
    pub fn inheriting(boot: &Boot, pages: &Pages) -> Result<Self, AnyError> {
        let ram = pages.bequeath();
        Ok(match is_stock(boot) {
            true => AnyBlank::Stock(Box::new(StockMachine::blank(boot, Some(ram))?)),
            false => AnyBlank::Deterministic(Box::new(Blank::inheriting(boot, ram)?)),
        })
    }

    /// The handle to the pages.
    pub fn pages(&self) -> Pages {
        match self {
            AnyBlank::Deterministic(blank) => blank.pages(),
            AnyBlank::Stock(machine) => machine.pages(),
        }
    }

    /// See [`Blank::put_page`].
    pub fn put_page(&mut self, page: u32, bytes: Option<&[u8; PAGE as usize]>) {
        match self {
            AnyBlank::Deterministic(blank) => blank.put_page(page, bytes),
            AnyBlank::Stock(machine) => {
                let is_written = machine.pages().write(page as usize, bytes.unwrap_or(&[0; PAGE as usize]));
                assert!(is_written, "there is no page {page:#x}");
            }
        }
    }

    /// Checks that the processors here accept `state`.
    pub fn check(&mut self, state: &MachineState) -> Result<(), AnyError> {
        match self {
            AnyBlank::Deterministic(blank) => Ok(blank.check(state)?),
            AnyBlank::Stock(machine) => Ok(machine.set_state(state, Duration::ZERO)?),
        }
    }

    /// The machine that continues from `state`. The clocks of a stock machine make up for the state's `age` at once.
    pub fn finish(self, state: &MachineState, age: Duration) -> Result<AnyMachine, AnyError> {
        match self {
            AnyBlank::Deterministic(blank) => Ok(blank.finish(state)?.into()),
            AnyBlank::Stock(mut machine) => {
                machine.set_state(state, age)?;
                Ok(AnyMachine::Stock(machine))
            }
        }
    }
}
