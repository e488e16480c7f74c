//! A [`Proxy`] in the logging channel that simulates network faults. The backup connects to the relay, and the relay
//! to the primary.
//!
//! It parses frames and records them in an [`Account`]. It can delay or withhold acknowledgements, stop traffic, limit
//! the bandwidth and cut connections. For each direction of a connection, one thread reads frames into a queue and
//! another sends them. All threads share one lock.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockstep_machine::log::frame;
use lockstep_machine::log::frame::{Frame, FrameKind};
use lockstep_os::task::Runtime;
use lockstep_testbed::proxy::{Carrier, Proxy};
use lockstep_testbed::site::Namespace;
use lockstep_transport::Service;

use crate::account::Account;
use crate::{eventually, within};

/// The direction of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    /// Entries and horizons.
    Backup = 0,
    /// Acknowledgements.
    Primary = 1,
}

/// The queue's limit, after which its reader waits, like a socket buffer.
const QUEUE_BYTES: usize = 256 << 10;

/// The network's current behaviour.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// For each direction: no frames are passed on.
    pub frozen: [bool; 2],
    /// Acknowledgements are held; other frames pass.
    pub withhold_acks: bool,
    /// The delay of acknowledgements.
    pub delay_acks: Duration,
    /// A backup's message that it has taken over is held, with all that follows it but heartbeats.
    pub withhold_took: bool,
    /// The bandwidth in each direction, bytes per second. 0: no limit.
    pub bytes_per_second: u64,
    /// Both directions stop after this many more frames in the given direction.
    pub freeze_after: Option<(To, u64)>,
    /// The same after the primary's welcome.
    pub freeze_after_welcome: bool,
}

