//! The back ends (console, network and disk) of a machine on this host.

use std::sync::Arc;

use lockstep_machine::any::AnyMachine;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::host_events::HostEvents;
use lockstep_replication::output_gate::{Gated, OutputGate, Protection};

use super::HostError;
use super::outgoing::Outgoing;
use crate::console::buffer::ConsoleBuffer;
use crate::disk::DiskError;
use crate::disk::port::DiskPort;
use crate::execution::{Backends, Disk};
use crate::migration::state::GuestState;
use crate::net::port::Port;
use crate::status::Role;
use crate::stop::DISK_TIMEOUT;

/// Writes all data of a guest that has ended to its disk image, and marks the image as complete. If the storage fails
/// (for example because it is full), the guest's result does not change and no flushed data is lost, but the image
/// metadata (stamp) still says that data may be missing.
pub(super) fn finish_disk(disk: &Arc<DiskPort>) {
    disk.set_timeout(DISK_TIMEOUT);
    if let Err(error) = disk.on_own_thread(DiskPort::ended) {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "cannot mark the disk image as complete after the \
             guest's end"
        );
    }
}

/// Console, network and disk.
#[derive(Clone)]
pub struct HostBackends {
    /// The console.
    pub console: Arc<ConsoleBuffer>,
    /// The connection of the guest's network card, if it has one.
    pub network: Option<Arc<Port>>,
    /// The guest's disk, if it has one.
    pub disk: Option<Arc<DiskPort>>,
}

impl HostBackends {
    /// The back ends in the form that a recorder or replayer uses.
    pub fn backends(&self) -> Backends {
        let mut backends = Backends::console(self.console.clone());
        if let Some(port) = &self.network {
            backends.network = port.clone();
        }
        if let Some(disk) = &self.disk {
            backends.disk = disk.clone();
            backends.references = disk.reference_reader();
        }
        backends
    }

    /// Lets input from the back ends wake the machine through `events`. `outgoing` is its log, if it can have a backup.
    pub(crate) fn set_wakers(&self, events: &Arc<HostEvents>, outgoing: Option<&Arc<Outgoing>>) {
        let wake = events.clone();
        self.console.set_input_waker(Box::new(move || wake.input_waits()));
        if let Some(port) = &self.network {
            let (wake, remind) = (events.clone(), events.clone());
            let outgoing = outgoing.cloned();
            let wake = move || {
                // It is no use to stop a guest for an answer that would wait. The next horizon reminds it.
                wake.packets_wait()
                    || outgoing.as_ref().is_some_and(|outgoing| {
                        outgoing.end_rest();
                        outgoing.delays_outputs()
                    })
            };
            port.set_waker(Box::new(wake), Box::new(move || remind.remind_of_packets()));
        }
        if let Some(disk) = &self.disk {
            let wake = events.clone();
            disk.set_waker(Box::new(move || wake.disk_done()));
        }
    }

    /// Checks that the back ends fit the machine of `boot`, which runs on another host.
    pub fn configure(&self, boot: &Boot) -> Result<(), HostError> {
        self.configure_network(boot)?;
        match (&boot.disk, &self.disk) {
            (Some(config), Some(disk)) => Ok(disk.configure(config)?),
            (Some(_), None) => Err(HostError::NoDisk),
            (None, _) => Ok(()),
        }
    }

    /// Checks that the network fits the machine of `boot`, and sets the address of its card. A host that boots the
    /// machine itself needs no check of the disk, because its image does not have to match another copy.
    pub(crate) fn configure_network(&self, boot: &Boot) -> Result<(), HostError> {
        // Every host of a pair comes here with each machine that it is to run.
        self.console.set_boot(boot.boot_time_ns);
        self.console.configure(boot);
        if boot.net.is_some() && self.network.is_none() {
            return Err(HostError::NoNetwork);
        }
        if boot.net.is_some_and(|net| net.offloads) && self.network.as_ref().is_some_and(|port| !port.has_offloads()) {
            return Err(HostError::NoOffloads);
        }
        if self.network.as_ref().is_some_and(|port| port.lacks_address_of(boot)) {
            return Err(crate::net::NetError::NeedsLink.into());
        }
        Ok(self.network.as_ref().map_or(Ok(()), |port| port.configure(boot))?)
    }

