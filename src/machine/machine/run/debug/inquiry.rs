//! Asks the guest's kernel about processes and their memory: see [`lockstep_abi::inquiry`]. The kernels of earlier
//! releases do not answer, and then only the running process and what it has mapped can be seen.

use std::mem::offset_of;

use lockstep_abi::inquiry::{self, AREA, AUXILIARY, COPIES, FILE_PAGE, MARK, ORIGIN, THREAD_WORDS, THREADS};
use lockstep_abi::thread::{KERNEL_IMAGE, NUMBER, PAGE_MAP, PROGRAM};

use super::{Machine, failed};
use crate::machine::interface::Halt;
use crate::machine::safepoint::PAGE;
use crate::machine::threads::Shown;

/// The places of the XMM registers in an XSAVE area, and of `rip` among the general registers.
const XMM: usize = 160;
const RIP: usize = 16;
/// The bytes of an XSAVE area up to the end of the AVX registers.
const FLOAT_BYTES: usize = 832;

/// See [`inquiry::Anchor`].
#[derive(Clone, Copy)]
pub(super) struct Anchor {
    entry: u64,
    running: u64,
    page_map: u64,
}

impl Anchor {
    /// The anchor in a kernel's ELF file.
    pub fn find(image: &[u8]) -> Option<Self> {
        let anchor = &image[image.windows(MARK.len()).position(|bytes| bytes == MARK)?..];
        let word = |at: usize| anchor.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
        Some(Anchor {
            entry: word(offset_of!(inquiry::Anchor, entry))?,
            running: word(offset_of!(inquiry::Anchor, running))?,
            page_map: word(offset_of!(inquiry::Anchor, page_map))?,
        })
    }
}

/// A thread, and what it runs. Without inquiries, the last two fields are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Task {
    /// The thread's number.
    pub thread: u32,
    /// The number of its process.
    pub process: u32,
    /// The [number of its program](PROGRAM).
    pub program: u32,
    /// The guest-physical address of its top page table.
    pub page_map: u64,
}

impl Task {
    fn of(shown: &Shown) -> Self {
        let half = |at: usize| u32::from_le_bytes(shown.bytes(at));
        let page_map = u64::from(half(PAGE_MAP)) * PAGE;
        Task { thread: shown.number, process: shown.process, program: half(PROGRAM), page_map }
    }
}

/// A thread of a program.
#[derive(Clone, Debug)]
pub struct Thread {
    /// Its numbers.
    pub task: Task,
    /// Its name, with `?` for all but printable ASCII.
    pub name: String,
    /// The address of its registers.
    address: u64,
    /// As of its last switch: the address of its XSAVE area, and the bases of FS and GS.
    switched: Option<(u64, [u64; 2])>,
}

/// The registers of a thread, as its program knows them.
pub struct Registers {
    /// In the order of [`REGISTER_NAMES`](crate::machine::digest::REGISTER_NAMES).
    pub general: [u64; 18],
    /// `xmm0` to `xmm15`.
    pub xmm: [u8; 256],
    /// The other floating-point and vector registers in the layout of XSAVE, up to those of AVX.
    pub float: Option<Vec<u8>>,
    /// The bases of FS and GS.
    pub bases: Option<[u64; 2]>,
}

/// A range of a process's memory with the same properties.
#[derive(Clone, Debug)]
pub struct Area {
    /// Its addresses.
    pub range: std::ops::Range<u64>,
    /// Its [flags](inquiry::area).
    pub flags: u64,
    /// The offset of its start in its file.
    pub offset: u64,
    /// The size of that file.
    pub file_bytes: u64,
    /// Its name in `/proc/PID/maps`.
    pub name: Vec<u8>,
}

fn words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

impl Machine {
    fn anchor(&self) -> Option<Anchor> {
        self.debug.as_ref()?.anchor
    }

    /// Whether the guest's kernel answers inquiries.
    pub fn has_inquiries(&self) -> bool {
        self.anchor().is_some()
    }

    /// Whether programs can reach the registers of AVX.
    pub fn has_avx(&self) -> bool {
        self.vcpu.description().components & lockstep_abi::cpu::state::AVX != 0
    }

    fn ask(&mut self, question: u64, process: u32, first: u64, second: u64) -> Result<Option<Vec<u8>>, Halt> {
        // Before its first thread, the kernel may not even have its address space.
        let Some(anchor) = self.anchor().filter(|_| self.running_shown().is_some()) else { return Ok(None) };
        let mut ask = || {
            self.clear_traps()?;
            if !self.complete_access()? {
                return Ok(None);
            }
            self.vcpu.inquire(anchor.entry, [question, process.into(), first, second])
        };
        ask().map_err(failed("ask the guest's kernel"))
    }

