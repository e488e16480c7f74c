//! Loads programs: ELF files and scripts, and the initial stack.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::auxvec::{
    AT_BASE, AT_CLKTCK, AT_EGID, AT_ENTRY, AT_EUID, AT_EXECFN, AT_FLAGS, AT_GID, AT_HWCAP, AT_MINSIGSTKSZ, AT_NULL,
    AT_PAGESZ, AT_PHDR, AT_PHENT, AT_PHNUM, AT_PLATFORM, AT_RANDOM, AT_SECURE, AT_SYSINFO_EHDR, AT_UID,
};
use linux_raw_sys::general::{S_ISGID, S_ISUID, SIGSEGV};
use lockstep_heap::TryGrow;

use crate::arch::entry::Registers;
use crate::arch::{cpu, float};
use crate::errno::{Answer, E2BIG, EACCES, ELOOP, ENOEXEC, ENOMEM};
use crate::exec::elf::Elf;
use crate::exec::layout::Layout;
use crate::exec::vdso;
use crate::fs::users::{Purpose, User};
use crate::fs::{Dentry, EXECUTE, TYPE, mode};
use crate::memory::frames::PAGE;
use crate::memory::{Area, Memory, Protection, Traits, user};
use crate::paths::{self, permission};
use crate::process::personality::ADDR_NO_RANDOMIZE;
use crate::process::{Process, Program, thread};
use crate::random;

/// Bytes of a new stack below the arguments.
const STACK: u64 = 128 << 10;

/// The number of programs that were loaded.
static LOADED: AtomicU64 = AtomicU64::new(0);

/// The interpreter of a script and its argument, or `None` if the file is no script.
fn script(dentry: &Dentry) -> Option<Vec<Vec<u8>>> {
    let mut line = alloc::vec![0; 256];
    dentry.node.pages()?.fetch(0, &mut line).ok()?;
    let line = line.strip_prefix(b"#!")?.split(|&byte| byte == b'\n' || byte == 0).next()?.trim_ascii();
    let (interpreter, argument) = match line.iter().position(|byte| matches!(byte, b' ' | b'\t')) {
        Some(end) => (&line[..end], line[end..].trim_ascii()),
        None => (line, &line[..0]),
    };
    let words = [interpreter, argument].into_iter().filter(|word| !word.is_empty());
    Some(words.map(<[u8]>::to_vec).collect())
}

/// Replaces the process's program. Returns the initial registers.
pub fn execute(
    process: &Rc<Process>,
    path: &[u8],
    mut arguments: Vec<Vec<u8>>,
    environment: Vec<Vec<u8>>,
) -> Answer<Registers> {
    let from = paths::here();
    let mut path = path.to_vec();
    let mut file = paths::find(&from, &path, true)?;
    for depth in 0.. {
        if file.node.attributes().mode & TYPE != mode::REGULAR {
            return Err(EACCES);
        }
        permission::permit(&file, EXECUTE)?;
        let Some(mut words) = script(&file) else { break };
        if depth == 4 || words.is_empty() {
            return Err(if depth == 4 { ELOOP } else { ENOEXEC });
        }
        let interpreter = words[0].clone();
        words.push(path);
        words.try_grow_exact(arguments.len()).map_err(|_| ENOMEM)?;
        words.extend(arguments.into_iter().skip(1));
        arguments = words;
        path = interpreter;
        file = paths::find(&from, &path, true)?;
    }
    let running = Rc::new(User::new(file.node.attributes().id(), Purpose::Run)?);
    let capabilities = paths::contents::capabilities(&file);
    let elf = Elf::open(&file)?.rewrite()?;
    let open = |path: Vec<u8>| Elf::open(&*paths::find(&from, &path, true)?)?.rewrite();
    let interpreter = elf.interpreter().map(open).transpose()?;
    let text: usize = arguments.iter().chain(&environment).map(|text| text.len() + 9).sum();
    if text > user::most_argument_bytes() {
        return Err(E2BIG);
    }

    let is_set_id = file.node.attributes().mode & (S_ISUID | S_ISGID) != 0;
    let layout = Layout::new(is_set_id || process.personality.get() & ADDR_NO_RANDOMIZE == 0);
    let mut memory = Memory::new(layout.mappings)?;
    let mut zero = Vec::new();
    let moved = elf.map(&mut memory, Some(layout.program), &mut zero)?;
    memory.set_brk_start(elf.end().wrapping_add(moved) + layout.heap_gap);
    let mut start = elf.entry.wrapping_add(moved);
    let mut base = 0;
    if let Some(elf) = &interpreter {
        base = elf.map(&mut memory, None, &mut zero)?;
        start = elf.entry.wrapping_add(base);
    }
    memory.map_starts();
    let clock = vdso::map(&mut memory)?;
    let stack = Area {
        name: Rc::from(*b"[stack]"),
        traits: Traits { grows_down: true, ..Traits::default() },
        ..memory.anonymous(Protection { execute: elf.executes_stack(), ..Protection::READ_WRITE })
    };
    let bytes = (text as u64 + STACK).next_multiple_of(PAGE);
    memory.map(Some((layout.stack - bytes, false)), bytes, stack)?;

    // From here on, the old program no longer exists.
    process.replace_memory(memory)?;
    let give_up = |_: &_| process.end(SIGSEGV);
    crate::process::credentials::execute(&file.node.attributes(), capabilities);
    for (at, bytes) in zero {
        user::output(at, bytes as usize).inspect_err(give_up)?.fill(0);
    }
    let auxiliary = [
        (AT_PHDR, elf.table.wrapping_add(moved)),
        (AT_PHENT, 56),
        (AT_PHNUM, elf.segments.len() as u64),
        (AT_BASE, base),
        (AT_ENTRY, elf.entry.wrapping_add(moved)),
        (AT_SYSINFO_EHDR, clock),
    ];
    let (stack, auxiliary) =
        build_stack(process, &layout, &path, &arguments, &environment, &auxiliary).inspect_err(give_up)?;
    let short = file.path().rsplit(|&byte| byte == b'/').next().unwrap_or_default().to_vec();
    process.program.replace(Program {
        // Never 0, which stands for no program.
        number: (LOADED.fetch_add(1, Relaxed) % u64::from(u32::MAX)) as u32 + 1,
        file: Some((file, running)),
        name: short[..short.len().min(15)].to_vec(),
        arguments: arguments.into(),
        environment: environment.into(),
        auxiliary,
    });
    if process.is_first() {
        super::generated::main_program_starts();
    }
    thread::current().show_start_of_program();
    Ok(Registers::start(crate::memory::page_map::program_address(start), stack))
}

