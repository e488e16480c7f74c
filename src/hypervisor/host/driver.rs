//! The event loop of a host in a pair, the same in both roles: it waits for the next event, passes it to the protocol,
//! and carries out the resulting actions. The protocol and the primary's coordinator make the decisions. The parts that
//! differ between the roles are in [`super::primary`] and [`super::backup`].

use std::collections::VecDeque;
use std::time::Instant;

use lockstep_machine::log::stream::StreamError;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::message::{Envelope, Message};
use lockstep_replication::phase::Phase;

use super::HostError;
use super::channel::{ChannelError, ChannelEvent, Connection};
use super::control::{Reply, Request};
use super::guest::{Guest, VcpuReport};
use super::images::Opened;
use super::machine_log::News;
use super::state::{Event, HostState, NextRole, STOP_PATIENCE};

/// A host in one of its roles: `P` is the state machine of that role, `R` the other data that a host has only in that
/// role.
pub(super) struct Driver<'a, P, R> {
    pub host: &'a mut HostState,
    pub protocol: Box<P>,
    pub role: R,
    /// Events that the protocol has not handled yet.
    pub inputs: VecDeque<Input>,
    /// The connection has failed, and the protocol has not been informed yet.
    pub broken: bool,
    /// The next role, if the role changes.
    pub next_role: Option<NextRole>,
}

/// The parts of the driver that differ between the roles.
pub(super) trait RoleDriver {
    /// An action of the protocol.
    type Action;

    /// Waits for the next event and handles it.
    async fn step(&mut self) -> Result<(), HostError>;

    /// Carries out an action of the protocol. Events that result from it are added to `inputs`.
    fn perform(&mut self, action: Self::Action) -> Result<(), HostError>;

    /// Called after each event, to do what has become possible or necessary.
    fn settle(&mut self) -> Result<(), HostError>;

    /// Checks a message before the protocol handles it. An error means that the message cannot be used; then the
    /// connection is given up.
    fn examine(&mut self, _: &Envelope) -> Result<(), StreamError> {
        Ok(())
    }

    /// Whether received messages have to wait, because the machine for them is not ready.
    fn messages_wait(&self) -> bool {
        false
    }

    /// The guest's clock, ns, if the guest runs here.
    fn guest_clock_ns(&self) -> u64;

    /// Handles a report of the vCPU thread.
    fn on_vcpu(&mut self, report: VcpuReport) -> Result<(), HostError>;

    /// Handles news of the machine log.
    fn on_log(&mut self, news: News) -> Result<(), HostError>;

    /// A backup has connected.
    fn on_accepted(&mut self, connection: Connection) -> Result<(), HostError>;

    /// An operator wants the other host to take over.
    fn on_switch(&mut self, reply: Reply) -> Result<(), HostError>;

    /// An operator wants the guest to have an image.
    fn on_attach(&mut self, _opened: Opened, reply: Reply) {
        reply.refuse("this host does not run the machine".into());
    }

    /// Called regularly, to check for failures that cause no event.
    fn refresh(&mut self) -> Result<(), HostError>;

    /// Updates the status.
    fn report(&mut self);

    /// Called when the protocol has stopped this host for good.
    async fn give_up(&mut self);
}

