//! Ends the log of a VM's earlier boot, so that nobody restores its memory onto a disk that the new boot has changed.
//!
//! This is part of the boot's first claim. So it comes after the generation is won, and before the guest can start here
//! or on a backup. It needs no storage node, and deletes nothing.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use lockstep_arbiter::{Arbiter, ArbiterError, Claim, Expected, SharedValue, Verdict};
use lockstep_store::catalogue::{CatalogueError, Known};

/// The arbiter of a host that may boot its VM.
pub(in crate::host) struct BootArbiter {
    arbiter: Arc<dyn Arbiter>,
    /// The next generation that this host wins is that of a boot.
    boots: AtomicBool,
}

impl BootArbiter {
    pub fn new(arbiter: Arc<dyn Arbiter>, boots: bool) -> Arc<Self> {
        Arc::new(BootArbiter { arbiter, boots: boots.into() })
    }

    /// From now on, this host only continues a machine.
    pub fn end_boot(&self) {
        self.boots.store(false, SeqCst);
    }

    /// Ends the log for a claim that was won. If the claim has been lost since, the log stays as it is.
    fn end_log(&self, vm: &str, claim: impl Fn() -> Result<Verdict, ArbiterError>) -> Result<Verdict, ArbiterError> {
        let Some(catalogue) = self.arbiter.catalogue()? else { return Ok(Verdict::Won) };
        let ended = Known::unread(catalogue).change_blocking(|new| {
            let Some(log) = new.catalogue.logs.get_mut(vm).filter(|log| !log.has_ended) else {
                return Ok(Verdict::Won);
            };
            // A restore may have won the next generation. One that does so later finds the log ended, or changes the
            // catalogue first, and then this is repeated.
            let verdict = claim().map_err(|error| CatalogueError::Register(error.into()))?;
            log.has_ended = verdict == Verdict::Won;
            Ok(verdict)
        });
        ended.map_err(|error| ArbiterError::Storage {
            what: "end the VM's earlier log at",
            path: self.location().into(),
            source: io::Error::other(error),
        })
    }
}

impl Arbiter for BootArbiter {
    fn replace(&self, vm: &str, expected: Expected, claim: &Claim) -> Result<Verdict, ArbiterError> {
        let claim = || self.arbiter.replace(vm, expected, claim);
        let mut verdict = claim()?;
        if verdict == Verdict::Won && self.boots.load(SeqCst) {
            verdict = self.end_log(vm, claim)?;
            self.end_boot();
        }
        Ok(verdict)
    }

    fn read(&self, vm: &str) -> Result<Option<Claim>, ArbiterError> {
        self.arbiter.read(vm)
    }

    fn start_of(&self, vm: &str) -> Result<u64, ArbiterError> {
        self.arbiter.start_of(vm)
    }

    fn peek(&self, vm: &str) -> Option<Claim> {
        self.arbiter.peek(vm)
    }

    fn defer_if_link_is_sick(&self, vm: &str) {
        self.arbiter.defer_if_link_is_sick(vm);
    }

    fn check_writable(&self, vm: &str) -> Result<(), ArbiterError> {
        self.arbiter.check_writable(vm)
    }

    fn events(&self, vm: &str) -> Result<Arc<dyn SharedValue>, ArbiterError> {
        self.arbiter.events(vm)
    }

    fn location(&self) -> String {
        self.arbiter.location()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_arbiter::catalogue;
    use lockstep_arbiter::uri::ArbiterUri;
    use lockstep_store::machine_log::NodeId;
    use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};

    use super::*;

    #[test]
    fn only_the_claim_of_a_boot_that_still_holds_the_register_ends_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let uri = ArbiterUri::File(directory.path().into());
        let (arbiter, known) = (lockstep_arbiter::open(&uri).unwrap().0, Known::unread(catalogue::open(&uri).unwrap()));
        let replicas = Replicas::new(vec![Member { node: NodeId(1), site: String::new() }], 1).unwrap();
        let first = Configuration::first(replicas);
        let begin = || known.change_blocking(|new| Ok(new.catalogue.begin_log("vm", first.clone()))).unwrap();
        let has_ended = || known.change_blocking(|new| Ok(new.catalogue.logs["vm"].has_ended)).unwrap();
        let claim = |arbiter: &dyn Arbiter, generation: u64| {
            let claim = Claim { generation, host: generation, host_name: "h".into(), shared_with: None, control: None };
            arbiter.compare_and_set("vm", Some(generation - 1).filter(|before| *before > 0), &claim)
        };
        begin();
        for generation in [1, 2] {
            claim(&*BootArbiter::new(arbiter.clone(), false), generation).unwrap();
        }
        let boot = BootArbiter::new(arbiter.clone(), true);
        assert!(matches!(boot.end_log("vm", || claim(&*arbiter, 1)), Ok(Verdict::Lost(_))), "a restore was faster");
        assert!(!has_ended());
        assert_eq!((claim(&*boot, 3).unwrap(), has_ended()), (Verdict::Won, true));
        begin();
        assert_eq!((claim(&*boot, 4).unwrap(), has_ended()), (Verdict::Won, false), "it has lost its standby");
    }
}
