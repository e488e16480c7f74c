//! Follows `docs/recipes/home-assistant.md` on one switch, with networkd on the hosts. The computer `you` is the DHCP server, a Thread
//! border router, the clients, and a device to which the broker connects.

use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::eventually;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry};

use crate::compose::{compiled, has_healed, vms};
use crate::manual::Page;

const LEASE: &str = "10.0.0.77";
/// A server behind the main router, and one behind the border router.
const BEYOND: [&str; 2] = ["2001:db8:9::9", "fd00:2::9"];
const BROKER: &str = "listener 1883\nallow_anonymous true\n";
const BRIDGE: &str = "connection device\naddress 10.0.0.4:1884\ntopic count out\n";

/// Answers in the group of mDNS, and takes Home Assistant's place in CI. Like that, it needs its address when it starts.
const RESPONDER: &str = r#"
#include <arpa/inet.h>
int main(void) {
    struct sockaddr_in peer = {AF_INET, htons(5353)};
    struct ip_mreq group = {{inet_addr("224.0.0.251")}, {inet_addr("10.0.0.77")}};
    int own = socket(AF_INET, SOCK_DGRAM, 0);
    if (bind(own, (void *)&peer, sizeof peer) || setsockopt(own, 0, IP_ADD_MEMBERSHIP, &group, sizeof group)) return 1;
    for (char byte; recvfrom(own, &byte, 1, 0, (void *)&peer, &(socklen_t){sizeof peer}) > 0;)
        sendto(own, &byte, 1, 0, (void *)&peer, sizeof peer);
}"#;

struct Home(Computers);

impl Home {
    /// A cluster, with the recipe's file on `you`.
    fn new(registry: &Registry) -> Self {
        // The C library loads it when a bridge's thread ends.
        let unwinder = Layer::default().of_host("/lib/x86_64-linux-gnu/libgcc_s.so.1".as_ref());
        registry.push("eclipse-mosquitto:latest", &Image::mosquitto().with(unwinder.gzip()));
        let mut home = Home(Computers::cluster_in(Layout::Lan, &["a", "b", "c", "you"], 3));
        home.0.reach_registry("you", registry);
        let mut blocks = Page::read("docs/recipes/home-assistant.md").blocks.into_iter();
        let file = blocks.find(|block| block.file() == Some("compose.yaml")).unwrap().lines.join("\n");
        home.write("compose.yaml", &file);
        home.write("mosquitto.conf", &[BROKER, BRIDGE].concat());
        home.write("device.conf", &BROKER.replace("1883", "1884"));
        home.start("device", "mosquitto -c device.conf");
        for host in HOSTS {
            let install = "cat >/etc/networkd
                echo 'ExecStart=unshare --mount sh /etc/networkd' >/etc/systemd/system/networkd.service
                systemctl enable --now networkd";
            home.0.start_typing(host, install, include_str!("networkd"), true).ends().unwrap();
        }
        home.write("/mnt/ipv6-router", include_str!("ipv6-router"));
        home
    }

    /// Starts these services. As after a power failure, the routers come later. Returns what `up` has printed.
    fn up(&self, services: &str) -> String {
        let printed = self.0.run("you", &format!("lockstep compose up -d {services}"));
        let host = eventually("its host", || self.vm("assistant")["runs_on"].as_str().map(String::from));
        self.0.prints(
            &host,
            "cat /var/lib/lockstep/cluster/agent/home-assistant.log",
            "no lease from a DHCP server yet",
        );
        self.0.prints("you", "! lockstep cluster status --check", "DHCP");
        let options = "--no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping";
        self.start("dhcp", &format!("dnsmasq {options} --dhcp-range={LEASE},{LEASE},2m"));
        let [internet, thread] = BEYOND;
        self.0.on_router(&format!("sh /mnt/ipv6-router lan 2001:db8:1 {internet} ''"));
        let border = "AdvDefaultLifetime 0; route fd00:2::/64 {};";
        self.0.run("you", &format!("sh /mnt/ipv6-router eth0 fd00:1 {thread} '{border}'"));
        eventually("the lease", || (self.vm("assistant")["address"] == LEASE).then_some(()));
        printed
    }

    fn reaches_beyond_both_routers(&self) {
        let ask = BEYOND.map(|server| format!("busybox nc -w 5 {server} 7")).join("; ");
        self.0.prints("you", &format!("lockstep compose exec -T assistant sh -c '{ask}'"), &BEYOND.join("\n"));
    }

