//! The interface between the machine and its guests: port numbers, interrupt lines, and the registers of the
//! paravirtual page. The hypervisor and the guest crates share this crate, so that they always agree.
//!
//! Everything else is standard: PVH boot (`hvm_start_info` in `ebx`), two i8259 PICs, an i8254 PIT, a 16550 UART,
//! QEMU's `isa-debug-exit`. So the same image also boots on `qemu-system-x86_64 -M microvm`. The paravirtual page is
//! missing there, and reads do not return [`pv::MAGIC`].
#![no_std]

#[doc(hidden)]
pub mod edit;
pub mod exec;
#[doc(hidden)]
pub mod flags;
pub mod inquiry;
#[doc(hidden)]
pub mod vitals;

/// Port numbers (I/O space).
pub mod port {
    /// Master i8259: command at +0, data at +1.
    pub const PIC_MASTER: u16 = 0x20;
    /// Slave i8259: command at +0, data at +1.
    pub const PIC_SLAVE: u16 = 0xa0;
    /// i8254: channels 0–2 at +0..+2, mode register at +3.
    pub const PIT: u16 = 0x40;
    /// 16550 UART, eight registers.
    pub const COM1: u16 = 0x3f8;
    /// Writing here stops the machine with the written value as exit code (QEMU's `isa-debug-exit`,
    /// whose process then ends with `value << 1 | 1`).
    pub const DEBUG_EXIT: u16 = 0xf4;
    /// Writing any byte here makes the machine check all virtio queues, as if each had been notified. So does `hlt`.
    /// This port exists if the paravirtual page exists.
    pub const VIRTIO_SYNC: u16 = 0x600;
    /// Writing any byte here does the same as [`VIRTIO_SYNC`], and then stops the processor until the machine has
    /// delivered an event (a tick, a packet, a key). If an interrupt is pending, the processor continues at once. Costs
    /// less than half of `hlt`, and needs no interrupt to continue.
    pub const WAIT: u16 = 0x601;
}

/// Interrupt lines of the two PICs.
pub mod irq {
    /// i8254 channel 0.
    pub const TIMER: u8 = 0;
    /// 16550 UART.
    pub const COM1: u8 = 4;
    /// The master's line for the slave.
    pub const CASCADE: u8 = 2;
}

/// Virtio devices with the virtio-mmio transport (version 2), in slots as on QEMU's `microvm`. On this machine, their
/// interrupts are edge-triggered, one for each notification, so they need no acknowledgement.
pub mod virtio {
    /// Guest-physical address of slot 0.
    pub const MMIO_BASE: u64 = 0xfeb0_0000;
    /// Distance between two slots in bytes.
    pub const MMIO_STRIDE: u64 = 0x200;
    /// Number of slots.
    pub const SLOTS: u64 = 8;
    /// Interrupt line of slot 0. The other slots have the following lines.
    pub const FIRST_IRQ: u8 = 5;
    /// Slot of this machine's network card.
    pub const NET_SLOT: u64 = 0;
    /// Slot of this machine's disk.
    pub const DISK_SLOT: u64 = 1;
}

/// The root image of a machine that runs Linux programs: an EROFS file system in read-only physical memory. It is not
/// RAM. Digests and state transfers skip it, because all hosts have the same image.
pub mod root_image {
    /// Guest-physical address of its first byte. All devices and the first 3 GiB of RAM are below. Any further RAM
    /// follows the image, as the PVH memory map says. Devices cannot reach that.
    pub const BASE: u64 = 4 << 30;
    /// Offset of the superblock of an EROFS file system, and the first four bytes of the superblock.
    pub const SUPERBLOCK: usize = 1024;
    /// See [`SUPERBLOCK`].
    pub const MAGIC: [u8; 4] = 0xe0f5_e1e2_u32.to_le_bytes();
    /// The type of its entry in the PVH memory map. The E820 map reserves this range of types for manufacturers.
    pub const MEMORY_TYPE: u32 = 0xf000_0001;
}

