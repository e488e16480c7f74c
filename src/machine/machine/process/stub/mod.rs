//! The hypervisor's side of the stubs: hands one the guest's registers, waits, and takes them back.
//!
//! A stub runs the guest until a signal comes. Its handler then waits, with the signal's frame in its slot. The hypervisor
//! reads and changes the registers in that frame. Whatever it reads there may be the guest's invention: it becomes the
//! state of ring 3, and is never an address or a size of this process.

pub mod layout;
mod messages;
mod sandbox;
pub mod spawner;
pub mod usage;

use std::fs::File;
use std::io::{self, Write};
use std::mem::offset_of;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use nix::errno::Errno;
use nix::libc;
use nix::unistd::Pid;
use vm_memory::{ByteValued, Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};

use super::error::{ProcessError, failed};
use super::physical::Source;
use super::registers::{Registers, flags, is_canonical, xsave};
use crate::machine::ram::Ram;
use crate::machine::root_image::RootImage;
use crate::machine::vcpu_state::XSAVE_BYTES;
use layout::{Call, MOST_CALLS, Mailbox, SLOT, SLOT_BYTES, SLOTS, STACK, slot_offset};
use spawner::Parent;
use usage::Account;

/// The host's selectors for ring 3, which are also those of our guests.
const CODE: u16 = 0x33;
const DATA: u16 = 0x2b;

/// How often a thread that waits for a stub checks that it is still there.
const CHECK_EVERY: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// The processor time after which a stub that ignores a kick is given up. Only its guest can make it do that.
const DEAF_NS: u64 = 2_000_000_000;

/// The words of `mcontext_t`, up to the address of the XSAVE area.
type Context = [u64; 24];
/// Where it has the general registers, in the order of their numbers.
const GENERAL: [i32; 16] = {
    use libc::*;
    [
        REG_RAX, REG_RCX, REG_RDX, REG_RBX, REG_RSP, REG_RBP, REG_RSI, REG_RDI, REG_R8, REG_R9, REG_R10, REG_R11,
        REG_R12, REG_R13, REG_R14, REG_R15,
    ]
};
const FLOAT: usize = 23;
/// What follows a [`Context`] in the kernel's frame, in bytes from its start: the mask of signals, and `siginfo_t`.
const MASK: usize = size_of::<libc::mcontext_t>();
const DETAILS: usize = MASK + 8;
type Details = [u64; 3];

/// Why ring 3 has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trap {
    /// An exception of the host's processor. Only a page fault has an address.
    Exception {
        vector: u8,
        error: u32,
        address: u64,
    },
    /// `syscall` or `int 0x80`. `rip` is behind it.
    SystemCall,
    /// A call into the host's vsyscall page, at this address. The host has returned from it.
    Vsyscall(u64),
    /// The host cannot get memory for a page that is mapped, or cannot read it from the root image.
    NoPage(u64),
    /// The guest has left the segments that it was given.
    OtherMode,
    Kick,
}

/// What has become of a run.
pub enum Outcome {
    /// Also has the selectors in `ds`, `es`, `fs` and `gs` that the guest has changed, and the bases of the last two.
    Trapped { trap: Trap, selectors: [Option<u16>; 4], bases: [u64; 2] },
    /// One of the calls has failed, and the guest has not run.
    CallFailed(Errno),
}

/// The stubs of a machine.
pub(crate) struct Stubs {
    /// Before `parent`, so that it can still read the stubs' clocks when it is dropped.
    account: Account,
    parent: Parent,
    extra_file: Arc<File>,
    extra: Arc<MmapRegion>,
    processes: Vec<Pid>,
    /// A signal has interrupted this thread while it waited.
    pub is_interrupted: bool,
}

