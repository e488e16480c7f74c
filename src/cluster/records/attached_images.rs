//! The images that running guests have got since their boot, and that their logs and recordings still need.
//!
//! A VM's specification names only the image from which it would boot now. Agents keep the images of this table too, so
//! that any host can replay the guest: also after a power cut, when no replica can tell them.

use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_image::roots::RootId;
use serde::{Deserialize, Serialize};

use super::table::Table;
use crate::state::Vm;

/// Tells a guest from the other guests of its VM, and from those of earlier VMs of that name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestId {
    /// The `id` of the VM's specification.
    pub vm: Option<u32>,
    /// The [`boot`](super::placement::Placement::boot) of its placement.
    pub boot: Option<u64>,
}

impl GuestId {
    /// The guest that a VM has, has had last, or is about to boot.
    pub fn of(vm: &Vm) -> Self {
        GuestId { vm: vm.spec.as_ref().and_then(|it| it.is.id), boot: vm.placement.as_ref().and_then(|it| it.is.boot) }
    }
}

/// The images of one guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// Whose they are.
    pub guest: GuestId,
    /// The image from which it has booted.
    pub root: Option<RootId>,
    /// The others, oldest first.
    pub images: Vec<Image>,
}

/// An image that is attached, is about to be, or was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The image's identity.
    #[serde(flatten)]
    pub id: RootId,
    /// Counts the requests to attach it. A release that was decided before the last one is void.
    pub requests: u32,
    /// Since when the guest is known not to have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detached: Option<Moment>,
}

/// A moment of a guest's run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// The number of its next log entry.
    pub entry: u64,
    /// The time, in seconds since 1970.
    pub time: u64,
}

impl Row {
    /// All its images.
    pub fn all(&self) -> impl Iterator<Item = RootId> {
        self.root.into_iter().chain(self.images.iter().map(|image| image.id))
    }

    /// Notes that an image is about to be attached to the guest of `vm`, which runs.
    pub fn add(&mut self, vm: &Vm, id: RootId) {
        if self.guest != GuestId::of(vm) || self.root.is_none() {
            *self = Row { guest: GuestId::of(vm), root: vm.runner().and_then(|it| it.image), images: Vec::new() };
        }
        let earlier = self.images.extract_if(.., |image| image.id == id).last();
        self.images.push(Image { id, requests: earlier.map_or(1, |it| it.requests.wrapping_add(1)), detached: None });
    }
}

/// All rows, by VM.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Row> {
    Table::open(sessions, "attached-images")
}
