//! The vDSO: programs read the clock through it without a system call. See `vdso.s`.

use alloc::rc::Rc;

use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, time};

use crate::clock;
use crate::errno::Answer;
use crate::memory::frames::PAGE;
use crate::memory::pages::{Pages, Source};
use crate::memory::{Area, Backing, Memory, Protection};

core::arch::global_asm!(
    include_str!("vdso.s"),
    told = sym clock::TOLD_NS,
    look = const clock::LOOK_NS,
    record = sym time::RECORD,
);

unsafe extern "C" {
    static vdso_start: u8;
    static vdso_end: u8;
}

/// Maps the vDSO into a new address space. Returns its address, or 0 if the machine has no time record.
pub fn map(memory: &mut Memory) -> Answer {
    static IMAGE: Single<Option<Rc<Pages>>> = Single::new(None);
    if !pv::present() {
        return Ok(0);
    }
    let known = IMAGE.borrow_mut().clone();
    let image = match known {
        Some(image) => image,
        None => {
            let (start, end) = (&raw const vdso_start, &raw const vdso_end);
            // SAFETY: the bytes between two labels of `vdso.s`.
            let bytes = unsafe { core::slice::from_raw_parts(start, end as usize - start as usize) };
            let pages = Rc::new(Pages::new(Source::Zero));
            pages.write(0, bytes)?;
            IMAGE.borrow_mut().insert(pages).clone()
        }
    };
    let protection = Protection { read: true, write: false, execute: true };
    let area = Area { backing: Backing::Pages(image, 0), name: Rc::from(*b"[vdso]"), ..memory.anonymous(protection) };
    memory.map(None, PAGE, 0, area)
}
