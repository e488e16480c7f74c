//! What the user sees at a place: the threads of one process, their registers, and its memory. A thread that waits or is
//! in the kernel appears where it continues in its program.

use std::ops::Range;

use lockstep_machine::machine::run::debug::{Area, Registers, Task, Thread};

use super::Session;

/// The index of `rip` among the general registers.
const RIP: usize = 16;

impl Session {
    /// Whether the running thread stands before one of its program's own instructions.
    pub(super) fn stands_at_own_instruction(&mut self) -> anyhow::Result<bool> {
        let (Some(address), Some(task)) = (self.machine.stands_at(), self.machine.running_in_scope()) else {
            return Ok(false);
        };
        Ok(self.machine.is_own_instruction(Some(task), address)?)
    }

    /// Whether the guest may stop here for the user: not in a stub, and not while the kernel changes the process's areas.
    pub(super) fn is_presentable(&mut self) -> anyhow::Result<bool> {
        let (address, running) = (self.machine.instruction_pointer()?, self.machine.running_in_scope());
        if running.is_some() && !self.machine.kernel_image().contains(&address) {
            return Ok(self.machine.is_own_instruction(running, address)?);
        }
        if !self.machine.has_inquiries() {
            return Ok(running.is_some());
        }
        self.look()?;
        Ok(!self.threads.is_empty() && self.machine.area_after(self.current.process, 0)?.is_some())
    }

    /// Chooses the threads that the user sees here: those of the running process if possible, or else the same as before.
    pub(super) fn look(&mut self) -> anyhow::Result<()> {
        let (mut threads, running) = (self.machine.all_threads()?, self.machine.running_thread());
        match &self.process {
            Some(process) => threads.retain(|thread| thread.task.process == process.task.process),
            None => threads.retain(|thread| self.machine.is_in_scope(&thread.task)),
        }
        let is_other = |it: &&Thread| {
            (it.task.thread != running, it.task.thread != self.current.thread, it.task.process != self.current.process)
        };
        if let Some(&Thread { task, .. }) = threads.iter().min_by_key(is_other) {
            // A thread that leaves its program has no page map any more.
            self.current = Task { thread: task.thread, ..self.process.as_ref().map_or(task, |process| process.task) };
        }
        threads.retain(|thread| thread.task.process == self.current.process);
        self.threads = threads;
        Ok(())
    }

    /// The number of the thread that has stopped.
    pub(in crate::debug) fn current_thread(&self) -> u32 {
        self.current.thread
    }

    /// The threads of its process.
    pub(in crate::debug) fn threads(&self) -> &[Thread] {
        &self.threads
    }

    /// The registers of the thread with this number.
    pub(in crate::debug) fn registers(&mut self, number: u32) -> anyhow::Result<Option<Registers>> {
        match self.threads.iter().find(|thread| thread.task.thread == number) {
            Some(thread) => Ok(self.machine.registers_of(thread)?),
            // The guest has ended.
            None if self.threads.is_empty() => Ok(Some(Registers {
                general: self.machine.program_registers()?,
                xmm: [0; 256],
                float: None,
                bases: None,
            })),
            None => Ok(None),
        }
    }

    /// The address of a thread's next instruction.
    pub(super) fn instruction_of(&mut self, thread: u32) -> anyhow::Result<Option<u64>> {
        Ok(self.registers(thread)?.map(|registers| registers.general[RIP]))
    }

    /// Reads the process's memory. Returns how many bytes could be read.
    pub(in crate::debug) fn read(&mut self, address: u64, bytes: &mut [u8]) -> anyhow::Result<usize> {
        Ok(self.machine.read_program(&self.current, address, bytes)?)
    }

    /// The watchpoints, each with what can be read of its bytes.
    pub(in crate::debug) fn watched(&mut self) -> anyhow::Result<Vec<(Range<u64>, Vec<u8>)>> {
        let read = |range: Range<u64>| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let length = self.machine.read_program(&self.current, range.start, &mut bytes)?;
            bytes.truncate(length);
            Ok((range, bytes))
        };
        self.watchpoints.iter().cloned().map(read).collect()
    }

    /// The process's first area that ends after this address.
    pub(in crate::debug) fn area_after(&mut self, address: u64) -> anyhow::Result<Option<Area>> {
        Ok(self.machine.area_after(self.current.process, address)?)
    }

    /// Reads a page of the file that an area maps. Returns false if the guest has it only on its disk.
    pub(in crate::debug) fn read_file(&mut self, area: &Area, page: u64, bytes: &mut [u8]) -> anyhow::Result<bool> {
        Ok(self.machine.read_mapped_file(self.current.process, area.range.start, page, bytes)?)
    }
}