    fn ask_words(&mut self, question: u64, process: u32, first: u64, second: u64) -> Result<Vec<u64>, Halt> {
        Ok(words(&self.ask(question, process, first, second)?.unwrap_or_default()))
    }

    fn read_kernel(&self, address: u64, bytes: &mut [u8]) -> usize {
        match self.anchor() {
            Some(anchor) => self.vcpu.read_pages(address, bytes, |at| self.vcpu.physical_in(anchor.page_map, at)),
            None => self.read_virtual(address, bytes),
        }
    }

    pub(super) fn thread_at(&self, address: u64) -> Option<Shown> {
        Shown::read(address, |at, bytes| self.read_kernel(at, bytes))
    }

    pub(super) fn running_shown(&self) -> Option<Shown> {
        let Some(anchor) = self.anchor() else {
            return self.thread_at(self.debug.as_ref()?.known.threads.running_address()?);
        };
        let mut word = [0; 8];
        self.read_kernel(anchor.running, &mut word);
        self.thread_at(u64::from_le_bytes(word).checked_sub(NUMBER as u64)?)
    }

    /// The task that has the processor, or has had it last.
    pub fn running(&self) -> Option<Task> {
        self.running_shown().as_ref().map(Task::of)
    }

    /// The threads of all programs, by their numbers.
    pub fn all_threads(&mut self) -> Result<Vec<Thread>, Halt> {
        let mut all: Vec<Thread> = Vec::new();
        loop {
            let first = all.last().map_or(0, |last| u64::from(last.task.thread) + 1);
            let answer = self.ask(THREADS, 0, first, 0)?.unwrap_or_default();
            let thread = |record: &[u8]| {
                let (&[address, float, fs, gs], name) = (words(record).first_chunk()?, &record[32..]);
                let name = name.iter().take_while(|&&byte| byte != 0);
                let name = name.map(|&byte| if matches!(byte, b' '..=b'~') { byte.into() } else { '?' }).collect();
                let task = Task::of(&self.thread_at(address)?);
                (u64::from(task.thread) >= first).then_some(Thread {
                    task,
                    name,
                    address,
                    switched: Some((float, [fs, gs])),
                })
            };
            let known = all.len();
            all.extend(answer.chunks_exact(8 * THREAD_WORDS).filter_map(thread));
            if all.len() - known < inquiry::ANSWER_BYTES / (8 * THREAD_WORDS) {
                break;
            }
        }
        if all.is_empty() {
            let shown = if self.has_inquiries() { self.running_shown().into_iter().collect() } else { self.threads() };
            let thread =
                |it: &Shown| Thread { task: Task::of(it), name: String::new(), address: it.address, switched: None };
            all.extend(shown.iter().map(thread));
        }
        Ok(all)
    }

    /// The registers of a thread in its program. In the kernel, they are those with which it has entered.
    pub fn registers_of(&mut self, thread: &Thread) -> Result<Option<Registers>, Halt> {
        let Some(saved) = self.thread_at(thread.address) else { return Ok(None) };
        let mut registers = Registers { general: saved.registers(), xmm: saved.bytes(0), float: None, bases: None };
        if self.running_thread() == thread.task.thread {
            let is_in_program = !self.kernel_image().contains(&self.instruction_pointer()?);
            let state = self.vcpu.state().map_err(failed("read the registers"))?;
            if is_in_program {
                registers.general = state.registers;
                registers.xmm.copy_from_slice(&state.xsave[XMM..XMM + 256]);
            }
            registers.float = Some(state.xsave[..FLOAT_BYTES].to_vec());
            registers.bases = Some([state.segments[3].base, state.segments[4].base]);
        } else if let Some((address, bases)) = thread.switched {
            let mut float = vec![0; FLOAT_BYTES];
            self.read_kernel(address, &mut float[..if self.has_avx() { FLOAT_BYTES } else { 512 }]);
            (registers.float, registers.bases) = (Some(float), Some(bases));
        }
        let rip = &mut registers.general[RIP];
        *rip = self.ask_words(ORIGIN, thread.task.process, *rip, 0)?.first().copied().unwrap_or(*rip);
        Ok(Some(registers))
    }