    fn check_that_networkd_has_only_the_cards(&self) {
        for host in HOSTS {
            self.0.prints(host, "cat /run/systemd/netif/links/*", "ADMIN_STATE=configured");
            let devices = self.0.run(host, "ip -brief address show to 10.0.0.0/24");
            assert!(devices.starts_with("eth0") && devices.lines().count() == 1, "{devices}");
        }
    }

    fn write(&self, path: &str, text: &str) {
        self.0.start_typing("you", &format!("install -D /dev/stdin {path}"), text, true).ends().unwrap();
    }

    /// Starts a command on `you` without a time limit.
    fn start(&self, name: &str, command: &str) {
        self.0.run("you", &format!("setsid --fork sh -c '{command}' </dev/null >/mnt/{name}.out 2>&1"));
    }

    fn output(&self, name: &str) -> String {
        self.0.start("you", &format!("cat /mnt/{name}.out")).ends().unwrap()
    }

    fn vm(&self, service: &str) -> Value {
        eventually("the VM", || vms(&self.0)?.into_iter().find(|vm| vm["name"] == format!("home-{service}")))
    }

    fn heals(&self) {
        eventually("all is protected", || has_healed(&self.0).then_some(()));
    }

    /// Numbers go to the broker, and from there to a subscriber and to the device.
    fn begin_to_count(&self) {
        self.0.prints("you", "cat /mnt/device.out", "connected from 10.0.0.50:");
        self.start("subscriber", "mosquitto_sub -h 10.0.0.50 -t count");
        self.start("bridged", "mosquitto_sub -h 127.0.0.1 -p 1884 -t count");
        self.start("publisher", "while sleep 0.2; do echo $((n += 1)); done | mosquitto_pub -h 10.0.0.50 -t count -l");
    }

    /// Waits until these clients print more numbers, and checks that they have missed none.
    fn counts_on(&self, clients: &[&str]) {
        for client in clients {
            let before = self.output(client).lines().count();
            eventually(&format!("`{client}` goes on"), || {
                let output = self.output(client);
                let lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
                let numbers = Vec::from_iter(lines.map(|line| line.parse::<u64>().expect(&output)));
                assert!(numbers.windows(2).all(|two| two[1] == two[0] + 1), "{client}: {numbers:?}");
                (numbers.len() > before + 2).then_some(())
            });
        }
    }

    /// Mosquitto's clients would connect again by themselves.
    fn check_connections(&self) {
        let (broker, device) = (self.0.run("you", "lockstep compose logs broker"), self.output("device"));
        assert_eq!(broker.matches("New connection from 10.0.0.4:").count(), 2, "{broker}");
        assert_eq!(device.matches("New connection from 10.0.0.50:").count(), 1, "{device}");
    }
}

#[test]
fn connections_survive_a_lost_link_a_partition_and_a_lost_host() {
    let registry = Registry::start();
    let responder = Layer::default().programs(&["/usr/bin/true"]).file("responder", compiled(RESPONDER));
    registry.push("responder:1", &Image::busybox(json!({ "Cmd": ["/responder"] })).with(responder.gzip()));
    let home = Home::new(&registry);
    let computers = &home.0;
    // The broker uses a second card, which a host can lose without losing the others.
    for host in HOSTS {
        computers.on_router(&format!("/mnt/bin/builder plug /proc/$(cat /mnt/{host}/pid)/ns/net eth1 lan {host}-eth1"));
        computers.run(host, "ip link set eth1 arp off up");
    }
    let small = "x-lockstep: {log_quorum: none}\nservices:
      assistant: {image: 'responder:1', mem_limit: 272m, volumes: !reset []}
      broker: {mem_limit: 272m, tmpfs: /mosquitto, x-lockstep: {address: '10.0.0.50/24,parent=eth1'}}";
    home.write("compose.override.yaml", small);
    let printed = home.up("broker assistant");
    assert!(printed.contains("home-broker: at 10.0.0.50, with 1883/tcp open"), "{printed}");
    home.reaches_beyond_both_routers();
    computers.refuses("you", "lockstep protect x --address 10.0.0.50 responder:1", "`home-broker` has the address");
    home.begin_to_count();
    let goes_on = || {
        home.counts_on(&["subscriber", "bridged"]);
        let socket = computers.within("you", || UdpSocket::bind("10.0.0.4:0")).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let ask = || socket.send_to(b"?", "224.0.0.251:5353").and_then(|_| socket.recv_from(&mut [0])).ok();
        assert_eq!(eventually("an answer to a multicast", ask).1.ip().to_string(), LEASE);
    };
    let host_of = |service| {
        home.heals();
        goes_on();
        home.vm(service)["runs_on"].as_str().unwrap().to_owned()
    };

    let host = host_of("broker");
    home.check_that_networkd_has_only_the_cards();
    HOSTS.iter().for_each(|host| _ = computers.run(host, &format!("ping -c 1 -w 60 {LEASE}")));
    computers.on_router(&format!("ip link set {host}-eth1 down"));
    goes_on();
    computers.on_router(&format!("ip link set {host}-eth1 up"));

    // The deposed primary stays on the LAN, and does not learn of its successor.
    let host = host_of("broker");
    computers.on_router(&format!("ip link set {host}-eth0 nomaster"));
    goes_on();
    computers.on_router(&format!("ip link set {host}-eth0 master lan"));

    computers.crash(&host_of("assistant"));
    goes_on();
    home.reaches_beyond_both_routers();
    home.check_connections();
}

