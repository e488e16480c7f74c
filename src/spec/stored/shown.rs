//! What is shown of a specification. The patterns here name every field, so a new one does not compile until it is
//! known to be no secret.

use serde_json::{Value, json};

use super::Record;
use super::boot_record::{BootRecord, GuestRecord};
use super::words::{MASK, masked, with_masked_variables};
use crate::VmSpec;

impl GuestRecord {
    fn mask(&mut self) {
        let GuestRecord { options, arguments, unknown_fields, name: _, root: _, image: _, cpu: _ } = self;
        *options = masked(options);
        arguments.fill(MASK.into());
        unknown_fields.clear();
    }
}

impl Record {
    /// Applies `mask` to each guest, and drops the previous settings and what a later release has added.
    fn shown(mut self, mask: fn(&mut GuestRecord)) -> Value {
        #[rustfmt::skip]
        let Record {
            guest, net, log, next_boot, previous, unknown_fields,
            version: _, id: _, memory_mib: _, disk: _, heartbeat_ms: _, timeout_ms: _, standbys: _, method: _, avoid: _,
            require: _, primary: _, standby: _, restart: _, restart_policy: _, allow_other_cpu: _, keep: _, publish: _,
        } = &mut self;
        *previous = None;
        let next = next_boot.as_mut().map(|next| {
            #[rustfmt::skip]
            let BootRecord {
                guest, net, log, unknown_fields, memory_mib: _, disk: _, heartbeat_ms: _, timeout_ms: _, method: _,
            } = next;
            (guest, net, log, unknown_fields)
        });
        for (guest, net, log, unknown_fields) in [(guest, net, log, unknown_fields)].into_iter().chain(next) {
            guest.iter_mut().for_each(mask);
            net.iter_mut().for_each(|card| card.unknown_fields.clear());
            log.iter_mut().for_each(|log| log.unknown_fields.clear());
            unknown_fields.clear();
        }
        json!(self)
    }
}

impl VmSpec {
    /// The record as anybody may see it: names, paths, addresses and numbers. All other values are masked, such as
    /// variables, arguments and health checks.
    pub fn without_secrets(&self) -> Value {
        Record::from(self.clone()).shown(GuestRecord::mask)
    }

    /// The record for an operator who asks for all of it. Only the values of variables are masked.
    pub fn without_variables(&self) -> Value {
        Record::from(self.clone()).shown(|guest| {
            guest.options = with_masked_variables(&guest.options);
            guest.unknown_fields.clear();
        })
    }
}
