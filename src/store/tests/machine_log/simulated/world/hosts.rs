//! The hosts of the simulated world: they take the machine over, recover its log, and write it.

use super::{Actions, Event, MS, RETRY, TICK, World};
use crate::simulated::host::{Host, Role, entries};
use crate::simulated::{Broken, InjectedBug};
use lockstep_store::machine_log::configuration::Configuration;
use lockstep_store::machine_log::message::{Extent, Request};
use lockstep_store::machine_log::node::Peer;
use lockstep_store::machine_log::reader::{self, Reader};
use lockstep_store::machine_log::recovery::{self, Recovery};
use lockstep_store::machine_log::writer::{self, Settings, Writer};
use lockstep_store::machine_log::{NodeId, Token};
use std::sync::Arc;

impl World {
    /// Another host wins the next generation, whatever has become of the last one.
    pub(super) fn take_over(&mut self) {
        let generation = self.hosts.len() as u64 + 1;
        self.log(|| format!("a host wins generation {generation}"));
        if self.has_rivals {
            // Without an old disk, the newest mark keeps no recovery waiting.
            self.raise_mark();
        }
        let recovery = Recovery::new(generation, RETRY).up_to(self.floor);
        let host = Host {
            role: Role::Recovering(recovery),
            paused_until: 0,
            log: vec![],
            base: 0,
            durable: 0,
            released: 0,
            is_stalled: false,
            taken: None,
        };
        self.hosts.insert(generation, host);
        self.tell_host(generation, |role, now, out| {
            if let Role::Recovering(recovery) = role {
                recovery.on(now, recovery::Input::Start, &mut out.recovery);
            }
        });
        self.after(TICK, Event::Tick(generation));
        self.after(TICK, Event::Work(generation));
        if !self.healed && self.has_rivals && self.random.one_in(3) {
            // A rival, while this one recovers or has just begun.
            let delay = self.random.range(5 * MS, 150 * MS);
            self.after(delay, Event::Takeover);
        }
        if !self.healed && self.has_rivals && self.random.one_in(4) {
            let delay = self.random.range(0, 100 * MS);
            self.after(delay, Event::Blackout(generation));
        }
    }

    pub fn tell_host(&mut self, generation: u64, give: impl FnOnce(&mut Role, u64, &mut Actions)) {
        let Some(host) = self.hosts.get_mut(&generation) else { return };
        let mut out = Actions::default();
        give(&mut host.role, self.now, &mut out);
        for action in out.recovery {
            match action {
                recovery::Action::Send { to, request } => self.request(generation, to, request),
                recovery::Action::ReadConfiguration => self.ask_arbiter(generation, None),
                recovery::Action::SetConfiguration(configuration) => self.ask_arbiter(generation, Some(configuration)),
                recovery::Action::Recovered { configuration, log } => self.on_recovered(generation, configuration, log),
                recovery::Action::Lost { .. } => self.stop(generation),
            }
        }
        for action in out.writer {
            match action {
                writer::Action::Send { to, request } => self.request(generation, to, request),
                writer::Action::Durable { entries } => self.host(generation).durable = entries,
                writer::Action::Stall => {
                    self.host(generation).is_stalled = true;
                    self.fact("a machine is stalled");
                }
                writer::Action::Resume => self.host(generation).is_stalled = false,
                writer::Action::SetConfiguration(configuration) => self.ask_arbiter(generation, Some(configuration)),
                writer::Action::ReadConfiguration => self.ask_arbiter(generation, None),
                writer::Action::Fenced { .. } => {
                    self.fact("a writer learns that it is fenced");
                    self.stop(generation);
                }
            }
        }
        for action in out.reader {
            match action {
                reader::Action::Send { to, request } => self.request(generation, to, request),
                reader::Action::ReadConfiguration => self.ask_arbiter(generation, None),
                reader::Action::Entries(batch) => self.host(generation).load(&batch),
                reader::Action::Gone { .. } => self.read_log(generation),
            }
        }
        self.release(generation);
    }

    pub(super) fn host(&mut self, generation: u64) -> &mut Host {
        self.hosts.get_mut(&generation).unwrap()
    }

    pub(super) fn stop(&mut self, generation: u64) {
        self.log(|| format!("the host of generation {generation} has lost, and stops"));
        self.host(generation).role = Role::Stopped;
    }

    pub(super) fn request(&mut self, generation: u64, to: NodeId, request: Request) {
        self.send((generation, to), || Event::Request(to, Peer(generation), request.clone()));
    }

