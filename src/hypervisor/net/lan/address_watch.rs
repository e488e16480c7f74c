//! Follows the guest's leases and conflicts, by the frames that it sends. Its kernel judges what is a conflict.

use std::net::Ipv4Addr;

use lockstep_inet::lan::read_conflict_note;

use crate::status::address::{AddressFault, NewLease};

#[derive(Default)]
pub struct AddressWatch {
    last: Option<Ipv4Addr>,
    /// Whether this host has seen the guest without an address. The lease that it finds at a takeover is not new.
    has_asked: bool,
    rival: Option<[u8; 6]>,
    /// Waits to become an event.
    pub(crate) new_lease: Option<NewLease>,
}

impl AddressWatch {
    /// Takes the source address of a guest that uses DHCP.
    pub fn follow_lease(&mut self, source: Option<Ipv4Addr>) {
        let Some(address) = source else {
            (self.has_asked, self.rival) = (true, None);
            return;
        };
        let previous = self.last.replace(address);
        if std::mem::take(&mut self.has_asked) && previous != source {
            self.new_lease = Some(NewLease { address, previous });
        }
    }

    pub fn follow_arp(&mut self, frame: &[u8]) {
        self.rival = read_conflict_note(frame).unwrap_or(self.rival);
    }

    pub fn fault(&self, address: Option<Ipv4Addr>) -> Option<AddressFault> {
        let Some(address) = address else { return Some(AddressFault::NoLease) };
        Some(AddressFault::Conflict { address, mac: self.rival?.map(|byte| format!("{byte:02x}")).join(":") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_first_or_changed_lease_is_an_event() {
        let events = |sources: &[u8]| {
            let mut watch = AddressWatch::default();
            Vec::from_iter(sources.iter().filter_map(|&last| {
                watch.follow_lease((last > 0).then_some(Ipv4Addr::new(10, 0, 0, last)));
                watch.new_lease.take().map(|lease| lease.to_string())
            }))
        };
        assert_eq!(events(&[0, 0, 7, 7, 0, 7]), ["leased 10.0.0.7"]);
        assert_eq!(events(&[7, 7, 0, 8]), ["leased 10.0.0.8 in place of 10.0.0.7"], "after a takeover");
    }
}