    /// Gives console and disk their parts of the state from which `machine` was made. It is not known how far the disk's
    /// requests had got, so they are repeated.
    pub(super) fn restore(&self, machine: &AnyMachine, state: &GuestState) {
        if let Some(disk) = &self.disk {
            disk.resubmit(machine.disk_in_flight());
            disk.resubmit_early(&state.machine.devices.early_writes());
        }
        self.let_out_stable();
        self.console.restore(&state.console, state.position.entries());
    }

    /// Waits until [`let_out_stable`](Self::let_out_stable) has something to do. Cancelling the wait loses nothing.
    pub(super) async fn more_is_stable(disk: Option<&DiskPort>) {
        match disk {
            Some(disk) => disk.more_is_stable().await,
            None => std::future::pending().await,
        }
    }

    /// Outputs may leave as far as the flushes before them are stable, and no further.
    pub(super) fn let_out_stable(&self) {
        let Some(disk) = &self.disk else { return };
        if let Some(network) = &self.network {
            network.change_gate(&|gate| gate.set_stable(disk.stable_below()));
        }
        self.console.set_stable(|| disk.stable_below());
    }

    /// Whether the disk has early writes that are not known to be stable. After the guest's end, they are given up, and
    /// so are the outputs that wait for them.
    pub(super) fn has_early_writes(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_early_writes())
    }

    /// Whether a guest that has just ended loses writes: some that it knows as complete, or, if it `was_asked_to_end`
    /// and so had time to save its data, some for which its storage has kept it waiting or has no room.
    pub(super) fn loses_writes(&self, was_asked_to_end: bool) -> bool {
        let is_stuck =
            |disk: &Arc<DiskPort>| disk.is_full() || (disk.has_changes_to_make() && disk.counters().trouble.is_some());
        self.has_early_writes() || (was_asked_to_end && self.disk.as_ref().is_some_and(is_stuck))
    }

    /// This host runs the machine from now on.
    pub fn go_live(&self, generation: u64, protection: Protection) -> Result<(), DiskError> {
        if let Some(disk) = &self.disk {
            disk.go_live(generation, protection)?;
        }
        self.let_out_stable();
        self.console.go_live(generation, protection);
        if let Some(network) = &self.network {
            network.set_generation(generation);
            network.go_live(protection);
        }
        Ok(())
    }

    /// The other host runs the machine from now on, in `generation`, and this one replays it. Outputs that were
    /// released and have not left are treated like those of a replay. `None`: the other host may have failed before it
    /// ran the machine. So this host's image still counts as the current one.
    pub fn follow(&self, role: Role, generation: Option<u64>) -> Result<(), DiskError> {
        if let (Some(disk), Some(generation)) = (&self.disk, generation) {
            disk.follow(generation)?;
        }
        if let Some(network) = &self.network {
            network.follow();
        }
        self.console.follow(role);
        Ok(())
    }

    /// Stops all inputs and outputs. Console clients are told that this host has the role `role`.
    pub fn not_live(&self, role: Role) {
        if let Some(disk) = &self.disk {
            disk.not_live();
        }
        if let Some(network) = &self.network {
            network.not_live();
        }
        self.console.not_live(role);
    }
}

