//! Tests a network that is linked by hand, on a host of a cluster.

use serde_json::json;
use support::computers::Computers;
use support::registry::{Image, Layer};

use super::{SERVER, Shop, UP};

/// Has the protected service `vault` in the linked network `proxy`, and `secret` in the linked network `other`.
fn linked() -> Shop {
    let shop = Shop::on(
        Computers::cluster(&["a", "b", "c"], 3),
        &format!(
            "services:
  vault: {{{SERVER}, networks: [proxy], restart: always}}
  secret: {{{SERVER}, networks: [other], restart: always}}
networks: {{proxy: {{external: true}}, other: {{external: true}}}}"
        ),
    );
    shop.refuses("lockstep network link proxy", "Docker has no such network");
    shop.run("docker network create proxy; docker network create other");
    shop.refuses(UP, "to join Docker's: lockstep network link proxy");
    shop.run(&format!("lockstep network link proxy; lockstep network link other; {UP}"));
    shop.exec("vault", "echo vault >/data/name");
    shop.exec("secret", "echo secret >/data/name");
    shop
}

#[test]
fn containers_reach_only_their_networks_and_keep_their_connections() {
    let shop = linked();
    // The first packet of a new container is not lost.
    shop.says("docker run --rm --network proxy app:1 ping -c 1 -s 4000 vault", "1 packets received");
    shop.run("docker run -d --name web --network-alias www --network proxy app:1 httpd -f -h /etc");
    shop.run("docker run -d --name far --network other app:1 httpd -f -h /etc");
    shop.0.prints("a", "lockstep exec shop-vault wget -qO- www/group", "staff");
    shop.says("lockstep exec shop-vault ping -c 1 -s 20000 web", "1 packets received");
    let address = |name: &str| shop.run(&format!("lockstep network list | grep -w {name} | grep -o '198[0-9.]*'"));
    let in_docker = |name: &str| {
        shop.run(&format!(
            "docker inspect --format '{{{{range .NetworkSettings.Networks}}}}{{{{.IPAddress}}}}{{{{end}}}}' {name}"
        ))
    };
    shop.refuses("lockstep exec shop-vault nslookup far", "far");
    shop.refuses(&format!("lockstep exec shop-vault ping -c 1 -W 2 {}", address("far").trim()), "0 packets received");
    shop.refuses(
        &format!("docker exec web ping -c 1 -W 2 {}", in_docker("shop-secret-1").trim()),
        "0 packets received",
    );
    // A container that takes the address of another gets nothing through.
    let (web, vault) = (in_docker("web"), in_docker("shop-vault-1"));
    let forge = format!("ip address add {0}/32 dev eth0; ping -c 1 -W 2 -I {0} {1}", web.trim(), vault.trim());
    let echoes = || shop.exec("vault", "grep Icmp: /proc/net/snmp");
    let before = echoes();
    shop.refuses(
        &format!("docker run --rm --cap-add NET_ADMIN --network proxy app:1 sh -c '{forge}'"),
        "0 packets received",
    );
    assert_eq!(echoes(), before);

    // One connection is idle while the host of the primary dies.
    shop.run("lockstep place shop-vault --primary b --backup c; lockstep compose exec -d vault nc -l -p 7 -e cat");
    shop.0.prints("a", "lockstep exec shop-vault netstat -ltn", ":7 ");
    shop.run("docker exec web mkfifo /in; docker exec -d web sh -c 'nc vault 7 <>/in >/out'");
    let echo = |text: &str| {
        shop.run(&format!("docker exec web sh -c 'echo {text} >/in'"));
        shop.0.prints("a", "docker exec web cat /out", text);
    };
    echo("first");
    shop.0.crash("b");
    shop.0.prints("a", "lockstep vms | grep shop-vault", "degraded");
    echo("second");
    shop.run("pkill --oldest --full '^[^ ]*lockstep agent' --ns $$ --nslist net");
    echo("third");
}

