//! Code that programs generate at run time, such as Java or JavaScript. The rewriter has not seen it, so it may contain
//! instructions whose results depend on the host. Programs execute these only when they start.

use alloc::rc::Rc;

use lockstep_runtime::pv;
use lockstep_runtime::single::Single;

use crate::clock;
use crate::sched::{self, Timer};

/// For this long after a program has got memory for code, its code counts as new.
const NEW_NS: u64 = 2_000_000_000;

/// When the last code stops being new.
static UNTIL_NS: Single<Option<u64>> = Single::new(None);

/// Called when memory becomes executable that the rewriter has not seen. Reports new code to the machine: see
/// [`NEW_CODE`](lockstep_abi::pv::NEW_CODE).
pub fn announce() {
    if !pv::present() {
        return;
    }
    if UNTIL_NS.borrow_mut().replace(clock::now_ns() + NEW_NS).is_none() {
        pv::write(lockstep_abi::pv::NEW_CODE, 1);
        wait();
    }
}

fn wait() {
    let until = *UNTIL_NS.borrow_mut();
    let Some(until) = until else { return };
    if until > clock::now_ns() {
        sched::at(until, Timer::Call(Rc::new(wait)));
    } else {
        *UNTIL_NS.borrow_mut() = None;
        pv::write(lockstep_abi::pv::NEW_CODE, 0);
    }
}
