//! The system calls that the program needs.

use core::arch::{asm, naked_asm};

use linux_raw_sys::general::*;

/// Size of a page, in bytes.
pub const PAGE: u64 = 4096;

/// Makes a system call, and ends the program if that fails.
fn call(number: u32, [a, b, c, d, e]: [u64; 5]) -> u64 {
    let result: u64;
    // SAFETY: the callers in this module pass valid arguments.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") u64::from(number) => result,
            in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d, in("r8") e, in("r9") 0,
            lateout("rcx") _, lateout("r11") _,
            options(nostack),
        );
    }
    check(result < 4096_u64.wrapping_neg() || number == __NR_write, "a system call");
    result
}

/// Writes to standard output.
pub fn print(text: &[u8]) {
    call(__NR_write, [1, text.as_ptr() as u64, text.len() as u64, 0, 0]);
}

/// Ends the process.
pub fn exit(status: u64) -> ! {
    loop {
        call(__NR_exit_group, [status, 0, 0, 0, 0]);
    }
}

/// Ends the process with a message unless all is right.
pub fn check(is_right: bool, what: &str) {
    if !is_right {
        print(b"wrong: ");
        print(what.as_bytes());
        print(b"\n");
        exit(1);
    }
}

/// Maps zeroed memory anywhere.
pub fn map(bytes: u64, protection: u32, sharing: u32) -> u64 {
    call(__NR_mmap, [0, bytes, protection.into(), (sharing | MAP_ANONYMOUS).into(), u64::MAX])
}

/// Changes the protection of one page.
pub fn protect(page: u64, protection: u32) {
    call(__NR_mprotect, [page, PAGE, protection.into(), 0, 0]);
}

/// Runs `body` in a new process, and returns its number.
pub fn spawn(body: impl FnOnce()) -> u64 {
    let child = call(__NR_fork, [0; 5]);
    if child == 0 {
        body();
        exit(0);
    }
    child
}

/// Waits for a process, which must succeed.
pub fn join(child: u64) {
    let mut status = u32::MAX;
    call(__NR_wait4, [child, &raw mut status as u64, 0, 0, 0]);
    check(status == 0, "the exit status of a child");
}

/// Sends a signal.
pub fn kill(process: u64, signal: u32) {
    call(__NR_kill, [process, signal.into(), 0, 0, 0]);
}

/// Sleeps for a millisecond.
pub fn nap() {
    let time = [0_u64, 1_000_000];
    call(__NR_nanosleep, [time.as_ptr() as u64, 0, 0, 0, 0]);
}

/// Sets the handler of a signal.
pub fn handle(signal: u32, handler: extern "C" fn()) {
    #[unsafe(naked)]
    extern "C" fn restore() {
        naked_asm!("mov eax, {}", "syscall", const __NR_rt_sigreturn)
    }
    let action = [handler as usize as u64, SA_RESTORER.into(), restore as *const () as u64, 0];
    call(__NR_rt_sigaction, [signal.into(), action.as_ptr() as u64, 0, 8, 0]);
}
