//! Tests commands whose order takes effect while the arbiter's answer to it is lost.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::writer::{Writer, Written};
use lockstep_os::task::Runtime;
use lockstep_spec::VmSpec;
use lockstep_testbed::ensemble::{Arbiters, Kind};
use lockstep_testbed::proxy::{Carrier, Proxy};
use support::recording::process::{lockstep, text};

/// The codes of `multi` and of its first operation, `delete`. They follow a request's number.
const DELETES: [u8; 8] = [0, 0, 0, 14, 0, 0, 0, 2];

/// Disconnects the first client that deletes nodes, and passes its request on.
#[derive(Default)]
struct LosesAnAnswer(AtomicBool);

impl Carrier for LosesAnAnswer {
    fn carry(self: Arc<Self>, mut client: TcpStream, mut server: TcpStream) -> std::io::Result<()> {
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                let mut length = [0; 4];
                client.read_exact(&mut length)?;
                let mut request = vec![0; u32::from_be_bytes(length) as usize];
                client.read_exact(&mut request)?;
                if request.get(4..12) == Some(&DELETES) && !self.0.swap(true, Ordering::Relaxed) {
                    client.shutdown(Shutdown::Both)?;
                }
                server.write_all(&[&length[..], &request].concat())?;
            }
        });
        Ok(())
    }
}

#[test]
fn a_vm_that_was_forgotten_without_an_answer_is_no_error() {
    let arbiters = Arbiters::start(Kind::Lockstep, 1).unwrap();
    let (server, uri) = (arbiters.address(0), arbiters.uri("/cluster"));
    let Ok(ArbiterUri::ZooKeeper(parsed)) = uri.parse() else { panic!("a URI") };
    let (writer, runtime) = (Writer::new(Sessions::open(&parsed).unwrap()), Runtime::single_threaded().unwrap());
    for command in [&["forget"][..], &["unprotect", "--forget"]] {
        let written = runtime.block_on(writer.specify("vm", (&VmSpec::default(), None), None));
        assert_eq!(written.unwrap(), Written::Done);
        let proxy = Proxy::with(Ipv4Addr::LOCALHOST.into(), server.parse().unwrap(), LosesAnAnswer::default()).unwrap();
        let proxied = uri.replace(&server, &proxy.address().to_string());
        let output = lockstep(&[command, &["vm", "--arbiter", &proxied]].concat());
        assert!(output.status.success() && text(&output).contains("vm: forgotten"), "{}", text(&output));
        assert!(proxy.link().0.load(Ordering::Relaxed), "no answer was lost");
    }
}
