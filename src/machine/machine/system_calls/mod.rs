//! Shows the system calls of Linux programs, as `strace` does. The guest's kernel stops for the host at the begin and
//! at the end of each call, without a trace in the guest ([`lockstep_abi::thread`]). So a replay can show the calls of
//! a run that was recorded without them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use lockstep_abi::thread::{ARGUMENTS, BEGINS_CALL, CALL, ENDS_CALL, REGISTERS};
use nix::errno::Errno;

use super::safepoint::Subjects;
use super::threads::Shown;
use arguments::Program;

mod arguments;
mod messages;
mod names;

/// A system call.
#[derive(Clone, Copy)]
struct Call {
    number: u64,
    name: &'static str,
    /// The names of its arguments.
    arguments: &'static [&'static str],
}

macro_rules! system_calls {
    ($($number:literal $name:ident($($argument:ident)*) $serve:path $(, $note:literal)?;)*) => {
        static CALLS: &[Call] = &[
            $(Call { number: $number, name: stringify!($name), arguments: &[$(stringify!($argument)),*] },)*
        ];
    };
}
include!("../../../../guest/linux/src/syscall/table.rs");

/// The calls to show, by their names; none: all calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallNames(Vec<&'static str>);

/// The name of no system call.
#[derive(Debug, thiserror::Error)]
#[error("there is no system call `{0}` (docs/reference/system-calls.md has all of them)")]
pub struct UnknownCall(String);

/// `all`, or names with commas in between.
impl FromStr for CallNames {
    type Err = UnknownCall;

    fn from_str(text: &str) -> Result<Self, UnknownCall> {
        if text == "all" {
            return Ok(CallNames::default());
        }
        let known = |name: &str| CALLS.iter().find(|call| call.name == name).map(|call| call.name);
        text.split(',')
            .map(|name| known(name).ok_or_else(|| UnknownCall(name.into())))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

impl fmt::Display for CallNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&if self.0.is_empty() { "all".into() } else { self.0.join(",") })
    }
}

impl CallNames {
    /// Their numbers. The guest stops for no other call.
    pub(super) fn subjects(&self) -> Subjects {
        match self.0.is_empty() {
            true => Subjects::ALL,
            false => Subjects::of(CALLS.iter().filter(|call| self.0.contains(&call.name)).map(|call| call.number)),
        }
    }

    /// The calls that the kernel's command line names (`strace=`); `None`: do not show any.
    pub fn of(command_line: &str) -> Option<Self> {
        let settings = command_line.split_ascii_whitespace().take_while(|word| *word != "--");
        settings.into_iter().find_map(|word| word.strip_prefix("strace=")?.parse().ok())
    }
}

/// A call that has begun.
struct Begun {
    call: Call,
    arguments: [u64; 6],
    /// The arguments as text; `None` for those that the call fills in.
    texts: Vec<Option<String>>,
    clock_ns: u64,
}

/// Follows the system calls of all threads.
pub(crate) struct Tracer {
    names: CallNames,
    /// The calls that have not ended, by the number of their thread.
    begun: BTreeMap<u32, Begun>,
}

impl Tracer {
    /// Shows these calls.
    pub fn new(names: CallNames) -> Self {
        Tracer { names, begun: BTreeMap::new() }
    }

    /// The guest's kernel shows a thread, when the guest's clock is `clock_ns`. `read` reads the memory of the running
    /// program, and returns how many bytes could be read. Returns a line once a call is complete.
    pub fn show(&mut self, shown: &Shown, clock_ns: u64, read: &dyn Fn(u64, &mut [u8]) -> usize) -> Option<String> {
        let (thread, program) = (shown.number, Program(read));
        match shown.event {
            BEGINS_CALL => {}
            ENDS_CALL => {
                let begun = self.begun.remove(&thread)?;
                return Some(begun.line(thread, Some((&program, shown.word(REGISTERS[0]))), clock_ns));
            }
            _ => return None,
        }
        let number = shown.word(CALL);
        let call = CALLS.iter().find(|call| call.number == number).copied().unwrap_or_else(|| {
            let name = syscalls::Sysno::new(number as usize).map_or("unknown", |unsupported| unsupported.name());
            Call { number, name, arguments: &[] }
        });
        if !self.names.0.is_empty() && !self.names.0.contains(&call.name) {
            return None;
        }
        let arguments = ARGUMENTS.map(|at| shown.word(at));
        let texts = (0..call.arguments.len()).map(|index| program.given(&call, &arguments, index)).collect();
        let begun = Begun { call, arguments, texts, clock_ns };
        if matches!(call.name, "exit" | "exit_group") {
            // These do not return.
            return Some(begun.line(thread, None, clock_ns));
        }
        self.begun.insert(thread, begun);
        None
    }

    /// The calls that have not ended, when the guest does not run any more.
    pub fn unfinished(&mut self) -> Vec<String> {
        let begun = std::mem::take(&mut self.begun);
        begun.into_iter().map(|(thread, begun)| begun.line(thread, None, begun.clock_ns)).collect()
    }
}

impl Begun {
    /// The call as a line: time since boot, thread, call, result, and the time that it took. `ended`: the program's
    /// memory and the result.
    fn line(&self, thread: u32, ended: Option<(&Program, u64)>, clock_ns: u64) -> String {
        let filled = |index| match ended {
            Some((program, result)) => program.filled(&self.call, &self.arguments, index, result),
            None => format!("{:#x}", self.arguments[index]),
        };
        let texts = self.texts.iter().enumerate();
        let texts: Vec<_> = texts.map(|(index, text)| text.clone().unwrap_or_else(|| filled(index))).collect();
        let seconds = |ns: u64| format!("{}.{:06}", ns / 1_000_000_000, ns / 1000 % 1_000_000);
        let result = ended.map_or_else(|| "?".into(), |(_, result)| result_text(result));
        let took = match clock_ns - self.clock_ns.min(clock_ns) {
            0 => String::new(),
            ns => format!(" <{}>", seconds(ns)),
        };
        format!("{} [{thread}] {}({}) = {result}{took}", seconds(self.clock_ns), self.call.name, texts.join(", "))
    }
}

/// A result as `strace` prints it.
fn result_text(result: u64) -> String {
    /// The kernel's own number for "a signal interrupts this call". Programs never see it.
    const RESTART: i64 = 512;
    match result as i64 {
        error if error == -RESTART => "? (a signal interrupts it)".into(),
        error @ -4095..0 => format!("-1 {}", Errno::from_raw(-error as i32)),
        _ => arguments::number(result),
    }
}
