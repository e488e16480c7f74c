//! The root images in physical memory: that of the boot, and those that the host has attached since.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;

use lockstep_abi::attached_image::{BYTES, DIGEST, EMPTY, SLOTS, START, STRIDE};
use lockstep_abi::pv::{DETACH, IMAGES};
use lockstep_runtime::pv;
use lockstep_runtime::single::Single;

use super::frames::{self, DIRECT_MAP};
use super::page_map;
use crate::errno::{Answer, ENOENT};

/// An image's place. Whatever uses its frames must keep this: an attached image is detached when it is dropped.
#[derive(Debug)]
pub struct Mapped {
    /// Its physical address.
    pub start: u64,
    bytes: u64,
    /// `None`: it is that of the boot.
    slot: Option<u64>,
}

static ALL: Single<Vec<Weak<Mapped>>> = Single::new(Vec::new());

fn known(is_it: impl Fn(&Mapped) -> bool) -> Option<Rc<Mapped>> {
    ALL.borrow_mut().iter().filter_map(Weak::upgrade).find(|image| is_it(image))
}

fn remember(image: Mapped) -> Rc<Mapped> {
    let (image, all) = (Rc::new(image), &mut *ALL.borrow_mut());
    all.retain(|other| other.strong_count() > 0);
    all.push(Rc::downgrade(&image));
    image
}

/// The image of the boot.
pub fn of_boot() -> Option<Rc<Mapped>> {
    let (start, bytes) = frames::root_image()?;
    known(|image| image.slot.is_none()).or_else(|| Some(remember(Mapped { start, bytes, slot: None })))
}

/// The attached image with this digest. Others that nothing uses are detached: an interrupted update has left them.
pub fn attached(digest: u128) -> Answer<Rc<Mapped>> {
    let read = |slot: u64, register: u64| pv::read(IMAGES + slot * STRIDE + register);
    let (mut found, mut unused) = (None, Vec::new());
    for (slot, start) in (0..SLOTS).map(|slot| (slot, read(slot, START))).filter(|(_, start)| *start != EMPTY) {
        let is_meant = u128::from(read(slot, DIGEST)) | u128::from(read(slot, DIGEST + 8)) << 64 == digest;
        match known(|image| image.slot == Some(slot)) {
            Some(image) if is_meant => found = Some(image),
            Some(_) => {}
            None if is_meant => {
                let bytes = read(slot, BYTES);
                page_map::map_image(start..start + bytes)?;
                found = Some(remember(Mapped { start, bytes, slot: Some(slot) }));
            }
            None => unused.push(slot),
        }
    }
    // An order that has come too late must not take away the image of the next one.
    found.ok_or(ENOENT).inspect(|_| unused.into_iter().for_each(|slot| pv::write(DETACH, slot)))
}

/// The image of which these bytes are a part, and their offset in it.
pub fn containing(part: &[u8]) -> Option<(Rc<Mapped>, u64)> {
    let address = part.as_ptr() as u64 - DIRECT_MAP;
    let image = known(|image| (image.start..image.start + image.bytes).contains(&address))?;
    Some((image.clone(), address - image.start))
}

impl Mapped {
    /// Its contents, which must not be used after it is dropped.
    pub fn contents(&self) -> &'static [u8] {
        // SAFETY: the direct map contains the whole image, and nothing writes it.
        unsafe { core::slice::from_raw_parts((DIRECT_MAP + self.start) as *const u8, self.bytes as usize) }
    }
}

impl Drop for Mapped {
    /// The direct map keeps its entries, which are right for any later image at these addresses.
    fn drop(&mut self) {
        self.slot.into_iter().for_each(|slot| pv::write(DETACH, slot));
    }
}