/// The file of a root image, from which stubs can execute.
fn executable(root: &RootImage) -> io::Result<File> {
    let (file, rights) = (root.file().own().try_clone()?, libc::PROT_READ | libc::PROT_EXEC);
    let mapped = MmapRegion::<()>::build(Some(FileOffset::new(file.try_clone()?, 0)), 4096, rights, libc::MAP_SHARED);
    if root.file().is_whole() && mapped.is_ok() {
        return Ok(file);
    }
    // Its file system is mounted `noexec`. Or it is a delta, whose bases may have the files of other guests.
    let mut copy = spawner::create_file(root.id().bytes)?;
    copy.write_all(root.contents()).map(|()| copy)
}

/// Interrupts the guest in a stub, now or when it runs next.
pub fn kick(stub: Pid) {
    // SAFETY: the call has no pointers. It fails if the stub has ended.
    unsafe { libc::syscall(libc::SYS_tgkill, stub.as_raw(), stub.as_raw(), sandbox::KICK as i32) };
}

impl Stubs {
    /// There are none until the first is [added](Self::add).
    pub fn new(ram: &Ram, root: Option<&RootImage>) -> Result<Self, ProcessError> {
        if sandbox::is_vdso_sealed() {
            return Err(ProcessError::SealedVdso);
        }
        let ram =
            ram.share(spawner::create_file).and_then(File::try_clone).map_err(failed("sharing the guest's RAM"))?;
        let root = root.map(executable).transpose().map_err(failed("sharing the root image"))?;
        let start = || {
            let (bytes, file) = (slot_offset(SLOTS), Arc::new(spawner::create_file(slot_offset(SLOTS))?));
            let extra = MmapRegion::from_file(FileOffset::from_arc(file.clone(), 0), bytes as usize);
            let parent = Parent::start([&ram, root.as_ref().unwrap_or(&ram), &file])?;
            Ok((parent, Arc::new(extra.map_err(|_| Errno::ENOMEM)?), file))
        };
        let (parent, extra, extra_file) = start().map_err(failed("starting the guest's processes"))?;
        Ok(Stubs {
            account: Account::new(ram),
            parent,
            extra_file,
            extra,
            processes: Vec::new(),
            is_interrupted: false,
        })
    }

    /// The file of `Source::Extra`, and its mapping.
    pub fn extra(&self) -> (Arc<File>, Arc<MmapRegion>) {
        (self.extra_file.clone(), self.extra.clone())
    }

    /// Opens an image in all stubs, or closes it.
    pub fn set_image(&self, source: Source, image: Option<&RootImage>) -> Result<(), ProcessError> {
        let set = || self.parent.set_file(source.descriptor(), image.map(executable).transpose()?.as_ref());
        set().map_err(failed("sharing an attached image"))
    }

    pub fn process(&self, stub: usize) -> Pid {
        self.processes[stub]
    }

    /// Starts another stub, which has none of the guest's pages. Its number is that of those before it. Returns whether
    /// it traps `cpuid`.
    pub fn add(&mut self) -> Result<bool, ProcessError> {
        let stub = self.processes.len();
        self.turn(stub).store(1, SeqCst);
        let process = self.parent.start_stub(stub).map_err(failed("starting a process for the guest"))?;
        self.processes.push(process);
        self.account.add(process);
        self.wait(stub)?;
        Ok(self.get::<u64>(stub, offset_of!(Mailbox, signal)) == libc::SIGSEGV as u64)
    }

