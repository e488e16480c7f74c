//! Follows the sources of one session with a guest: those of a service, or a writable folder.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lockstep_abi::edit::Rule;

use super::events::Events;
use super::folder::Folder;
use super::guest::Guest;
use super::mirror::Mirror;
use super::round::Round;
use super::scan::SETTLING;

/// The longest wait of a round, and so the time between two checks that the service still runs.
const ROUND: Duration = Duration::from_millis(500);
/// The least time between two scans that no event has asked for. They find the edits on network file systems.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Those scans take at most one part in so many of the time.
const POLL_SHARE: u32 = 20;

/// See the module.
pub struct Feed {
    mirrors: Vec<Mirror>,
    folder: Option<Folder>,
    /// Whether the folder may have something to merge.
    is_due: bool,
    events: Events,
    next_scan: Instant,
    warned: BTreeSet<String>,
}

impl Feed {
    /// For the files of a service.
    pub fn of_service(mirrors: Vec<Mirror>) -> Self {
        let (folder, is_due, warned) = Default::default();
        Feed { mirrors, folder, is_due, events: Events::new(), next_scan: Instant::now(), warned }
    }

    /// For a writable folder.
    pub fn of_folder(folder: Folder) -> Self {
        Feed { folder: Some(folder), ..Self::of_service(Vec::new()) }
    }

    /// Says where the machine of the next session has the folder's volume.
    pub fn set_mount_point(&mut self, path: &str) {
        self.folder.iter_mut().for_each(|folder| folder.mount_point = path.into());
    }

    /// Waits for edits for a moment, and gives them to the guest. Without one, they wait for the next.
    pub fn next(&mut self, guest: Option<&mut Guest>) -> Round {
        let (mut round, is_new) = (Round::default(), guest.as_ref().is_some_and(|guest| guest.is_new));
        let is_due = |feed: &Self| is_new || Instant::now() >= feed.next_scan;
        let has_events = !is_due(self) && self.events.wait(ROUND.min(self.next_scan - Instant::now()));
        if has_events {
            // An editor saves in several steps.
            std::thread::sleep(SETTLING + SETTLING / 4);
        }
        let scans = has_events || is_due(self);
        let scanned = if scans { self.scan(&mut round) } else { Ok(()) };
        round.failure =
            scanned.and_then(|()| guest.map_or(Ok(()), |guest| self.deliver(guest, scans, &mut round))).err();
        if scans {
            let earlier = std::mem::replace(&mut self.warned, round.warnings.iter().cloned().collect());
            round.warnings.retain(|warning| !earlier.contains(warning));
        }
        round
    }

    /// Compares all files with those of a new session, and sends what differs.
    pub fn once(&mut self, guest: &mut Guest) -> Round {
        // A file that was saved just now has settled by then.
        std::thread::sleep(SETTLING);
        self.next(Some(guest))
    }

    fn scan(&mut self, round: &mut Round) -> anyhow::Result<()> {
        let (began, mut is_unsettled) = (Instant::now(), false);
        self.events.wait(Duration::ZERO);
        self.next_scan = began + POLL_INTERVAL;
        for mirror in &mut self.mirrors {
            is_unsettled |= mirror.scan(&mut self.events, round);
        }
        if let Some(folder) = &mut self.folder {
            (round.has_edits, is_unsettled) = folder.rescan(&mut self.events)?;
            self.is_due |= round.has_edits;
        }
        let pause =
            if is_unsettled { SETTLING.max(began.elapsed()) } else { POLL_INTERVAL.max(POLL_SHARE * began.elapsed()) };
        self.next_scan = Instant::now() + pause;
        Ok(())
    }

    fn deliver(&mut self, guest: &mut Guest, has_scanned: bool, round: &mut Round) -> anyhow::Result<()> {
        for mirror in self.mirrors.iter_mut().filter(|_| has_scanned) {
            mirror.deliver(guest, round)?;
        }
        match &self.folder {
            Some(folder) if has_scanned && (self.is_due || guest.is_new) => {
                let verdict = folder.merge(guest)?;
                (round.carried, round.warnings, self.is_due) =
                    (verdict.carried, verdict.warnings, verdict.is_incomplete);
            }
            Some(_) if has_scanned => round.warnings.extend(self.warned.iter().cloned()),
            Some(_) | None => {}
        }
        guest.is_new = false;
        guest.flush(if self.folder.is_some() { Rule::Shared } else { Rule::Mount })
    }
}
