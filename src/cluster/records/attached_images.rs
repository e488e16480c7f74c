//! The images that running guests have got since their boot, and that their logs and recordings still need.
//!
//! A VM's specification names only the image from which it would boot now. Agents keep the images of this table too, so
//! that any host can replay the guest: also after a power cut, when no replica can tell them.

use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_image::roots::RootId;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The most detached images of a guest that stay only for its history, or for the stretch of `--keep-last`.
pub const MAX_PAST_IMAGES: usize = 16;

/// Tells a guest from the other guests of its VM, and from those of earlier VMs of that name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestId {
    /// The `id` of the VM's specification.
    pub vm: Option<u32>,
    /// The [`boot`](super::placement::Placement::boot) of its placement.
    pub boot: Option<u64>,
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
    /// The guest's clock in nanoseconds, if its replicas keep a stretch of its run. Otherwise 0.
    pub clock_ns: u64,
}

/// From where a guest's run may still be replayed. `None`: not in that way.
#[derive(Clone, Copy, Debug, Default)]
pub struct Horizon {
    /// The entry of the snapshot from which a restore would begin.
    pub restore: Option<u64>,
    /// The entry of the oldest snapshot from which `restore --at` can begin.
    pub history: Option<u64>,
    /// The guest's clock at the beginning of what `--keep-last` would save.
    pub stretch_ns: Option<u64>,
}

impl Row {
    /// That of a guest that has booted from `root`, and has got no other image yet.
    pub fn new(guest: GuestId, root: Option<RootId>) -> Self {
        Row { guest, root, images: Vec::new() }
    }

    /// All its images.
    pub fn all(&self) -> impl Iterator<Item = RootId> {
        self.root.into_iter().chain(self.images.iter().map(|image| image.id))
    }

    /// Notes that an image is about to be attached to a guest that has booted from `root`.
    pub fn add(&mut self, guest: GuestId, root: Option<RootId>, id: RootId) {
        if self.guest != guest || self.all().next().is_none() {
            *self = Row::new(guest, root);
        }
        let earlier = self.images.extract_if(.., |image| image.id == id).last();
        self.images.push(Image { id, requests: earlier.map_or(1, |it| it.requests.wrapping_add(1)), detached: None });
    }

    /// Notes that the guest has only the `attached` images from `now` on. Those that are `expected` may follow at any time.
    pub fn observe(&mut self, attached: &[RootId], expected: &[RootId], now: Moment) {
        for &id in attached {
            if self.images.iter().all(|image| image.id != id) {
                self.images.push(Image { id, requests: 0, detached: None });
            }
        }
        for image in &mut self.images {
            let is_in_use = attached.contains(&image.id) || expected.contains(&image.id);
            image.detached = image.detached.or(Some(now)).filter(|_| !is_in_use);
        }
    }

    /// Drops the detached images that no replay needs, and the oldest ones beyond [`MAX_PAST_IMAGES`].
    pub fn release(&mut self, horizon: Horizon) {
        let reaches = |start: Option<u64>, end: u64| start.is_some_and(|start| start <= end);
        let past = |image: &Image| image.detached.filter(|moment| !reaches(horizon.restore, moment.entry));
        let is_wanted = |it: Moment| reaches(horizon.history, it.entry) || reaches(horizon.stretch_ns, it.clock_ns);
        self.images.retain(|image| past(image).is_none_or(is_wanted));
        while self.images.iter().filter_map(past).count() > MAX_PAST_IMAGES {
            let all = self.images.iter().enumerate().filter_map(|(index, image)| Some((past(image)?.entry, index)));
            self.images.remove(all.min().expect("there are some").1);
        }
    }
}

/// All rows, by VM.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Row> {
    Table::open(sessions, "attached-images")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(digest: u64) -> RootId {
        RootId { bytes: 4096, digest: digest.into() }
    }

    fn at(entry: u64) -> Moment {
        Moment { entry, clock_ns: 1000 * entry }
    }

    fn digests(row: &Row) -> Vec<u128> {
        row.all().map(|id| id.digest).collect()
    }

    #[test]
    fn an_image_stays_while_any_replay_may_begin_before_its_detachment() {
        let mut row = Row::default();
        row.observe(&[id(1), id(2), id(3)], &[], at(5));
        row.observe(&[id(2)], &[id(3)], at(10));
        row.observe(&[id(2)], &[id(3)], at(20));
        for (horizon, kept) in [
            (Horizon::default(), &[2, 3][..]),
            (Horizon { restore: Some(10), ..Horizon::default() }, &[1, 2, 3]),
            (Horizon { restore: Some(11), history: Some(10), stretch_ns: None }, &[1, 2, 3]),
            (Horizon { restore: Some(11), history: Some(11), stretch_ns: Some(10_000) }, &[1, 2, 3]),
            (Horizon { restore: Some(11), history: Some(11), stretch_ns: Some(10_001) }, &[2, 3]),
        ] {
            let mut row = row.clone();
            row.release(horizon);
            assert_eq!(digests(&row), kept, "{horizon:?}");
        }
        row.observe(&[id(1)], &[], at(30));
        row.release(Horizon::default());
        assert_eq!(digests(&row), [1], "it was attached again");
    }

    #[test]
    fn a_thousand_updates_within_the_history_leave_a_short_row() {
        let mut row = Row::default();
        for update in 1..=1000 {
            row.observe(&[id(update)], &[], at(update));
            row.release(Horizon { restore: Some(update.saturating_sub(2)), history: Some(0), stretch_ns: Some(0) });
        }
        // The guest has the last one, and a restore needs three more.
        assert_eq!(digests(&row), Vec::from_iter(997 - MAX_PAST_IMAGES as u128..=1000));
        assert!(serde_json::to_vec(&row).unwrap().len() < 4096);
    }
}