impl Gated for HostBackends {
    fn change_gate(&self, change: &dyn Fn(&mut OutputGate)) {
        if let Some(disk) = &self.disk {
            disk.change_gate(change);
        }
        if let Some(network) = &self.network {
            network.change_gate(change);
        }
        self.console.change_gate(change);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::console::buffer::{Admission, Step};
    use crate::console_port::wire::{Attach, Start};
    use crate::disk::open::Owner;
    use crate::execution::{Disk, Network};
    use crate::net::spec::Backend;
    use lockstep_machine::machine::blocks::{Operation, Request};
    use lockstep_machine::machine::packets::Packets;
    use lockstep_machine::os::clock::boot_clock_ns;

    /// Outputs that are held must not leave within this time.
    const A_WHILE: Duration = Duration::from_millis(100);
    /// Outputs that may leave do so within this time. The disk makes its changes on its own threads.
    const PATIENCE: Duration = Duration::from_secs(20);

    /// A live host whose guest has a console, a network and a disk.
    struct Host {
        backends: HostBackends,
        _network: UnixListener,
        _directory: tempfile::TempDir,
    }

    impl Host {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let (image, socket) = (directory.path().join("disk.img"), directory.path().join("net"));
            std::fs::File::create(&image).unwrap().set_len(4096).unwrap();
            let listener = UnixListener::bind(&socket).unwrap();
            let backends = HostBackends {
                console: Arc::new(ConsoleBuffer::new("v", "h", 100)),
                network: Some(Port::open(&Backend::Socket(socket)).unwrap()),
                disk: Some(
                    DiskPort::open(
                        &format!("{},cache=writeback", image.display()).parse().unwrap(),
                        Owner::Alone("lockstep"),
                        &|_| false,
                    )
                    .unwrap(),
                ),
            };
            backends.go_live(1, Protection::HeldFrom(0)).unwrap();
            Host { backends, _network: listener, _directory: directory }
        }

        /// The guest writes to its console, sends a packet and writes to its disk.
        fn put_out(&self, entry: u64) {
            self.backends.console.output(entry, b"x");
            let mut packets = Packets::new();
            assert!(packets.push(&[0; 72]));
            self.backends.network.as_ref().unwrap().sent(entry, packets);
            let write = Request { id: entry, operation: Operation::Write { sector: entry, data: vec![7; 512] } };
            self.backends.disk.as_ref().unwrap().submit(entry, vec![write]);
        }

        /// Whether the console, the network and the disk have let an output leave within `patience`.
        fn let_out(&self, patience: Duration) -> [bool; 3] {
            let HostBackends { console, network: Some(network), disk: Some(disk) } = &self.backends else {
                unreachable!()
            };
            let begun = Instant::now();
            loop {
                let (start, search) = (Start::At(0), boot_clock_ns());
                let client =
                    Attach { session: 1, start, unacknowledged: 0, sent: 0, born: u64::MAX, search, generation: 1 };
                let Admission::Attached(seat, _) = console.attach(&client) else { panic!("the hub is live") };
                let console = console.step(&seat, 0, 100, &mut Vec::new()) == Step::Output;
                let out = [console, network.counters().tx_packets > 0, disk.counters().writes > 0];
                if out == [true; 3] || begun.elapsed() > patience {
                    return out;
                }
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    #[test]
    fn a_release_ends_a_hold_of_all_three() {
        let host = Host::new();
        host.backends.hold();
        host.put_out(3);
        assert_eq!(host.let_out(A_WHILE), [false; 3]);
        host.backends.release(4);
        assert_eq!(host.let_out(PATIENCE), [true; 3]);
    }

    #[test]
    fn a_guest_that_is_taken_back_does_not_end_a_hold() {
        let host = Host::new();
        host.backends.hold();
        let disk = host.backends.disk.as_ref().unwrap();
        disk.quiesce();
        disk.take_over(1).unwrap();
        host.backends.go_live(1, Protection::Unprotected).unwrap();
        host.put_out(3);
        assert_eq!(host.let_out(A_WHILE), [false; 3], "the other host may run the guest");
        host.backends.set_protection(Protection::Unprotected);
        assert_eq!(host.let_out(PATIENCE), [true; 3]);
    }

    #[test]
    fn a_lease_of_an_earlier_life_does_not_keep_a_guests_last_words() {
        let host = Host::new();
        host.backends.set_lease(1);
        host.backends.disk.as_ref().unwrap().quiesce();
        host.backends.follow(Role::Backup, Some(2)).unwrap();
        host.backends.go_live(2, Protection::HeldFrom(0)).unwrap();
        host.put_out(3);
        host.backends.release(4);
        assert_eq!(host.let_out(PATIENCE), [true; 3]);
    }
}
