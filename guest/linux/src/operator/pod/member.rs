//! The state of a supervised container, and the orders that change it. Each order runs to its end in the guest, so neither
//! a failover nor the loss of its client leaves it half done.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU32, Ordering::Relaxed};

use linux_raw_sys::general::SIGKILL;
use lockstep_abi::exec::pod::{Phase, Status};
use lockstep_abi::streams::Health;

use super::{members, pod, publish, until, until_time};
use crate::container::settings::parse;
use crate::container::{Container, Definition, Layer, layer};
use crate::memory::user;
use crate::operator::health;
use crate::{clock, net};

/// Before a restart, a server has this long for the last connection that it has accepted. Most servers that are asked to
/// end drop a connection whose request they have not read yet.
const DRAIN_NS: u64 = 100_000_000;

pub(super) struct Member {
    pub name: String,
    /// That of its sockets.
    pub number: u32,
    /// For its next start.
    definition: RefCell<Definition>,
    /// The value of `restart=`.
    pub policy: RefCell<Vec<u8>>,
    status: RefCell<Status<String>>,
    /// Whether it is to run.
    pub is_wanted: Cell<bool>,
    /// Whether an order has cut short what it waits for.
    pub is_urged: Cell<bool>,
    /// Whether an order ends its present run, and wants the next one at once.
    pub is_superseded: Cell<bool>,
    /// Whether it was asked to end since the last order to start.
    pub was_stopped: Cell<bool>,
    /// Whether it is being removed.
    pub is_retired: Cell<bool>,
    /// From the preparation of a run until its end.
    pub is_busy: Cell<bool>,
    /// Its restarts since the last order to start.
    pub restarts: Cell<u64>,
    /// Its files, from its first start on.
    pub layer: RefCell<Option<Rc<Layer>>>,
    /// From the creation of its first process until the end of its last.
    pub container: RefCell<Option<Rc<Container>>>,
}

