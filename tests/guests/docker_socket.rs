//! Tests the read-only Docker API. `commands/home` tests it with Traefik.

use serde_json::{Value, json};
use support::eventually;
use support::registry::{Image, Layer};

use crate::pods::{define, project, says};

const CURL: &str = "curl -sSgN --unix-socket /var/run/docker.sock";
const PROXY: &str = "proxy: image: 'curl:1', hostname: edge, volumes: ['/run/docker.sock:/var/run/docker.sock'], x-lockstep: {vm: proxy}";
const HIDDEN: &str = "hidden: network_mode: bridge, labels: [traefik.enable=true], x-lockstep: {vm: proxy}";
/// Another project, in the network of the first.
const BLOG: &str = "
name: blog
services:
  web:
    image: busybox:1
    mem_limit: 272m
    stop_grace_period: 0s
    command: nc -ll -p 80 -e echo secret-argument
    environment: {PASSWORD: secret-variable}
    ports: ['127.0.0.1::80']
    labels: {rule: 'Host(`one`)'}
    healthcheck: {test: 'nc 127.0.0.1 80 && test ! -e /sick', interval: 500ms, retries: 1, start_period: 1m, start_interval: 500ms}
networks:
  default: {name: shop_default, external: true}
";

#[test]
fn a_proxy_reads_the_labels_and_the_health_of_its_neighbours() {
    let project = project("");
    let user = &project.0;
    let curl = Layer::default().programs(&["/usr/bin/curl"]).gzip();
    user.registry.push("curl:1", &Image::busybox(json!({ "Env": ["PATH=/usr/bin:/bin"] })).with(curl));
    define(user, &[PROXY, HIDDEN]);
    let said = user.gets("compose up -d").1;
    assert!(said.contains("the Docker socket is read-only"), "{said}");
    assert!(said.contains("`shop-proxy-1` hides the proxy labels of `shop-hidden-1`"), "{said}");
    let ask = |request: &str| says(user, "proxy", &format!("{CURL} docker/v1.44/{request}"));
    let get = |request: &str| serde_json::from_str::<Value>(&ask(request)).unwrap();
    let has_heard = |text: &str| eventually(text, || says(user, "proxy", "cat /events").contains(text).then_some(()));
    assert_eq!(ask("_ping"), "OK");
    says(user, "proxy", &format!("{CURL} -v docker/events >/events 2>&1 & true"));
    has_heard("200 OK");

    user.write("blog.yaml", BLOG);
    let _blog = Blog(user);
    let said = user.gets("compose -f blog.yaml up --wait").1;
    assert!(said.contains("`shop-proxy-1` can read the labels of the project `blog`"), "{said}");
    has_heard("health_status: healthy");
    let (all, web) = (get("containers/json"), get("containers/blog-web-1/json"));
    let names = Vec::from_iter(all.as_array().unwrap().iter().map(|container| &container["Names"][0]));
    assert_eq!(names, ["/blog-web-1", "/shop-proxy-1"]);
    assert_eq!([&web["Config"]["Labels"]["rule"], &web["State"]["Health"]["Status"]], ["Host(`one`)", "healthy"]);
    assert!(!format!("{all}{web}").contains("secret"), "{all}{web}");
    assert_eq!(get("containers/edge/json")["Name"], "/shop-proxy-1");
    assert_eq!(get(&format!("images/{}/json", web["Image"].as_str().unwrap()))["RepoTags"], json!(["busybox:1"]));
    let port = all[0]["Ports"][0]["PublicPort"].to_string();
    assert_eq!(user.gets("compose -f blog.yaml port web 80").0.trim(), format!("127.0.0.1:{port}"));
    assert_eq!(web["NetworkSettings"]["Ports"]["80/tcp"], json!([{ "HostIp": "127.0.0.1", "HostPort": port }]));
    let started = |name: &str| get(&format!("containers/{name}/json"))["State"]["StartedAt"].to_string();
    assert!(started("edge").starts_with("\"2") && started("edge") < started("blog-web-1"));
    let address = web["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"].as_str().unwrap();
    assert_eq!(says(user, "proxy", &format!("nc {address} 80")), "secret-argument");
    assert_eq!(get(r#"containers/json'?filters=%7B%22label%22:[%22rule%22]%7D'"#), json!([all[0]]));
    assert_eq!([&get("networks")[0]["Name"], &get("info")["Containers"]], [&json!("shop_default"), &json!(2)]);
    for request in ["containers/blog-web-1/stop -X POST", "containers/blog-web-1/logs", "secrets"] {
        assert!(ask(request).contains("is read-only"), "{request}");
    }
    assert!(says(user, "hidden", "nc 198.18.1.5 2375").contains("refused"));

    user.gets("compose -f blog.yaml exec web touch /sick");
    has_heard("health_status: unhealthy");
    user.gets("compose -f blog.yaml exec web mv /sick /same-boot");
    user.write("blog.yaml", BLOG.replace("`one`", "`two`"));
    user.gets("compose -f blog.yaml up -d");
    has_heard("Host(`two`)");
    user.gets("compose -f blog.yaml exec web test -e /same-boot");

    define(user, &[&PROXY.replace("vm: proxy", "vm: proxy, docker_socket: all"), HIDDEN]);
    assert_eq!(user.gets("compose up -d").1, "");
    has_heard("shop-hidden-1");
    user.gets("compose kill hidden");
    has_heard(r#""exitCode":"137""#);
    user.gets("compose -f blog.yaml kill");
    eventually("its exit code", || (get("containers/blog-web-1/json")["State"]["ExitCode"] == 137).then_some(()));

    let heard: Value = serde_json::from_str(&says(user, "proxy", "grep -m1 unhealthy /events")).unwrap();
    let at = format!("{}.{:09}", heard["time"], heard["timeNano"].as_u64().unwrap() % 1_000_000_000);
    assert_eq!(get(&format!("'events?since={at}&until={at}'")), heard);
    assert!(ask("events?since=yesterday").contains("seconds since 1970"));
}

/// Ends that project when it is dropped.
struct Blog<'a>(&'a crate::containers::User);

impl Drop for Blog<'_> {
    fn drop(&mut self) {
        self.0.run("compose -f blog.yaml down", &[]);
    }
}
