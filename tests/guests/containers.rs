//! Tests that container images run as they do in Docker, and that hosts get them from each other.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use lockstep_cluster::state::View;
use lockstep_testbed::agents::Agents;
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use serde_json::json;
use support::eventually;
use support::offline::go_offline;
use support::registry::{Image, Layer, Registry};
use tempfile::TempDir;

/// A user with an empty home directory, for whom a registry of the test replaces Docker Hub.
pub struct User {
    pub home: TempDir,
    pub registry: Registry,
}

impl User {
    pub fn with(name: &str, image: &Image) -> Self {
        go_offline();
        let user = User { home: tempfile::tempdir_in(support::scratch()).unwrap(), registry: Registry::start() };
        user.registry.push(name, image);
        user
    }

    pub fn write(&self, path: &str, text: impl AsRef<[u8]>) {
        let path = self.home.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs the command `words`, with a last argument after ` | ` if there is one.
    pub fn run(&self, words: &str, variables: &[(&str, &str)]) -> Output {
        let (words, last) = words.split_once(" | ").map_or((words, None), |(words, last)| (words, Some(last)));
        let mut command = self.registry.lockstep(self.home.path(), &Vec::from_iter(words.split(' ').chain(last)));
        command.current_dir(&self.home).envs(variables.iter().copied());
        Process::start(words, command, None).unwrap().output().unwrap()
    }

    /// The standard output and the standard error of a command that succeeds.
    #[track_caller]
    pub fn gets(&self, words: &str) -> (String, String) {
        succeeded(self.run(words, &[]))
    }

    #[track_caller]
    pub fn is_refused(&self, words: &str, why: &str) {
        failed(self.run(words, &[]), why);
    }
}

#[track_caller]
pub fn succeeded(Output { status, stdout, stderr }: Output) -> (String, String) {
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(status.success(), "{status}: {stdout}{stderr}");
    (stdout, stderr)
}

#[track_caller]
pub fn failed(output: Output, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(why), "{}: no `{why}` in {said}", output.status);
}

/// An image whose entry script prints its arguments, and runs them unless they are options.
fn app() -> Image {
    let config = json!({
        "Entrypoint": ["/entry"], "Cmd": ["sh", "-c", "echo $(id) $HOME $PWD $HOSTNAME $(hostname) $A $B $C; ls /srv"],
        "User": "app", "WorkingDir": "/not/there", "Env": ["PATH=/bin", "A=image", "B=image", "C=image"],
        "Volumes": { "/data": {} }, "StopSignal": "SIGUSR1",
    });
    let entry = "#!/bin/sh\ncase $1 in -*) echo \"options $*\" ;; *) exec \"$@\" ;; esac\n";
    let lower = Layer::default().file("entry", entry).file("srv/old", "").file("srv/kept", "").file("etc/app/old", "");
    Image::busybox(config).with(lower.gzip()).with(Layer::default().file("srv/.wh.old", "").file("srv/new", "").zstd())
}

#[test]
fn an_image_starts_as_in_docker() {
    let user = User::with("app:latest", &app());
    let (printed, said) = user.gets("run --name web app");
    let expected = "uid=1000(app) gid=1000(app) groups=50(staff) /home/app /not/there web web image image image";
    assert_eq!(printed, format!("{expected}\nkept\nnew\n"));
    assert!(said.contains("downloading 3 of 3 layers") && said.contains("use -v NAME:/data"), "{said}");

    user.write("variables", "# comment\nA=file one\nB=file\n");
    let options = "--rm -i -u 7:8 -w /data --hostname h --env-file variables -e B=option -e C";
    let expected = "uid=7 gid=8 / /data h h file one option\nkept\nnew\n";
    let (printed, said) = user.gets(&format!("record --log log {options} app"));
    assert_eq!(printed, expected);
    assert!(!said.contains("layers") && !said.contains("VOLUME"), "{said}");
    assert!(user.gets("replay log").0.starts_with("equivalent"));

    assert_eq!(user.gets("run app --name x -e").0, "options --name x -e\n");
    assert_eq!(user.gets("run -u root --entrypoint sh app -c | echo $HOME").0, "/root\n");
    assert_eq!(user.gets("run -t app sh -c | test -t 1 && printf terminal").0, "terminal");
    assert_eq!(user.run("run app sh -c | exit 7", &[]).status.code(), Some(7));
    user.is_refused("run --privileged app", "does not take Docker's --privileged");
    user.is_refused("run --platform linux/arm64 app", "linux/amd64");
    user.is_refused("run sh", "to run this host's program, write `-- sh`");
}

#[test]
fn a_root_image_keeps_its_meaning() {
    let user = User::with("app:latest", &app());
    app().save(&user.home.path().join("layout"));
    user.gets("image make root.img layout");
    assert_eq!(user.gets("run --root root.img -w / -- sh -c | echo $(id -u) $HOME").0, "0 /root\n");
    assert_eq!(user.gets("run --root root.img -w / --user app -- sh -c | echo $HOME").0, "/home/app\n");
    assert_eq!(user.gets("run --root root.img -w / -- --port 7").0, "options --port 7\n");
    user.is_refused("run root.img", "--root");
}