/// Further root images, which a host attaches to a running machine. Like the first, they are read-only and no RAM. Each
/// has a slot of four registers at [`pv::IMAGES`], and stays until the guest [detaches](pv::DETACH) it.
pub mod attached_image {
    /// The guest-physical addresses that they can have.
    pub const WINDOW: core::ops::Range<u64> = 256 << 30..512 << 30;
    /// Each begins at a multiple of this.
    pub const ALIGNMENT: u64 = 1 << 30;
    /// Number of slots.
    pub const SLOTS: u64 = 64;
    /// Distance between two slots in bytes.
    pub const STRIDE: u64 = 32;
    /// Offset of the image's guest-physical address (u64) in its slot.
    pub const START: u64 = 0;
    /// Offset of its size in bytes (u64).
    pub const BYTES: u64 = 8;
    /// Offset of the low half of its digest (u64). The high half follows.
    pub const DIGEST: u64 = 16;
    /// What the registers of an empty slot have. Older machines answer the same.
    pub const EMPTY: u64 = u64::MAX;
}

/// Input clock of the i8254, in Hz.
pub const PIT_HZ: u64 = 1_193_182;

/// The paravirtual page: one page of device registers, little endian. Accesses must be naturally aligned, and have the
/// register's width.
pub mod pv {
    /// Guest-physical address of the page. KVM has no memory there.
    pub const BASE: u64 = 0xd000_0000;
    /// Size of the register page in bytes.
    pub const SIZE: u64 = 0x1000;

    /// write u32: a safepoint has found its count at or above its limit. Does not count as an exit.
    pub const DOORBELL: u64 = 0x000;
    /// write u64: registers the guest-physical address of the [safepoint page](super::safepoint), which must be page
    /// aligned and in RAM; 0 unregisters it.
    pub const SAFEPOINT_PAGE: u64 = 0x008;
    /// read u64: nanoseconds since boot; never goes backwards.
    pub const CLOCK_NS: u64 = 0x010;
    /// read u64: the difference between the wall clock (nanoseconds since 1970 UTC) and the clock. It changes when the
    /// wall clock is set, after the machine was stopped, and always before a copy of the machine runs.
    pub const WALL_OFFSET_NS: u64 = 0x018;
    /// read u64: eight random bytes.
    pub const ENTROPY: u64 = 0x020;
    /// read u64: [`MAGIC`], if this page exists.
    pub const IDENTITY: u64 = 0x028;
    /// write u64: registers the guest-physical address of the [time record](super::time), which must be in RAM and a
    /// multiple of 8; 0 unregisters it.
    pub const TIME_RECORD: u64 = 0x030;
    /// write u64: guest-physical address of a [report](super::report), in RAM. The host that runs the machine may read
    /// it now. This does not change the machine's state.
    pub const REPORT: u64 = 0x038;
    /// read u64: the first of [`HOST_NAME_WORDS`] consecutive registers with the name of the machine's host, padded
    /// with zeros. It changes when the machine moves to another host.
    pub const HOST_NAME: u64 = 0x040;
    /// Number of registers for the host's name.
    pub const HOST_NAME_WORDS: u64 = 8;
    /// write u64: 1 while programs may run new code that the guest's kernel has not rewritten, because they have just
    /// got memory for it; 0 otherwise. Such code may execute `cpuid`, which on some hosts returns the number of the
    /// host's processor without an exit. So while this is 1, every host shows the guest the first processor that it
    /// may use.
    pub const NEW_CODE: u64 = 0x080;
    /// write u64: the virtual address of a [thread](super::thread) of a Linux program, and what happens to the thread.
    /// The guest writes it only if the host [asks](super::safepoint::SHOWN) for it. Does not count as an exit.
    pub const THREAD: u64 = 0x088;
    /// write u64: virtual addresses at which the host does not preempt the guest: the first one in the low half, the
    /// one after the last in the high half. Anywhere else, a guest that passes no safepoint for a tick gets its events
    /// and interrupts between any two instructions. It then stops at its next safepoint, on every host.
    pub const NO_PREEMPTION: u64 = 0x090;
    /// read u64: the [features](super::cpu) in `ecx` of CPUID leaf 1 (low half) and `ebx` of leaf 7 (high half). Unlike
    /// `cpuid`, this and the next two registers never show the host. Older machines answer with all ones.
    pub const CPU_FEATURES: u64 = 0x098;
    /// read u64: `ecx` of CPUID leaf 0x8000_0001 (low half), and what is known of the [host](super::cpu::host) that
    /// booted the guest (high half).
    pub const CPU_EXTENDED: u64 = 0x0a0;
    /// read u64: the components of the XSAVE state (low half), which XCR0 has from the start, and the bytes of an XSAVE
    /// area for them (high half).
    pub const CPU_STATE: u64 = 0x0a8;
    /// write u64: registers the guest-physical address of the console's [streams](super::streams), which must be page
    /// aligned and in RAM; 0 unregisters them. A read returns it. Older machines answer with all ones.
    pub const STREAMS: u64 = 0x0b0;
    /// write u64: an exit without another effect, at which the machine takes the streams' output.
    pub const STREAMS_FLUSH: u64 = 0x0b8;
    /// write u64: guest-physical address of the record of an [incident](super::incident), in RAM. Every host that runs
    /// or replays the machine may read it now. This does not change the machine's state.
    pub const INCIDENT: u64 = 0x0c0;