    fn slot(&self, stub: usize) -> VolatileSlice<'_> {
        self.extra.get_slice(slot_offset(stub) as usize, SLOT_BYTES as usize).expect("there are so many slots")
    }

    fn get<T: ByteValued>(&self, stub: usize, offset: usize) -> T {
        self.slot(stub).get_ref(offset).expect("it lies in the slot").load()
    }

    fn set<T: ByteValued>(&self, stub: usize, offset: usize, value: T) {
        self.slot(stub).get_ref(offset).expect("it lies in the slot").store(value);
    }

    fn turn(&self, stub: usize) -> &AtomicU32 {
        self.extra.get_atomic_ref(slot_offset(stub) as usize + offset_of!(Mailbox, turn)).expect("it is aligned")
    }

    fn futex(&self, stub: usize, operation: i32, value: u32) -> nix::Result<()> {
        // SAFETY: reads the word and the time, which both outlive the call.
        let result =
            unsafe { libc::syscall(libc::SYS_futex, self.turn(stub).as_ptr(), operation, value, &CHECK_EVERY) };
        Errno::result(result).map(drop)
    }

    /// Waits until the stub does. A signal for this thread interrupts the guest.
    fn wait(&mut self, stub: usize) -> Result<(), ProcessError> {
        let (process, mut kicked_at_ns) = (self.processes[stub], None);
        while let turn @ 1.. = self.turn(stub).load(SeqCst) {
            let result = self.futex(stub, libc::FUTEX_WAIT, turn);
            self.is_interrupted |= result == Err(Errno::EINTR);
            if matches!(result, Err(Errno::EINTR | Errno::ETIMEDOUT)) {
                if let Some(code) = self.parent.end() {
                    return Err(ProcessError::Ended(code));
                }
                if let Some(used_ns) = usage::read_ns(usage::clock(process)).filter(|_| self.is_interrupted)
                    && used_ns.saturating_sub(*kicked_at_ns.get_or_insert(used_ns)) > DEAF_NS
                {
                    return Err(ProcessError::IgnoresSignal(sandbox::KICK as u64));
                }
                if self.is_interrupted {
                    kick(process);
                }
            }
        }
        Ok(())
    }

    /// The offset in the slot of `bytes` bytes at an address that the stub has named.
    fn in_stack(address: u64, bytes: usize) -> Result<usize, ProcessError> {
        let offset = address.wrapping_sub(SLOT);
        (STACK.contains(&offset) && offset + bytes as u64 <= STACK.end)
            .then_some(offset as usize)
            .ok_or(ProcessError::Damaged(address))
    }

    /// The offset of the last signal's [`Context`], and that.
    fn context(&self, stub: usize) -> Result<(usize, Context), ProcessError> {
        let address: u64 = self.get(stub, offset_of!(Mailbox, context));
        let offset = Self::in_stack(
            address.wrapping_add(offset_of!(libc::ucontext_t, uc_mcontext) as u64),
            DETAILS + size_of::<Details>(),
        )?;
        Ok((offset, self.get(stub, offset)))
    }

    /// The XSAVE area of a signal's frame.
    fn float(&self, stub: usize, context: &Context) -> Result<VolatileSlice<'_>, ProcessError> {
        /// Where Linux puts the size of the area.
        const SIZE: usize = xsave::SOFTWARE.start + 16;
        let offset = Self::in_stack(context[FLOAT], xsave::HEADER.end)?;
        let bytes = (self.get::<u32>(stub, offset + SIZE) as usize).clamp(xsave::HEADER.end, XSAVE_BYTES);
        self.slot(stub).subslice(offset, bytes).map_err(|_| ProcessError::Damaged(context[FLOAT]))
    }

    /// The selectors for `ds`, `es`, `fs` and `gs` in a stub, where only the host's are valid.
    fn selectors(registers: &Registers) -> [u16; 4] {
        let system = &registers.system;
        [system.ds, system.es, system.fs, system.gs]
            .map(|it| if matches!(it.selector, 0..=3 | CODE | DATA) { it.selector } else { 0 })
    }

    fn put_registers(&self, stub: usize, registers: &Registers) -> Result<(), ProcessError> {
        let (offset, mut context) = self.context(stub)?;
        GENERAL.into_iter().zip(registers.general).for_each(|(index, value)| context[index as usize] = value);
        context[libc::REG_RIP as usize] = registers.rip;
        context[libc::REG_EFL as usize] = registers.rflags & flags::USER | flags::INTERRUPT | flags::FIXED;
        context[libc::REG_CSGSFS as usize] = u64::from(CODE) | u64::from(DATA) << 48;
        self.set(stub, offset, context);
        self.set(stub, offset + MASK, sandbox::blocked());
        let float = self.float(stub, &context)?;
        for part in [0..xsave::SOFTWARE.start, xsave::SOFTWARE.end..float.len()] {
            float
                .write_slice(&registers.float[part.clone()], part.start)
                .map_err(|_| ProcessError::Damaged(context[FLOAT]))?;
        }
        let bases = [registers.system.fs.base, registers.system.gs.base];
        self.set(stub, offset_of!(Mailbox, bases), bases.map(|base| if is_canonical(base) { base } else { 0 }));
        self.set(stub, offset_of!(Mailbox, selectors), Self::selectors(registers));
        self.set(stub, offset_of!(Mailbox, flags), registers.rflags & (flags::ID | flags::NESTED));
        Ok(())
    }

    fn take_registers(&self, stub: usize, registers: &mut Registers) -> Result<Outcome, ProcessError> {
        let (offset, context) = self.context(stub)?;
        let word = |index: i32| context[index as usize];
        (registers.general, registers.rip) = (GENERAL.map(word), word(libc::REG_RIP));
        registers.rflags = registers.rflags & !(flags::USER | flags::RESUME) | word(libc::REG_EFL) & flags::USER;
        self.float(stub, &context)?.copy_to(&mut registers.float[..]);
        let trap = match self.get::<u64>(stub, offset_of!(Mailbox, signal)) as i32 {
            _ if word(libc::REG_CSGSFS) as u16 != CODE => Trap::OtherMode,
            signal => {
                let [_, code, address]: Details = self.get(stub, offset + DETAILS);
                let (vector, error) = (word(libc::REG_TRAPNO) as u8, word(libc::REG_ERR) as u32);
                match signal {
                    // Another process has sent it.
                    _ if code as i32 <= 0 || signal == sandbox::KICK as i32 => Trap::Kick,
                    libc::SIGSYS if address == registers.rip => Trap::SystemCall,
                    libc::SIGSYS => Trap::Vsyscall(address),
                    libc::SIGBUS if code as i32 == libc::BUS_ADRERR => Trap::NoPage(address),
                    _ => Trap::Exception { vector, error, address: word(libc::REG_CR2) },
                }
            }
        };
        let (before, now): (_, [u16; 4]) = (Self::selectors(registers), self.get(stub, offset_of!(Mailbox, selectors)));
        let selectors = std::array::from_fn(|index| Some(now[index]).filter(|&selector| selector != before[index]));
        Ok(Outcome::Trapped { trap, selectors, bases: self.get(stub, offset_of!(Mailbox, bases)) })
    }

    /// Has a stub make these calls, and then run ring 3 until it traps.
    pub fn run(&mut self, stub: usize, calls: &[Call], registers: &mut Registers) -> Result<Outcome, ProcessError> {
        self.put_registers(stub, registers)?;
        match self.call(stub, calls, true)? {
            Ok(()) => self.take_registers(stub, registers),
            Err(error) => Ok(Outcome::CallFailed(error)),
        }
    }

    /// Has a stub make these calls, up to one that fails. If it `resumes`, it then runs ring 3 until that traps.
    pub fn call(&mut self, stub: usize, calls: &[Call], resumes: bool) -> Result<nix::Result<()>, ProcessError> {
        self.account.begin_turn(stub);
        let batches = calls.len().div_ceil(MOST_CALLS).max(1);
        for batch in 0..batches {
            let calls = &calls[batch * MOST_CALLS..calls.len().min((batch + 1) * MOST_CALLS)];
            for (index, call) in calls.iter().enumerate() {
                self.set(stub, offset_of!(Mailbox, calls) + index * size_of::<Call>(), *call);
            }
            self.set(stub, offset_of!(Mailbox, call_count), calls.len() as u64);
            self.set(stub, offset_of!(Mailbox, resumes), u64::from(resumes && batch + 1 == batches));
            self.turn(stub).store(1, SeqCst);
            self.futex(stub, libc::FUTEX_WAKE, 1)
                .map_err(|error| failed("waking a process of the guest")(error.into()))?;
            self.wait(stub)?;
            if let error @ 1.. = self.get::<u64>(stub, offset_of!(Mailbox, error)) {
                return Ok(Err(Errno::from_raw(error as i32)));
            }
        }
        Ok(Ok(()))
    }
}
