//! Terminals: the line discipline between a program and its user. Used for the console and for pseudo terminals.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{
    ECHO, ICANON, ICRNL, ISIG, IXON, ONLCR, OPOST, POLLERR, POLLHUP, POLLIN, POLLOUT, SIGINT, SIGQUIT, SIGTSTP,
    SIGTTIN, SIGTTOU, SIGWINCH, VEOF, VERASE, VINTR, VKILL, VMIN, VQUIT, VSTART, VSTOP, VSUSP,
};
use linux_raw_sys::ioctl::{
    FIONREAD, TCFLSH, TCGETA, TCGETS, TCGETS2, TCSBRK, TCSBRKP, TCSETA, TCSETAF, TCSETAW, TCSETS, TCSETS2, TCSETSF,
    TCSETSF2, TCSETSW, TCSETSW2, TCXONC, TIOCGPGRP, TIOCGSID, TIOCGWINSZ, TIOCNOTTY, TIOCOUTQ, TIOCSCTTY, TIOCSPGRP,
    TIOCSWINSZ,
};

use crate::errno::{Answer, EAGAIN, EINVAL, EIO, ENOTTY, EPERM, RESTART};
use crate::fs::files::File;
use crate::fs::{Attributes, mode};
use crate::memory::user;
use crate::process::namespace::{meant, shown};
use crate::process::{self, ids, thread};
use crate::sched::WaitQueue;
use crate::signal;
use crate::tty::line::{self, Stream};
use crate::tty::{console, pty};

/// `struct termios` in the kernel's layout.
#[repr(C)]
#[derive(Clone, Copy)]
struct Settings {
    input: u32,
    output: u32,
    control: u32,
    local: u32,
    line: u8,
    characters: [u8; 19],
}

/// The first bytes of [`Settings`] in the oldest layout, `struct termio`.
#[repr(C)]
#[derive(Clone, Copy)]
struct OldSettings {
    flags: [u16; 4],
    line: u8,
    characters: [u8; 9],
}

impl Settings {
    /// Stores them as a request for them expects.
    fn put(self, request: u32, at: u64) -> Answer<()> {
        /// The speeds of input and output that `struct termios2` adds.
        const SPEEDS: [u32; 2] = [38_400; 2];
        match request {
            TCGETA => {
                let flags = [self.input, self.output, self.control, self.local].map(|flags| flags as u16);
                let mut characters = [0; 9];
                characters[..8].copy_from_slice(&self.characters[..8]);
                user::put(at, OldSettings { flags, line: self.line, characters })
            }
            TCGETS2 => user::put(at, self).and_then(|()| user::put(at + size_of::<Self>() as u64, SPEEDS)),
            _ => user::put(at, self),
        }
    }

    /// These settings, changed by a request.
    fn changed(mut self, request: u32, at: u64) -> Answer<Self> {
        if !matches!(request, TCSETA | TCSETAW | TCSETAF) {
            return user::get(at);
        }
        let old: OldSettings = user::get(at)?;
        for (flags, low) in
            [&mut self.input, &mut self.output, &mut self.control, &mut self.local].into_iter().zip(old.flags)
        {
            *flags = *flags & !0xffff | u32::from(low);
        }
        self.characters[..8].copy_from_slice(&old.characters[..8]);
        Ok(Settings { line: old.line, ..self })
    }
}

/// The initial settings. The characters are Ctrl-C, Ctrl-\, delete, Ctrl-U, Ctrl-D, and so on, in Linux's order.
const SETTINGS: Settings = Settings {
    input: ICRNL | IXON,
    output: OPOST | ONLCR,
    control: 0xbf, // 38400 baud, eight bits
    local: 0x8a3b, // ISIG, ICANON, ECHO, ECHOE, ECHOK, ECHOCTL, ECHOKE, IEXTEN
    line: 0,
    characters: [3, 28, 127, 21, 4, 0, 1, 0, 17, 19, 26, 0, 18, 15, 23, 22, 0, 0, 0],
};

/// Maximum number of bytes in the buffers: input for a program, and output from it.
const MOST_INPUT: usize = 4095;
/// See [`MOST_INPUT`].
const MOST_OUTPUT: usize = 8192;