#[test]
fn datagrams_cross_in_both_directions() {
    let shop = linked();
    let server = Layer::default().programs(&["/usr/bin/socat"]).gzip();
    shop.0.load_into_docker("a", "socat:1", &Image::busybox(json!({ "Env": ["PATH=/bin:/usr/bin"] })).with(server));
    let echo = "socat -b 60000 UDP-RECVFROM:7,fork PIPE";
    shop.write(&format!("services: {{echo: {{image: 'socat:1', command: '{echo}', networks: [proxy]}}}}\nnetworks: {{proxy: {{external: true}}}}"));
    shop.run(&format!("docker run -d --name there --network proxy socat:1 {echo}; lockstep compose -p udp up -d"));
    for (exec, other) in [("docker exec there", "echo"), ("lockstep exec udp-echo", "there")] {
        shop.0.prints("a", &format!("{exec} sh -c 'echo up | socat -t 1 - UDP:{other}:7'"), "up");
        for bytes in [100, 5000, 30000] {
            let send = format!(
                "head -c {bytes} /dev/urandom >/tmp/sent; socat -b 60000 -t 2 - UDP:{other}:7 </tmp/sent | cmp - /tmp/sent"
            );
            shop.run(&format!("{exec} sh -ec '{send}'"));
        }
        shop.refuses(&format!("{exec} sh -c 'echo | socat -t 5 - UDP:{other}:8'"), "Connection refused");
    }
}

#[test]
fn a_link_returns_by_itself_and_leaves_nothing_behind() {
    let shop = linked();
    let works = || shop.0.prints("a", "docker run --rm --network proxy app:1 timeout 2 wget -qO- vault/name", "vault");
    let status = |text| shop.0.prints("c", "lockstep cluster status", text);
    shop.run("docker run -d --name web --restart always --stop-signal KILL --network proxy app:1 sleep 9999");
    works();
    shop.0.prints("a", "lockstep network list", "web (Docker on a)");
    shop.run("engine stop");
    status("a: the link to Docker's network proxy is down: no Docker Engine runs");
    shop.run("engine start");
    works();
    // Otherwise `prune` removes that network too, if it is faster than the agent starts the stand-in again.
    shop.run("docker network connect other web");
    shop.run("docker rm --force shop-vault-1; docker stop shop-secret-1; docker system prune --all --force");
    works();
    shop.0.prints("a", "lockstep cluster status --check", "");

    shop.0.crash("a");
    status(
        "the link to Docker's network proxy is down: its agent does not answer. These containers are unreachable: web",
    );
    shop.0.start_docker("a");
    works();
    let labels = "--label com.docker.compose.project=shop --label com.docker.compose.service=vault";
    shop.run(&format!("docker run -d --name twin {labels} app:1 sleep 9999"));
    status("Docker runs a second copy of a protected service, with other data: docker stop twin");

    shop.run("docker rm --force twin web; lockstep network unlink proxy");
    shop.refuses("lockstep network unlink proxy", "has no such link");
    assert_eq!(shop.run("docker ps --all --format '{{.Names}}'"), "shop-secret-1\n");
    shop.0.prints("a", "lockstep cluster status --check", "");
    shop.0.run("b", "lockstep cluster remove a");
    assert!(shop.in_docker().iter().all(|name| ["proxy", "other"].contains(&name.as_str())));
}

/// systemd would keep a connection that nobody accepts, and start the engine again for it.
#[test]
fn no_agent_connects_to_an_engine_that_is_stopping() {
    let shop = Shop::on(Computers::cluster(&["a"], 1), "");
    shop.run("engine stop; ACTIVATED=1 engine start; docker network create proxy");
    shop.run("lockstep network link proxy; lockstep network unlink proxy");
    // The engine stops for as long as this container does.
    let slow = "sh -c 'trap \"touch /out/asked\" TERM; until [ -e /out/end ]; do sleep 0.1; done'";
    shop.run(&format!("docker run -d --stop-timeout 600 -v /srv/shop:/out app:1 {slow}; kill $(cat /run/docker.pid)"));
    shop.0.prints("a", "ls /srv/shop", "asked");
    shop.refuses("lockstep network link proxy", "the Docker Engine does not listen at /run/docker.sock");
    assert_eq!(shop.run("ss -Hxl src /run/docker.sock | awk '{ print $3 }'"), "0\n", "no connection is pending");
    shop.run("touch end");
}
