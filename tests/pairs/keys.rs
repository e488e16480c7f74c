//! Tests that a host with the keys of another site is refused by name, and that nothing else stops because of it.

use std::path::Path;

use lockstep_testbed::pair::{Host, Vm, words};
use lockstep_testbed::process::{Process, lockstep, run};
use lockstep_testbed::site::Site;
use lockstep_testbed::store::Store;
use support::console::status;
use support::eventually;

/// Runs `lockstep keys`. A program with the name `ssh` beside the keys stands for the other hosts.
fn keys(directory: &Path, arguments: &str) {
    let mut command = lockstep(["keys"].into_iter().chain(arguments.split(' ')));
    let path = std::env::var("PATH").unwrap();
    command.current_dir(directory).env("PATH", format!("{}:{path}", directory.display()));
    Process::start("command", command, None).unwrap().succeeds().unwrap();
}

#[test]
fn nbd_clients_on_other_hosts_need_keys() {
    let site = Site::new(1, 3).unwrap();
    let store = Store::start(Some(&site), tempfile::tempdir().unwrap(), "1M").unwrap();
    let qemu_img = |arguments: &str| run(&format!("ip netns exec {} qemu-img info {arguments}", site.host(0)));
    let refused = qemu_img(&store.nbd(0)).unwrap_err().to_string();
    assert!(refused.contains("TLS"), "{refused}");
    let [keys, volume] = store.nbd_with_keys(0, store.files.path()).unwrap();
    qemu_img(&format!("{keys} --image-opts {volume}")).unwrap();
}

#[test]
fn a_host_of_another_site_is_refused_and_the_next_one_joins() {
    use std::os::unix::fs::PermissionsExt;

    let site = Site::new(2, 0).unwrap();
    let vm = Vm::new([0, 1].map(|host| Host::of(&site, host)), words("--memory 32 --guest shell")).unwrap();
    let mut primary = vm.primary(&vm.hosts[0], &["--start-alone"]).unwrap();
    let channel = primary.channel().unwrap();

    let files = vm.directory.path();
    let ssh = files.join("ssh");
    std::fs::write(&ssh, "#!/bin/sh\nexec cat >\"$(dirname \"$0\")/$1\"\n").unwrap();
    std::fs::set_permissions(&ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    keys(files, "init");
    keys(files, "issue --install stranger");
    let installed = files.join("root@stranger");
    assert_eq!(std::fs::read(&installed).unwrap(), std::fs::read(files.join("lockstep-keys/stranger.pem")).unwrap());
    std::fs::set_permissions(&installed, std::fs::Permissions::from_mode(0o600)).unwrap();

    let address = "10.9.1.2:0";
    let replica = ["backup", "--name", "vm", "--arbiter", &vm.arbiter, "--control", address, "--channel", address];
    let mut stranger = lockstep([&replica[..], &["--primary", &channel]].concat());
    stranger.env("LOCKSTEP_KEYS", installed);
    let stranger = Process::start("stranger", stranger, Some(&site.host(1))).unwrap();
    let named = |line: &str| line.contains("from the authority of another site").then_some(());
    stranger.hears("what is wrong", named).unwrap();
    primary.hears("the same", named).unwrap();
    drop(stranger);

    let _backup = vm.backup(&vm.hosts[1], &channel, &[]).unwrap();
    eventually("the pair is protected", || {
        let status = status(&vm.hosts[0].control, Some(&site.host(0)))?;
        (status.state.to_string() == "protected").then_some(())
    });
    assert!(primary.ended().is_none());
}