    /// write u64: the virtual address of a [thread](super::thread). The log gets its status flags, and a replay
    /// takes them from there. Machines before revision 6 ignore it.
    #[doc(hidden)]
    pub const LOG_FLAGS: u64 = 0x0c8;
    /// write u64: a hint that the guest may now pass no safepoint for long: 1 if it returns to a loop that was
    /// preempted, otherwise 0. The host may empty its dirty log. This does not change the machine's state.
    #[doc(hidden)]
    pub const LONG_LOOP: u64 = 0x0d0;
    /// write u64: the guest-physical address of a page, plus the number of pages that follow it. If all of them are in
    /// RAM and none is the safepoint page, they become zero, and the host frees their memory. Before the guest uses one
    /// as a page table, it must write all of it. read u64: [`DISCARD_MOST_PAGES`]; older machines answer with all ones.
    pub const DISCARD: u64 = 0x100;
    /// The most pages of one write to [`DISCARD`].
    pub const DISCARD_MOST_PAGES: u64 = 4096;
    /// write u64: the number of a slot whose [attached image](super::attached_image) the guest no longer maps.
    pub const DETACH: u64 = 0x108;
    /// read u64: the first register of the slots of [attached images](super::attached_image).
    pub const IMAGES: u64 = 0x200;

    /// The value of [`IDENTITY`]: `"lockstep"` in ASCII, little endian.
    pub const MAGIC: u64 = u64::from_le_bytes(*b"lockstep");
}

/// The features that a guest's processor may have beyond x86-64, as bits of CPUID.
pub mod cpu {
    /// Leaf 1 `ecx` of x86-64-v2: SSE3, SSSE3, CMPXCHG16B, SSE4.1, SSE4.2, POPCNT.
    pub const V2: u32 = 1 | 1 << 9 | 1 << 13 | 1 << 19 | 1 << 20 | 1 << 23;
    /// Leaf 1 `ecx` of x86-64-v3 besides these: FMA, MOVBE, XSAVE, AVX, F16C.
    pub const V3: u32 = 1 << 12 | 1 << 22 | XSAVE | 1 << 28 | 1 << 29;
    /// Leaf 7 `ebx` of x86-64-v3: BMI1, AVX2, BMI2.
    pub const V3_LEAF7: u32 = 1 << 3 | 1 << 5 | 1 << 8;
    /// Leaf 0x8000_0001 `ecx` of x86-64-v3: LZCNT.
    pub const V3_EXTENDED: u32 = 1 << 5;
    /// Leaf 1 `ecx`.
    pub const PCLMUL: u32 = 1 << 1;
    /// Leaf 1 `ecx`.
    pub const AES: u32 = 1 << 25;
    /// Leaf 1 `ecx`.
    pub const XSAVE: u32 = 1 << 26;
    /// Leaf 7 `ebx`.
    pub const SHA: u32 = 1 << 29;

    /// Components of the XSAVE state.
    pub mod state {
        /// x87 and SSE, which FXSAVE covers too.
        pub const LEGACY: u32 = 3;
        /// The upper halves of the YMM registers.
        pub const AVX: u32 = 4;
        /// The three components of AVX-512.
        pub const AVX512: u32 = 0xe0;
        /// Their bytes in the machine's layout, which is Intel's.
        #[doc(hidden)]
        pub const AVX512_BYTES: core::ops::Range<usize> = 1088..2688;
        /// All that a guest can reach on any host.
        #[doc(hidden)]
        pub const ALL: u32 = LEGACY | AVX | AVX512;
    }

