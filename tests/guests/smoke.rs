//! Tests the main jobs with little work, so that they also run on an emulated processor (`scripts/test-emulated`): the
//! demo, a Linux program that forks, replayed and protected, a large guest, and a Compose project.

use std::os::unix::process::CommandExt;

use lockstep_hypervisor::console::client::Client;
use lockstep_os::task::Runtime;
use lockstep_testbed::pair::{Host, Vm, hear, words};
use lockstep_testbed::process::{Process, lockstep};
use nix::libc;
use support::registry::Image;

use crate::compose::Project;
use crate::containers::User;
use crate::linux::image;

#[test]
fn the_demo_counts_through_a_failover() {
    let shown = Process::start("demo", lockstep(["demo", "--count", "12"]), None).and_then(Process::succeeds).unwrap();
    assert!(shown.contains("1 to 12: every number once, in order; the same guest, now on beta"), "{shown}");
}

/// Makes `KVM_CREATE_VM` fail with EBUSY in this process and its children, as it does where another hypervisor has the
/// processor.
fn refuse_virtual_machines() -> std::io::Result<()> {
    const KVM_CREATE_VM: u32 = 0xae01;
    let step = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset| step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0);
    let skip_unless = |value, steps| step(libc::BPF_JMP | libc::BPF_JEQ, value, steps);
    let mut filter = [
        load(0), // the number of the call
        skip_unless(libc::SYS_ioctl as u32, 3),
        load(24), // its second argument
        skip_unless(KVM_CREATE_VM, 1),
        step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EBUSY as u32, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    nix::sys::prctl::set_no_new_privs()?;
    // SAFETY: the kernel copies `program` and `filter`, which both outlive the call.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    Ok(nix::Error::result(result).map(drop)?)
}

#[test]
fn the_demo_tells_why_a_host_has_failed() {
    for arguments in ["demo", "demo --net"] {
        let mut demo = lockstep(words(arguments));
        // SAFETY: the function only makes two system calls.
        unsafe { demo.pre_exec(refuse_virtual_machines) };
        let output = Process::start("demo", demo, None).and_then(Process::output).unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{said}");
        assert!(said.contains("the primary has failed: ") && said.contains("KVM_CREATE_VM failed"), "{said}");
    }
}

/// Each turn forks, and both processes then write to memory that they have shared.
const TURN: &str = "n=$((n+1)); (n=0); echo turn $(echo $n)";

#[test]
fn a_program_that_forks_is_recorded_and_replayed() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (image(directory.path()), directory.path().join("log").display().to_string());
    let run = |arguments: &[&str]| Process::start("host", lockstep(arguments), None)?.succeeds();
    // A fast host would end the program before its first digest.
    let script = format!("n=0; while [ $n -lt 10 ]; do {TURN}; done; /bin/busybox sleep 0.3");
    let machine = ["--memory", "272", "--root", &image, "--", "/bin/sh", "-c", &script];
    let said = run(&[&["record", "--digest-interval", "100", "--log", &log], &machine[..]].concat()).unwrap();
    assert_eq!(said.lines().collect::<Vec<_>>(), (1..=10).map(|n| format!("turn {n}")).collect::<Vec<_>>());
    let result = run(&["replay", "--root", &image, &log]).unwrap();
    assert!(result.starts_with("equivalent") && !result.contains(" 0 digests"), "{result}");
}

#[test]
fn a_backup_joins_a_program_that_forks_and_takes_over() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    let script = format!("n=0; while read -r _; do {TURN}; done");
    // Only the kill may cause a failover, however slow the processor is.
    let mut guest = words("--timeout 60000 --heartbeat 200 --memory 272 -- /bin/sh -c");
    guest.push(script);
    let mut vm = Vm::new(["alpha", "beta"].map(Host::loopback), guest).unwrap();
    vm.options = vec!["--root".into(), image];
    let story = async {
        let mut number = 0;
        let mut turns = async |console: &mut Client| {
            for _ in 0..3 {
                number += 1;
                console.send(b"\n").await?;
                assert_eq!(hear(console, "turn").await?, format!("turn {number}"));
            }
            anyhow::Ok(())
        };
        let alone = vm.alone()?;
        turns(&mut alone.console().await?).await?;
        let mut pair = alone.join()?;
        pair.unless_one_fails(pair.primary.protected()).await?;
        let mut console = pair.console().await?;
        hear(&mut console, "turn 3").await?;
        turns(&mut console).await?;
        pair.primary.kill();
        // A backup that has diverged does not take over.
        pair.backup.taken_over().await?;
        turns(&mut console).await
    };
    Runtime::single_threaded().unwrap().block_on(story).unwrap();
}

/// The guest's kernel takes the memory above 3 GiB when it has used up the first 256 MiB.
#[test]
fn a_guest_above_3_gib_is_recorded_and_replayed() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (image(directory.path()), directory.path().join("log").display().to_string());
    let run = |arguments: &[&str]| Process::start("host", lockstep(arguments), None)?.succeeds();
    let script = "b=/bin/busybox; $b dd if=/dev/zero of=/tmp/low bs=1M count=300 2>/dev/null; $b seq 9999 >/tmp/high
                  $b rm /tmp/low; $b sleep 2; $b tail -n 1 /tmp/high";
    let machine = ["--memory", "4096", "--root", &image, "--", "/bin/sh", "-c", script];
    assert_eq!(run(&[&["record", "--log", &log], &machine[..]].concat()).unwrap().trim(), "9999");
    let result = run(&["replay", "--root", &image, &log]).unwrap();
    assert!(result.starts_with("equivalent") && !result.contains(" 0 digests"), "{result}");
}

#[test]
fn a_compose_project_keeps_its_volume_through_down_and_up() {
    let project = Project(User::with("busybox:1", &Image::busybox(serde_json::json!({ "Env": ["PATH=/bin"] }))));
    let (user, all) =
        (&project.0, "image: 'busybox:1', mem_limit: 272m, command: [sh, -c, 'trap exit TERM; sleep 1d & wait']");
    let volumes = "volumes: {data: {x-lockstep: {size: 16M}}}";
    user.write("compose.yaml", format!("name: shop\nservices: {{db: {{{all}, volumes: ['data:/data']}}}}\n{volumes}"));
    user.gets("compose up -d");
    user.gets("compose exec db sh -c | echo kept >/data/word");
    user.gets("compose down");
    user.gets("compose up -d");
    assert_eq!(user.gets("compose exec db cat /data/word").0, "kept\n");
}
