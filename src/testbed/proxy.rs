//! A TCP proxy: a simulated cable that can be cut or connected to another server. Its clients only know the proxy's
//! address, so they move to another server by a normal reconnection. A [`Carrier`] decides what happens to the data.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Carries the data of a proxy's connections.
pub trait Carrier: Send + Sync + 'static {
    /// Connects to the server.
    fn connect(&self, server: SocketAddr) -> std::io::Result<TcpStream> {
        TcpStream::connect(server)
    }

    /// Starts threads that carry a new connection's data in both directions.
    fn carry(self: Arc<Self>, client: TcpStream, server: TcpStream) -> std::io::Result<()>;

    /// Called when the proxy has closed all connections, and never during [`Carrier::carry`].
    fn closed(&self) {}
}

/// A link that passes data on unchanged, each part a fixed time after it has arrived.
pub struct Delay {
    delay: Duration,
    holds_replies: Mutex<bool>,
    released: Condvar,
}

impl Carrier for Delay {
    fn carry(self: Arc<Self>, client: TcpStream, server: TcpStream) -> std::io::Result<()> {
        let (from, to, delay) = (client.try_clone()?, server.try_clone()?, self.delay);
        std::thread::spawn(move || copy(from, to, delay, || ()));
        let released = move || drop(self.released.wait_while(lock(&self.holds_replies), |holds| *holds));
        std::thread::spawn(move || copy(server, client, delay, released));
        Ok(())
    }

    fn closed(&self) {
        self.hold_replies(false);
    }
}

impl Delay {
    /// Holds back what the server sends, or lets it pass again. The connections stay open.
    pub fn hold_replies(&self, hold: bool) {
        *lock(&self.holds_replies) = hold;
        self.released.notify_all();
    }
}

/// Copies data until either side closes, and then closes both. Each part waits for `delay`, and then for `wait`.
fn copy(mut from: TcpStream, mut to: TcpStream, delay: Duration, wait: impl Fn() + Send) {
    let (arrived, due) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1024);
    std::thread::scope(|scope| {
        let to = &mut to;
        scope.spawn(move || {
            for (at, data) in due {
                std::thread::sleep(at.saturating_duration_since(Instant::now()));
                wait();
                if to.write_all(&data).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if arrived.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
        drop(arrived);
    });
    let _ = from.shutdown(Shutdown::Both);
}

struct State {
    /// The server. `None`: the cable is cut.
    target: Option<SocketAddr>,
    /// Both sockets of every connection.
    sockets: Vec<TcpStream>,
}

/// A simulated cable.
pub struct Proxy<L: Carrier = Delay> {
    listener: TcpListener,
    link: Arc<L>,
    state: Arc<Mutex<State>>,
    acceptor: Option<JoinHandle<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connects a client with the server, unless the cable is cut.
fn connect<L: Carrier>(link: &Arc<L>, state: &Mutex<State>, client: TcpStream) -> std::io::Result<()> {
    let Some(target) = lock(state).target else { return Ok(()) };
    // Without the lock, because a server that is stopped must not delay a cut.
    let server = link.connect(target)?;
    let mut state = lock(state);
    if state.target != Some(target) {
        return Ok(());
    }
    for socket in [&client, &server] {
        socket.set_nodelay(true)?;
    }
    state.sockets.extend([client.try_clone()?, server.try_clone()?]);
    link.clone().carry(client, server)
}

impl Proxy {
    /// A proxy that passes data on after `delay`. See [`Proxy::with`].
    pub fn new(address: IpAddr, target: SocketAddr, delay: Duration) -> std::io::Result<Proxy> {
        Proxy::with(address, target, Delay { delay, holds_replies: Mutex::new(false), released: Condvar::new() })
    }
}

impl<L: Carrier> Proxy<L> {
    /// A proxy at a free port of `address`. It stays in the network namespace of the calling thread.
    pub fn with(address: IpAddr, target: SocketAddr, link: L) -> std::io::Result<Self> {
        let listener = TcpListener::bind((address, 0))?;
        let (link, state) = (Arc::new(link), Arc::new(Mutex::new(State { target: Some(target), sockets: Vec::new() })));
        let acceptor = std::thread::spawn({
            let (listener, link, state) = (listener.try_clone()?, link.clone(), state.clone());
            move || {
                for client in listener.incoming().map_while(Result::ok) {
                    // If the server cannot be reached, the connection is closed and the client tries again.
                    let _ = connect(&link, &state, client);
                }
            }
        });
        Ok(Proxy { listener, link, state, acceptor: Some(acceptor) })
    }

    /// The address for clients.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().expect("a bound socket has an address")
    }

    /// What carries the data.
    pub fn link(&self) -> &L {
        &self.link
    }

    /// Cuts the cable: closes all connections and refuses new ones.
    pub fn cut(&self) {
        self.plug_into(None);
    }

    /// Connects the cable to a server and closes all existing connections.
    pub fn plug(&self, target: SocketAddr) {
        self.plug_into(Some(target));
    }

    fn plug_into(&self, target: Option<SocketAddr>) {
        let mut state = lock(&self.state);
        state.target = target;
        for socket in state.sockets.drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.link.closed();
    }
}

impl<L: Carrier> Drop for Proxy<L> {
    fn drop(&mut self) {
        self.cut();
        // On Linux, this also ends the wait for the next connection.
        if let Ok(listener) = self.listener.try_clone() {
            let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
        }
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
    }
}
