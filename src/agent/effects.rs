//! Carries out the effects of the [state machine](super::state_machine).

use std::collections::BTreeMap;

use lockstep_arbiter::Claim;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_cluster::files::images::RUN_AS_LABEL;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::paths::Paths;
use lockstep_cluster::records::{Host, history};
use lockstep_cluster::scheduling::scheduler::Place;
use lockstep_cluster::state::writer::{Placing, Writer, Written};
use lockstep_cluster::state::{ClusterError, View};
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::host::events::{Event, What};
use lockstep_hypervisor::stop;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_os::task;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::watch;

use super::driver::Driver;
use super::presence::Presence;
use super::replica_signals::START_ALONE;
use super::settings::AgentError;
use super::shutdown::{self, Shutdown};
use super::state_machine::{Demand, Effect, Input, Reply, Request, Slot};

impl Driver {
    /// Returns the reply, if the effect asks for one.
    pub(super) async fn carry_out(&mut self, effect: Effect) -> Result<Option<Reply>, AgentError> {
        let reply = |reply| Ok(Some(reply));
        match effect {
            Effect::Note(text) => note!("{text}"),
            Effect::Publish(host) => self.publish(*host),
            Effect::GiveUp { rival } => return Err(AgentError::Another { host: self.me().into(), pid: rival }),
            Effect::Renew => self.following.renew(),
            Effect::Survey(view) => {
                self.record_removals(&view).await;
                return reply(Reply::Survey(Box::new(self.survey(view))));
            }
            Effect::Prepare => return reply(committed("", self.writer().prepare().await.map(|()| Written::Done))),
            Effect::AskNeeds(consoles) => return reply(Reply::Needs(Self::needs(consoles).await)),
            Effect::Place { place, reservations } => {
                return reply(committed(&place.vm, write(&self.writer(), &place, &reservations).await));
            }
            Effect::ReportLoss { vm, holder, reason } => self.report_loss(&vm, holder, reason),
            Effect::Confirm { vm, version } => return reply(committed(&vm, self.writer().confirm(&vm, version).await)),
            Effect::Ask(request) => self.in_background(ask(request)),
            // Check this last: once the process is gone, its ID may belong to another one.
            Effect::Kill { process, .. } if process.is_gone() => {}
            Effect::Kill { vm, process } => {
                // The process may have ended by itself.
                let _ = kill(Pid::from_raw(process.pid as i32), Signal::SIGKILL);
                note!("`{vm}`: process {} has lost the machine but does not end: killed it", process.pid);
            }
            Effect::Terminate(process) => process.terminate(),
            Effect::FindRoot(start) => {
                let vm = &self.view.vms[&start.slot.vm];
                return reply(Reply::Root(self.images.root(
                    &self.view,
                    vm,
                    self.settings.host.labels.get(RUN_AS_LABEL),
                    &start,
                )));
            }
            Effect::Start(start) => {
                return reply(Reply::Started(self.start(&start).await.map_err(|error| format!("{error:#}"))));
            }
            Effect::Fail { slot: Slot { vm, number, boot }, reason } => {
                self.processes.failed((vm, number, boot), reason);
            }
            Effect::CheckListens(primary) => return reply(Reply::Listens(primary.catches(START_ALONE))),
            Effect::StartAlone(primary) => primary.signal(START_ALONE),
            Effect::Probe { voter } => {
                self.in_background(async move { Input::Probed { answers: shutdown::answers(&voter).await, voter } });
            }
            Effect::Flush { vm, control } => self.in_background(async move {
                stop::sync(Port::of(&vm, &control)).await;
                Input::Flushed { vm }
            }),
            Effect::EndReplicas => self.processes.replicas().iter().for_each(Process::terminate),
            Effect::LeaveChains { silent_for } => {
                self.last_stage = Some(Shutdown::resume(self.me().into(), self.views.clone(), silent_for));
            }
        }
        Ok(None)
    }

    fn writer(&self) -> Writer {
        Writer::new(self.sessions.clone()).based_on(&self.view)
    }

    /// Records the removals between the last view and this one that their commands have not recorded.
    async fn record_removals(&self, view: &View) {
        for (vm, newest) in view.unrecorded_removals(&self.view) {
            if let Err(error) = self.writer().retrying().record_removal(vm, newest).await {
                tracing::warn!(vm, error = &error as &dyn std::error::Error, "its removal is not recorded");
            }
        }
    }

    fn in_background(&self, work: impl Future<Output = Input> + Send + 'static) {
        let outcomes = self.outcomes.0.clone();
        // The agent may have ended by then.
        task::spawn(async move { _ = outcomes.send(work.await) });
    }

    fn publish(&mut self, host: Host) {
        match &self.presence {
            Some((_, record)) => _ = record.send_replace(host),
            None => {
                let (record, records) = watch::channel(host);
                self.presence = Some((Presence::start(self.sessions.clone(), records), record));
            }
        }
    }

    fn report_loss(&self, vm: &str, holder: Claim, reason: String) {
        let event = Event {
            at_ms: wall_clock_ns() / 1_000_000,
            host: holder.host_name,
            generation: holder.generation,
            what: What::Lost,
            reason: Some(reason),
            ..Event::default()
        };
        let events = Value::at(Paths::below(self.sessions.root()).events(vm), self.sessions.clone());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = history::append(&events, &event) {
                tracing::warn!(error = &error as &dyn std::error::Error, "an event is not kept");
            }
        });
    }
}

async fn write(
    writer: &Writer,
    place: &Place,
    reservations: &BTreeMap<String, Option<i32>>,
) -> Result<Written, ClusterError> {
    let Place { vm, placement, spec, .. } = place;
    let (instead_of, spec_version) = (place.instead_of, place.spec_version);
    let added = reservations.iter().map(|(host, version)| (host.as_str(), *version)).collect();
    match spec {
        Some(spec) => writer.specify(vm, (spec, Some(spec_version)), Some((placement, instead_of))).await,
        None => writer.place(&Placing { vm, instead_of, spec_version, placement, added }).await,
    }
}

fn committed(vm: &str, outcome: Result<Written, ClusterError>) -> Reply {
    match &outcome {
        Ok(Written::Done) => {}
        Ok(Written::Overtaken) => tracing::info!(vm, "another agent was faster"),
        Err(error) => tracing::info!(vm, error = error as &dyn std::error::Error, "cannot write"),
    }
    Reply::Committed(matches!(outcome, Ok(Written::Done)))
}

async fn ask(request: Request) -> Input {
    let command = match request.demand {
        Demand::Leave => Command::Leave,
        Demand::Switch => Command::Switch,
    };
    let answer = match Port::of(&request.vm, &request.control).command(command, request.demand.timeout()).await {
        Ok(answer) if answer.accepted => Ok(answer.text),
        Ok(refusal) => Err(refusal.text),
        Err(error) => Err(error.to_string()),
    };
    tracing::info!(?request, ?answer, "a replica has answered");
    Input::Answered { request, answer }
}
