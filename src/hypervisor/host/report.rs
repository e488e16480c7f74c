//! Fills the status for `lockstep status` from the state of the protocol.

use super::channel::Connection;
use super::guest::Guest;
use super::log_copy::LogCopy;
use super::machine_log::HostLog;
use super::outgoing::Totals;
use super::state::HostState;
use crate::status::{GuestState, LogKindStatus, Role, SAFE_MODE, Status, TransferStatus};
use crate::status::{PairStatus, SafeModeCause};
use lockstep_machine::log::describe::Kind;
use lockstep_machine::log::summary::Total;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::common::{Replica, ReplicaCommon};
use lockstep_replication::{backup, primary};

/// The kinds of which there are entries.
fn kinds(totals: Totals, rates: Totals, is_safe: bool) -> Vec<LogKindStatus> {
    let all = Kind::ALL.iter().zip(totals).zip(rates).filter(|((_, total), _)| total.entries > 0);
    let status = |((kind, total), rate): ((&Kind, Total), Total)| LogKindStatus {
        kind: if is_safe && *kind == Kind::Preemption { SAFE_MODE } else { kind.name() }.into(),
        entries: total.entries,
        bytes: total.bytes,
        entries_per_s: rate.entries,
        bytes_per_s: rate.bytes,
    };
    all.map(status).collect()
}

/// The status values that both roles have. `counts`: whether this replica takes part in the generation that it knows.
fn common<'a>(host: &mut HostState, replica: &'a ReplicaCommon, counts: bool) -> impl FnOnce(&mut Status) + use<'a> {
    let (rate, log_bytes, heartbeats_sent) = (host.rate.per_second(), host.rate.total(), host.heartbeats_sent);
    let traffic = host.connection.as_ref().map(Connection::traffic);
    let net = host.backends.network.as_ref().map(|port| port.counters());
    if let Some(port) = &host.backends.network {
        port.set_peer(replica.peer.as_ref().and_then(|peer| peer.control.as_deref()));
    }
    let disk = host.backends.disk.as_ref().map(|disk| disk.counters());
    let expected = if counts { replica.generation } else { 0 };
    host.arbiter_client.expect(expected, replica.peer.as_ref().map(|peer| peer.host));
    let arbiter = host.arbiter_client.status();
    let guest = match &host.guest {
        Some(Guest { ended: Some(reason), .. }) => GuestState::Ended(reason.to_string()),
        Some(_) => GuestState::Running,
        // The primary runs it, and this host has checkpoints.
        None if host.takes_checkpoints() && replica.executed > 0 => GuestState::Stalled,
        None => GuestState::Starting,
    };
    let process = format!("{:016x}", host.me.host());
    let log_copy_given_up = host.log_copy.as_ref().and_then(LogCopy::given_up).map(str::to_owned);
    let memory_mib = host.guest.as_ref().map(|guest| guest.boot.memory_bytes >> 20);
    let logged = host.guest.as_ref().and_then(Guest::recording).map(|recording| recording.outgoing.totals());
    let safe_mode = host.guest.as_ref().map(|guest| &guest.safe_mode).filter(|mode| mode.is_on());
    let cause = safe_mode.map(|mode| SafeModeCause { has_diverged: mode.is_forced(), suspect: mode.suspect() });
    let is_safe = cause.is_some();
    host.control.set_safe_mode_cause(cause);
    let verifies_outputs = replica.is_verified() && replica.peer.is_some() && host.connection.is_some();
    let instruction_sets = host.guest_cpu.map(|cpu| cpu.to_string());
    host.control.set_pair_status(PairStatus { instruction_sets, any_cpu: host.terms.takes_any_cpu, verifies_outputs });
    let log_kinds =
        logged.map(|totals| kinds(totals, host.kind_rates.per_second(&totals), is_safe)).unwrap_or_default();
    let machine_log = host.machine_log.as_ref().and_then(HostLog::status);
    let now = boot_clock_ns();
    move |status| {
        status.generation = replica.generation;
        status.method = replica.settings().method;
        status.peer = replica.peer.as_ref().map(|peer| peer.host_name.clone());
        status.peer_control = replica.peer.as_ref().and_then(|peer| peer.control.clone());
        status.entries = replica.entries;
        status.log_kinds = log_kinds;
        status.heartbeats_received = replica.link.heartbeats.0;
        status.messages_fenced = replica.link.fenced.0;
        status.last_heard_ms = replica.link.received_at().map(|at| now.saturating_sub(at) / 1_000_000);
        status.memory_mib = memory_mib.or(status.memory_mib);
        status.process = process;
        status.net = net;
        status.disk = disk;
        status.arbiter = Some(arbiter);
        status.machine_log = machine_log;
        status.guest = guest;
        status.log_bytes_per_s = rate;
        status.log_bytes = log_bytes;
        status.log_copy_given_up = log_copy_given_up;
        status.heartbeats_sent = heartbeats_sent;
        if let Some(traffic) = traffic {
            (status.channel_sent_bytes, status.channel_received_bytes) = (traffic.sent, traffic.received);
        }
    }
}

