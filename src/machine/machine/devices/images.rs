//! The slots of [attached images](lockstep_abi::attached_image): which image the guest has at which address.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use lockstep_abi::attached_image::{ALIGNMENT, BYTES, DIGEST, EMPTY, SLOTS, START, STRIDE, WINDOW};

use crate::machine::cpuid::ADDRESS_BITS;
use crate::machine::ram;
use crate::machine::revision::Revision;
use crate::machine::safepoint::PAGE;
use crate::machine::snapshot::{Boot, RootImageId};

const _: () = assert!(WINDOW.end <= 1 << ADDRESS_BITS);

/// An image in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attachment {
    /// The number of the slot.
    pub slot: u8,
    /// The image's guest-physical address.
    pub start: u64,
    /// The image.
    pub image: RootImageId,
}

impl Attachment {
    /// The address at which the next image can begin. `None`: this one does not lie in the window.
    fn end(&self) -> Option<u64> {
        let end = self.start.checked_add(self.image.bytes).filter(|end| *end <= WINDOW.end)?;
        Some(end.next_multiple_of(ALIGNMENT))
    }
}

/// Why an image cannot be attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The guest does not have the addresses of the window.
    #[error("this guest cannot get further images")]
    NoWindow,
    /// No root image has such a size.
    #[error("no root image has {0} bytes")]
    Size(u64),
    /// All slots are in use.
    #[error("the guest uses {SLOTS} attached images already")]
    NoSlot,
    /// No gap in the window is large enough.
    #[error("the guest's attached images leave no room for another {0} bytes")]
    NoRoom(u64),
}

/// The occupied slots, in the order of their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Attachments(Vec<Attachment>);

/// Whether the guest of this boot can address the window, and has nothing else there.
fn has_window(boot: &Boot) -> bool {
    let address_bits = boot.cpuid.iter().find(|leaf| leaf.leaf == 0x8000_0008).map(|leaf| leaf.registers[0] & 63);
    Revision::of(boot) >= Revision::V5
        && WINDOW.end <= 1 << address_bits.unwrap_or(32)
        && ram::high_range(boot).end <= WINDOW.start
}

fn is_size(bytes: u64) -> bool {
    bytes > 0 && bytes.is_multiple_of(PAGE)
}

impl Attachments {
    /// Whether all slots are empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The occupied slots.
    pub fn iter(&self) -> impl Iterator<Item = Attachment> {
        self.0.iter().copied()
    }

    /// The attached images.
    pub fn images(&self) -> impl Iterator<Item = RootImageId> {
        self.iter().map(|attachment| attachment.image)
    }

    /// Whether this image is attached.
    pub fn has(&self, image: RootImageId) -> bool {
        self.images().any(|attached| attached == image)
    }

    /// Where the machine of this boot would attach an image: in the lowest free slot, at the lowest address that fits.
    /// `None`: it is attached already.
    pub fn place(&self, boot: &Boot, image: RootImageId) -> Result<Option<Attachment>, AttachError> {
        if has_window(boot) { self.first_fit(image) } else { Err(AttachError::NoWindow) }
    }

    fn first_fit(&self, image: RootImageId) -> Result<Option<Attachment>, AttachError> {
        if !is_size(image.bytes) {
            return Err(AttachError::Size(image.bytes));
        }
        if self.has(image) {
            return Ok(None);
        }
        let slot = (0..SLOTS as u8).find(|slot| self.in_slot((*slot).into()).is_none()).ok_or(AttachError::NoSlot)?;
        let starts = [WINDOW.start].into_iter().chain(self.0.iter().filter_map(Attachment::end));
        let mut gaps = starts.zip(self.iter().map(|next| next.start).chain([WINDOW.end]));
        let (start, _) =
            gaps.find(|(start, end)| image.bytes <= end - start).ok_or(AttachError::NoRoom(image.bytes))?;
        Ok(Some(Attachment { slot, start, image }))
    }

    pub(in crate::machine) fn insert(&mut self, attachment: Attachment) {
        self.0.insert(self.0.partition_point(|other| other.start < attachment.start), attachment);
    }

    pub(in crate::machine) fn remove(&mut self, slot: u8) {
        self.0.retain(|attachment| attachment.slot != slot);
    }

    pub(in crate::machine) fn in_slot(&self, slot: u64) -> Option<Attachment> {
        self.iter().find(|attachment| u64::from(attachment.slot) == slot)
    }