impl<'a, P: Replica, R> Driver<'a, P, R>
where
    Driver<'a, P, R>: RoleDriver<Action = P::Action>,
{
    /// The driver of a host that begins in this role.
    pub fn with(host: &'a mut HostState, protocol: Box<P>, role: R) -> Self {
        let inputs = VecDeque::from([Input::Start]);
        Driver { host, protocol, role, inputs, broken: false, next_role: None }
    }

    /// Runs until the role changes or ends.
    pub async fn drive(mut self) -> Result<NextRole, HostError> {
        let mut shown = Phase::Unknown;
        self.run_protocol()?;
        // Handle messages that were received before the change of roles.
        self.on_messages()?;
        loop {
            self.settle()?;
            if let Some(guest) = &self.host.guest {
                let has_other_restorer =
                    self.host.machine_log.is_some() && self.host.control.settings().has_mixed_hosts;
                guest.safe_mode.set_checks_states(self.protocol.common().is_verified() || has_other_restorer);
            }
            self.run_protocol()?;
            if let Some(next_role) = self.next_role.take() {
                self.report();
                return Ok(next_role);
            }
            if self.host.stopped.is_some() {
                self.give_up().await;
                return Ok(NextRole::Over);
            }
            if std::mem::replace(&mut shown, self.protocol.phase()) != shown {
                // Observers of the cluster learn of the change at once.
                self.report();
            }
            self.step().await?;
        }
    }

    /// Handles the events that both roles have.
    pub fn on_event(&mut self, event: Event) -> Result<(), HostError> {
        match event {
            Event::Refresh => {
                self.report();
                self.host.control.close_unused_images();
                self.host.stop_without_answer(self.protocol.phase() == Phase::Asking);
                self.refresh()
            }
            Event::Arrived(Ok(ChannelEvent::Drained)) => Ok(()),
            Event::Arrived(Ok(ChannelEvent::Arrived)) => {
                self.feed(Input::DataReceived)?;
                self.report_executed()?;
                self.on_messages()
            }
            Event::Arrived(Err(error)) => self.lose(&error),
            Event::Vcpu(report) => self.on_vcpu(report),
            Event::Answer(answer) => self.feed(Input::Arbiter(answer)),
            Event::Log(news) => self.on_log(news),
            Event::Time => self.on_time(),
            Event::Accepted(connection) => self.on_accepted(connection),
            Event::Requested(Request::End) => {
                self.host.stop_by = Some(Instant::now() + STOP_PATIENCE);
                self.feed(Input::StopRequested)
            }
            Event::Requested(Request::Switch(reply)) => self.on_switch(reply),
            Event::Requested(Request::Leave(reply)) => self.on_leave(reply),
            Event::Requested(Request::Attach(opened, reply)) => {
                self.on_attach(opened, reply);
                Ok(())
            }
            // Carried out or forwarded as soon as it is known which host runs the machine.
            Event::Requested(Request::Operate(operation)) => {
                self.host.operations.push_back(operation);
                Ok(())
            }
        }
    }

    /// Lets the protocol do what is due.
    pub fn on_time(&mut self) -> Result<(), HostError> {
        self.report_executed()?;
        let guest_clock_ns = self.guest_clock_ns();
        self.feed(Input::Tick { guest_clock_ns })
    }

    /// Ends this host's part if the machine does not depend on it.
    fn on_leave(&mut self, reply: Reply) -> Result<(), HostError> {
        match self.protocol.phase() {
            Phase::Waiting => reply.accept("this primary ends; its guest has not started".into()),
            Phase::Connecting
            | Phase::Loading
            | Phase::Receiving
            | Phase::Restoring
            | Phase::Ready
            | Phase::Following => reply.accept("this standby ends".into()),
            phase => {
                reply.refuse(format!("this host is {phase}"));
                return Ok(());
            }
        }
        self.feed(Input::StopRequested)
    }

    /// Passes an event to the protocol and carries out the resulting actions.
    pub fn feed(&mut self, input: Input) -> Result<(), HostError> {
        self.inputs.push_back(input);
        self.run_protocol()
    }

    /// Passes all waiting events to the protocol and carries out the resulting actions.
    pub fn run_protocol(&mut self) -> Result<(), HostError> {
        let mut closing = false;
        loop {
            if std::mem::take(&mut self.broken) {
                self.inputs.push_back(Input::Disconnected);
            }
            let Some(input) = self.inputs.pop_front() else { break };
            closing |= input == Input::Disconnected;
            let mut actions = Vec::new();
            self.protocol.on(boot_clock_ns(), input, &mut actions);
            for action in actions {
                self.perform(action)?;
            }
        }
        if closing {
            // Close only after outputs are on hold: a backup that finds the connection closed may be live a moment
            // later.
            self.host.connection = None;
        }
        Ok(())
    }

    /// Sends a message without asking the protocol.
    pub fn send(&mut self, message: Message) {
        self.broken |= !self.host.send(&self.protocol.common().envelope(message));
    }

    /// Reports the progress of a replaying machine to the protocol.
    pub fn report_executed(&mut self) -> Result<(), HostError> {
        let Some(incoming) = self.host.guest.as_ref().and_then(Guest::incoming) else { return Ok(()) };
        let (entries, sent_at) = incoming.executed();
        self.feed(Input::Executed { entries, sent_at })
    }

    /// Handles the messages that have been received.
    pub fn on_messages(&mut self) -> Result<(), HostError> {
        // Messages after a change of roles are for the next driver.
        while self.next_role.is_none() && !self.messages_wait() {
            let Some(connection) = &mut self.host.connection else { return Ok(()) };
            let next = connection.next_message();
            for order in connection.take_orders() {
                self.host.machine_log.iter_mut().for_each(|log| log.relay(&order));
            }
            if let Ok(Some(Envelope { message: Message::Hello(hello), .. })) = &next {
                self.protocol.set_peer_outdated(connection.is_peer_outdated());
                self.protocol.set_pairing(self.host.agree_with(hello.role));
            }
            match next {
                Ok(Some(envelope)) => match self.examine(&envelope) {
                    Ok(()) => {
                        // A backup answers a heartbeat with two messages.
                        self.host.send_together(matches!(envelope.message, Message::Heartbeat { .. }));
                        self.feed(Input::Received(envelope))?;
                        self.host.send_together(false);
                    }
                    Err(error) => return self.lose(&error),
                },
                Ok(None) => return Ok(()),
                Err(ChannelError::LacksImages(images)) => {
                    self.host.lacked_images = images;
                    return self.feed(Input::Disconnected);
                }
                Err(error) => return self.lose(&error),
            }
        }
        Ok(())
    }

    /// The connection has failed.
    fn lose(&mut self, error: &(dyn std::error::Error + 'static)) -> Result<(), HostError> {
        tracing::debug!(error, "the logging channel");
        self.feed(Input::Disconnected)
    }
}