/// The kinds of terminals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The console, with a user at the other end. It writes to this stream.
    Console(Stream),
    /// A pseudo terminal. A program in this machine reads and writes the other end.
    Pseudo,
}

/// A terminal.
pub struct Terminal {
    kind: Kind,
    settings: Cell<Settings>,
    /// Rows and columns of the window, and its size in pixels.
    window: Cell<[u16; 4]>,
    /// Input for programs. In canonical mode, only complete lines.
    ready: RefCell<VecDeque<u8>>,
    /// The current input line, which is not complete yet.
    line: RefCell<VecDeque<u8>>,
    /// Whether the end of the input was reached.
    ended: Cell<bool>,
    /// Output that the other end of a pseudo terminal has not read yet.
    pub written: RefCell<VecDeque<u8>>,
    /// The session that it controls, or 0.
    pub session: Cell<u32>,
    /// The process group in the foreground, which gets signals from the keyboard.
    pub foreground: ids::Reference,
    /// How many times it is open; `None` before it was opened for the first time.
    pub users: Cell<Option<usize>>,
    /// Whether the other end was closed.
    pub hung_up: Cell<bool>,
    /// Woken after every change.
    pub queue: WaitQueue,
}

impl Terminal {
    /// A terminal that controls this session, or none (0).
    pub fn new(kind: Kind, window: [u16; 4], session: u32) -> Self {
        Terminal {
            kind,
            settings: Cell::new(SETTINGS),
            window: Cell::new(window),
            ready: RefCell::default(),
            line: RefCell::default(),
            ended: Cell::new(false),
            written: RefCell::default(),
            session: Cell::new(session),
            foreground: ids::Reference::new(session),
            users: Cell::new(None),
            hung_up: Cell::new(false),
            queue: WaitQueue::new(),
        }
    }

    /// Whether the input buffer is full.
    pub fn is_full(&self) -> bool {
        self.ready.borrow().len() >= MOST_INPUT
    }

    /// Handles a byte of input.
    pub fn receive(&self, byte: u8) {
        let settings = self.settings.get();
        let has = |flag: u32| settings.local & flag != 0;
        let byte = if byte == b'\r' && settings.input & ICRNL != 0 { b'\n' } else { byte };
        let is = |index: u32| byte != 0 && settings.characters[index as usize] == byte;
        if settings.input & IXON != 0 && (is(VSTART) || is(VSTOP)) {
            return; // Stop and start are ignored.
        }
        if has(ISIG) {
            let signal = [(VINTR, SIGINT), (VQUIT, SIGQUIT), (VSUSP, SIGTSTP)].into_iter().find(|(key, _)| is(*key));
            if let Some((_, signal)) = signal {
                self.line.borrow_mut().clear();
                self.ready.borrow_mut().clear();
                if has(ECHO) {
                    self.echo(byte);
                }
                return signal::send_to_group(self.foreground.get(), signal);
            }
        }
        if !has(ICANON) {
            if has(ECHO) {
                self.echo(byte);
            }
            return self.ready.borrow_mut().push_back(byte);
        }
        let mut line = self.line.borrow_mut();
        if is(VEOF) {
            self.ended.set(line.is_empty());
            self.ready.borrow_mut().extend(line.drain(..));
        } else if is(VERASE) || byte == 8 {
            if line.pop_back().is_some() && has(ECHO) {
                self.show(b"\x08 \x08");
            }
        } else if is(VKILL) {
            if has(ECHO) {
                line.iter().for_each(|_| self.show(b"\x08 \x08"));
            }
            line.clear();
        } else if byte == b'\n' || line.len() < MOST_INPUT {
            line.push_back(byte);
            if has(ECHO) {
                self.echo(byte);
            }
            if byte == b'\n' {
                self.ready.borrow_mut().extend(line.drain(..));
            }
        }
    }

    fn echo(&self, byte: u8) {
        match byte {
            b'\n' => self.show_text(b"\n"),
            0..32 if byte != b'\t' => self.show(&[b'^', byte + 64]),
            _ => self.show(&[byte]),
        }
    }