/// Builds the initial stack, as the ABI defines it. Returns the stack pointer and the auxiliary vector.
fn build_stack(
    process: &Process,
    layout: &Layout,
    path: &[u8],
    arguments: &[Vec<u8>],
    environment: &[Vec<u8>],
    auxiliary: &[(u32, u64)],
) -> Answer<(u64, Vec<u8>)> {
    let mut top = layout.stack - 16;
    let mut push = |bytes: &[u8]| -> Answer {
        top -= bytes.len() as u64 + 1;
        user::put_bytes(top, bytes.len(), bytes)?;
        Ok(top)
    };
    let path = push(path)?;
    // In ascending order, because programs overwrite all of them to change their titles.
    let mut next_text = arguments.iter().chain(environment).rev().try_fold(path, |_, text| push(text))?;
    let platform = push(b"x86_64")?;
    let mut random = [0; 16];
    random::fill(&mut random);
    let random = push(&random)?;
    let who = process.credentials.borrow().clone();

    let mut vector = Vec::new();
    for &(kind, value) in auxiliary.iter().chain(&[
        (AT_PAGESZ, PAGE),
        (AT_FLAGS, 0),
        (AT_UID, who.real_user.into()),
        (AT_EUID, who.user.into()),
        (AT_GID, who.real_group.into()),
        (AT_EGID, who.group.into()),
        (AT_PLATFORM, platform),
        (AT_HWCAP, cpu::LEAF1_EDX.into()),
        (AT_MINSIGSTKSZ, (float::size() + 1024).max(2048) as u64),
        (AT_CLKTCK, 100),
        (AT_SECURE, who.is_set_id().into()),
        (AT_RANDOM, random),
        (AT_EXECFN, path),
        (AT_NULL, 0),
    ]) {
        vector.extend([u64::from(kind), value].map(u64::to_le_bytes).as_flattened());
    }
    let pointer_bytes = 8 * (1 + arguments.len() + 1 + environment.len() + 1);
    let stack = (top - layout.frame_gap - (pointer_bytes + vector.len()) as u64) & !15;
    // A null pointer ends each list.
    let texts = [arguments, environment].into_iter().flat_map(|list| list.iter().map(Some).chain([None]));
    user::put(stack, arguments.len())?;
    for (place, text) in user::output(stack + 8, pointer_bytes - 8)?.as_chunks_mut().0.iter_mut().zip(texts) {
        *place = text.map_or(0, |_| next_text).to_le_bytes();
        next_text += text.map_or(0, |text| text.len() as u64 + 1);
    }
    user::put_bytes(stack + pointer_bytes as u64, vector.len(), &vector)?;
    Ok((stack, vector))
}