    /// What is known of a host.
    pub mod host {
        /// Its KVM has no hardware virtualisation (PVM). Ring 3 then sees the host's `cpuid` and `rdtsc`.
        pub const SOFTWARE: u32 = 1;
        /// It runs guests on the efficiency cores of a hybrid processor.
        pub const EFFICIENCY_CORES: u32 = 2;
        /// The guest may move to any processor and back end: the machine has revision 6 or later.
        #[doc(hidden)]
        pub const ANY: u32 = 4;
        /// The machine has XSAVE, and keeps [all](super::state::ALL) components, which another host may expose.
        #[doc(hidden)]
        pub const KEEPS_ALL_STATE: u32 = 8;
    }

    /// A hint in `rsi` at a load of CR3: no present entry of that address space has changed since its last load. A host
    /// may then keep its translations.
    pub const UNCHANGED_SPACE: u64 = u64::from_le_bytes(*b"SameCR3!");
    /// The same, except for the addresses from `rcx` up to `r8`. Older hosts ignore it.
    #[doc(hidden)]
    pub const CHANGED_RANGE: u64 = u64::from_le_bytes(*b"PartCR3!");
}

/// The time record, in guest RAM, from which the guest can read the time without an exit. The machine fills it when the
/// guest [registers](pv::TIME_RECORD) it, and updates it with every event that it delivers (a timer tick, packets, a
/// key, …) and whenever the guest reads [`pv::CLOCK_NS`]. It changes only at safepoints and exits, and where the guest is
/// [preempted](pv::NO_PREEMPTION).
pub mod time {
    /// Offset of the clock (u64) in the record: the value of [`CLOCK_NS`](super::pv::CLOCK_NS) at the last update.
    /// Never goes backwards.
    pub const CLOCK_NS: u64 = 0;
    /// Offset of a copy of [`WALL_OFFSET_NS`](super::pv::WALL_OFFSET_NS) (u64).
    pub const WALL_OFFSET_NS: u64 = 8;
    /// Offset of the power button's state (u64). A guest that ends by itself when the button is pressed sets it to
    /// [`WATCHED`].
    pub const POWER_BUTTON: u64 = 16;
    /// The guest ignores the button. Pressing it switches the machine off.
    pub const IGNORED: u64 = 0;
    /// The guest checks for the button.
    pub const WATCHED: u64 = 1;
    /// The button was pressed. The guest must store [`WATCHED`] again.
    pub const PRESSED: u64 = 2;
    /// Size of the record in bytes.
    pub const SIZE: u64 = 24;
    /// The age in nanoseconds at which the host marks the record as [old](super::safepoint::TIME_IS_OLD).
    pub const RECENT_NS: u64 = 700_000;
}

/// The console's streams, in guest RAM: a faster way than the UART, with two outputs and an end of the input. While they
/// are [registered](pv::STREAMS), all input goes here, and raises the UART's interrupt line. The machine takes the output
/// at every tick, and at every exit except the doorbell.
pub mod streams {
    /// Offset of the number of bytes that the machine has put into the input ring so far (u64).
    pub const INPUT_WRITTEN: u64 = 0;
    /// Offset of the number of bytes that the guest has taken from it (u64).
    pub const INPUT_READ: u64 = 8;
    /// Offset of a word (u64) that the machine sets to 1 at the end of the input.
    pub const INPUT_ENDED: u64 = 16;
    /// Offset of the number of bytes in the output buffer (u64). The machine sets it to 0 when it takes them.
    pub const OUTPUT_LENGTH: u64 = 24;
    /// Offset of a word (u64) that the guest sets to 1 if second streams follow these, for the messages of
    /// [`exec`](super::exec). Their output buffer has these messages instead of records.
    pub const HAS_EXEC: u64 = 32;
    /// Offset of the guest's [`Health`] (u64); 0 if it has no health check.
    pub const HEALTH: u64 = 40;
    /// Offset of a word (u64) that is not 0 while programs may run code that cannot be replayed. From the guest's next
    /// exit on, a machine that logs then logs its state at every exit. Older machines ignore it.
    pub const UNCHECKED: u64 = 48;
    /// Offset of a text, padded with zeros: the program that the kernel would blame for a divergence, and why.
    pub const SUSPECT: u64 = 56;
    /// Size of that text in bytes.
    pub const SUSPECT_BYTES: usize = 200;
    /// Offset of a word (u64) that changes with the text at [`CONTAINERS`].
    pub const CONTAINERS_VERSION: u64 = 256;
    /// Offset of a text that ends at its first zero. If the machine has several containers, each has a line: `1` if it was
    /// asked to end and else `0`, a space, and its [status](super::exec::pod::Status).
    pub const CONTAINERS: u64 = 264;
    /// Size of that text in bytes.
    pub const CONTAINERS_BYTES: usize = (INPUT - CONTAINERS) as usize;
    /// Offset of the input ring.
    pub const INPUT: u64 = 4096;
    /// Size of the input ring in bytes.
    pub const INPUT_BYTES: usize = 256 << 10;
    /// Offset of the output buffer. It has records without padding: a header (u32) with the number of bytes, then these.
    pub const OUTPUT: u64 = INPUT + INPUT_BYTES as u64;
    /// Size of the output buffer in bytes.
    pub const OUTPUT_BYTES: usize = 256 << 10;
    /// Size of a record's header in bytes.
    pub const HEADER_BYTES: usize = 4;
    /// Set in the header of a record for standard error.
    pub const ERROR: u32 = 1 << 31;
    /// Size of everything in bytes.
    pub const SIZE: usize = OUTPUT as usize + OUTPUT_BYTES;

