//! Relays the clients of a container's `docker.sock` to the host's read-only Docker API. That is a TCP server behind the
//! card, so its answers are logged like any packet.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use linux_raw_sys::net::{AF_INET, AF_UNIX, MSG_PEEK, SOCK_STREAM};
use lockstep_inet::Endpoint;
use lockstep_runtime::single::Single;

use super::socket::{Class, Destination, Outgoing, Protocol};
use super::{internet, unix};
use crate::errno::{Answer, EAGAIN, EEXIST, EINPROGRESS};
use crate::fs::{Change, Context, Dentry, TYPE, mode};
use crate::process::namespace::{self, Namespace};
use crate::process::thread::Thread;
use crate::sched;

/// Where the host serves it.
pub const API: Endpoint = Endpoint { ip: IpAddr::V4(Ipv4Addr::new(198, 18, 1, 5)), port: 2375 };
const BACKLOG: usize = 128;
/// A host that has only just joined does not know an idle stream of events, so it could not reset that at a failover.
const KEEP_IDLE_S: u16 = 10;

type Socket = Rc<dyn Protocol>;

/// Each with its container. The first one's queue also tells the thread of a new one.
static LISTENERS: Single<Vec<(Socket, Weak<Namespace>)>> = Single::new(Vec::new());

fn stream(family: u32) -> Class {
    Class { family, kind: SOCK_STREAM, protocol: 0 }
}

/// Serves the running container at this file. It shows no secrets, so all users may connect.
pub fn listen(path: &[u8], file: Rc<Dentry>) -> Answer<()> {
    if file.node.attributes().mode & TYPE != mode::SOCKET {
        return Err(EEXIST);
    }
    file.node.change(Change { permissions: Some(0o666), ..Change::default() })?;
    let (socket, context) = (unix::open(stream(AF_UNIX))?, Context::at(&file));
    unix::bind_to_file(&socket, path, file)?;
    socket.listen(BACKLOG)?;
    let mut listeners = core::mem::take(&mut *LISTENERS.borrow_mut());
    match listeners.first() {
        Some((first, _)) => first.base().queue.wake(),
        None => Thread::kernel(context, serve),
    }
    listeners.retain(|(_, container)| container.strong_count() > 0);
    listeners.push((socket, Rc::downgrade(&namespace::current())));
    *LISTENERS.borrow_mut() = listeners;
    Ok(())
}

struct Relay {
    client: Socket,
    server: Socket,
    /// The client has ended its stream.
    is_half_closed: bool,
}

/// Copies what fits. Succeeds at the end of the stream.
fn copy(from: &Socket, to: &Socket, buffer: &mut [u8]) -> Answer<()> {
    while let length @ 1.. = from.receive(buffer, MSG_PEEK, 0)?.length {
        let sent = to.send(&buffer[..length], &mut Outgoing::default())?;
        from.receive(&mut buffer[..sent], 0, 0)?;
        lockstep_runtime::safepoint();
    }
    Ok(())
}

impl Relay {
    fn open(client: Socket) -> Option<Self> {
        let server = internet::open_with_keep_alive(stream(AF_INET), KEEP_IDLE_S).ok()?;
        let is_connecting = server.connect(&Destination::Internet(API)) == Err(EINPROGRESS);
        is_connecting.then_some(Relay { client, server, is_half_closed: false })
    }

    /// Returns whether it goes on.
    fn step(&mut self, buffer: &mut [u8]) -> bool {
        // The server would take the end of the client's stream for that of the client.
        self.is_half_closed = self.is_half_closed || copy(&self.client, &self.server, buffer) != Err(EAGAIN);
        !self.client.readiness().closed && copy(&self.server, &self.client, buffer) == Err(EAGAIN)
    }
}

extern "C" fn serve() -> ! {
    let (mut relays, mut buffer) = (Vec::<Relay>::new(), alloc::vec![0; 16 << 10]);
    loop {
        let mut sockets = Vec::from_iter(LISTENERS.borrow_mut().iter().map(|(socket, _)| socket.clone()));
        let clients = sockets.iter().flat_map(|listener| core::iter::from_fn(|| listener.accept().ok()));
        relays.extend(clients.filter_map(Relay::open));
        relays.retain_mut(|relay| relay.step(&mut buffer));
        sockets.extend(relays.iter().flat_map(|relay| [relay.client.clone(), relay.server.clone()]));
        let (queues, mut was_woken) = (Vec::from_iter(sockets.iter().map(|socket| &socket.base().queue)), false);
        // No signal reaches a thread of the kernel.
        let _ = sched::wait(&queues, None, || core::mem::replace(&mut was_woken, true).then_some(()));
    }
}
