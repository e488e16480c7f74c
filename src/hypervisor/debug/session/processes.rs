//! Chooses the process to debug. One replay of the whole log finds all processes, and where they begin and end.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, bail, ensure};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::incident::Incident;
use lockstep_machine::machine::run::debug::{Goal, Milestone, Scope, Task, Who};

use super::{Outcome, Place, Session};
use crate::execution::file_log::Pause;

/// Two entries of the auxiliary vector: its end, and the program's own first instruction, before which `ld.so` runs.
const AT_NULL: u64 = 0;
const AT_ENTRY: u64 = 9;
/// The most bytes of a process's name.
const NAME_BYTES: usize = 15;

/// What to debug.
#[derive(Clone, Debug)]
pub enum Choice {
    /// The guest's first program and its forks, from the first instruction on. If the log begins with a snapshot, this
    /// is the default [`Process`](Self::Process).
    FirstProgram,
    /// One process, as long as it runs one program.
    Process {
        /// Its number or name. `None`: the last one that has crashed, or else the guest's first process.
        named: Option<String>,
        /// Stand at its beginning, even if it crashes or still runs at the end of the log.
        at_start: bool,
    },
}

/// A process of a recording, as long as it runs one program.
#[derive(Clone, Debug)]
pub struct Process {
    pub(super) task: Task,
    name: String,
    /// `None`: before the log begins.
    pub(super) starts_at: Option<ExecutionPoint>,
    /// `None`: after the log ends.
    pub(super) leaves_at: Option<ExecutionPoint>,
    crash: Option<(ExecutionPoint, Incident)>,
}

impl Process {
    /// Its number.
    pub fn number(&self) -> u32 {
        self.task.process
    }

    /// The name of its program.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How it ends in the recording.
    pub fn fate(&self) -> String {
        match (&self.crash, self.leaves_at) {
            (Some((_, crash)), _) => format!("dies of {}", crash.signal_name()),
            (None, Some(_)) => "ends, or runs another program".into(),
            (None, None) => "runs at the end".into(),
        }
    }

    fn is_named(&self, text: &str) -> bool {
        match text.parse::<u32>() {
            Ok(number) => number == self.number(),
            Err(_) => text.bytes().take(NAME_BYTES).eq(self.name.bytes()),
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.name, self.number())
    }
}

/// The processes of a recording, in the order of their starts.
#[derive(Default)]
struct Survey {
    all: Vec<Process>,
    /// The indices of those that run, by their numbers.
    living: BTreeMap<u32, usize>,
}

impl Survey {
    fn note(&mut self, task: Task, name: &str, starts_at: Option<ExecutionPoint>) {
        if task.program != 0 && !self.living.contains_key(&task.process) {
            self.living.insert(task.process, self.all.len());
            self.all.push(Process { task, name: name.into(), starts_at, leaves_at: None, crash: None });
        }
    }
}

/// The last of these processes that has crashed. Otherwise the first one, whose forks the others may be, with its last
/// program.
fn pick<'a>(candidates: impl Iterator<Item = &'a Process> + Clone) -> Option<&'a Process> {
    let crashed = candidates.clone().filter_map(|process| Some((process.crash.as_ref()?.0, process)));
    let first = candidates.clone().next()?.number();
    let last_program = || candidates.filter(|process| process.number() == first).last();
    crashed.max_by_key(|(at, _)| *at).map(|(_, process)| process).or_else(last_program)
}

impl Session {
    /// Replays the whole log, and returns its processes.
    pub(in crate::debug) fn survey(&mut self) -> anyhow::Result<Vec<Process>> {
        ensure!(
            self.machine.has_inquiries(),
            "an earlier release has booted this guest, whose kernel cannot tell of its processes: \
             `lockstep replay --gdb` debugs its first program"
        );
        let mut survey = Survey::default();
        self.note_threads(&mut survey, None)?;
        let goal = Goal { milestones: true, ..Goal::default() };
        while let Outcome::Arrived(arrival) = self.advance(&goal, Pause::default())? {
            let here = self.place.point;
            match arrival.milestone {
                Some(Milestone::Start) => self.note_threads(&mut survey, Some(here))?,
                Some(Milestone::Crash(crash)) => {
                    self.note_threads(&mut survey, None)?;
                    let index = survey.living.get(&crash.process).copied();
                    index.into_iter().for_each(|index| survey.all[index].crash = Some((here, crash.clone())));
                }
                Some(Milestone::Leave(process)) => {
                    survey
                        .living
                        .remove(&process)
                        .into_iter()
                        .for_each(|index| survey.all[index].leaves_at = Some(here));
                }
                Some(Milestone::Reset(before)) => {
                    std::mem::take(&mut survey.living)
                        .into_values()
                        .for_each(|index| survey.all[index].leaves_at = Some(before));
                }
                None => {}
            }
        }
        self.note_threads(&mut survey, None)?;
        Ok(survey.all)
    }

