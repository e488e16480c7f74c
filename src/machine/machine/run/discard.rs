//! Takes back the memory that a guest no longer needs: see [`pv::DISCARD`]. It is an ordinary exit, so a replay frees
//! the same pages, and digests and copiers see them as zeros.

use lockstep_abi::pv;

use super::Machine;
use crate::machine::interface::Halt;
use crate::machine::revision::Revision;
use crate::machine::safepoint::PAGE;

/// Answers a read at `offset` of the paravirtual page if it is the register for this.
pub(super) fn describe(revision: Revision, offset: u64, data: &mut [u8]) {
    if let (pv::DISCARD, Ok(register), true) = (offset, <&mut [u8; 8]>::try_from(data), revision >= Revision::V5) {
        *register = pv::DISCARD_MOST_PAGES.to_le_bytes();
    }
}

impl Machine {
    /// The guest has written `value` to the register.
    pub(super) fn discard(&mut self, value: u64) -> Result<(), Halt> {
        let pages = self.pages.ram().pages_at(value, (value % PAGE + 1) as usize);
        // Other threads write the safepoint page at any time.
        let kept = self.pages.safepoint_page().map(|page| page as usize);
        match pages.filter(|pages| self.revision >= Revision::V5 && !kept.is_some_and(|page| pages.contains(&page))) {
            Some(pages) => self.pages.discard(pages),
            None => Ok(()),
        }
        .map_err(|source| Halt::Failed { what: "free the guest's memory", source: Box::new(source) })
    }
}
