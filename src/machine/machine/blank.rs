//! A machine that has not run: zeroed memory, and processor and devices after power-on.
//!
//! Either its guest boots, or it gets the state of another machine, page by page, and continues from there.

use std::sync::Arc;

use super::backend::Backend;
use super::blocks::Requests;
use super::boot;
use super::execution_point::ExecutionPoint;
use super::memory::Memory;
use super::memory_digest::MemoryDigest;
use super::packets::Packets;
use super::pages::Pages;
use super::ram::Ram;
use super::revision::Revision;
use super::root_image;
use super::run::{Access, Machine, MachineError, Tracking};
use super::safe_mode::SafeMode;
use super::safepoint::{PAGE, Safepoints};
use super::snapshot::{Boot, MachineState, STATE_VERSION, StateError};
use super::system_calls::CallNames;
use super::vcpu::{KvmError, Vcpu};
use super::vcpu_state::VcpuState;
use crate::machine::devices::{DeviceStateError, Devices};

/// A machine without a guest.
pub struct Blank {
    boot: Arc<Boot>,
    vcpu: Vcpu,
    power_on_state: VcpuState,
    memory: Memory,
    safepoints: Safepoints,
    pages: Pages,
    digest: Option<MemoryDigest>,
    /// The pages that were filled with data, one bit each.
    filled: Vec<u64>,
}

/// More exits than any guest can make; limits the count so that it cannot overflow.
const MOST_EXITS: u64 = u64::MAX >> 1;

impl Blank {
    /// The machine that `boot` describes. Its image is not loaded yet.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, MachineError> {
        Self::with_ram(boot, Ram::map(boot)?, tracking)
    }

    /// The same with the RAM of an earlier machine, and without digests.
    pub(crate) fn inheriting(boot: &Boot, ram: Ram) -> Result<Self, MachineError> {
        let mut blank = Self::with_ram(boot, ram, Tracking::Off)?;
        blank.filled.fill(u64::MAX);
        Ok(blank)
    }

    fn with_ram(boot: &Boot, ram: Ram, tracking: Tracking) -> Result<Self, MachineError> {
        let memory = ram.low().clone();
        let digests = tracking == Tracking::On;
        if digests && Revision::of(boot) < Revision::V5 && Backend::current() == Backend::Process {
            return Err(KvmError::Missing("KVM's hidden state (logs of releases before 0.3 replay only on KVM)").into());
        }
        let root = boot.root.map(root_image::find).transpose()?;
        let vcpu = Vcpu::with_ram(ram.clone(), root, &boot.cpuid, digests)?;
        let power_on_state = vcpu.state()?;
        let safepoints = Safepoints::with_host_word(memory.clone(), vcpu.host_word());
        let pages = Pages::new(ram, vcpu.vm().clone(), safepoints.clone(), digests);
        let digest = digests.then(|| MemoryDigest::new(pages.count()).of_revision(Revision::of(boot)));
        let filled = vec![0; pages.count().div_ceil(64)];
        Ok(Blank { boot: Arc::new(boot.clone()), vcpu, power_on_state, memory, safepoints, pages, digest, filled })
    }

    /// The handle to the pages.
    pub fn pages(&self) -> Pages {
        self.pages.clone()
    }

    /// Sets the contents of page number `page`; `None`: zeros. Can be called again if the page changes.
    ///
    /// # Panics
    /// If there is no such page: see [`Pages::count`].
    pub fn put_page(&mut self, page: u32, bytes: Option<&[u8; PAGE as usize]>) {
        const ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];
        let index = page as usize;
        assert!(index < self.pages.count(), "there is no page {page:#x}");
        let (word, bit) = (&mut self.filled[index / 64], 1 << (index % 64));
        if bytes.is_none() && *word & bit == 0 {
            // The page is zero already. Writing to it would make the host allocate memory for it.
            return;
        }
        *word = *word & !bit | if bytes.is_some() { bit } else { 0 };
        if bytes.is_some() || self.pages.discard(index..index + 1).is_err() {
            self.pages.write(index, bytes.unwrap_or(&ZEROS));
        }
        if let Some(digest) = &mut self.digest {
            digest.put(index, bytes.map(<[u8; PAGE as usize]>::as_slice));
        }
    }

    /// Checks that the processor here accepts `state`.
    pub fn check(&mut self, state: &MachineState) -> Result<(), MachineError> {
        Ok(self.vcpu.set_state(&state.vcpu)?)
    }

    /// The machine that continues from `state`, after all of its memory was put here. Its first digest takes no longer
    /// than later ones.
    pub fn finish(mut self, state: &MachineState) -> Result<Machine, MachineError> {
        if state.version != STATE_VERSION {
            return Err(StateError::Version(state.version).into());
        }
        if state.exits > MOST_EXITS {
            return Err(StateError::Exits(state.exits).into());
        }
        let devices = Devices::from_state(&state.devices, self.boot.net, self.boot.disk).map_err(StateError::Device)?;
        if !devices.images.is_valid(&self.boot) {
            return Err(StateError::Device(DeviceStateError::Images).into());
        }
        let (page, passed) = state.safepoints.map_or((0, 0), |safepoints| (safepoints.page, safepoints.count));
        if page != devices.pv.safepoint_page
            || state.safepoints.is_some() && (page == 0 || !self.safepoints.set_page(page, passed))
        {
            return Err(StateError::SafepointPage(page).into());
        }
        if !devices.pv.is_valid(&self.memory) || !devices.streams.is_valid(&self.memory) {
            return Err(StateError::TimeRecord.into());
        }
        if state.safepoints.is_some() {
            self.safepoints.ring();
            if let Some(digest) = &mut self.digest {
                // Digests exclude this page, because the host writes the limit in it.
                digest.put((page / PAGE) as usize, None);
            }
        }
        self.safepoints.set_exits(state.exits);
        self.vcpu.set_state(&state.vcpu)?;
        // The digest already includes the pages that were put here.
        self.pages.take_for_digest(false)?;
        let mut machine = self.machine(devices);
        state.devices.attachments().iter().try_for_each(|attachment| machine.map_image(attachment))?;
        machine.at = ExecutionPoint::new(state.exits, state.polls);
        (machine.halted, machine.waiting, machine.paused) = (state.halted, state.waiting, state.paused);
        Ok(machine)
    }

    /// The machine, ready to run the first instruction of its image.
    pub(super) fn boot(mut self, revision: Revision) -> Result<Machine, MachineError> {
        let entry = boot::load_as(revision, &self.boot, &self.memory)?;
        self.vcpu.enter_at(entry)?;
        let devices = Devices::new(self.boot.boot_time_ns, self.boot.net, self.boot.disk);
        Ok(self.machine(devices).with_revision(revision))
    }

    fn machine(self, devices: Devices) -> Machine {
        let calls = CallNames::of(&self.boot.command_line);
        let mut machine = Machine {
            vcpu: self.vcpu,
            safepoints: self.safepoints,
            safe_mode: SafeMode::new(self.memory.clone()),
            memory: self.memory,
            devices,
            at: ExecutionPoint::BOOT,
            halted: false,
            waiting: false,
            access: Access::None,
            digest: self.digest,
            revision: Revision::of(&self.boot),
            boot: self.boot,
            power_on_state: self.power_on_state,
            pages: self.pages,
            paused: false,
            capture_due: false,
            packets: Packets::new(),
            requests: Requests::new(),
            tracer: None,
            debug: None,
            between_points: false,
            watchdog: Default::default(),
        };
        machine.show_system_calls(calls);
        machine
    }
}
