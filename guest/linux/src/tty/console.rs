//! The standard streams of the first program. Each is the console's terminal if the host's end is a terminal, and
//! otherwise a pipe whose other end the kernel connects to the host.

use alloc::rc::Rc;
use core::cell::{Cell, RefCell};

use lockstep_runtime::Args;
use lockstep_runtime::single::Single;

use super::line::{self, Stream};
use super::terminal::{Kind, Terminal, TerminalFile};
use crate::fs::files::{File, Open};
use crate::ipc::pipe;
use crate::process;
use crate::sched::Watcher;

/// Where input goes.
#[derive(Clone)]
enum Input {
    Terminal(Rc<Terminal>),
    Pipe(Rc<InputPipe>),
}

#[derive(Clone)]
struct Console {
    terminal: Option<Rc<Terminal>>,
    input: Input,
    /// What `/dev/console` is without a terminal.
    output: Option<Rc<dyn File>>,
}

static CONSOLE: Single<Option<Console>> = Single::new(None);

/// Creates the console. Returns descriptors 0 to 2; `None` for those that are its terminal.
///
/// The settings: `tty=0` if none is a terminal, or `terminals=` with the digits of those that are; `eof=1` if the host
/// reports the end of the input.
pub fn init(args: &Args) -> [Option<Rc<Open>>; 3] {
    line::init();
    let all = if args.number("tty") == Some(0) { "" } else { "012" };
    let terminals = args.setting("terminals").unwrap_or(all);
    // What the terminal echoes does not belong in an output that is redirected.
    let kind = Kind::Console(if terminals.contains('1') { Stream::Output } else { Stream::Error });
    let terminal = (!terminals.is_empty()).then(|| Rc::new(Terminal::new(kind, [24, 80, 0, 0], process::FIRST)));
    let (input, standard_input) = match terminal.clone().filter(|_| terminals.contains('0')) {
        Some(terminal) => (Input::Terminal(terminal), None),
        None => {
            let (pipe, reader) = InputPipe::new(args.number("eof") != Some(1));
            (Input::Pipe(pipe), Some(reader))
        }
    };
    let [output, error] = [('1', Stream::Output), ('2', Stream::Error)]
        .map(|(digit, stream)| (!terminals.contains(digit)).then(|| OutputPipe::connect(stream)));
    *CONSOLE.borrow_mut() = Some(Console { terminal, input, output: output.as_ref().map(|open| open.file.clone()) });
    [standard_input, output, error]
}

/// The console's terminal, if it has one.
pub fn terminal() -> Option<Rc<Terminal>> {
    CONSOLE.borrow_mut().as_ref()?.terminal.clone()
}

/// Opens `/dev/console`.
pub fn open() -> Rc<dyn File> {
    let Console { terminal, output, .. } = CONSOLE.borrow_mut().clone().expect("it is there from the beginning");
    let terminal = terminal.map(|terminal| Rc::new(TerminalFile::new(terminal)) as Rc<dyn File>);
    terminal.or(output).expect("the output is a terminal or a pipe")
}

/// Passes new input on.
pub fn poll() {
    let Some(input) = CONSOLE.borrow_mut().as_ref().map(|console| console.input.clone()) else { return };
    match input {
        Input::Pipe(pipe) => pipe.fill(),
        Input::Terminal(terminal) => {
            let mut has_input = false;
            line::read(|bytes| {
                let taken = bytes.iter().take_while(|_| !terminal.is_full()).map(|&byte| terminal.receive(byte));
                let count = taken.count();
                has_input |= count > 0;
                count
            });
            if has_input {
                terminal.queue.wake();
            }
        }
    }
}

/// The kernel's end of standard input.
struct InputPipe {
    /// `None` after the end of the input.
    writer: RefCell<Option<Rc<Open>>>,
    /// Whether Ctrl-D ends the input, because the host has no other way to say so.
    ends_with_key: bool,
}

impl InputPipe {
    /// Also returns the program's end.
    fn new(ends_with_key: bool) -> (Rc<Self>, Rc<Open>) {
        let (reader, writer) = pipe::new(0);
        let pipe = Rc::new(InputPipe { writer: RefCell::new(Some(writer.clone())), ends_with_key });
        writer.file.queue().expect("a pipe has one").add_watch(&pipe);
        (pipe, reader)
    }

    /// Moves as much input into the pipe as fits.
    fn fill(&self) {
        const CTRL_D: u8 = 4;
        // Writing wakes the pipe's queue, which calls this again.
        let Ok(mut writer) = self.writer.try_borrow_mut() else { return };
        let Some(open) = writer.as_ref() else { return };
        let mut has_seen_key = false;
        let has_ended = line::read(|bytes| {
            let key = bytes.iter().position(|&byte| self.ends_with_key && byte == CTRL_D);
            has_seen_key = key == Some(0);
            open.file.write(0, &bytes[..key.unwrap_or(bytes.len())]).unwrap_or(0)
        });
        if has_ended || has_seen_key {
            *writer = None;
        }
    }
}

impl Watcher for InputPipe {
    fn notify(self: Rc<Self>) {
        self.fill();
    }
}

/// The kernel's end of an output. It empties the pipe at each write, which keeps the order between the two outputs.
struct OutputPipe {
    reader: Rc<Open>,
    stream: Stream,
    is_reading: Cell<bool>,
}

impl OutputPipe {
    /// Returns the program's end.
    fn connect(stream: Stream) -> Rc<Open> {
        let (reader, writer) = pipe::new(0);
        let pipe = Rc::new(OutputPipe { reader, stream, is_reading: Cell::new(false) });
        pipe.reader.file.queue().expect("a pipe has one").add_watch(&pipe);
        // It lasts as long as the machine.
        core::mem::forget(pipe);
        writer
    }
}

impl Watcher for OutputPipe {
    fn notify(self: Rc<Self>) {
        static BUFFER: Single<[u8; 16 << 10]> = Single::new([0; _]);
        // Reading wakes the pipe's queue, which calls this again.
        if self.is_reading.replace(true) {
            return;
        }
        let buffer = &mut *BUFFER.borrow_mut();
        while let Ok(length @ 1..) = self.reader.file.read(0, buffer) {
            line::write(self.stream, &buffer[..length]);
        }
        self.is_reading.set(false);
    }
}
