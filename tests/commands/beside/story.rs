//! Follows `docs/guide/beside-docker.md` with the real Traefik, and lets two hosts die on the way.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use serde_json::json;
use support::computers::{Computers, Layout};
use support::eventually;
use support::registry::{Image, Layer};

use crate::guides::Site;
use crate::manual::{Page, Step};

/// Each request adds a row, and gets the number of rows.
const DOCKERFILE: &str = r#"FROM postgres:17
ENV PGHOST=db PGUSER=postgres
COPY order /site/cgi-bin/
ENTRYPOINT []
CMD ["sh", "-c", "trap exit INT; httpd -f -h /site & wait"]
"#;
const ORDER: &str = "#!/bin/sh
rows=$(psql -qAt -c 'insert into orders default values' -c 'select count(*) from orders')
printf 'Content-Length: %d\\r\\n\\r\\n%s' ${#rows} $rows
";

/// A client with one connection.
struct Browser(BufReader<TcpStream>);

impl Browser {
    fn open(computers: &Computers, address: &str) -> Self {
        let stream =
            eventually("the proxy listens", || computers.within("you", || TcpStream::connect((address, 80)).ok()));
        stream.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        Browser(BufReader::new(stream))
    }

    /// The body, or the status line of an error.
    fn get(&mut self, site: &str, path: &str) -> Result<String, String> {
        self.0.get_mut().write_all(format!("GET {path} HTTP/1.1\r\nHost: {site}\r\n\r\n").as_bytes()).unwrap();
        let head = Vec::from_iter((&mut self.0).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
        let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")).expect("an answer");
        let mut body = String::new();
        (&mut self.0).take(length.parse().unwrap()).read_to_string(&mut body).unwrap();
        if head[0].contains(" 200 ") { Ok(body) } else { Err(head[0].clone()) }
    }
}

fn traefik() -> Image {
    let program = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("target/conda/traefik/bin/traefik")).unwrap();
    let config = json!({ "Entrypoint": ["/bin/traefik"], "Env": ["TRAEFIK_GLOBAL_CHECKNEWVERSION=false"] });
    let (files, loader) =
        (Layer::default().file("bin/traefik", program), fs::read("/lib64/ld-linux-x86-64.so.2").unwrap());
    Image::busybox(config).with(files.file("lib64/ld-linux-x86-64.so.2", loader).gzip())
}

#[test]
fn an_application_and_then_its_proxy_are_protected_while_a_file_server_stays() {
    let page = Page::read("docs/guide/beside-docker.md");
    let computers = Computers::cluster_in(Layout::Lan, &["host-a", "host-b", "host-c", "you"], 3);
    let run = |command: &str| computers.run("host-a", &format!("cd ~/home; {command}"));
    let follow = |step: &Step| step.has_printed(&run(&step.command));
    let files = Vec::from_iter(page.blocks.iter().filter(|it| it.language == "yaml").map(|it| it.lines.join("\n")));
    let [check, move_in, list, move_proxy, status, by_hand @ ..] = &page.steps()[..] else {
        panic!("the guide has other steps")
    };

    let folder = computers.home("host-a").join("home");
    fs::create_dir_all(folder.join("app")).unwrap();
    fs::write(folder.join("compose.yaml"), &files[0]).unwrap();
    fs::write(folder.join("app/Dockerfile"), DOCKERFILE).unwrap();
    fs::write(folder.join("app/order"), ORDER).unwrap();
    computers.start_docker("host-a");
    for (name, image) in
        [("postgres:17", Image::postgres()), ("busybox:1", Image::busybox(json!({}))), ("traefik:3", traefik())]
    {
        computers.load_into_docker("host-a", name, &image);
    }
    run("mkdir /srv/films; chmod +x app/order; docker build --tag home-app app; docker compose up -d --wait");
    run("docker compose exec -T db psql -U postgres -c 'create table orders (id serial)'");

    let rows = AtomicU64::new(0);
    let order = |browser: &mut Browser| {
        let answer = browser.get("app.home", "/cgi-bin/order")?;
        assert_eq!(answer, (rows.fetch_add(1, Relaxed) + 1).to_string());
        Ok::<_, String>(())
    };
    // The proxy takes a moment to read new labels.
    let serves_both = |browser: &mut Browser, film: &str| {
        eventually("the application answers", || order(browser).ok());
        run(&format!("echo -n {film} >/srv/films/{film}"));
        assert_eq!(eventually("the file server answers", || browser.get("films.home", &format!("/{film}")).ok()), film);
    };
    let orders_during = |browser: &mut Browser, fault: &(dyn Fn() + '_)| {
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                std::iter::repeat_with(|| order(browser)).take_while(|_| !is_over.load(Relaxed)).try_for_each(|it| it)
            });
            let await_orders = || {
                let goal = rows.load(Relaxed) + 5;
                eventually("orders are taken", || (rows.load(Relaxed) >= goal || load.is_finished()).then_some(()));
            };
            await_orders();
            fault();
            await_orders();
            is_over.store(true, Relaxed);
            load.join().unwrap().unwrap();
        });
    };
    let mut browser = Browser::open(&computers, "10.0.0.1");
    serves_both(&mut browser, "first");

    let starts = || run("docker inspect --format '{{.State.StartedAt}}' home-proxy-1 home-films-1");
    let before = starts();
    [check, move_in, list].into_iter().for_each(follow);
    assert_eq!(starts(), before);
    serves_both(&mut browser, "second");

    run("lockstep place home-app --primary host-b; lockstep place home-db --primary host-b");
    computers.prints("host-a", "lockstep cluster status --check", "");
    orders_during(&mut browser, &|| computers.crash("host-b"));
    computers.prints("host-b", "lockstep cluster status --check", "");

    fs::write(folder.join("compose.yaml"), files[0].replace("  films:\n", &format!("{}\n  films:\n", files[1])))
        .unwrap();
    follow(move_proxy);
    let mut browser = Browser::open(&computers, "10.0.0.80");
    serves_both(&mut browser, "third");

    run("docker network create proxy");
    by_hand.iter().for_each(follow);

    run("lockstep place home-proxy --primary host-a");
    computers.prints("host-a", "lockstep cluster status --check", "");
    orders_during(&mut browser, &|| computers.crash("host-a"));
    computers.prints("host-b", &status.command, "home-films-1");
    Site::of(computers).take("host-b", status);
}
