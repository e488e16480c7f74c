//! The multicast groups of a socket, and their source filters (RFC 3678).

use alloc::vec::Vec;
use core::net::IpAddr;

use crate::ip::Ip;
use crate::{Device, Error, Result};

/// The most groups of a socket, and the most sources of each.
const MAX_GROUPS: usize = 128;
const MAX_SOURCES: usize = 64;

/// What the listed sources of a group are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterMode {
    /// The only ones that the socket receives.
    Include,
    /// Blocked.
    Exclude,
}

struct Membership {
    group: IpAddr,
    device: Device,
    /// As on Linux, the first source sets it for good.
    mode: Option<FilterMode>,
    sources: Vec<IpAddr>,
}

impl Membership {
    fn has_channels(&self) -> bool {
        self.mode == Some(FilterMode::Include) && self.device == Device::Card
    }

    fn end(self, ip: &mut Ip) {
        if self.has_channels() {
            self.sources.iter().for_each(|&source| ip.unsubscribe(self.group, source));
        }
        ip.leave(self.group, self.device);
    }
}

#[derive(Default)]
pub(crate) struct Memberships(Vec<Membership>);

impl Memberships {
    fn position(&self, group: IpAddr, device: Device) -> Option<usize> {
        self.0.iter().position(|it| (it.group, it.device) == (group, device))
    }

    /// Whether the socket wants a group's packets from this source. `None`: it is no member.
    pub fn admit(&self, group: IpAddr, device: Device, source: IpAddr) -> Option<bool> {
        let membership = &self.0[self.position(group, device)?];
        Some(membership.sources.contains(&source) == (membership.mode == Some(FilterMode::Include)))
    }

    pub fn leave_all(&mut self, ip: &mut Ip) {
        self.0.drain(..).for_each(|membership| membership.end(ip));
    }

    /// A membership whose filter has this mode, or none yet.
    fn filter(&mut self, group: IpAddr, device: Device, mode: FilterMode) -> Result<&mut Membership> {
        let found = self.position(group, device).map(|index| &mut self.0[index]);
        found.filter(|it| it.mode.is_none_or(|own| own == mode)).ok_or(Error::Invalid)
    }

    pub fn join(&mut self, ip: &mut Ip, group: IpAddr, device: Device) -> Result {
        match () {
            () if !group.is_multicast() => return Err(Error::Invalid),
            () if device == Device::Card && ip.interface.is_none() => return Err(Error::NoDevice),
            () if self.position(group, device).is_some() => return Err(Error::AddressInUse),
            () if self.0.len() == MAX_GROUPS => return Err(Error::NoMemory),
            () => self.0.push(Membership { group, device, mode: None, sources: Vec::new() }),
        }
        ip.join(group, device);
        Ok(())
    }

    pub fn leave(&mut self, ip: &mut Ip, group: IpAddr, device: Device) -> Result {
        let index = self.position(group, device).ok_or(Error::AddressNotAvailable)?;
        self.0.remove(index).end(ip);
        Ok(())
    }

    pub fn add_source(
        &mut self,
        ip: &mut Ip,
        group: IpAddr,
        device: Device,
        mode: FilterMode,
        source: IpAddr,
    ) -> Result {
        if source.is_ipv4() != group.is_ipv4() {
            return Err(Error::AddressNotAvailable);
        }
        if mode == FilterMode::Include && self.position(group, device).is_none() {
            self.join(ip, group, device)?;
        }
        let membership = self.filter(group, device, mode)?;
        if membership.sources.len() == MAX_SOURCES {
            return Err(Error::NoMemory);
        } else if membership.sources.contains(&source) {
            return Err(Error::AddressNotAvailable);
        }
        membership.mode = Some(mode);
        membership.sources.push(source);
        if membership.has_channels() {
            ip.subscribe(group, source);
        }
        Ok(())
    }

    pub fn remove_source(
        &mut self,
        ip: &mut Ip,
        group: IpAddr,
        device: Device,
        mode: FilterMode,
        source: IpAddr,
    ) -> Result {
        let membership = self.filter(group, device, mode)?;
        let index = membership.sources.iter().position(|&it| it == source).ok_or(Error::AddressNotAvailable)?;
        membership.sources.remove(index);
        if membership.has_channels() {
            ip.unsubscribe(group, source);
        }
        if mode == FilterMode::Include && membership.sources.is_empty() {
            self.leave(ip, group, device)
        } else {
            Ok(())
        }
    }
}