    /// The result of a health check.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Health {
        /// It has neither passed nor failed often enough yet.
        Starting = 1,
        /// It has passed, and has not failed often enough since.
        Healthy = 2,
        /// It has failed often enough in a row.
        Unhealthy = 3,
    }
}

/// A disk of named volumes. Each volume is at the start of a slot, and can grow in it while the guest runs. Requests
/// between the end of a volume and its status sector fail.
pub mod volumes {
    /// Size of a slot in bytes.
    pub const SLOT_BYTES: u64 = 1 << 44;
    /// Offset of the status sector in a slot, and so the largest size of a volume. The host keeps it in memory.
    pub const STATUS: u64 = SLOT_BYTES - 4096;
    /// Offset of the volume's size in bytes (u64) in the status sector. Writes do not change it.
    pub const SIZE: usize = 0;
    /// Offset of the bytes in use (u64), which the guest writes for the operator. 0 on a host that was not told yet.
    pub const USED: usize = 8;
    /// Offset of the bytes that are left for files (u64), likewise.
    pub const AVAILABLE: usize = 16;
    /// Offset of a byte that is not 0 if the last write that failed found the host's storage full. Writes do not change it.
    pub const IS_FULL: usize = 24;
    /// Offset of the number of inodes (u64), which the guest writes like [`USED`]. Hosts of release 0.6 do not keep it.
    #[doc(hidden)]
    pub const INODES: usize = 32;
    /// Offset of the number of free inodes (u64), likewise.
    #[doc(hidden)]
    pub const FREE_INODES: usize = 40;
    /// Offset of the bytes (u64) for which a program waits, or 0. The guest writes it with its usage. A host that lets the
    /// volume grow does so before it answers the next read.
    #[doc(hidden)]
    pub const WANTED: usize = 48;
    /// Offset of the bytes (u64) that files could take in all if the volume grew. 0: it does not grow.
    #[doc(hidden)]
    pub const LIMIT: usize = 56;
    /// Offset of the end (u64) of a write that has found the storage full, or 0. The guest's next write up to there may use
    /// the storage's reserve for deletions. A host that knows this field ignores the others while it is not 0.
    pub const RESERVED_WRITE: usize = 64;
    /// A volume gets one more inode for so many bytes of growth.
    #[doc(hidden)]
    pub const BYTES_PER_INODE: u64 = 16 << 10;
    /// The offsets of the usage, which the guest writes and the host repeats.
    #[doc(hidden)]
    pub const USAGE: [usize; 4] = [USED, AVAILABLE, INODES, FREE_INODES];
}

/// The hidden volume for the writable layers of containers. It is in the [slot](volumes) that the setting `layers=` names,
/// after all named volumes. It reads as zeros until it is written, and its contents are the guest's business.
#[doc(hidden)]
pub mod layers {
    /// Its size in bytes. Only what is written takes space.
    pub const BYTES: u64 = 1 << 40;
    /// Offset in the slot of a sector that begins with the bytes (u64) which the storage can still take. 0: unknown.
    pub const ROOM: u64 = BYTES;
}