    /// Outputs bytes unchanged.
    fn show(&self, bytes: &[u8]) {
        match self.kind {
            Kind::Pseudo => self.written.borrow_mut().extend(bytes),
            Kind::Console(stream) => line::write(stream, bytes),
        }
    }

    /// Outputs what a program writes. Converts line ends if the settings require it.
    fn show_text(&self, text: &[u8]) {
        if self.settings.get().output & (OPOST | ONLCR) != OPOST | ONLCR {
            return self.show(text);
        }
        for part in text.split_inclusive(|&byte| byte == b'\n') {
            match part.strip_suffix(b"\n") {
                Some(line) => {
                    self.show(line);
                    self.show(b"\r\n");
                }
                None => self.show(part),
            }
        }
    }

    /// Sets the rows and columns of the window, and its size in pixels.
    pub fn resize(&self, new: [u16; 4]) {
        if self.window.replace(new) != new {
            signal::send_to_group(self.foreground.get(), SIGWINCH);
        }
    }

    /// Input no longer comes in lines. As on Linux, a Ctrl-D that was not read yet becomes a zero byte: a read without
    /// bytes would now mean that the terminal has hung up.
    fn end_lines(&self) {
        let end = self.ended.replace(false).then_some(0);
        self.ready.borrow_mut().extend(end.into_iter().chain(self.line.borrow_mut().drain(..)));
        self.queue.wake();
    }

    fn forget_input(&self) {
        self.ready.borrow_mut().clear();
        self.line.borrow_mut().clear();
        self.ended.set(false);
    }

    /// Makes it the terminal of the running process's session. Only the session's leader may do so, and only if neither
    /// the session has a terminal nor the terminal a session.
    pub fn take_session(&self) -> Answer<()> {
        let process = process::current();
        let session = process.session.get();
        if self.session.get() == session {
            return Ok(());
        }
        if process.id != session || self.session.get() != 0 || of_session(session).is_some() {
            return Err(EPERM);
        }
        self.session.set(session);
        self.foreground.set(process.group.get());
        Ok(())
    }

    /// Detaches it from its session.
    fn leave_session(&self) {
        self.session.set(0);
        self.foreground.set(0);
    }

    /// Checks whether the running process may use the terminal. If its group is in the background, the group is stopped
    /// by `signal`. Fails instead if there is no shell that could continue it.
    fn permit(&self, signal: u32) -> Answer<()> {
        let thread = thread::current();
        let (session, group) = (thread.process.session.get(), thread.process.group.get());
        if session != self.session.get() || group == self.foreground.get() {
            return Ok(());
        }
        if signal::refuses(&thread, signal) {
            return if signal == SIGTTIN { Err(EIO) } else { Ok(()) };
        }
        if process::family::is_orphaned(group) {
            return Err(EIO);
        }
        signal::send_to_group(group, signal);
        Err(RESTART)
    }

    /// `ioctl`, for both ends.
    pub fn control(&self, request: u32, argument: u64) -> Answer {
        let process = process::current();
        let is_own = process.session.get() == self.session.get();
        let flushes = matches!(request, TCSETSF | TCSETSF2 | TCSETAF);
        let sets = flushes || matches!(request, TCSETS | TCSETSW | TCSETS2 | TCSETSW2 | TCSETA | TCSETAW);
        if sets || matches!(request, TCFLSH | TCSBRK | TCSBRKP | TCXONC | TIOCSPGRP) {
            self.permit(SIGTTOU)?;
        }
        match request {
            TCGETS | TCGETS2 | TCGETA => self.settings.get().put(request, argument)?,
            _ if sets => {
                self.settings.set(self.settings.get().changed(request, argument)?);
                if self.settings.get().local & ICANON == 0 {
                    self.end_lines();
                }
                if flushes {
                    self.forget_input();
                }
            }
            TCFLSH if argument > 2 => return Err(EINVAL),
            // Output cannot be stopped: only TCOON (1) and TCION (3).
            TCXONC if !matches!(argument, 1 | 3) => return Err(EINVAL),
            TIOCOUTQ => user::put(argument, 0u32)?,
            // TCOFLUSH (1) has no effect, because output is never held back.
            TCFLSH if argument != 1 => self.forget_input(),
            TCFLSH | TCSBRK | TCSBRKP | TCXONC => {}
            TIOCGWINSZ => user::put(argument, self.window.get())?,
            TIOCSWINSZ => self.resize(user::get(argument)?),
            TIOCSCTTY => self.take_session()?,
            TIOCGPGRP | TIOCSPGRP | TIOCGSID | TIOCNOTTY if !is_own => return Err(ENOTTY),
            TIOCGPGRP => user::put(argument, shown(self.foreground.get()))?,
            TIOCSPGRP => self.foreground.set(meant(user::get(argument)?)),
            TIOCGSID => user::put(argument, shown(self.session.get()))?,
            TIOCNOTTY if process.id == self.session.get() => self.leave_session(),
            FIONREAD => user::put(argument, self.ready.borrow().len() as u32)?,
            _ => return Err(ENOTTY),
        }
        Ok(0)
    }
}