    /// Whether the instruction at this address does the work of one of the program's own.
    pub fn is_own_instruction(&mut self, task: Option<Task>, address: u64) -> Result<bool, Halt> {
        let Some(task) = task.filter(|_| self.has_inquiries()) else { return Ok(!self.looks_like_stub(address)) };
        if let Some(&is_own) = self.debugger().is_own.get(&(task.program, address)) {
            return Ok(is_own);
        }
        let is_own = self.ask_words(ORIGIN, task.process, address, 0)?.get(1) != Some(&0);
        self.debugger().is_own.insert((task.program, address), is_own);
        Ok(is_own)
    }

    /// A guess for kernels without inquiries. Near all code in stubs is the address of the safepoint page, a jump into the
    /// kernel, or a jump to a slow path, and programs have none of them.
    fn looks_like_stub(&self, address: u64) -> bool {
        const NEAR: u64 = 256;
        let page = self.safepoints.page().map(|physical| physical + (self.kernel_image().start - KERNEL_IMAGE.start));
        let page = (page.unwrap_or(u64::MAX) as u32).to_le_bytes();
        let is_telling = |code: &[u8]| {
            code.starts_with(&page)
                || matches!(code, [0x41, 0xbb, _, _, _, _, 0x41, 0xff, 0xe3] | [0x8d, _, 5, 0, 0, 0, 0xe9, ..])
        };
        super::pieces(address.saturating_sub(NEAR)..address.saturating_add(NEAR)).any(|piece| {
            let mut code = vec![0; (piece.end - piece.start) as usize];
            self.read_virtual(piece.start, &mut code);
            code.windows(9).any(is_telling)
        })
    }

    /// All addresses at which a process executes its instruction at `address`. The rewriter may have moved or copied it.
    /// `None`: the kernel cannot tell now.
    pub fn copies(&mut self, process: u32, address: u64) -> Result<Option<Vec<u64>>, Halt> {
        if !self.has_inquiries() {
            return Ok(Some(vec![address]));
        }
        Ok(self.ask(COPIES, process, address, 0)?.as_deref().map(words))
    }

    /// The auxiliary vector of a process, which tells a debugger where its program is loaded.
    pub fn auxiliary_of(&mut self, process: u32) -> Result<Option<Vec<u8>>, Halt> {
        self.ask(AUXILIARY, process, 0, 0)
    }

    /// A process's first area that ends after this address.
    pub fn area_after(&mut self, process: u32, address: u64) -> Result<Option<Area>, Halt> {
        let answer = self.ask(AREA, process, address, 0)?.unwrap_or_default();
        let Some(&[start, end, flags, offset, file_bytes]) = words(&answer).first_chunk() else { return Ok(None) };
        let area = Area { range: start..end, flags, offset, file_bytes, name: answer[40..].to_vec() };
        Ok((end > address).then_some(area))
    }

    /// Reads a task's memory as its program expects it: without the rewriter's patches, and also where it has not touched
    /// a page yet. Returns how many bytes could be read.
    pub fn read_program(&mut self, task: &Task, address: u64, bytes: &mut [u8]) -> Result<usize, Halt> {
        if !self.has_inquiries() {
            return Ok(self.read_virtual(address, bytes));
        }
        let mut read = 0;
        for piece in super::pieces(address..address.saturating_add(bytes.len() as u64)) {
            let part = &mut bytes[read..][..(piece.end - piece.start) as usize];
            let is_read = match self.ask_words(inquiry::PAGE, task.process, piece.start, 0)?.first() {
                Some(&frame) => self.read_frame(frame, piece.start % PAGE, part),
                None if self.kernel_image().contains(&piece.start) => false,
                // The kernel may be changing the areas, or have no such area.
                None => {
                    let mapped = self.vcpu.program_physical_in(task.page_map, piece.start);
                    mapped.is_some_and(|physical| self.vcpu.read_physical(physical, part))
                }
            };
            if !is_read {
                break;
            }
            read += part.len();
        }
        Ok(read)
    }

    /// Reads a page of the file that a process maps at this address. Returns false if the guest has it only on its disk.
    pub fn read_mapped_file(&mut self, process: u32, address: u64, page: u64, bytes: &mut [u8]) -> Result<bool, Halt> {
        let frame = self.ask_words(FILE_PAGE, process, address, page)?.first().copied();
        Ok(frame.is_some_and(|frame| self.read_frame(frame, 0, bytes)))
    }

    fn read_frame(&self, frame: u64, offset: u64, bytes: &mut [u8]) -> bool {
        bytes.fill(0);
        frame == 0 || self.vcpu.read_physical(frame - frame % PAGE + offset, bytes)
    }
}