/// A report: a message of the guest's kernel to the operator of the machine, separate from the console output of
/// programs.
pub mod report {
    /// Offset of its length in bytes (u64).
    pub const LENGTH: u64 = 0;
    /// Offset of its text.
    pub const TEXT: u64 = 8;
    /// Maximum length of the text in bytes.
    pub const MOST: usize = 4088;
}

/// An incident: something in the guest that its operator will want to examine.
pub mod incident {
    /// What has happened.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[repr(u32)]
    pub enum Kind {
        /// A process dies of a signal that dumps the core by default. The thread that got the signal tells of it, while
        /// the process still has its memory.
        Signal = 1,
        /// A process is killed for lack of memory. One of its threads tells of it, in the same way.
        OutOfMemory = 2,
        /// The health check has begun to fail.
        Unhealthy = 3,
        /// The health check has begun to pass.
        Healthy = 4,
    }

    impl Kind {
        /// All kinds.
        pub const ALL: [Kind; 4] = [Kind::Signal, Kind::OutOfMemory, Kind::Unhealthy, Kind::Healthy];
    }

    /// Size of a program's name in bytes.
    pub const NAME_BYTES: usize = 16;

    /// The record of an incident.
    #[repr(C)]
    pub struct Record {
        /// Its [`Kind`].
        pub kind: u32,
        /// The signal of which the process dies, or 0.
        pub signal: u32,
        /// The number of the process.
        pub process: u32,
        /// The number of the thread.
        pub thread: u32,
        /// The virtual address of that [thread](super::thread).
        pub registers: u64,
        /// The short name of the program, padded with zeros.
        pub program: [u8; NAME_BYTES],
    }
}

/// The safepoint page, in guest RAM. The guest increments the count at every safepoint, and writes to [`pv::DOORBELL`]
/// if the count is then at or above the limit. The host may write the limit at any time and from any thread. Digests
/// and snapshots skip the page. The guest uses the limit for nothing else, and the slow path leaves no trace of it in
/// registers, flags or memory.
pub mod safepoint {
    /// Offset of the count (u64) in the page.
    pub const COUNT: u64 = 0;
    /// Offset of the limit (u64) in the page, in its own cache line.
    pub const LIMIT: u64 = 64;
    /// Offset of a word (u64) with which the host chooses what it sees of the [threads](super::thread) of Linux
    /// programs. Like the limit, it leaves no trace in the guest, so a replay can show what the recorded run did not.
    pub const SHOWN: u64 = 128;
    /// Offset of a word (u64) that the host sets while the [time record](super::time) may be old. A safepoint before a
    /// read of the record then rings the doorbell, as it does at the limit, and the host updates the record.
    pub const TIME_IS_OLD: u64 = 72;
    /// Offset of a byte that is 1 if a guest from a host without hardware virtualisation now has a real TLB. This and
    /// the next two differ between hosts, so they must leave no trace in the guest.
    #[doc(hidden)]
    pub const HAS_TLB: u64 = 80;
    /// Offset of a byte with the guest's [components](super::cpu::state) that this host lacks.
    #[doc(hidden)]
    pub const MISSING_COMPONENTS: u64 = 81;
    /// Offset of the number of bytes (u16) by which this host's XSAVE stores AVX-512 earlier than the machine's layout.
    #[doc(hidden)]
    pub const AVX512_SHIFT: u64 = 82;
    /// Offset of the count (u64) of the last such safepoint. The guest only writes it.
    pub const TIME_READ: u64 = 8;
    /// Offset of a time of the clock (u64) at which the guest wants an extra tick; all ones: none. The guest only writes
    /// it, again after each tick, and the host reads it at exits and ticks. Unless it is 0, the guest gets its periodic
    /// ticks only ten times a second while it waits, or gets hardly any processor time.
    pub const ALARM_NS: u64 = 16;
    /// Offset of a word (u64) that the guest sets to [`TICKLESS_MAGIC`] with its alarm. While it waits, it then gets
    /// ticks only for the alarm, and when the host has a reason, such as a step of the wall clock.
    #[doc(hidden)]
    pub const TICKLESS: u64 = 88;
    /// See [`TICKLESS`].
    #[doc(hidden)]
    pub const TICKLESS_MAGIC: u64 = u64::from_le_bytes(*b"tickless");
    /// See [`SHOWN`]: the begin and the end of system calls.
    pub const CALLS: u64 = 1;
    /// See [`SHOWN`]: all events of threads.
    pub const THREADS: u64 = 2;
    /// See [`SHOWN`]: also the events of programs and of their memory.
    pub const PROGRAMS: u64 = 3;
    /// Offset of a word (u64) with a bit for each [event](super::thread) that the host does not want to see, whatever
    /// [`SHOWN`] says. Older kernels ignore it.
    pub const HIDDEN_EVENTS: u64 = 136;
    /// Offset of [`SUBJECTS`] bits of the same kind, for events that have a subject: the number of a system call, or of
    /// a virtual page. The remainder of that number chooses the bit.
    pub const HIDDEN_SUBJECTS: u64 = 512;
    /// See [`HIDDEN_SUBJECTS`].
    pub const SUBJECTS: u64 = 4096;
}