    /// The register at this offset from the first slot. `None`: there is none.
    pub(in crate::machine) fn register(&self, offset: u64) -> Option<u64> {
        const HIGH_DIGEST: u64 = DIGEST + 8;
        let Some(Attachment { start, image, .. }) = self.in_slot(offset / STRIDE) else {
            return (offset < SLOTS * STRIDE).then_some(EMPTY);
        };
        match offset % STRIDE {
            START => Some(start),
            BYTES => Some(image.bytes),
            DIGEST => Some(image.digest as u64),
            HIGH_DIGEST => Some((image.digest >> 64) as u64),
            _ => None,
        }
    }

    /// Whether the machine of this boot can have come to this state.
    pub(in crate::machine) fn is_valid(&self, boot: &Boot) -> bool {
        self.is_empty() || has_window(boot) && self.is_consistent()
    }

    fn is_consistent(&self) -> bool {
        let slots: BTreeMap<u8, RootImageId> = self.iter().map(|it| (it.slot, it.image)).collect();
        let mut free = Some(WINDOW.start);
        slots.len() == self.0.len()
            && self.iter().all(|attachment @ Attachment { slot, start, image }| {
                let follows = std::mem::replace(&mut free, attachment.end()).is_some_and(|free| free <= start);
                let is_placed = follows && free.is_some() && start.is_multiple_of(ALIGNMENT);
                is_placed && u64::from(slot) < SLOTS && is_size(image.bytes)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attach(all: &mut Attachments, digest: u128, bytes: u64) -> Result<(u8, u64), AttachError> {
        let attachment = all.first_fit(RootImageId { bytes, digest })?.expect("it is new");
        all.insert(attachment);
        assert!(all.is_consistent());
        Ok((attachment.slot, (attachment.start - WINDOW.start) / ALIGNMENT))
    }

    #[test]
    fn an_image_gets_the_first_slot_and_the_first_gap_that_fits() {
        let mut all = Attachments::default();
        assert_eq!(attach(&mut all, 1, PAGE), Ok((0, 0)));
        assert_eq!(attach(&mut all, 2, ALIGNMENT + PAGE), Ok((1, 1)));
        assert_eq!(all.first_fit(RootImageId { bytes: PAGE, digest: 1 }), Ok(None));
        all.remove(0);
        assert_eq!(attach(&mut all, 3, 2 * ALIGNMENT), Ok((0, 3)));
        assert_eq!(attach(&mut all, 4, ALIGNMENT), Ok((2, 0)));
        for bytes in [252 * ALIGNMENT, u64::MAX - PAGE + 1] {
            assert_eq!(attach(&mut all, 5, bytes), Err(AttachError::NoRoom(bytes)));
        }
        assert_eq!([0, 1].map(|bytes| attach(&mut all, 5, bytes)), [0, 1].map(|bytes| Err(AttachError::Size(bytes))));
        (3..SLOTS).for_each(|slot| assert_eq!(attach(&mut all, (10 + slot).into(), PAGE), Ok((slot as u8, slot + 2))));
        assert_eq!(attach(&mut all, 5, PAGE), Err(AttachError::NoSlot));
    }

    #[test]
    fn a_state_with_overlaps_or_outside_of_the_window_is_not_valid() {
        let at = |slot, start, bytes| Attachment { slot, start, image: RootImageId { bytes, digest: slot.into() } };
        let [first, second] = [WINDOW.start, WINDOW.start + ALIGNMENT];
        assert!(Attachments(vec![at(1, first, ALIGNMENT), at(0, second, PAGE)]).is_consistent());
        for wrong in [
            vec![at(0, 0, PAGE)],
            vec![at(0, first + PAGE, PAGE)],
            vec![at(0, WINDOW.end, PAGE)],
            vec![at(0, first, u64::MAX - PAGE + 1)],
            vec![at(0, first, 1)],
            vec![at(SLOTS as u8, first, PAGE)],
            vec![at(0, first, PAGE), at(0, second, PAGE)],
            vec![at(0, second, PAGE), at(1, first, PAGE)],
            vec![at(0, first, ALIGNMENT + PAGE), at(1, second, PAGE)],
        ] {
            assert!(!Attachments(wrong.clone()).is_consistent(), "{wrong:?}");
        }
    }
}