/// The terminal that controls this session.
pub fn of_session(session: u32) -> Option<Rc<Terminal>> {
    pty::all().into_iter().chain(console::terminal()).find(|terminal| terminal.session.get() == session)
}

/// When a session's leader ends, detaches the terminal, and sends SIGHUP to the group in the foreground.
pub fn session_ends(session: u32) {
    if let Some(terminal) = of_session(session) {
        let foreground = terminal.foreground.get();
        terminal.leave_session();
        signal::send_to_group(foreground, linux_raw_sys::general::SIGHUP);
    }
}

/// An open terminal.
pub struct TerminalFile(Rc<Terminal>);

impl TerminalFile {
    /// Opens a terminal.
    pub fn new(terminal: Rc<Terminal>) -> Self {
        terminal.users.set(Some(terminal.users.get().unwrap_or(0) + 1));
        TerminalFile(terminal)
    }
}

impl Drop for TerminalFile {
    fn drop(&mut self) {
        self.0.users.set(self.0.users.get().map(|users| users - 1));
        self.0.queue.wake();
    }
}

impl File for TerminalFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        self.0.permit(SIGTTIN)?;
        let settings = self.0.settings.get();
        let mut ready = self.0.ready.borrow_mut();
        if ready.is_empty() {
            let at_once = settings.local & ICANON == 0 && settings.characters[VMIN as usize] == 0;
            let ended = self.0.ended.replace(false) || self.0.hung_up.get();
            return if ended || at_once || to.is_empty() { Ok(0) } else { Err(EAGAIN) };
        }
        let canonical = settings.local & ICANON != 0;
        let mut length = 0;
        while length < to.len() {
            let Some(byte) = ready.pop_front() else { break };
            to[length] = byte;
            length += 1;
            if canonical && byte == b'\n' {
                break;
            }
        }
        drop(ready);
        self.0.queue.wake();
        Ok(length)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        if self.0.hung_up.get() {
            return Err(EIO);
        }
        let room = MOST_OUTPUT.saturating_sub(self.0.written.borrow().len());
        let length = if self.0.kind == Kind::Pseudo { from.len().min(room) } else { from.len() };
        if length == 0 && !from.is_empty() {
            return Err(EAGAIN);
        }
        self.0.show_text(&from[..length]);
        if self.0.kind == Kind::Pseudo {
            self.0.queue.wake();
        }
        Ok(length)
    }

    fn ready(&self) -> u32 {
        let input = !self.0.ready.borrow().is_empty() || self.0.ended.get();
        let room = self.0.written.borrow().len() < MOST_OUTPUT;
        let gone = if self.0.hung_up.get() { POLLIN | POLLOUT | POLLERR | POLLHUP } else { 0 };
        gone | if input { POLLIN } else { 0 } | if room { POLLOUT } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.0.queue)
    }

    fn attributes(&self) -> Attributes {
        Attributes { mode: mode::CHARACTER | 0o620, links: 1, number: 3, device: 5 << 8 | 1, ..Attributes::default() }
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        self.0.control(request, argument)
    }
}
