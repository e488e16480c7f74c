//! Replays a log in a sequence of machines: at random execution points, the state and memory are serialised and moved
//! to a new machine, which replays the rest of the log.

use std::path::Path;
use std::sync::Arc;

use lockstep_hypervisor::execution::file_log::{FileSource, Watch};
use lockstep_hypervisor::execution::replayer::{Replayer, Source, Tally};
use lockstep_hypervisor::execution::{Backends, Disk, NoDisk};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::blocks::Requests;
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Event, Halt, Inputs, Outputs, Question, Readiness, Until};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_machine::machine::{Blank, Machine, Tracking};

use super::machine::Terminal;
use crate::Random;

/// A replayer that sometimes asks for the machine's state.
struct Moving<S> {
    replay: Replayer<S>,
    random: Random,
    /// The machine moves at one of this many possible execution points.
    one_in: u64,
    captured: Option<MachineState>,
    /// The state from which the current machine was just made.
    restored: Option<MachineState>,
}

/// Counts of a replay with moves.
#[derive(Debug, Default)]
pub struct Moves {
    /// The number of moves.
    pub moves: u64,
    /// The numbers of moves in these states: in `hlt`; at the waiting port; with an interrupt in the interrupt
    /// controller; with interrupts off; with bytes in the UART's transmitter; before the guest has set its safepoint
    /// page.
    pub halted: u64,
    pub waiting: u64,
    pub pending: u64,
    pub interrupts_off: u64,
    pub transmitting: u64,
    pub before_safepoints: u64,
    /// In the interrupt shadow of an `sti`; with SSE registers in use.
    pub shadow: u64,
    pub floats: u64,
    /// With disk requests in flight.
    pub in_flight: u64,
}

impl Moves {
    fn count(&mut self, state: &MachineState) {
        self.moves += 1;
        self.halted += u64::from(state.halted);
        self.waiting += u64::from(state.waiting);
        self.interrupts_off += u64::from(state.vcpu.registers[17] & 0x200 == 0);
        self.before_safepoints += u64::from(state.safepoints.is_none());
        self.shadow += u64::from(state.vcpu.events.interrupt[3] != 0);
        self.floats += u64::from(state.vcpu.xsave[160..416].iter().any(|&byte| byte != 0));
        let devices = format!("{:?}", state.devices);
        self.transmitting += u64::from(!devices.contains("transmitted: []"));
        self.pending += u64::from(!devices.contains("master: ChipState { irr: 0,"));
    }

    /// Adds other counts.
    pub fn add(&mut self, other: &Moves) {
        self.moves += other.moves;
        self.halted += other.halted;
        self.waiting += other.waiting;
        self.pending += other.pending;
        self.interrupts_off += other.interrupts_off;
        self.transmitting += other.transmitting;
        self.before_safepoints += other.before_safepoints;
        self.shadow += other.shadow;
        self.floats += other.floats;
        self.in_flight += other.in_flight;
    }
}

impl<S: Source> Inputs for Moving<S> {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        self.replay.answer(at, question)
    }

    fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt> {
        self.replay.run_until(at)
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        if self.restored.is_some() || self.random.one_in(self.one_in) {
            return Ok(Some(Event::Capture));
        }
        self.replay.event(at, ready)
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        self.replay.interrupted(at)
    }
}

impl<S: Source> Outputs for Moving<S> {
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.replay.console(at, bytes)
    }

    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt> {
        self.replay.network(at, packets)
    }

    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt> {
        self.replay.disk(at, requests)
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        if let Some(restored) = self.restored.take() {
            // Check this here, because a difference may have no effect on the rest of a log.
            assert_eq!(differences(&restored, &state), [""; 0], "a machine is in the state that it was made from");
            return Ok(());
        }
        self.captured = Some(*state);
        Err(Halt::Requested(at))
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        self.replay.digest(at, digest)
    }

    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        self.replay.ended(at, reason)
    }
}

