//! Tests that a panic of the vCPU thread is reported like any other failure of the machine. The host then ends, and the
//! other host of the pair takes over. Without a report, both would wait for ever.

use std::sync::Arc;

use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::host::backends::HostBackends;
use lockstep_hypervisor::host::guest::{Environment, Guest, Recording, VcpuReport};
use lockstep_hypervisor::host::outgoing::Outgoing;
use lockstep_machine::log::codec::Encoder;
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::{Machine, Tracking};
use lockstep_machine::os::host_events::HostEvents;
use lockstep_testbed::TIMEOUT;
use support::recording::machine::boot;
use tokio::time::timeout;

#[tokio::test]
async fn a_panic_of_the_vcpu_thread_is_reported() {
    let machine = Machine::new(&boot("shell"), Tracking::On).expect("a machine");
    let events = HostEvents::new(machine.safepoints(), 0, 0);
    let recording = Recording { events: events.clone(), outgoing: Outgoing::new(Encoder::new(), 0) };
    let backends = HostBackends { console: Arc::new(ConsoleBuffer::new("v", "h", 100)), network: None, disk: None };
    let environment = Environment { backends, host_name: "h".into(), digest_every_ns: u64::MAX };
    let mut guest = Guest::live(machine.into(), None, recording, environment).expect("a thread");
    // This is called on the vCPU thread.
    events.request_capture(Box::new(|_| panic!("injected by this test")));
    let report = timeout(TIMEOUT, guest.next_report()).await.expect("the driver waits for this report");
    assert!(matches!(report, VcpuReport::Done(Err(Halt::Failed { .. }))));
    guest.stop().await;
}