struct Queued {
    came: Instant,
    kind: FrameKind,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct State {
    rules: Rules,
    account: Account,
    /// Counts cuts. The threads of older connections end.
    epoch: u64,
    /// The directions of each current connection, with their queues.
    lanes: Vec<(To, Arc<Mutex<Lane>>)>,
    /// The number of frames passed on in each direction.
    passed: [u64; 2],
    trouble: Option<String>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Carrier for Shared {
    /// The relay must read the frames, so it is one end of the encryption if the primary is on another host.
    fn connect(&self, primary: SocketAddr) -> std::io::Result<TcpStream> {
        if primary.ip().is_loopback() {
            return TcpStream::connect(primary);
        }
        let runtime = Runtime::single_threaded().map_err(std::io::Error::other)?;
        let primary = primary.to_string();
        let connecting = lockstep_transport::connect(&primary, Service::Channel, crate::TIMEOUT);
        let mut primary = runtime.block_on(connecting).map_err(std::io::Error::other)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        let far = listener.accept()?.0;
        far.set_nodelay(true)?;
        far.set_nonblocking(true)?;
        std::thread::spawn(move || {
            runtime.block_on(async {
                let mut far = tokio::net::TcpStream::from_std(far)?;
                tokio::io::copy_bidirectional(&mut far, &mut primary).await
            })
        });
        Ok(near)
    }

    fn carry(self: Arc<Self>, backup: TcpStream, primary: TcpStream) -> std::io::Result<()> {
        pump(self.clone(), primary.try_clone()?, backup.try_clone()?, To::Backup);
        pump(self, backup, primary, To::Primary);
        Ok(())
    }

    fn closed(&self) {
        let mut state = self.lock();
        state.epoch += 1;
        state.lanes.clear();
        self.changed.notify_all();
    }
}

pub struct Relay(Proxy<Shared>);

impl Relay {
    /// A relay to the primary's logging channel at `target`, in the network namespace of the backup.
    pub fn to(target: &str, namespace: Option<&Namespace>) -> Relay {
        let target = target.parse().expect("an address");
        let proxy = within(namespace, || Proxy::with(Ipv4Addr::LOCALHOST.into(), target, Shared::default()));
        Relay(proxy.expect("a free port on loopback"))
    }

    /// The address for the backup.
    pub fn address(&self) -> String {
        self.0.address().to_string()
    }

    /// Changes the network's behaviour.
    pub fn rule(&self, change: impl FnOnce(&mut Rules)) {
        change(&mut self.0.link().lock().rules);
        self.0.link().changed.notify_all();
    }

    /// Stops or resumes traffic in both directions.
    pub fn freeze(&self, frozen: bool) {
        self.rule(|rules| rules.frozen = [frozen; 2]);
    }

    /// Waits until [`Rules::freeze_after`] has stopped the traffic.
    #[track_caller]
    pub fn froze(&self) {
        eventually("the relay freezes", || (self.0.link().lock().rules.frozen == [true; 2]).then_some(()));
    }

    /// Closes all connections, drops frames that were not delivered, and refuses new connections.
    pub fn cut(&self) {
        self.0.cut();
    }

    /// Adds a forged frame after all frames that are queued.
    pub fn inject(&self, to: To, frame: &Frame<'_>) {
        let mut bytes = Vec::new();
        frame.encode_into(&mut bytes).expect("a frame");
        let state = self.0.link().lock();
        let (_, lane) = state.lanes.iter().rfind(|(towards, _)| *towards == to).expect("a connection");
        let mut lane = lane.lock().unwrap_or_else(PoisonError::into_inner);
        lane.bytes += bytes.len();
        lane.frames.push_back(Queued { came: Instant::now(), kind: frame.kind, bytes });
        drop(lane);
        drop(state);
        self.0.link().changed.notify_all();
    }

    /// Reads the record of the traffic.
    pub fn account<T>(&self, read: impl FnOnce(&Account) -> T) -> T {
        let state = self.0.link().lock();
        assert_eq!(state.trouble, None, "the relay is in trouble");
        read(&state.account)
    }

    /// The number of frames passed on in this direction.
    pub fn passed(&self, to: To) -> u64 {
        self.0.link().lock().passed[to as usize]
    }
}

/// One direction of a connection.
struct Lane {
    frames: VecDeque<Queued>,
    bytes: usize,
    ended: bool,
}

fn pump(shared: Arc<Shared>, from: TcpStream, onto: TcpStream, to: To) {
    let lane = Arc::new(Mutex::new(Lane { frames: VecDeque::new(), bytes: 0, ended: false }));
    let epoch = {
        let mut state = shared.lock();
        state.lanes.push((to, lane.clone()));
        state.epoch
    };
    let (reading, filled) = (shared.clone(), lane.clone());
    std::thread::spawn(move || {
        let result = read_frames(&reading, epoch, from, to, &filled);
        let mut state = reading.lock();
        if let Err(trouble) = result {
            state.trouble.get_or_insert(trouble);
        }
        filled.lock().unwrap_or_else(PoisonError::into_inner).ended = true;
        drop(state);
        reading.changed.notify_all();
    });
    std::thread::spawn(move || write_frames(&shared, epoch, onto, to, &lane));
}

fn read_frames(shared: &Shared, epoch: u64, mut from: TcpStream, to: To, lane: &Mutex<Lane>) -> Result<(), String> {
    let mut buffer = Vec::new();
    let mut chunk = vec![0; 64 << 10];
    loop {
        let read = match from.read(&mut chunk) {
            // After a process was killed, its last data may arrive or not. Both are a normal end.
            Ok(0) | Err(_) => return Ok(()),
            Ok(read) => read,
        };
        buffer.extend_from_slice(&chunk[..read]);
        let mut used = 0;
        while let Some((frame, length)) = frame::parse(&buffer[used..]).map_err(|error| error.to_string())? {
            let mut state = shared.lock();
            if state.epoch != epoch {
                return Ok(());
            }
            if to == To::Backup {
                state.account.sent(&frame);
            }
            {
                let mut lane = lane.lock().unwrap_or_else(PoisonError::into_inner);
                let bytes = buffer[used..used + length].to_vec();
                lane.bytes += bytes.len();
                lane.frames.push_back(Queued { came: Instant::now(), kind: frame.kind, bytes });
            }
            shared.changed.notify_all();
            let full = |state: &mut State| {
                let bytes = lane.lock().unwrap_or_else(PoisonError::into_inner).bytes;
                state.epoch == epoch && bytes > QUEUE_BYTES
            };
            drop(shared.changed.wait_while(state, full).unwrap_or_else(PoisonError::into_inner));
            used += length;
        }
        buffer.drain(..used);
    }
}

/// The next frame that may be sent now, or else the time to wait. A delayed acknowledgement only holds back other
/// acknowledgements.
fn next(lane: &mut Lane, rules: &Rules, to: To) -> Result<Queued, Option<Duration>> {
    let mut wait = None;
    if !rules.frozen[to as usize] {
        let (mut ack_waits, mut took_waits) = (rules.withhold_acks, false);
        for index in 0..lane.frames.len() {
            let queued = &lane.frames[index];
            took_waits |= rules.withhold_took && queued.kind == FrameKind::Took;
            if took_waits && queued.kind != FrameKind::Heartbeat {
                continue;
            }
            if queued.kind == FrameKind::Ack {
                let rest = rules.delay_acks.saturating_sub(queued.came.elapsed());
                if !ack_waits && !rest.is_zero() {
                    wait = Some(rest);
                    ack_waits = true;
                }
                if ack_waits {
                    continue;
                }
            }
            let queued = lane.frames.remove(index).expect("the index is inside");
            lane.bytes -= queued.bytes.len();
            return Ok(queued);
        }
    }
    Err(wait)
}

fn write_frames(shared: &Shared, epoch: u64, mut onto: TcpStream, to: To, lane: &Mutex<Lane>) {
    let mut state = shared.lock();
    while state.epoch == epoch {
        let (got, over) = {
            let mut lane = lane.lock().unwrap_or_else(PoisonError::into_inner);
            let got = next(&mut lane, &state.rules, to);
            (got, lane.ended && lane.frames.is_empty())
        };
        match got {
            Ok(queued) => {
                if let Some((direction, left)) = &mut state.rules.freeze_after
                    && *direction == to
                {
                    *left = left.saturating_sub(1);
                    if *left == 0 {
                        state.rules.freeze_after = None;
                        state.rules.frozen = [true; 2];
                    }
                }
                if state.rules.freeze_after_welcome && (to, queued.kind) == (To::Backup, FrameKind::Welcome) {
                    state.rules.frozen = [true; 2];
                }
                state.passed[to as usize] += 1;
                if to == To::Primary {
                    let (frame, _) = frame::parse(&queued.bytes).ok().flatten().expect("it was a frame when it came");
                    let frame: Frame<'_> = frame;
                    state.account.passed(&frame);
                }
                let rate = state.rules.bytes_per_second;
                drop(state);
                shared.changed.notify_all();
                let sent = send(&mut onto, &queued.bytes, rate);
                state = shared.lock();
                if sent.is_err() {
                    break;
                }
            }
            Err(_) if over => break,
            Err(wait) => {
                let wait = wait.unwrap_or(Duration::from_secs(1));
                state = shared.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
            }
        }
    }
    drop(state);
    let _ = onto.shutdown(Shutdown::Both);
}

/// Sends in small pieces, to simulate a link with this bandwidth.
fn send(onto: &mut TcpStream, bytes: &[u8], rate: u64) -> std::io::Result<()> {
    if rate == 0 {
        return onto.write_all(bytes);
    }
    for piece in bytes.chunks(1024) {
        std::thread::sleep(Duration::from_nanos(piece.len() as u64 * 1_000_000_000 / rate));
        onto.write_all(piece)?;
    }
    Ok(())
}