/// Busybox with these paths of a directory that `scripts/campaign service-files` has filled.
fn image_of(directory: &str, paths: &str, config: Value) -> Image {
    let pack = format!("tar -c {paths} | zstd -1q");
    let packed = Command::new("bash").args(["-o", "pipefail", "-c", &pack]).current_dir(directory).output().unwrap();
    assert!(packed.status.success(), "{}", String::from_utf8_lossy(&packed.stderr));
    let links = Layer::default().link("lib", "usr/lib").link("lib64", "usr/lib/x86_64-linux-gnu");
    Image::busybox(config).with(links.gzip()).with(packed.stdout)
}

#[test]
#[ignore = "downloads Home Assistant and Traefik: scripts/campaign home"]
fn no_connection_breaks_while_each_host_is_lost_in_turn() {
    let [assistant, traefik] =
        ["LOCKSTEP_HOME_ASSISTANT", "LOCKSTEP_TRAEFIK"].map(|name| std::env::var(name).expect(name));
    let (registry, libc) =
        (Registry::start(), "usr/lib/x86_64-linux-gnu/{ld-linux*,lib{c,m,dl,rt,util,pthread,resolv}.so.*}");
    let command = ["/opt/conda/bin/python", "-m", "homeassistant", "--config", "/config", "--skip-pip"];
    let config = json!({ "Cmd": command, "Env": ["PYTHONPATH=/opt/pypi", "PATH=/bin"] });
    let paths = format!("{libc} opt/pypi opt/conda/{{bin/python*,lib,share/zoneinfo}}");
    registry.push("homeassistant/home-assistant:latest", &image_of(&assistant, &paths, config));
    let config = json!({ "Entrypoint": ["/opt/conda/bin/traefik"] });
    registry.push("traefik:3", &image_of(&traefik, &format!("{libc} opt/conda/bin/traefik"), config));

    let home = Home::new(&registry);
    let settings = "zeroconf:\nhttp: {use_x_forwarded_for: true, trusted_proxies: [198.18.128.0/17]}\n";
    home.write("config/configuration.yaml", settings);
    home.write("client.py", include_str!("client.py"));
    // The computers have a /root of their own, where the downloads may be.
    let beside =
        format!("PYTHONPATH={assistant}/opt/pypi {assistant}/opt/conda/bin/python -u /mnt/you/root/lockstep/client.py");
    let client = format!("nsenter --net=/proc/$(cat /mnt/you/pid)/ns/net env {beside}");
    println!("{}", home.up(""));
    home.begin_to_count();
    home.0.on_router(&format!("{client} sign-up >/mnt/token"));
    for (name, address) in [("proxied", "10.0.0.51".into()), ("direct", format!("{LEASE}:8123"))] {
        home.0.on_router(&format!("setsid --fork {client} count {address} </mnt/token >/mnt/{name}.out 2>&1"));
    }
    let goes_on = || {
        home.counts_on(&["subscriber", "bridged", "proxied", "direct"]);
        home.0.on_router(&format!("{client} find {LEASE}"));
        home.reaches_beyond_both_routers();
    };
    for host in HOSTS {
        home.heals();
        home.check_that_networkd_has_only_the_cards();
        println!("{}", home.0.run("you", "lockstep vms; lockstep compose ps"));
        goes_on();
        home.0.crash(host);
        goes_on();
        home.0.run(host, "true");
    }
    home.check_connections();
    // Traefik still follows the labels.
    home.heals();
    home.0.run("you", "sed -i s/home.example.org/new.example.org/ compose.yaml; lockstep compose up -d");
    home.0.prints("you", "curl -fs -H Host:new.example.org 10.0.0.51/manifest.json", "Home Assistant");
    goes_on();
}
