//! An entry's tunnels: one to each host of the VM, opened again whenever it breaks. While the live host is not
//! heard, one more leads to it through the other host.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::machine::packets::Packets;
use lockstep_os::task;
use lockstep_transport::invitation::Reception;
use lockstep_transport::timer::Pulse;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Hosts;
use super::route::{Heard, Identity, Route};
use crate::console_port::DialError;
use crate::console_port::wire::Reader;
use crate::net::early::Outbound;
use crate::net::port::Port;
use crate::net::user::mailbox::Mailbox;
use crate::net::user::tunnel::{self, ENTRY_HEARTBEAT, HEARTBEAT, Message, Opened, TunnelError};

/// Stands for the console port of this process.
const THIS_HOST: &str = "this host";
/// How many hosts are remembered that only other hosts have named.
const NAMED: usize = 2;
/// Silence after which another way to a host is tried.
const SUSPECT_AFTER: Duration = HEARTBEAT.saturating_mul(2);
/// The pause before a relay is asked for. The live host may only be the last to answer, or about to be replaced.
const RELAY_PAUSE: Duration = Duration::from_millis(300);
/// The shortest and the longest pause before a host is called again.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(500)];
/// The bytes that a tunnel within the process holds in each direction.
const LOCAL_BYTES: usize = 1 << 20;

