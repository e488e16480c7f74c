//! Tests the web page of a cluster of three hosts in a browser, which reaches it through a relay that can go silent.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use lockstep_testbed::proxy::Proxy;
use serde_json::{Value, json};
use support::browser::Browser;
use support::computers::{Computers, Layout};
use support::registry::{Image, Registry};
use support::{eventually, web};

const A: &str = "host-a";
const B: &str = "host-b";
const C: &str = "host-c";
const SITE: &str = "127.0.0.1:7780";
const YES: &str = "dialog [value=yes]";
const CLOSE: &str = "dialog [value=no]";

/// `db` and `web` share a VM, because they share a volume. `web` is healthy once it has the file `ready`, and `cache`
/// ends once it has the file `saved`.
const SHOP: &str = r#"
name: shop
x-all: &all {image: 'busybox:1', mem_limit: 272m, stop_grace_period: 0s}
services:
  cache:
    <<: *all
    command: sh -c 'trap "echo saving; until test -e /saved; do sleep 0.1; done; exit" TERM; sleep 1d & wait'
    restart: always
    stop_grace_period: 1h
  db:
    <<: *all
    command: sh -c 'echo "<b>ready</b> for connections"; exec sleep 1d'
    volumes: ['data:/data']
  web:
    <<: *all
    command: sh -c 'seq 300 | sed "s,^,GET /item/,"; while sleep 0.5; do date +"GET /clock %T"; done'
    restart: always
    volumes: ['data:/data']
    healthcheck: {test: 'test -e /data/ready', interval: 1s, timeout: 100s, start_period: 1h, start_interval: 1s}
volumes: {data: {x-lockstep: {size: 16M}}}
"#;

/// A user of the page of the first host.
struct Visit {
    browser: Browser,
    relay: Proxy,
    computers: Computers,
}

/// The row of a service of the shared VM.
fn row(service: &str) -> String {
    format!("#services [data-key$='/{service}']")
}

fn tile(link: &str) -> String {
    format!("nav [href='#{link}']")
}

impl Visit {
    fn begin() -> Self {
        let registry = Registry::start();
        registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"], "Cmd": ["sleep", "1d"] })));
        let mut computers = Computers::up(Layout::RoutedWithSystemd, &[A, B, C]);
        computers.reach_registry(A, &registry);
        computers.run(A, "mkdir -p /etc/lockstep; echo 'http = \"7780\"' >/etc/lockstep/agent.toml");
        let join = computers.start(A, "lockstep cluster init").line_with("lockstep cluster join");
        [B, C].into_iter().for_each(|host| drop(computers.run(host, &join)));
        computers.prints(A, "lockstep cluster status", "any one host");
        std::fs::write(computers.home(A).join("shop"), SHOP).unwrap();
        computers.run(A, "lockstep compose -f ~/shop up -d");
        let (relay, browser) = computers.within(A, || {
            let relay = Proxy::new(Ipv4Addr::LOCALHOST.into(), SITE.parse().unwrap(), Duration::ZERO).unwrap();
            let browser = Browser::open(&format!("http://{}/#shop-db", relay.address()));
            (relay, browser)
        });
        Visit { browser, relay, computers }
    }

    /// What the API says of a VM, without the relay.
    fn vm(&self, name: &str) -> Value {
        let cluster = self.computers.within(A, || web::json(SITE, "/api/cluster"));
        cluster["vms"].as_array().unwrap().iter().find(|vm| vm["name"] == name).unwrap().clone()
    }

    /// Saves a screenshot, if `LOCKSTEP_PICTURES` names a directory.
    fn picture(&mut self, name: &str) {
        if let Some(directory) = std::env::var_os("LOCKSTEP_PICTURES") {
            self.browser.screenshot(&Path::new(&directory).join(format!("{name}.png")));
        }
    }

    fn is_well(&mut self) {
        self.browser.shows("#summary", "All 3 services are up.");
        self.browser.shows("#protection", "Both VMs are protected");
    }

