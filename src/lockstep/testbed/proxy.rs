//! A TCP proxy: a simulated cable that is as long as wanted, and that can be cut or connected to another server. Its
//! clients only know the proxy's address, so they move to another server by a normal reconnection.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

#[derive(Default)]
struct State {
    /// The server. `None`: the cable is cut.
    target: Option<SocketAddr>,
    /// Both sockets of every connection.
    sockets: Vec<TcpStream>,
}

/// A simulated cable.
pub struct Proxy {
    listener: TcpListener,
    state: Arc<Mutex<State>>,
    acceptor: Option<JoinHandle<()>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Copies data, each part `delay` after it has arrived, until either side closes. Then closes both.
fn copy(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (arrived, due) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1024);
    std::thread::scope(|scope| {
        let to = &mut to;
        scope.spawn(move || {
            for (at, data) in due {
                std::thread::sleep(at.saturating_duration_since(Instant::now()));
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

impl Proxy {
    /// A proxy at a free port of `address`, which passes data on after `delay`. It stays in the network namespace of
    /// the calling thread.
    pub fn new(address: IpAddr, target: SocketAddr, delay: Duration) -> std::io::Result<Proxy> {
        let listener = TcpListener::bind((address, 0))?;
        let state = Arc::new(Mutex::new(State { target: Some(target), ..State::default() }));
        let (accepting, incoming) = (state.clone(), listener.try_clone()?);
        let acceptor = std::thread::spawn(move || {
            for client in incoming.incoming().map_while(Result::ok) {
                let mut state = lock(&accepting);
                // If the server cannot be reached, the connection is closed and the client tries again.
                let Some(Ok(server)) = state.target.map(TcpStream::connect) else { continue };
                for (from, to) in [(&client, &server), (&server, &client)] {
                    let _ = from.set_nodelay(true);
                    let (Ok(from), Ok(to)) = (from.try_clone(), to.try_clone()) else { continue };
                    std::thread::spawn(move || copy(from, to, delay));
                }
                state.sockets.extend([client, server]);
            }
        });
        Ok(Proxy { listener, state, acceptor: Some(acceptor) })
    }

    /// The address for clients.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().expect("a bound socket has an address")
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
    }
}

impl Drop for Proxy {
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
