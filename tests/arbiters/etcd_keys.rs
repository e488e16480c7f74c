//! Tests an etcd that demands both client certificates and passwords, set up as `docs/advanced/keys.md` says.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::{Site, Visit, guests_address};
use support::eventually;

fn run(mut command: Command, directory: &Path) -> Output {
    command.current_dir(directory).output().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn program(line: &str) -> Command {
    let words = words(line);
    if words[0] == "lockstep" {
        return lockstep(&words[1..]);
    }
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env("ETCDCTL_API", "3");
    command
}

#[test]
fn new_keys_are_accepted_and_the_owner_of_old_ones_is_told_to_issue_them_again() {
    let directory = tempfile::tempdir().unwrap();
    let keys = directory.path().join("keys");
    let succeeds = |line: &str, directory: &Path| {
        let output = run(program(line), directory);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    // Connections over loopback addresses are plain text.
    let site = Site::new(1, 0).unwrap();
    let (_visit, address) = (Visit::to(&site.host(0)).unwrap(), guests_address(0));
    succeeds("lockstep keys init keys", directory.path());
    succeeds(&format!("lockstep keys issue --directory . --role arbiter {address}"), &keys);
    succeeds("lockstep keys issue --directory . new", &keys);
    // Earlier versions made the owner's name the certificate's common name.
    let old = "openssl req -config /dev/null -x509 -CA authority.crt -CAkey authority.key -key new.pem -subj /CN=old \
               -addext subjectAltName=DNS:old,DNS:host.lockstep";
    let old = succeeds(old, &keys);
    let key = succeeds("openssl pkey -in new.pem", &keys);
    fs::copy(keys.join("new.pem"), keys.join("old.pem")).unwrap();
    fs::write(keys.join("old.pem"), [key, old, fs::read(keys.join("authority.crt")).unwrap()].concat()).unwrap();

    let (url, plain) = (format!("https://{address}:2379"), "http://127.0.0.1:2378");
    let mut etcd = program(&format!(
        "etcd --cert-file {address}.pem --key-file {address}.pem --client-cert-auth --trusted-ca-file authority.crt \
         --listen-client-urls {url},{plain} --advertise-client-urls {url} --bcrypt-cost 4"
    ));
    etcd.current_dir(&keys);
    let _etcd = Process::start("etcd", etcd, None).unwrap();
    let ctl = |line: &str| format!("etcdctl --endpoints {plain} --command-timeout 60s {line}");
    eventually("etcd serves", || run(program(&ctl("endpoint health")), &keys).status.success().then_some(()));
    let boot = |name: &str| {
        let arbiter = format!("--arbiter etcd://root:r00t@{address}:2379/lockstep --keys {name}.pem");
        let ports = "--control 127.0.0.1:0 --channel 127.0.0.1:0";
        let mut primary = program(&format!("lockstep primary --name {name} --start-alone {arbiter} {ports}"));
        primary.current_dir(&keys).env("LOCKSTEP_LOG", "lockstep=info");
        Process::start("primary", primary, None).unwrap()
    };
    let has_claimed = |name: &str| {
        let get = ctl(&format!("--user root:r00t get /lockstep/vms/{name}/generation"));
        eventually("the register is set", || (!succeeds(&get, &keys).is_empty()).then_some(()));
    };

    // Without passwords, old keys work.
    succeeds(&ctl("user add root:r00t"), &keys);
    succeeds(&ctl("user grant-role root root"), &keys);
    let old = boot("old");
    has_claimed("old");

    succeeds(&ctl("auth enable"), &keys);
    let _new = boot("new");
    has_claimed("new");
    old.hears("what to do", |line| line.contains("issue this host's keys again (lockstep keys issue)").then_some(()))
        .unwrap();
    // That needs no restart.
    fs::rename(keys.join("new.pem"), keys.join("old.pem")).unwrap();
    old.hears("that it is accepted", |line| line.contains("the arbiter answers again").then_some(())).unwrap();
}