/// A thread of a Linux program, as the guest's kernel shows it to the host: its registers in the program, at the top of
/// its kernel stack, and its numbers above them.
pub mod thread {
    /// The thread begins a system call. This and the following numbers are added to the address, a multiple of 16.
    pub const BEGINS_CALL: u64 = 0;
    /// Its system call ends.
    pub const ENDS_CALL: u64 = 1;
    /// The kernel returns to the program, at its start or after a system call, an exception or a tick. It makes no exit
    /// before the program continues.
    pub const RETURNS: u64 = 2;
    /// The thread runs from now on.
    pub const RUNS: u64 = 3;
    /// The thread ends.
    pub const ENDS: u64 = 4;
    /// The thread's process is new, or has just loaded a program. A safepoint follows.
    pub const STARTS_PROGRAM: u64 = 5;
    /// The thread's process ends, or loads another program. It still has its memory, and a safepoint follows.
    pub const LEAVES_PROGRAM: u64 = 6;
    /// The kernel has changed the mapping of a virtual page, or is about to access one. This event and the next have no
    /// address.
    pub const TOUCHES_PAGE: u64 = 7;
    /// The kernel is about to read a frame that may have a program's code.
    pub const READS_CODE: u64 = 8;

    /// The low addresses that any release of the kernel may keep for itself, the same in every address space.
    pub const KERNEL: core::ops::Range<u64> = 256 << 20..4 << 30;
    /// The part of them that has the kernel's image up to release 0.4. Programs may have code in the rest. Every release
    /// is loaded at the guest-physical address `KERNEL_IMAGE.start`.
    pub const KERNEL_IMAGE: core::ops::Range<u64> = 256 << 20..512 << 20;
    /// The part that has the image of a later kernel, and so the entry point of its ELF file. The small code model of
    /// x86-64 keeps programs below it, and their instructions still reach it with 32 bits.
    pub const KERNEL_WINDOW: core::ops::Range<u64> = 2032 << 20..2 << 30;

    /// Offsets of the general registers (u64 each) in the order of their numbers in instruction encodings: `rax`,
    /// `rcx`, `rdx`, `rbx`, `rsp`, `rbp`, `rsi`, `rdi`, and `r8` to `r15`.
    pub const REGISTERS: [usize; 16] = [344, 352, 360, 304, 416, 296, 368, 376, 336, 328, 320, 312, 288, 280, 272, 264];
    /// Offsets of the registers with the arguments of a system call.
    pub const ARGUMENTS: [usize; 6] = [376, 368, 360, 320, 336, 328];
    /// Offset of the number of the system call (u64).
    pub const CALL: usize = 384;
    /// Offset of `rip` (u64).
    pub const RIP: usize = 392;
    /// Offset of `rflags` (u64).
    pub const RFLAGS: usize = 408;
    /// Offset of the thread's number (u32).
    pub const NUMBER: usize = 432;
    /// Offset of the number of its process (u32).
    pub const PROCESS: usize = 436;
    /// Offset of the number of its program (u32). Each `execve` gives a new one, and `fork` keeps it. 0: it has none.
    pub const PROGRAM: usize = 440;
    /// Offset of the guest-physical page number of its program's top page table (u32).
    pub const PAGE_MAP: usize = 444;
    /// Size in bytes.
    pub const SIZE: usize = 448;
}