/// Keeps the tunnels, for ever.
pub async fn follow(hosts: Hosts, route: watch::Sender<Route>) {
    let (port, mut addresses) = match hosts {
        Hosts::Pair(port) => (Some(port), watch::channel(vec![THIS_HOST.to_owned()]).1),
        Hosts::Consoles { addresses, vm } => {
            route.send_modify(|route| route.vm = vm);
            (None, addresses)
        }
    };
    let (wanted, mut changes) = (watch::Sender::new(BTreeSet::new()), route.subscribe());
    let (mut named, mut tasks) = (VecDeque::new(), JoinSet::new());
    if port.is_none() {
        tasks.spawn(task::any(keep_relay(route.clone())));
    }
    loop {
        let known: BTreeSet<String> = {
            let route = changes.borrow_and_update();
            // The other host of a pair names this process.
            let informants = route.states().filter(|(host, _)| port.is_none() || *host == THIS_HOST);
            for peer in informants.filter_map(|(_, state)| state.peer.as_ref()) {
                named.retain(|known| known != peer);
                named.push_front(peer.clone());
                named.truncate(NAMED);
            }
            route.hosts.keys().cloned().collect()
        };
        let all: BTreeSet<String> = addresses.borrow_and_update().iter().chain(&named).cloned().collect();
        for host in all.difference(&known) {
            route.send_modify(|route| _ = route.hosts.insert(host.clone(), Heard::Nothing));
            let port = port.clone().filter(|_| host == THIS_HOST);
            tasks.spawn(task::any(keep_tunnel(host.clone(), port, route.clone(), wanted.subscribe())));
        }
        wanted.send_replace(all);
        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = addresses.changed() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// Keeps a tunnel to one host, until it breaks while the host is no longer `wanted`.
async fn keep_tunnel(
    host: String,
    port: Option<Arc<Port>>,
    route: watch::Sender<Route>,
    wanted: watch::Receiver<BTreeSet<String>>,
) {
    let mut pause = PAUSES[0];
    while wanted.borrow().contains(&host) {
        let Err(error) = match &port {
            Some(port) => local(port.clone(), &route).await,
            None => remote(&host, None, &route).await,
        };
        let failed = Heard::Failed { why: error.to_string(), is_final: error.is_final() };
        let before = route.borrow().hosts.get(&host).cloned();
        if matches!(before, Some(Heard::State(_))) {
            pause = PAUSES[0];
        }
        if before.as_ref() != Some(&failed) {
            tracing::info!(host, %error, "there is no tunnel");
            // An error can only be that of a stack for another host, whose own task meets it too.
            let _ = change(&route, |route| route.hear(&host, failed));
        }
        sleep(pause).await;
        pause = (2 * pause).min(PAUSES[1]);
    }
    route.send_modify(|route| _ = route.hosts.remove(&host));
}

/// Keeps a tunnel to the live host through the other one, whenever there is no direct one.
async fn keep_relay(route: watch::Sender<Route>) {
    let mut changes = route.subscribe();
    while changes.wait_for(|route| route.detour().is_some()).await.is_ok() {
        sleep(RELAY_PAUSE).await;
        let Some(detour) = route.borrow().detour() else { continue };
        let (through, host) = &detour;
        let name = format!("{host} through {through}");
        route.send_modify(|route| route.relayed = Some(name.clone()));
        tokio::select! {
            Err(error) = remote(through, Some(&name), &route) => tracing::debug!(name, %error, "there is no relay"),
            _ = changes.wait_for(|route| route.detour().as_ref() != Some(&detour)) => {}
        }
        // An error can only be that of a stack for another host, whose own task meets it too.
        let _ = change(&route, Route::end_relay);
    }
}

fn change(route: &watch::Sender<Route>, action: impl FnOnce(&mut Route) -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    route.send_modify(|route| result = action(route));
    result
}

async fn local(port: Arc<Port>, route: &watch::Sender<Route>) -> Result<Infallible, TunnelError> {
    let (near, far) = tokio::io::duplex(LOCAL_BYTES);
    let [(reader, writer), (far_reader, far_writer)] = [near, far].map(tokio::io::split);
    task::spawn(tunnel::serve(None, port, Reader::new(far_reader), far_writer));
    exchange(THIS_HOST, None, Reader::new(reader), writer, route).await
}

/// With `relayed`, the tunnel has that name, and leads on to the peer of `host`.
async fn remote(host: &str, relayed: Option<&str>, route: &watch::Sender<Route>) -> Result<Infallible, TunnelError> {
    let Opened { vm, is_within_host, reader, mut writer } = tunnel::open(host).await?;
    // The port of a replica that has ended may be given to one of another VM.
    route.send_modify(|route| _ = route.vm.get_or_insert_with(|| vm.clone()));
    if route.borrow().vm.as_ref() != Some(&vm) {
        return Err(TunnelError::OtherVm(vm));
    }
    if relayed.is_some() {
        Message::Relay.write(&mut writer).await?;
    }
    // A guest waits at only one mailbox, which is for the clients of its ports.
    let wants_mailbox = is_within_host && relayed.is_none() && route.borrow().outbox.is_none();
    let reception = wants_mailbox.then(Reception::open).and_then(Result::ok);
    exchange(relayed.unwrap_or(host), reception, reader, writer, route).await
}

/// With a `reception`, it asks for a mailbox.
async fn exchange(
    host: &str,
    reception: Option<Reception>,
    mut reader: Reader<impl AsyncRead + Unpin>,
    mut writer: impl AsyncWrite + Unpin,
    route: &watch::Sender<Route>,
) -> Result<Infallible, TunnelError> {
    let identity = route.borrow().identity;
    let invitation = reception.as_ref().map(|reception| reception.invitation);
    Message::Hello { address: identity.address, token: identity.token, invitation }.write(&mut writer).await?;
    let mailbox = match (Message::read(&mut reader).await?, reception) {
        (Message::Offer, Some(reception)) => {
            let mailbox = Mailbox::take(reception).ok();
            Message::Accepted(mailbox.is_some()).write(&mut writer).await?;
            mailbox
        }
        (first, _) => {
            handle(host, identity, first, route)?;
            None
        }
    };
    let mailbox = mailbox.as_ref();
    tokio::select! {
        biased;
        ended = write(host, identity, &mut writer, mailbox, route.subscribe()) => ended,
        ended = watch_mailbox(mailbox, route) => ended,
        ended = read(host, identity, &mut reader, mailbox, route) => ended,
    }
}

/// Passes on what the host puts into the mailbox.
async fn watch_mailbox(mailbox: Option<&Mailbox>, route: &watch::Sender<Route>) -> Result<Infallible, TunnelError> {
    if let Some(mailbox) = mailbox {
        mailbox.watch(|| collect(mailbox, route)).await?;
    }
    // The tunnel may still have messages, and then ends too.
    std::future::pending().await
}

fn collect(mailbox: &Mailbox, route: &watch::Sender<Route>) {
    let packets = mailbox.entrys().collect();
    mailbox.entrys().open();
    packets.iter().for_each(|packets| receive(packets, route));
}

fn receive(packets: &Packets, route: &watch::Sender<Route>) {
    let (peer, inbox) = {
        let route = route.borrow();
        (route.peer.clone(), route.inbox.clone())
    };
    inbox.iter().for_each(|inbox| inbox(packets));
    peer.iter().for_each(|peer| peer.with(|inner| packets.iter().for_each(|packet| inner.receive(packet))));
}

async fn read(
    host: &str,
    identity: Identity,
    reader: &mut Reader<impl AsyncRead + Unpin>,
    mailbox: Option<&Mailbox>,
    route: &watch::Sender<Route>,
) -> Result<Infallible, TunnelError> {
    loop {
        let mut reading = pin!(Message::read(reader));
        let message = match timeout(SUSPECT_AFTER, &mut reading).await {
            Ok(message) => message,
            Err(_) => {
                change(route, |route| route.suspect(host, true))?;
                let message = reading.await;
                if message.is_ok() {
                    change(route, |route| route.suspect(host, false))?;
                }
                message
            }
        };
        mailbox.inspect(|mailbox| collect(mailbox, route));
        handle(host, identity, message?, route)?;
        mailbox.inspect(|mailbox| mailbox.entrys().note_handled());
    }
}

fn handle(host: &str, identity: Identity, message: Message, route: &watch::Sender<Route>) -> Result<(), TunnelError> {
    match message {
        Message::Packets(packets) => receive(&packets, route),
        Message::State(state) => change(route, |route| route.hear(host, Heard::State(state)))?,
        Message::Heartbeat(number) => {
            if route.borrow().host() == Some(host) && route.borrow().passed < number {
                route.send_modify(|route| route.passed = number);
            }
        }
        Message::Taken => {
            change(route, |route| route.yield_address(identity))?;
            return Err(TunnelError::Taken);
        }
        Message::Flush(position) => route.borrow().outbox.iter().for_each(|outbox| outbox.early.request(position)),
        Message::Relay
        | Message::Hello { .. }
        | Message::Offer
        | Message::Accepted(_)
        | Message::Early(..)
        | Message::Durable(_) => return Err(DialError::NotLockstep.into()),
    }
    Ok(())
}

async fn write(
    host: &str,
    identity: Identity,
    writer: &mut (impl AsyncWrite + Unpin),
    mailbox: Option<&Mailbox>,
    mut route: watch::Receiver<Route>,
) -> Result<Infallible, TunnelError> {
    let (mut told, mut pulse, mut sent) = (0, Pulse::default(), 0);
    let early = route.borrow().outbox.as_ref().map(|outbox| outbox.early.clone()).unwrap_or_default();
    let mut outbound = Outbound::default();
    loop {
        let (source, recipient, barrier) = {
            let route = route.borrow_and_update();
            if route.identity != identity {
                return Err(TunnelError::Taken);
            }
            let source = (route.host() == Some(host)).then(|| (route.peer.clone(), route.outbox.clone()));
            (source, route.recipient().map(|recipient| recipient.writer), route.barrier)
        };
        let output = async {
            match &source {
                Some((Some(peer), _)) => (peer.output().await, None),
                Some((None, Some(outbox))) => outbox.next(recipient).await,
                Some((None, None)) | None => std::future::pending().await,
            }
        };
        let message = tokio::select! {
            biased;
            _ = route.changed() => continue,
            position = outbound.next_report(&early) => Message::Durable(position),
            (packets, stamp) = output => match (stamp, mailbox) {
                (Some(stamp), _) => {
                    outbound.on_sent(stamp);
                    Message::Early(stamp, packets)
                }
                (None, Some(mailbox)) if mailbox.post_to_guest(&packets, sent) => continue,
                (None, Some(_) | None) => Message::Packets(packets),
            },
            () = sleep(Duration::ZERO), if told != barrier => {
                told = barrier;
                Message::Heartbeat(told)
            }
            () = pulse.tick(ENTRY_HEARTBEAT) => Message::Heartbeat(told),
        };
        message.write(writer).await?;
        sent += 1;
    }
}