    pub(super) fn ask_arbiter(&mut self, generation: u64, set: Option<Configuration>) {
        let delay = self.random.range(MS, 30 * MS);
        self.after(delay, Event::Arbitrate(generation, set));
    }

    pub(super) fn on_recovered(&mut self, generation: u64, configuration: Arc<Configuration>, log: Extent) {
        self.log(|| format!("generation {generation} goes on at entry {} ({} told)", log.end, self.told.len()));
        // A host that was paused may find an old end after others have gone on. It makes nothing durable.
        let earlier = self.told_by.iter().rposition(|by| *by < generation).map_or(0, |last| last as u64 + 1);
        self.expect(earlier <= log.end, Broken::Lost);
        let is_continued = |(entry, by): &(u64, u64)| *by >= generation || *entry < log.end;
        self.expect(self.snapshots_by_hosts.iter().all(is_continued), Broken::SnapshotAhead);
        self.recovered.insert(generation, log.end);
        let settings = Settings { window_bytes: 400, kept_bytes: 600, retry_ns: RETRY };
        // What it reads follows from the snapshot: see below.
        let reader = Reader::new(configuration.token(), &configuration, 0, u64::MAX, RETRY);
        let writer = Writer::new(configuration, log.clone(), settings);
        let host = self.host(generation);
        host.base = log.end;
        host.role = Role::Writing(Box::new(writer), reader);
        self.tell_host(generation, |role, now, out| {
            if let Role::Writing(writer, _) = role {
                writer.on(now, writer::Input::Start, &mut out.writer);
            }
        });
        self.read_log(generation);
    }

    /// Reads what is durable. Nobody may be told anything else later.
    pub(super) fn follow(&mut self, input: reader::Input) {
        let mut out = vec![];
        self.follower.on(self.now, input, &mut out);
        for action in out {
            match action {
                reader::Action::Send { to, request } => self.request(0, to, request),
                reader::Action::ReadConfiguration => self.ask_arbiter(0, None),
                reader::Action::Entries(batch) => {
                    let known = self.followed.len();
                    self.followed.extend(entries(&batch).skip(known - batch.first as usize));
                    let mut both = self.followed.iter().zip(&self.told).skip(known);
                    let is_same = both.all(|(read, told)| read == told);
                    self.expect(is_same, Broken::Contradicted);
                }
                reader::Action::Gone { .. } => {
                    self.fact("a reader has to begin with a snapshot");
                    self.followed.clone_from(&self.snapshot);
                    let first = self.followed.len() as u64;
                    self.follower = Reader::new(Token::default(), &self.configuration, first, u64::MAX, RETRY);
                    self.follow(reader::Input::Start);
                }
            }
        }
    }

    /// The host starts from the newest snapshot, and reads the entries after it.
    pub(super) fn read_log(&mut self, generation: u64) {
        let entries = self.find_snapshot(generation);
        let snapshot = self.snapshot[..entries].to_vec();
        let host = self.host(generation);
        let Role::Writing(writer, reader) = &mut host.role else { return };
        *reader = Reader::new(writer.token(), writer.configuration(), snapshot.len() as u64, host.base, RETRY);
        host.log = snapshot;
        self.tell_host(generation, |role, now, out| {
            if let Role::Writing(_, reader) = role {
                reader.on(now, reader::Input::Start, &mut out.reader);
            }
        });
    }

    /// Tells clients what may be told.
    pub(super) fn release(&mut self, generation: u64) {
        let plant = self.plant;
        let everywhere = || self.machines.values().map(|it| it.node.state().log.end).min().unwrap_or(0);
        let Some(host) = self.hosts.get_mut(&generation).filter(|host| host.is_live()) else { return };
        let appended = host.log.len() as u64;
        let until = match plant {
            InjectedBug::ReleaseOnAppended => appended,
            InjectedBug::WaitForAll => host.durable.min(everywhere()),
            _ => host.durable,
        };
        let range = host.released..until.min(appended);
        host.released = host.released.max(range.end);
        let next = self.recovered.range(generation + 1..).map(|(_, end)| *end).min().unwrap_or(u64::MAX);
        for entry in range {
            let content = self.hosts[&generation].log[entry as usize];
            match self.told.get(entry as usize).copied() {
                Some(told) => self.expect(told == content, Broken::Contradicted),
                None => {
                    self.expect(
                        self.followed.get(entry as usize).is_none_or(|read| *read == content),
                        Broken::Contradicted,
                    );
                    self.told.push(content);
                    self.told_by.push(generation);
                    self.expect(entry < next, Broken::ReleasedAfterRecovery);
                }
            }
        }
    }
}