/// The parts in which two states differ.
pub fn differences(one: &MachineState, other: &MachineState) -> Vec<String> {
    let parts = |state: &MachineState| {
        let mut rest = state.clone();
        let vcpu = rest.vcpu.clone();
        // Ignore the processor's tracking of the FPU state, and the pointers of the last x87 instruction.
        let mut xsave = std::mem::take(&mut rest.vcpu.xsave);
        xsave[512..576].fill(0);
        xsave[5..24].fill(0);
        let lines = [
            ("registers", format!("{:x?}", vcpu.registers)),
            ("segments and tables", format!("{:x?} {:x?}", vcpu.segments, vcpu.tables)),
            ("control", format!("{:x?} {:?}", vcpu.control, vcpu.interrupt_bitmap)),
            ("debug", format!("{:x?}", vcpu.debug)),
            ("events", format!("{:?}", vcpu.events)),
            ("MSRs", format!("{:x?}", vcpu.msrs)),
            ("xsave", format!("{xsave:x?}")),
            ("devices", format!("{:?}", rest.devices)),
        ];
        let counts = (rest.exits, rest.polls, rest.halted, rest.waiting, rest.paused, rest.safepoints);
        [("counts", format!("{counts:?}"))].into_iter().chain(lines).collect::<Vec<_>>()
    };
    let pairs = parts(one).into_iter().zip(parts(other));
    pairs.filter(|(a, b)| a != b).map(|((name, a), (_, b))| format!("{name}: {a} / {b}")).collect()
}

/// A new machine with the state and memory of `old`, through their serialised form.
pub fn moved(old: &Machine, state: &MachineState) -> Machine {
    let config = bincode::config::standard();
    let bytes = bincode::encode_to_vec(state, config).expect("a state can be written");
    let (state, read): (MachineState, usize) = bincode::decode_from_slice(&bytes, config).expect("and read");
    assert_eq!(read, bytes.len());
    let mut blank = Blank::new(old.boot(), Tracking::On).expect("a machine");
    let pages: Pages = old.pages();
    let written = pages.dirty_log().and_then(|log| log.take()).expect("a record of the pages that are not zero");
    let is_written = |page: &u32| written[*page as usize / 64] >> (page % 64) & 1 == 1;
    let mut bytes = [0; 4096];
    for page in (0..pages.count() as u32).filter(is_written).chain(pages.safepoint_page()) {
        pages.read(page, &mut bytes);
        // Write a wrong page first, as when a page is copied again because the guest has changed it.
        if page % 97 == 3 {
            blank.put_page(page, Some(&[0xa5; 4096]));
        }
        blank.put_page(page, (bytes != [0; 4096]).then_some(&bytes));
    }
    let new = blank.finish(&state).expect("the state of a machine");
    assert_eq!(old.disk_in_flight(), new.disk_in_flight());
    new
}

/// Replays the log in `file` in a sequence of machines. Returns the end, the counts, and the output.
pub fn replay_moving(file: &Path, seed: u64, one_in: u64) -> (Result<EndReason, Halt>, Moves, Tally, String) {
    replay_moving_with(file, seed, one_in, Arc::new(NoDisk), |_| {})
}

/// The same with this disk. Calls a function for each new machine.
pub fn replay_moving_with(
    file: &Path,
    seed: u64,
    one_in: u64,
    disk: Arc<dyn Disk>,
    mut look: impl FnMut(&Machine),
) -> (Result<EndReason, Halt>, Moves, Tally, String) {
    let reader = LogReader::open(file).expect("a log");
    let mut machine = Machine::new(&reader.boot().clone(), Tracking::On).expect("a machine");
    let terminal = Arc::new(Terminal::default());
    let backends = Backends { disk, ..Backends::console(terminal.clone()) };
    let replay = Replayer::new(FileSource::new(reader, Arc::new(Watch::default())), backends);
    let mut door = Moving { replay, random: Random::new(seed), one_in, captured: None, restored: None };
    let mut moves = Moves::default();
    loop {
        let end = machine.run(&mut door);
        let Some(state) = door.captured.take() else { return (end, moves, door.replay.tally(), terminal.screen()) };
        moves.count(&state);
        moves.in_flight += u64::from(!machine.disk_in_flight().is_empty());
        machine = moved(&machine, &state);
        look(&machine);
        door.restored = Some(state);
    }
}