impl Member {
    pub fn new(definition: Definition, is_wanted: bool) -> Rc<Self> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(1);
        let name = user::text(&definition.settings.first("name").unwrap_or_default());
        let phase = if is_wanted { Phase::Starting } else { Phase::Created };
        let (is_urged, is_superseded, was_stopped, is_retired, is_busy, restarts, layer, container) =
            Default::default();
        Rc::new(Member {
            status: Status { name: name.clone(), phase, ..Status::default() }.into(),
            name,
            number: NEXT_NUMBER.fetch_add(1, Relaxed),
            policy: definition.settings.first("restart").unwrap_or_default().into(),
            definition: definition.into(),
            is_wanted: is_wanted.into(),
            is_urged,
            is_superseded,
            was_stopped,
            is_retired,
            is_busy,
            restarts,
            layer,
            container,
        })
    }

    pub fn definition(&self) -> Definition {
        self.definition.borrow().clone()
    }

    pub fn is_sole(&self) -> bool {
        self.definition.borrow().is_sole()
    }

    pub fn phase(&self) -> Phase {
        self.status.borrow().phase
    }

    pub fn is_at_rest(&self) -> bool {
        matches!(self.phase(), Phase::Created | Phase::Exited)
    }

    pub fn status(&self) -> Status<String> {
        let mut status = self.status.borrow().clone();
        if let Some(container) = &*self.container.borrow() {
            status.conflict = container.namespace.conflict.borrow().clone();
        }
        status
    }

    /// The health and the last end of a sole member are the machine's, and the host reports them as such.
    pub fn line_for_host(&self) -> String {
        let mut status = self.status.borrow().clone();
        if self.is_sole() && self.is_at_rest() {
            return String::new();
        }
        status.health = status.health.filter(|_| !self.is_sole());
        format!("{} {status}\n", u8::from(self.was_stopped.get() || self.is_superseded.get()))
    }

    pub fn version_line(&self) -> Option<String> {
        Some(format!("{} {}\n", self.name, user::text(&self.definition.borrow().settings.first("version")?)))
    }

    pub fn change(&self, change: impl FnOnce(&mut Status<String>)) {
        change(&mut self.status.borrow_mut());
        publish();
    }

    /// The machine is as healthy as the worst of its containers.
    pub fn set_health(&self, health: Option<Health>) {
        self.change(|status| status.health = health);
        let has = |health: &Health| members().iter().any(|member| member.status.borrow().health == Some(*health));
        health::show([Health::Unhealthy, Health::Starting, Health::Healthy].into_iter().find(has));
    }

    /// Whether it runs again after an end with this status.
    pub fn is_to_restart(&self, exit_status: u8) -> bool {
        let policy = self.policy.borrow();
        let is_due = *policy == b"always" || exit_status != 0 && self.restarts.get() < parse(&policy).unwrap_or(0);
        self.is_wanted.get() && (is_due || self.is_superseded.get())
    }

    /// Called by the last thread of its first process.
    pub fn program_ends(&self, exit_status: u8) {
        if self.is_to_restart(exit_status) && !self.is_superseded.get() {
            net::call(|stack| stack.hold_ports(self.number));
        }
    }

    pub fn start(&self) {
        // An earlier order to stop comes first.
        until(|| self.is_wanted.get() || self.is_at_rest());
        if self.phase() == Phase::Running || pod().shuts_down.get() || self.is_retired.get() {
            return;
        }
        self.is_wanted.set(true);
        self.is_urged.set(true);
        self.was_stopped.set(false);
        self.restarts.set(0);
        self.change(|status| (status.phase, status.ends_in_a_row) = (Phase::Starting, 0));
        until(|| self.phase() != Phase::Starting);
    }

    fn give_up(&self) {
        self.is_wanted.set(false);
        self.was_stopped.set(true);
        net::call(|stack| stack.release_ports(self.number));
        publish();
    }

    pub fn ask_to_end(&self) {
        self.give_up();
        let container = self.container.borrow().clone();
        container.inspect(|container| container.ask_to_end());
    }

    /// Ends the present run, by force after `grace_ns`, unless it `has_ended` before.
    fn terminate(&self, grace_ns: u64, has_ended: impl Fn() -> bool) {
        // Its files may still be loading.
        until(|| has_ended() || self.container.borrow().is_some());
        let container = self.container.borrow().clone().filter(|_| !has_ended());
        if let Some(container) = container.as_ref().filter(|_| grace_ns > 0) {
            container.ask_to_end();
            until_time(clock::now_ns().saturating_add(grace_ns), &has_ended);
        }
        container.filter(|_| !has_ended()).inspect(|container| container.signal(SIGKILL));
        until(has_ended);
    }

    pub fn stop(&self, grace_ns: u64) {
        self.give_up();
        self.terminate(grace_ns, || self.is_wanted.get() || self.is_at_rest());
    }

    /// Stops it, and starts it again. New connections wait meanwhile.
    pub fn restart(&self, grace_ns: u64) {
        until(|| !self.is_superseded.get());
        if !self.is_busy.get() || !self.is_wanted.get() {
            return self.start();
        }
        self.is_superseded.set(true);
        let has_ended = || !self.is_superseded.get();
        let accepted_ns = net::call(|stack| {
            stack.hold_ports(self.number);
            stack.last_accepted_ns(self.number)
        });
        if let Some(accepted_ns) = accepted_ns {
            until_time(accepted_ns + DRAIN_NS, has_ended);
        }
        self.terminate(grace_ns, has_ended);
        until(|| self.phase() != Phase::Starting);
    }

    /// Gives it other settings and files. If it is to run, it restarts with them.
    pub fn redefine(&self, definition: Definition, grace_ns: u64) {
        if definition.settings.first("version") == self.definition().settings.first("version") {
            // The same order has come before, and may not be done yet.
            return until(|| !self.is_superseded.get() && self.phase() != Phase::Starting);
        }
        self.policy.replace(definition.settings.first("restart").unwrap_or_default());
        self.definition.replace(definition);
        if self.is_wanted.get() {
            self.restart(grace_ns);
        }
    }

    /// Stops it for good, and deletes its files.
    pub fn retire(&self, grace_ns: u64) {
        self.is_retired.set(true);
        self.stop(grace_ns);
        layer::discard(&self.name);
        self.layer.take();
    }
}