/// The arbiter's address, and why it does not answer.
fn arbiter_answer(host: &HostState) -> String {
    let arbiter = host.arbiter_client.status();
    let gone = arbiter.register.forbids_failover().then(|| arbiter.register.to_string());
    let trouble = arbiter.trouble.or(gone).map(|trouble| format!(" ({trouble})")).unwrap_or_default();
    format!("an answer from the arbiter at {}{trouble}", arbiter.location)
}

/// The address to which a backup has to connect.
fn how_to_connect(host: &HostState) -> String {
    match host.listener.local_addr() {
        Ok(address) if address.ip().is_loopback() => {
            format!("`lockstep backup` connects to {address}, which only this host reaches (--channel)")
        }
        Ok(address) => format!("`lockstep backup` connects to {address}"),
        Err(error) => error.to_string(),
    }
}

/// Updates the status of a primary.
pub(super) fn primary(
    host: &mut HostState,
    protocol: &primary::Primary,
    transfer: Option<TransferStatus>,
    join_waits_for: Option<String>,
) {
    use primary::State;
    let neighbour = host.machine_log.as_ref().and_then(|log| log.outputs_wait_for());
    let waits_for = match protocol.state() {
        State::Waiting => Some(format!("a standby, to start the guest: {}", how_to_connect(host))),
        State::Claiming(_) | State::Asking(_) => Some(arbiter_answer(host)),
        // The pair has agreed on the start, which the machine log still holds up.
        State::Protected | State::Unprotected | State::Transferring if host.guest.is_none() => {
            Some("the storage nodes to begin its log, to start the guest".into())
        }
        // The event log has already explained how to protect it.
        State::Unprotected | State::Transferring => neighbour.or(join_waits_for),
        State::Protected | State::Joining { .. } | State::HandingOver { .. } => neighbour,
        State::Preparing | State::HandedOver | State::Stopped(_) => None,
    };
    let replica = protocol.common();
    let common = common(host, replica, true);
    host.control.update(|status| {
        common(status);
        status.waits_for = waits_for;
        status.state = protocol.state().phase();
        status.role = match protocol.state() {
            State::Protected | State::HandingOver { .. } => Role::Primary,
            State::Unprotected | State::Transferring | State::Joining { .. } => Role::Unprotected,
            State::Waiting | State::Claiming(_) | State::Preparing | State::Asking(_) => Role::Waiting,
            State::HandedOver => Role::Backup,
            State::Stopped(_) => Role::Retired,
        };
        let protected = *protocol.state() == State::Protected;
        status.execution_lag_ns = protected.then(|| protocol.lag_ns());
        status.execution_lag_entries = protected.then(|| replica.entries - replica.executed);
        status.entries_acknowledged = protected.then(|| protocol.acked());
        status.slowdown_per_mille = protocol.slow_down_per_mille().into();
        status.transfer = transfer;
    });
}

/// Updates the status of a backup. `trouble`: why it has no primary.
pub(super) fn backup(host: &mut HostState, protocol: &backup::Backup, transfer: Option<TransferStatus>, trouble: &str) {
    use backup::State;
    let waits_for = match protocol.state() {
        State::Connecting { .. } => Some(format!(
            "the primary ({trouble}): does `lockstep primary` run at {}, with --channel on an address that this host \
                 reaches?",
            host.peers.join(" or ")
        )),
        State::Asking(_) if host.divergence.is_some() => {
            Some(format!("one time-out, in which a living primary goes on alone, and then {}", arbiter_answer(host)))
        }
        State::Taking(_) | State::Asking(_) => Some(arbiter_answer(host)),
        State::GoingLive => {
            let executed = host.guest.as_ref().and_then(Guest::incoming).map_or(0, |incoming| incoming.executed().0);
            host.machine_log.as_ref().and_then(|log| log.recovery_waits_for(executed))
        }
        State::Loading
        | State::Receiving
        | State::Restoring
        | State::Ready
        | State::Following
        | State::Finishing
        | State::Live
        | State::Stopped(_) => None,
    };
    // A backup that cannot take over yet has no part in the generation of its primary.
    let counts = match protocol.state() {
        State::Following | State::Finishing | State::Taking(_) | State::Asking(_) | State::GoingLive | State::Live => {
            true
        }
        State::Connecting { .. }
        | State::Loading
        | State::Receiving
        | State::Restoring
        | State::Ready
        | State::Stopped(_) => false,
    };
    let replica = protocol.common();
    let common = common(host, replica, counts);
    host.control.update(|status| {
        common(status);
        status.waits_for = waits_for;
        status.state = protocol.state().phase();
        status.role = match protocol.state() {
            State::Connecting { .. }
            | State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing => Role::Backup,
            State::Taking(_) | State::Asking(_) | State::GoingLive => Role::Waiting,
            State::Live => Role::Unprotected,
            State::Stopped(_) => Role::Retired,
        };
        status.entries_acknowledged = None;
        status.execution_lag_ns = None;
        status.execution_lag_entries = Some(replica.entries - replica.executed);
        status.slowdown_per_mille = 0;
        status.transfer = transfer;
    });
}