    fn each_service_has_its_state_and_its_output(&mut self) {
        self.browser.shows("header", "lockstep on host-a");
        self.browser.shows("#summary", "Starting: shop-web.");
        self.browser.shows(&row("web"), "Starting busybox:1 · its health check has no result yet");
        self.browser.shows(&row("db"), "db Up");
        self.computers.run(B, "lockstep compose -p shop exec -T db touch /data/ready");
        self.is_well();
        self.browser.shows(&tile("shop-db/web"), "web Protected");
        self.browser.shows("#logs", "web | GET /clock");
        self.picture("page");
        for request in ["GET /api/vms/shop-db/services/cache/logs", "POST /api/vms/shop-cache/services/cache/stop"] {
            assert_eq!(self.computers.within(A, || web::ask(SITE, request, "")).0, 404, "{request}");
        }

        // This line is far before the VM's last 200.
        self.browser.click(&format!("{} a", row("db")));
        self.browser.shows("#logs", "ready");
        assert_eq!(self.browser.text("#logs"), "<b>ready</b> for connections");
    }

    fn a_refresh_keeps_the_readers_place(&mut self) {
        let browser = &mut self.browser;
        browser.click(&tile("shop-db/web"));
        browser.shows("#logs", "GET /clock");
        let place = "[logs.scrollTop, logs.textContent, String(getSelection()), document.activeElement.title]";
        for (gesture, note) in [
            ("logs.scrollTop = 100", "scroll to the end"),
            ("logs.scrollTop = logs.scrollHeight; getSelection().selectAllChildren(logs)", "clear the selection"),
        ] {
            let before = browser.evaluate(&format!("{gesture}; {place}"));
            browser.shows("#output", note);
            assert_eq!(browser.evaluate(place), before);
        }

        // The tile with the focus changes, and so does the text beside the selected one.
        browser.evaluate(&format!("getSelection().selectAllChildren(document.querySelector({:?}))", row("db") + " b"));
        browser.evaluate(&format!("document.querySelector({:?}).focus()", tile("shop-db/web")));
        self.computers.run(A, "lockstep pause shop-db");
        browser.shows(&tile("shop-db/web"), "web Paused");
        browser.shows(&row("db"), "db Paused");
        browser.shows("#protection", "1 of 2 VMs is paused");
        assert_eq!(
            browser.evaluate("document.querySelectorAll('#vm.protected, #vm .state:is(.protected, .up)').length"),
            0
        );
        let kept = browser
            .evaluate("[String(getSelection()), document.activeElement.hash, document.activeElement.ariaCurrent]");
        assert_eq!(kept, json!(["db", "#shop-db/web", "true"]));
        browser.evaluate("getSelection().empty()");
        self.picture("paused");
        self.computers.run(A, "lockstep resume shop-db");
        self.is_well();
    }

    fn one_service_stops_and_starts(&mut self) {
        let (button, web_before) = (row("db") + " button", self.vm("shop-db")["services"][1]["status"].clone());
        self.browser.click(&button);
        self.browser.shows("dialog", "Stop db?");
        self.browser.click(YES);
        self.browser.shows("#summary", "Both services are up. 1 more is stopped.");
        assert_eq!(self.browser.evaluate("document.activeElement.ariaLabel"), "Start db");

        // Somebody else is faster, with the command that the status advises.
        self.browser.click(&button);
        self.computers.run(B, "lockstep compose -p shop start db");
        self.browser.click(YES);
        self.browser.shows("dialog", "db has changed meanwhile");
        self.browser.click(CLOSE);

        self.computers.run(B, "lockstep compose -p shop stop -t 0 db");
        self.browser.shows(&row("db"), "db Stopped");
        self.browser.click(&button);
        self.browser.click(YES);
        self.is_well();
        assert_eq!(self.vm("shop-db")["services"][1]["status"], web_before, "its neighbour has not noticed");
    }

    fn a_late_switch_is_refused(&mut self) {
        self.browser.click(&tile("shop-cache"));
        self.browser.shows("#vm h2", "shop-cache");
        let standby = self.vm("shop-cache")["backups"][0].as_str().unwrap().to_owned();
        self.browser.click("#switch");
        self.browser.shows("dialog", &format!("Switch shop-cache to {standby}?"));
        self.computers.run(B, "lockstep switch shop-cache");
        self.browser.click(YES);
        self.browser.shows("dialog", "shop-cache has changed meanwhile");
        self.browser.click(CLOSE);
        self.browser.shows(".host.runs b", &standby);
        self.is_well();
        let vm = self.vm("shop-cache");
        assert_eq!(vm["runs_on"], standby);

        self.browser.click("#switch");
        self.browser.click(YES);
        self.browser.shows(".host.runs b", vm["backups"][0].as_str().unwrap());
        self.is_well();
    }