#[test]
fn files_of_the_host_are_read_only() {
    let user = User::with("app:latest", &app());
    user.write("settings/a", "one\n");
    user.write("b", "two\n");
    let cache = user.home.path().join(".cache/lockstep/images");
    fs::create_dir_all(&cache).unwrap();
    let script = "cat /etc/app/* /run/b; for change in 'touch /etc/app/c' 'chmod 777 /run/b' 'tee /run/b' 'rm /run/b'; \
                  do $change 2>/dev/null && echo $change works; done; touch /run/c";
    let mounts = "-v ./settings:/etc/app:ro -v ./b:/var/run/b:ro";
    assert_eq!(user.gets(&format!("record --log log -u 0 {mounts} app sh -c | {script}")).0, "one\ntwo\n");
    user.write("b", "new\n");
    assert_eq!(user.gets(&format!("run {mounts} app cat /run/b")).0, "new\n");
    assert!(user.gets("replay log").0.starts_with("equivalent"));
    assert_eq!(cache.metadata().unwrap().mode() & 0o777, 0o700, "the files may be secrets");
    user.is_refused("run -v ./b:/b app", "Add `:ro`");
    user.is_refused("run -v ./c:/c:ro app", "No such file");
    user.is_refused("run -v ./b:/etc:ro app", "is a directory in the image");
}

#[test]
fn a_vm_in_the_background_is_stopped_with_its_images_signal() {
    let user = User::with("app:latest", &app());
    let home = [("TMPDIR", user.home.path().to_str().unwrap())];
    let script = "trap 'echo USR1; exit' USR1; echo ready; while :; do usleep 20000; done";
    let (address, _) = succeeded(user.run(&format!("record -d --log log app sh -c | {script}"), &home));
    let mut console = process::lockstep(["console", address.trim()]);
    let mut console = console.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(console.stdout.take().unwrap()).lines().map_while(Result::ok);
    let first = lines.next();
    user.gets(&format!("stop {}", address.trim()));
    assert_eq!(Vec::from_iter(first.into_iter().chain(lines)), ["ready", "USR1"]);
    assert!(console.wait().unwrap().success());
    failed(user.run("run -d --entrypoint absent app", &home), "no program `absent`");
}

#[test]
fn a_broker_is_reached_at_its_port_without_root_and_without_set_up() {
    go_offline();
    let (registry, home) = (Registry::start(), tempfile::tempdir().unwrap());
    registry.push("eclipse-mosquitto:latest", &Image::mosquitto());
    // In this command's own view of the file system, the user `nobody` may use KVM and reaches the program.
    let script = r#"if [ -e /dev/kvm ]; then cp -a /dev/kvm kvm; chmod 666 kvm; mount --bind kvm /dev/kvm; fi
        touch lockstep && mount --bind "$0" lockstep && chown 65534 .
        exec setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig KILL ./lockstep "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(process::program()).current_dir(&home);
    command.args(["run", "-p", "127.0.0.1::1883", "eclipse-mosquitto"]).env_clear();
    command.env("PATH", "/usr/bin:/bin").env("HOME", home.path()).env("LOCKSTEP_REGISTRY_MIRROR", registry.url());
    let broker = Process::start("broker", command, None).unwrap();
    broker.hears("that it runs", |line| line.ends_with(" running").then_some(())).unwrap();
    let mut client = TcpStream::connect(broker.address("is at").unwrap()).unwrap();
    client.set_read_timeout(Some(support::TIMEOUT)).unwrap();
    // CONNECT of MQTT 3.1.1, and the CONNACK that accepts it.
    client.write_all(b"\x10\x0d\0\x04MQTT\x04\x02\0\x3c\0\x01c").unwrap();
    let mut answer = [0; 4];
    client.read_exact(&mut answer).unwrap();
    assert_eq!(answer, [0x20, 2, 0, 0]);
    broker.signal(Signal::SIGTERM);
    drop(client);
    broker.succeeds().unwrap();
}

fn images_of(data: &Path) -> Vec<Vec<u8>> {
    let files = fs::read_dir(data.join("images")).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|path| path.extension().is_some()).map(|path| fs::read(path).unwrap()).collect()
}

#[test]
fn hosts_get_images_from_each_other() {
    let user = User::with("app:1", &app());
    user.write("greeting", "hello\n");
    let mut cluster = Agents::start(1, &["a", "b"], 4096).unwrap();
    let node = tempfile::tempdir_in(support::scratch()).unwrap();
    let store = format!("store --arbiter {} --id 1 --data . --snapshot-every 1", cluster.arbiter());
    let mut store = process::lockstep(store.split(' ').chain(["--listen=127.0.0.1:0", "--nbd=127.0.0.1:0"]));
    store.current_dir(&node).env("XDG_CACHE_HOME", node.path());
    let store = Process::start("storage node", store, None).unwrap();
    eventually("the node is listed", || {
        let versions = cluster.lockstep("versions").unwrap().stdout;
        String::from_utf8_lossy(&versions).contains("store").then_some(())
    });
    let options = format!("--arbiter {} --timeout 2s -m 300 --log-quorum 1/1 --network none", cluster.arbiter());
    let script = "while :; do cat /greeting; sleep 1; done";
    user.gets(&format!("protect vm {options} -v ./greeting:/greeting:ro app:1 sh -c | {script}"));
    let image = images_of(&cluster.data("a"));
    assert_eq!(image.len(), 1);

    // Neither the registry nor the operator's computer has the image any more.
    drop(user);
    cluster.boot("c", None, "--capacity 4096").unwrap();
    assert!(
        eventually("c has the image", || Some(images_of(&cluster.data("c"))).filter(|all| !all.is_empty())) == image
    );
    eventually("the node has made a snapshot", || {
        (cluster.lockstep("history vm --json").unwrap().stdout.lines().count() > 1).then_some(())
    });
    assert!(images_of(node.path()) == image, "{:?}", store.said());

    cluster.kill("a");
    cluster.kill("b");
    let runs = |view: &View| Some(view.vms.get("vm")?.runner()?.host.clone()).filter(|host| host == "c");
    cluster.sees("c has restored the VM", runs).unwrap();
}
