//! The hosts' clocks jump by days and years: the wall clock alone, as when it is set, or all clocks, as if that time had
//! passed. Only processes that load `clocks.c` see this.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::process::{Process, lockstep};
use support::{TIMEOUT, eventually};

use super::hosted::{Hosted, ask, fail_over, watch};
use crate::catalogue::{Service, project, service};
use crate::files::{Files, output};

const DAY_S: i64 = 24 * 3600;
/// The days of the wall clock and of the monotonic clocks. Milliseconds overflow 31 bits after 24.9 days and 32 bits
/// after 49.7; the last jump passes the year 2038.
const JUMPS: [[i64; 2]; 7] = [[365, 0], [-365, 0], [1, 1], [25, 25], [50, 50], [365, 365], [15 * 365, 15 * 365]];

struct Clocks {
    library: String,
    file: File,
    offsets_s: [i64; 2],
}

impl Clocks {
    fn new(directory: &Path) -> Self {
        let [offsets, library] = ["offsets", "clocks.so"].map(|name| directory.join(name).display().to_string());
        let options = ["-O", "-shared", "-fPIC", &format!("-DOFFSETS={offsets:?}"), "-o", &library];
        output(Command::new("gcc").args(options).arg(project("tests/services/ageing/clocks.c"))).unwrap();
        let file = File::create(offsets).unwrap();
        file.set_len(16).unwrap();
        Clocks { library, file, offsets_s: [0; 2] }
    }

    fn jump(&mut self, days: [i64; 2]) {
        println!("the wall clock jumps by {} days, and the others by {}", days[0], days[1]);
        self.offsets_s = [0, 1].map(|clock| self.offsets_s[clock] + days[clock] * DAY_S);
        self.file.write_all_at(self.offsets_s.map(i64::to_ne_bytes).as_flattened(), 0).unwrap();
    }

    /// Whether the output of `date +%s` is the hosts' date.
    fn shows(&self, date: &str) -> bool {
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + self.offsets_s[0];
        date.trim().parse().is_ok_and(|shown_s: i64| (shown_s - now_s).abs() < DAY_S / 2)
    }
}

#[test]
fn a_guest_follows_the_clocks_and_keeps_an_idle_connection() {
    support::offline::go_offline();
    let directory = tempfile::tempdir().unwrap();
    let mut clocks = Clocks::new(directory.path());
    let image = support::linux::busybox_image(directory.path(), "root", &[]);
    let mut command = lockstep(["run", "--memory", "272", "-p", "7000:7000", "--root", &image, "--"]);
    command.args("/bin/busybox nc -ll -p 7000 -e /bin/sh".split(' ')).env("LD_PRELOAD", &clocks.library);
    let _guest = Process::start("guest", command, None).unwrap();
    let date = |mut shell: &TcpStream| {
        let mut line = String::new();
        shell.set_read_timeout(Some(TIMEOUT)).unwrap();
        shell.write_all(b"busybox sleep 0.01; busybox date +%s\n").ok()?;
        BufReader::new(shell).read_line(&mut line).is_ok_and(|bytes| bytes > 0).then_some(line)
    };
    let shell = eventually("a shell", || TcpStream::connect("127.0.0.1:7000").ok().filter(|it| date(it).is_some()));
    for days in JUMPS {
        clocks.jump(days);
        eventually("the new date", || clocks.shows(&date(&shell).expect("the connection works")).then_some(()));
    }
}

#[test]
fn a_cluster_serves_and_fails_over_after_each_jump() {
    let mut cluster = Cluster::start().unwrap();
    let mut clocks = Clocks::new(cluster.directory());
    for computer in HOSTS.into_iter().chain([OPERATOR]) {
        // Each computer has an /etc of its own.
        let preload = ["sh", "-c", "echo \"$0\" >/etc/ld.so.preload", &clocks.library];
        cluster.start_on(computer, preload).and_then(Process::succeeds).unwrap();
    }
    cluster.restart_hosts().unwrap();
    watch(&cluster, "cluster status --json", |status| {
        support::readme::is_whole(&serde_json::from_str(status).ok()?).then_some(())
    })
    .unwrap();
    let files = Files { directory: "/".into(), image: support::linux::image_with("redis-server", "/etc/redis").into() };
    let redis = Service { memory: Some(272), ..service("redis") };
    let mut hosted = Hosted::start(&cluster, &redis, &files).unwrap();
    hosted.session.forbid_connections().unwrap();
    for days in JUMPS {
        clocks.jump(days);
        hosted.session.work(|| Ok(())).unwrap();
        watch(&cluster, "exec redis date +%s", |date| clocks.shows(date).then_some(())).unwrap();
        fail_over(&cluster, "redis").unwrap();
        hosted.session.work(|| Ok(())).unwrap();
        ask(&cluster, "exec redis dd if=/dev/urandom of=/var/lib/redis/written count=1 conv=fsync").unwrap();
    }
}