    fn silence_looks_old_and_a_lost_answer_is_not_a_refusal(&mut self) {
        self.browser.click("#power");
        self.browser.shows("dialog", "Stop shop-cache?");
        self.relay.link().hold_replies(true);
        // The page's timers fire in order, however slow this machine is.
        let later =
            "new Promise(over => setTimeout(() => over([document.body.className, document.body.innerText]), 5000))";
        let later = self.browser.evaluate(later);
        let text = later[1].as_str().unwrap();
        assert!(later[0] == "old" && text.contains("not live") && text.contains("It is unknown whether"), "{later}");
        assert!(!text.contains("are protected"), "{text}");

        self.browser.click(YES);
        self.picture("silent");
        // The stop goes on without its client, and has the project's lock.
        self.computers.prints(B, "lockstep logs shop-cache", "saving");
        let (status, body) = self.computers.within(A, || web::ask(SITE, "POST /api/vms/shop-db/services/db/stop", ""));
        assert!(status == 409 && body.contains("`stop shop-cache on the web page` of root on host-a"), "{body}");
        self.computers.run(B, "lockstep exec shop-cache -- touch /saved || true");
        eventually("the VM stops", || (self.vm("shop-cache")["stopped"] == true).then_some(()));
        self.browser.shows("dialog", "It is unknown whether shop-cache was stopped");
        self.picture("unanswered");
        self.browser.click(CLOSE);
        self.browser.shows("#protection", "No answer has come from host-a. What follows is how it was");
        self.relay.link().hold_replies(false);
        self.browser.shows(&tile("shop-cache"), "Stopped");
        self.browser.click("#power");
        self.browser.shows("dialog", "Start shop-cache?");
        self.browser.click(YES);
        self.is_well();
    }

    fn a_stopped_vm_boots_for_one_service(&mut self) {
        self.browser.click(&tile("shop-db/db"));
        self.browser.shows("#power", "Stop the VM");
        self.browser.click("#power");
        self.browser.click(YES);
        self.browser.shows("#summary", "shop-cache is up. 2 more are stopped.");
        self.browser.click(&(row("db") + " button"));
        self.browser.shows("dialog", "shop-db boots for it");
        self.browser.click(YES);
        self.browser.shows("#summary", "Both services are up. 1 more is stopped.");
        self.browser.shows("#logs", "for connections <b>ready</b>");
        self.browser.resize(400, 1100);
        self.picture("narrow");
        self.browser.resize(1180, 912);
    }

    fn without_a_majority_it_has_the_hosts_and_the_remedy(&mut self) {
        self.computers.crash_together(&[B, C]);
        self.browser.shows("#protection", "Without a majority of the arbiters, no VM fails over.");
        self.browser.shows("#lead", "Cause The arbiters have no majority: host-b, host-c do not answer.");
        self.browser.shows("#lead", "To do Start host-b, host-c. If their addresses have changed");
        for (host, text) in [(A, "10.0.1.1"), (B, "10.0.2.1 Down voter"), (C, "10.0.3.1 Down voter")] {
            self.browser.shows(&format!("#hosts [data-key={host}]"), text);
        }
        self.picture("no-majority");
        let (status, body) = self.computers.within(A, || web::ask(SITE, "GET /api/cluster", ""));
        assert!(status == 503 && serde_json::from_str::<Value>(&body).unwrap()["error"].is_string(), "{body}");
    }
}

#[test]
fn the_page_shows_services_acts_on_what_was_seen_and_admits_what_it_does_not_know() {
    let mut visit = Visit::begin();
    visit.each_service_has_its_state_and_its_output();
    visit.a_refresh_keeps_the_readers_place();
    visit.one_service_stops_and_starts();
    visit.a_late_switch_is_refused();
    visit.silence_looks_old_and_a_lost_answer_is_not_a_refusal();
    visit.a_stopped_vm_boots_for_one_service();
    visit.without_a_majority_it_has_the_hosts_and_the_remedy();
}
