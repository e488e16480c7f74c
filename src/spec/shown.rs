//! What is shown of a specification. The patterns here name every field, so a new one does not compile until it is
//! known to be no secret.

use super::options::MASK;
use super::{BootSettings, Guest, Spec};

impl Guest {
    fn shown(&self) -> Guest {
        let Guest { name, root, image, cpu, options: _, arguments } = self.clone();
        Guest { name, root, image, cpu, options: self.shown_options(), arguments: vec![MASK.into(); arguments.len()] }
    }
}

impl BootSettings {
    fn shown(self) -> BootSettings {
        let BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log } = self;
        BootSettings {
            guest: guest.as_ref().map(Guest::shown),
            memory_mib,
            disk,
            net,
            heartbeat_ms,
            timeout_ms,
            method,
            log,
        }
    }
}

impl Spec {
    /// The specification as anybody may see it: names, paths, addresses and numbers. All other values are masked, such
    /// as variables, arguments and health checks.
    pub fn without_secrets(self) -> Spec {
        #[rustfmt::skip]
        let Spec {
            guest, next_boot, previous: _,
            version: _, id: _, memory_mib: _, disk: _, net: _, heartbeat_ms: _, timeout_ms: _, backups: _, method: _,
            log: _, avoid: _, require: _, primary: _, backup: _, restart: _, restart_policy: _, allow_other_cpu: _,
            keep: _, publish: _,
        } = &self;
        let (guest, next_boot) = (guest.as_ref().map(Guest::shown), next_boot.clone().map(|it| Box::new(it.shown())));
        Spec { guest, next_boot, previous: None, ..self }
    }

    /// The specification for an operator who asks for all of it. Only the values of variables are masked.
    pub fn without_variables(mut self) -> Spec {
        self.previous = None;
        self.guests_mut().for_each(Guest::mask_variables);
        self
    }
}