    /// Adds the processes that are not known yet; with `starts_at`, only the running one.
    fn note_threads(&mut self, survey: &mut Survey, starts_at: Option<ExecutionPoint>) -> anyhow::Result<()> {
        let running = self.machine.running_thread();
        for thread in self.machine.all_threads()?.iter().filter(|it| starts_at.is_none() || it.task.thread == running) {
            survey.note(thread.task, &thread.name, starts_at);
        }
        Ok(())
    }

    /// Goes to where the debugging begins. Returns a sentence about that place, unless it is the first program's start.
    pub(in crate::debug) fn choose(&mut self, choice: &Choice) -> anyhow::Result<Option<String>> {
        let said = match choice {
            Choice::FirstProgram if self.origin == ExecutionPoint::BOOT => self.begin_first_program().map(|()| None),
            Choice::FirstProgram => self.begin_process(None, true).map(Some),
            Choice::Process { named, at_start } => self.begin_process(named.as_deref(), *at_start).map(Some),
        }?;
        self.look()?;
        if let Some(auxiliary) = self.machine.auxiliary_of(self.current.process)? {
            self.auxiliary = auxiliary;
        }
        Ok(said)
    }

    fn begin_process(&mut self, named: Option<&str>, at_start: bool) -> anyhow::Result<String> {
        let all = self.survey()?;
        let candidates = all.iter().filter(|process| named.is_none_or(|text| process.is_named(text)));
        let process = pick(candidates).with_context(|| match named {
            Some(text) => format!("the recording has no process `{text}` (`lockstep debug --processes` lists them)"),
            None => "no program runs in this recording".into(),
        })?;
        self.machine.stay_in(Scope::Process(process.task));
        (self.origin, self.current) = (process.starts_at.unwrap_or(self.origin), process.task);
        self.process = Some(process.clone());
        let lead =
            if named.is_none() && process.crash.is_none() { "no process crashes in this recording; " } else { "" };
        Ok(match (&process.crash, process.leaves_at) {
            (Some((at, crash)), _) if !at_start => {
                self.go_to(&Place::at(*at))?;
                crash.to_string()
            }
            (None, None) if !at_start => {
                self.arrive_at_end()?;
                format!("{lead}{process} is at the end of the recording")
            }
            _ => {
                self.go_to_beginning()?;
                let place = if process.starts_at.is_some() { "its first instruction" } else { "the recording's start" };
                format!("{lead}{process} is at {place}")
            }
        })
    }

    fn begin_first_program(&mut self) -> anyhow::Result<()> {
        self.machine.stay_in(Scope::FirstProgram);
        let Outcome::Arrived(_) = self.advance(&Goal::step(Who::Any), Pause::default())? else {
            bail!("the guest has ended before its program began");
        };
        self.origin = self.place.point;
        if !self.machine.has_inquiries() {
            self.read_auxiliary()?;
            self.machine.stay_in_program(self.entry().context("the program has no entry point")?);
        }
        Ok(())
    }

    /// Reads the auxiliary vector from the stack at a program's first instruction.
    fn read_auxiliary(&mut self) -> anyhow::Result<()> {
        let mut stack = self.machine.program_registers()?[6];
        let mut next = || -> anyhow::Result<u64> {
            let mut word = [0; 8];
            ensure!(self.machine.read_virtual(stack, &mut word) == 8, "the program's first stack cannot be read");
            stack += 8;
            Ok(u64::from_le_bytes(word))
        };
        // The number of arguments, the arguments, and the environment. A zero ends each list.
        next()?;
        for _ in 0..2 {
            while next()? != 0 {}
        }
        loop {
            let (kind, value) = (next()?, next()?);
            self.auxiliary.extend([kind, value].map(u64::to_le_bytes).concat());
            if kind == AT_NULL {
                return Ok(());
            }
        }
    }

    /// The address of the program's own first instruction.
    pub(in crate::debug) fn entry(&self) -> Option<u64> {
        let mut pairs =
            self.auxiliary.as_chunks::<8>().0.as_chunks::<2>().0.iter().map(|it| it.map(u64::from_le_bytes));
        pairs.find(|[kind, _]| *kind == AT_ENTRY).map(|[_, value]| value)
    }
}
