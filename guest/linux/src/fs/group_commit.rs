//! Lets a commit wait until the other clients have reached theirs. [`Dialogues`] says why, and when.

use alloc::rc::Rc;

use lockstep_inet::dialogues::{Dialogues, Wait};
use lockstep_runtime::single::Single;
use lockstep_runtime::time;

use crate::clock;
use crate::sched::{self, Timer, WaitQueue};

/// The longest wait of a commit. One that lasts so long was in vain: clients that only read never come to rest.
const LONGEST_NS: u64 = 60_000_000;
/// The longest wait for [threads](Wait::Threads) alone. One of them may compute.
const THREADS_NS: u64 = 5_000_000;
/// The longest time that the processor sleeps meanwhile. A round of answers that takes longer costs about as much as one
/// behind a flush, as with a machine log on slow disks.
const ROUND_NS: u64 = 3_000_000;
/// Dialogues are followed for this long after a commit, so a guest that only reads pays nothing.
const FOLLOWED_NS: u64 = 1_000_000_000;

/// Commits that wait.
struct Group {
    wait: Wait,
    ended: Rc<WaitQueue>,
    has_several: bool,
    deadline: (u64, u64),
    /// The timer for [`ROUND_NS`], from the processor's sleep until the next request or answer.
    silence: Option<(u64, u64)>,
}

struct State {
    dialogues: Dialogues,
    followed_until_ns: u64,
    group: Option<Group>,
}

static STATE: Single<State> = Single::new(State { dialogues: Dialogues::NONE, followed_until_ns: 0, group: None });

/// Lets `note` report the step of a dialogue, if they are followed.
pub fn follow(note: impl FnOnce(&mut Dialogues)) {
    let state = &mut *STATE.borrow_mut();
    if clock::coarse_ns() < state.followed_until_ns {
        note(&mut state.dialogues);
        state.group.as_mut().and_then(|group| group.silence.take()).into_iter().for_each(sched::cancel);
    }
}

/// Called before a program's commit to a disk with early writes. Waits if that pays.
pub fn join() {
    let ended = {
        let (state, now) = (&mut *STATE.borrow_mut(), clock::coarse_ns());
        state.followed_until_ns = now + FOLLOWED_NS;
        if let Some(group) = &mut state.group {
            group.has_several = true;
        } else if let Some(wait) = state.dialogues.on_commit(sched::current_address())
            && (wait == Wait::Clients || sched::would_lose_turn())
        {
            let longest_ns = if wait == Wait::Clients { LONGEST_NS } else { THREADS_NS };
            let deadline = sched::at(now + longest_ns, Timer::Call(Rc::new(give_up)));
            state.group = Some(Group { wait, ended: Rc::default(), has_several: false, deadline, silence: None });
        }
        let Some(group) = &state.group else { return };
        group.ended.clone()
    };
    // After a signal, the commit just goes on.
    sched::sleep(&ended, None);
}

/// Later answers wait for the disk anyway, so no commit has a reason to.
pub fn on_flush() {
    STATE.borrow_mut().dialogues.on_flush();
    end();
}

/// Called when no thread can run. Returns true if the scheduler must look at its threads and timers again.
pub fn before_sleep() -> bool {
    let mut state = STATE.borrow_mut();
    state.dialogues.on_sleep();
    let State { dialogues, group: Some(Group { wait, silence: silence @ None, .. }), .. } = &mut *state else {
        return false;
    };
    if *wait == Wait::Clients && dialogues.expects_request() {
        *silence = Some(sched::at(time::recent_clock_ns() + ROUND_NS, Timer::Call(Rc::new(give_up))));
    } else {
        drop(state);
        end();
    }
    true
}

fn give_up() {
    STATE.borrow_mut().dialogues.judge_wait(false);
    end();
}

fn end() {
    let Some(group) = STATE.borrow_mut().group.take() else { return };
    if group.has_several {
        STATE.borrow_mut().dialogues.judge_wait(true);
    }
    group.silence.into_iter().chain([group.deadline]).for_each(sched::cancel);
    group.ended.wake();
}
