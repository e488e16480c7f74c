//! Tests that `--http` shows a pair in a real browser, and that the survivor of a failover still tells what happened.
//! Every other daemon tells there how it is.

use std::io::{Read, Write};
use std::net::TcpStream;

use lockstep_cluster::state::View;
use lockstep_testbed::agents::Agents;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::Process;
use lockstep_testbed::store::address;
use support::eventually;
use support::linux::{compiled_image, is_software};
use support::pair::{Pair, Setup};
use support::web::{ask, browse, get, json, site};

/// The kinds of a VM's events, the oldest first.
fn events(site: &str, vm: &str) -> Vec<String> {
    let events = json(site, &format!("/api/vms/{vm}/events"));
    events.as_array().unwrap().iter().map(|event| event["what"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_browser_shows_what_happened_to_a_vm_also_after_its_host_has_died() {
    let options = ["--http", "0"].map(str::to_owned).to_vec();
    let mut pair = Pair::start(&Setup { options, ..Setup::of("transcript tick") });
    let sites = pair.sides().map(site);
    eventually("the standby is ready", || (ask(&sites[1], "GET /health", "").0 == 200).then_some(()));
    for (site, host, role) in [(&sites[0], "first", "primary"), (&sites[1], "second", "backup")] {
        let metrics = get(site, "/metrics");
        let line = format!(r#"lockstep_vm_role{{vm="vm",host="{host}",role="{role}"}} 1.0"#);
        assert!(metrics.lines().any(|found| found == line), "{metrics}");
        // Each host knows the other one.
        let vm = &json(site, "/api/cluster")["vms"][0];
        assert_eq!([&vm["condition"], &vm["runs_on"], &vm["backups"][0]], ["protected", "first", "second"], "{vm}");
        assert!(vm["lag_ns"].is_u64(), "{vm}");
    }

    // Another site cannot act through its visitors' browsers.
    let (status, _) = ask(&sites[0], "POST /api/vms/vm/stop", "Origin: http://evil.example\r\n");
    assert_eq!((status, ask(&sites[0], "GET /api/vms/vm/stop", "").0), (403, 405));

    pair.kill(0);
    pair.waits_for(1, "unprotected");
    pair.joins_with(0, &[]);
    pair.waits_for(1, "protected");
    let told = ["protected", "peer-lost", "took-over", "protected"];
    eventually("the survivor tells everything", || (events(&sites[1], "vm") == told).then_some(()));
    let page = browse(&sites[1], "--dump-dom");
    // The newest event comes first.
    let titles = ["<b>Protected again<", "<b>Took over<", "<b>Peer lost<", "<b>Protected<"];
    let places = titles.map(|title| page.find(title));
    assert!(places.is_sorted() && places[0].is_some(), "{places:?}\n{page}");
    assert!(
        page.contains("<title>vm is up. · ")
            && page.contains(r#"vm is <span class="protected">"#)
            && page.contains("Timer ticks"),
        "{page}"
    );

    let seen = json(&sites[1], "/api/cluster")["vms"][0]["etag"].clone();
    let headers = format!("Origin: http://{}\r\nIf-Match: {}\r\n", sites[1], seen.as_str().unwrap());
    let (status, answer) = ask(&sites[1], "POST /api/vms/vm/switch", &headers);
    assert_eq!(status, 200, "{answer}");
    pair.waits_for(0, "protected");
    // What was decided before the roles have changed is not carried out.
    for action in ["switch", "stop"] {
        let (status, answer) = ask(&sites[1], &format!("POST /api/vms/vm/{action}"), &headers);
        assert_eq!(status, 412, "{answer}");
    }
    let (status, answer) = ask(&sites[1], "POST /api/vms/vm/stop", "");
    assert_eq!(status, 200, "{answer}");
    assert_eq!(pair.side_mut(0).ends().unwrap().code(), Some(0));
}

/// A program that reads the time-stamp counter, in a copy of itself that is too large for the guest to rewrite.
const LARGE: &str = r#"
#include <fcntl.h>
#include <stdio.h>
#include <sys/sendfile.h>
#include <unistd.h>
int main(int count, char **words) {
    while (count > 1) printf("%llu\n", __builtin_ia32_rdtsc()), fflush(stdout), usleep(100000);
    int copy = creat("/tmp/large", 0755);
    if (sendfile(copy, open(words[0], O_RDONLY), 0, 1 << 30) < 0 || ftruncate(copy, 600 << 20) || close(copy)) return 1;
    return execl("/tmp/large", "large", "copy", NULL);
}"#;

#[test]
fn the_page_and_the_metrics_name_the_cause_of_safe_mode() {
    let directory = tempfile::tempdir().unwrap();
    let mut setup = Setup::program(compiled_image(directory.path(), LARGE), words("/program"));
    (setup.memory_mib, setup.options) = (272, words("--http 0"));
    let pair = Pair::start(&setup);
    let (site, cause) = (site(pair.side(0)), "in /tmp/large, which is not rewritten because memory was short");
    // With hardware virtualisation, the instruction is trapped.
    eventually("the metric", || {
        let is_it = |line: &str| line.starts_with("lockstep_vm_safe_mode{") && line.contains(cause);
        (get(&site, "/metrics").lines().any(is_it) == is_software()).then_some(())
    });
    let page = browse(&site, "--dump-dom");
    assert_eq!(page.contains(&format!("{cause}. For a lack of memory, raise --memory")), is_software(), "{page}");
}

#[test]
fn a_process_that_is_stopped_answers_the_requests_that_have_begun() {
    let words = "run --name vm --http 0 --control 127.0.0.1:0 --detached --guest transcript -- tick";
    let mut vm = Process::lockstep("vm", None, words.split(' ')).unwrap();
    let site = site(&vm);
    let mut slow = TcpStream::connect(&site).unwrap();
    write!(slow, "GET /api/openapi.json HTTP/1.1\r\nHost: {site}\r\n").unwrap();
    eventually("it runs", || (ask(&site, "GET /health", "").0 == 200).then_some(()));
    let (status, answer) = ask(&site, "POST /api/vms/vm/stop", "");
    assert_eq!(status, 200, "{answer}");

    eventually("the port is closed", || TcpStream::connect(&site).err());
    let mut answer = String::new();
    slow.write_all(b"\r\n").and_then(|()| slow.read_to_string(&mut answer)).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.trim_end().ends_with('}'), "{answer}");
    assert_eq!(vm.ends().unwrap().code(), Some(0));
}

#[test]
fn every_daemon_tells_how_it_is() {
    let files = tempfile::tempdir().unwrap();
    let start = |name: &str, options: String| {
        let data = files.path().join(name).display().to_string();
        Process::lockstep(name, None, options.split(' ').chain(["--http", "0", "--data", &data])).unwrap()
    };
    let ip = address();
    let arbiter = start("arbiter", format!("arbiter --id 1 --peers 1={ip}:7710"));
    eventually("the arbiter serves", || (ask(&site(&arbiter), "GET /health", "").0 == 200).then_some(()));
    let node = start("store", format!("store --id 1 --listen {ip}:7720 --arbiter zk://{ip}"));
    let mut agents = Agents::follow(&format!("zk://{ip}"), None).unwrap();
    let hosts = ["alpha", "beta", "gamma"];
    for host in hosts {
        agents.boot(host, None, "--capacity 1024 --http 0").unwrap();
    }
    let listed = |view: &View| hosts.iter().all(|host| agents.is_listed(view, host)).then_some(());
    agents.sees("all hosts are listed", listed).unwrap();
    agents.does("protect web --memory 64 --timeout 1000 --guest transcript -- tick").unwrap();
    let [runner, _] = agents.sees("web is protected", |view| agents.hosts_of(view.vms.get("web")?)).unwrap();

    let sites = [site(&arbiter), site(&node), site(agents.agent(runner))];
    let own = ["lockstep_arbiter_leader 1.0", "lockstep_store_full 0.0", "lockstep_vm_protected{vm=\"web\""];
    for (site, metric) in sites.iter().zip(own) {
        eventually("it is ready", || (ask(site, "GET /health", "").0 == 200).then_some(()));
        let metrics = get(site, "/metrics");
        assert!(metrics.lines().any(|line| line.starts_with(metric)), "{metric}: {metrics}");
        eventually("the VM is protected", || {
            (json(site, "/api/cluster")["vms"][0]["condition"] == "protected").then_some(())
        });
    }

    // The headline names what is down, and the line below it each state, the worst first.
    agents.does("protect alone --memory 64 --backups 0 --guest idle").unwrap();
    agents.does("protect broken --memory 64 --no-wait --backups 0 --guest probe-crash -- triple").unwrap();
    eventually("it has crashed", || {
        let vm = &json(&sites[0], "/api/cluster")["vms"][1];
        (vm["ended"].is_string() && vm["state"] == "down").then_some(())
    });
    let page = browse(&format!("{}/#web", sites[0]), "--dump-dom");
    assert!(page.contains("<title>2 of 3 services are up. Down: broken. · "), "{page}");
    assert!(page.contains(r#"1 of 3 VMs is <span class="down">down</span>, 1 is <span class="unp"#), "{page}");
    assert!(page.contains("<dd>The application has failed, not the cluster. See why: lockstep logs broken<"), "{page}");
    assert!(page.contains(r#"data-is="image">transcript<"#) && page.contains(r#"data-is="uptime">"#), "{page}");

    // What the page can stop, each daemon's can start.
    let post = |site: &str, path: &str| ask(site, &format!("POST /api/vms/{path}"), "");
    assert_eq!([post(&sites[2], "alone/start").0, post(&sites[2], "nothing/start").0], [409, 404]);
    for (number, site) in sites.iter().enumerate() {
        let is = |field: &str, value: serde_json::Value| {
            eventually(field, || (json(site, "/api/cluster")["vms"][0][field] == value).then_some(()));
        };
        eventually("it takes the stop", || (post(site, "alone/stop").0 == 200).then_some(()));
        is("stopped", true.into());
        if number == 0 {
            let page = browse(&format!("{site}/#alone"), "--dump-dom");
            assert!(page.contains(r#"<button id="power" aria-disabled="false">Start<"#), "{page}");
        }
        let (status, answer) = post(site, "alone/start");
        assert_eq!(status, 200, "{answer}");
        is("state", "unprotected".into());
    }
}
