//! Passes the guest's keep-alive probes on. Each makes the host's kernel probe the far end, and is answered only if that
//! answers. So the guest's own settings decide when it gives up.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsRawFd;
use std::task::Poll;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::peer::Socket;

/// Silence after which the host's kernel probes the far end by itself.
pub const IDLE: Duration = Duration::from_secs(60);
/// Linux's limits, and its default number of probes.
const MIN_IDLE: Duration = Duration::from_secs(1);
const MAX_COUNT: u32 = 127;
const USUAL_COUNT: u32 = 9;
/// The first and the longest time between two looks for the answer, of which Linux tells nobody.
const POLL_INTERVAL: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(250)];

nix::ioctl_read_bad!(queued_bytes, libc::TIOCOUTQ, libc::c_int);

/// Whether the far end was heard within this time.
fn is_alive(stream: &TcpStream, within: Duration) -> io::Result<bool> {
    // SAFETY: it consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (socket, mut length, mut queued) = (stream.as_raw_fd(), size_of_val(&info) as u32, 0);
    // SAFETY: the socket is open, and the kernel writes at most `length` bytes and one integer.
    unsafe {
        Errno::result(libc::getsockopt(socket, libc::SOL_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length))?;
        queued_bytes(socket, &mut queued)?;
    }
    let silence = Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into());
    // Linux sends no keep-alive probes while it has data to send, and neither would the guest.
    Ok(queued > 0 || silence <= within)
}

/// Runs for as long as the connection is relayed, in the same task.
pub async fn forward_probes(socket: &Socket, stream: &TcpStream) -> Infallible {
    let probe = || {
        poll_fn(|context| {
            socket
                .poll(context, |inner, id, _| if inner.stack.take_probe(id) { Poll::Ready(()) } else { Poll::Pending })
        })
    };
    // If the connection has been silent for longer than `idle`, Linux probes at once.
    let configure = |idle: Duration, count| {
        _ = setsockopt(stream, sockopt::TcpKeepCount, &count);
        _ = setsockopt(stream, sockopt::TcpKeepIdle, &(idle.as_secs() as u32));
    };
    loop {
        probe().await;
        let (asked, mut wait) = (Instant::now(), POLL_INTERVAL[0]);
        configure(MIN_IDLE, MAX_COUNT);
        // The guest would take a probe of this end for a sign of life.
        socket.with(|stack, id| stack.set_options(id, |options| options.keep_alive = false));
        while !is_alive(stream, asked.elapsed() + MIN_IDLE / 2).unwrap_or(true) {
            if timeout(wait, probe()).await.is_ok() {
                configure(MIN_IDLE, MAX_COUNT);
            }
            wait = (2 * wait).min(POLL_INTERVAL[1]);
        }
        configure(IDLE, USUAL_COUNT);
        socket.with(|stack, id| {
            stack.set_options(id, |options| options.keep_alive = true);
            stack.answer_probe(id);
        });
    }
}
