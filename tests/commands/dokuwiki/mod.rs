//! Tests DokuWiki in the README's cluster. nginx and PHP share the directory `./data`, and so a VM. Their images are made
//! of this host's packages and the files beside this one.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use support::computers::Computers;
use support::eventually;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry};

use crate::visitors::{Visitor, listens, while_host_is_lost};

fn own(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/commands/dokuwiki").join(name)).unwrap()
}

/// The file of this directory whose name begins so. The rest is PHP's version.
fn versioned(directory: &str, start: &str) -> PathBuf {
    let all = fs::read_dir(directory).expect("php-fpm is installed").flatten();
    all.filter(|entry| entry.file_name().to_string_lossy().starts_with(start)).map(|entry| entry.path()).max().unwrap()
}

/// Adds a directory of this host with its symbolic links, and without translations.
fn with_tree(layer: Layer, path: &Path) -> Layer {
    let name = &path.to_str().unwrap()[1..];
    match fs::read_link(path) {
        Ok(target) => layer.link(name, target.to_str().unwrap()),
        Err(_) if path.parent().unwrap().ends_with("lang") && !path.ends_with("en") => layer,
        Err(_) if path.is_dir() => {
            let mut entries = Vec::from_iter(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            entries.sort();
            entries.iter().fold(layer, |layer, entry| with_tree(layer, entry))
        }
        Err(_) => layer.of_host(path),
    }
}

fn push_images(registry: &Registry) {
    let image = |command: &[&str], port: &str, layer: Layer| {
        let config = json!({ "Cmd": command, "Env": ["PATH=/usr/sbin:/bin"], "ExposedPorts": { port: {} } });
        Image::busybox(config).with(layer.gzip())
    };
    let web = Layer::default().programs(&["/usr/sbin/nginx"]).of_host(Path::new("/etc/nginx/fastcgi_params"));
    let web = web.file("etc/nginx/nginx.conf", own("nginx.conf")).directory("var/lib/nginx", 0o755, 0);
    registry.push("nginx:1", &image(&["nginx", "-e", "stderr"], "80/tcp", web));

    let (fpm, modules) = (versioned("/usr/sbin", "php-fpm"), versioned("/usr/lib/php", "20"));
    let programs = Vec::from_iter(
        ["opcache.so", "ctype.so", "xml.so"].map(|name| modules.join(name)).into_iter().chain([fpm.clone()]),
    );
    let php = Layer::default().programs(&Vec::from_iter(programs.iter().map(|path| path.to_str().unwrap())));
    let php = php.link("usr/sbin/php-fpm", fpm.to_str().unwrap()).of_host(Path::new("/usr/share/zoneinfo/UTC"));
    let trees =
        ["/usr/share/dokuwiki", "/var/lib/dokuwiki/lib", "/var/lib/dokuwiki/inc", "/etc/dokuwiki", "/usr/share/php"];
    let php = trees.map(Path::new).into_iter().fold(php, with_tree).file("usr/sbin/start", own("php.sh"));
    registry.push("dokuwiki:1", &image(&["start"], "9000/tcp", php));
}

/// Creates a page, and reads it through PHP and from the web server's own mount.
fn write_page(visitor: &mut Visitor, name: &str) -> String {
    let page = format!("{name}{}", visitor.requests);
    visitor.asks("/doku.php", &format!("id={page}&do=save&prefix=.&wikitext=**{page}**"), 302);
    assert!(
        visitor
            .asks(&format!("/doku.php?id={page}&do=export_xhtmlbody"), "", 200)
            .contains(&format!("<strong>{page}<"))
    );
    assert_eq!(visitor.asks(&format!("/pages/{page}.txt"), "", 200), format!("**{page}**"));
    page
}

/// Loses the hosts that `choose` names, given the one that runs the wiki.
fn survives(choose: fn(String) -> Vec<String>) {
    let registry = Registry::start();
    push_images(&registry);
    let mut computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    let prepare = "cat >compose.yaml; mkdir -p data/pages; echo //Welcome// >data/pages/start.txt";
    computers.start_typing("you", prepare, &own("compose.yaml"), true).ends().unwrap();
    let said = computers.run("you", "lockstep compose up --wait || { lockstep compose logs; false; }");
    assert!(said.contains("`web` and `php` share the VM `wiki-web`, because of ./data"), "{said}");
    computers.run("you", "setsid --fork lockstep forward wiki-web 8080:80 </dev/null >/mnt/forward.log 2>&1");
    eventually("nginx listens", || listens(&computers));
    let mut visitors = ["ann", "bob"].map(|name| (name, Visitor::new(&computers).unwrap()));
    assert!(visitors[0].1.asks("/doku.php", "", 200).contains("<em>Welcome</em>"));

    let listed: Value = serde_json::from_str(&computers.run("you", "lockstep compose ps --format json web")).unwrap();
    let (mut pages, hosts) = (vec!["start".to_owned()], choose(listed["Host"].as_str().unwrap().into()));
    for host in &hosts {
        pages.extend(while_host_is_lost(&computers, host, &mut visitors, write_page));
        if hosts.len() > 1 {
            computers.run(host, "true");
        }
    }
    let stored = computers.run("you", "lockstep compose exec -T web ls /srv/data/pages").replace(".txt", "");
    let mut stored = Vec::from_iter(stored.lines());
    pages.sort_unstable();
    stored.sort_unstable();
    assert_eq!(stored, pages);
    let logs = computers.run("you", "lockstep compose logs");
    assert_eq!(logs.matches("ready to handle connections").count(), 1, "{logs}");
    let requests: u64 = visitors.iter().map(|(_, visitor)| visitor.requests).sum();
    println!("{requests} requests through the loss of {}: none failed, and no connection broke", hosts.join(", "));
}

#[test]
fn no_request_fails_while_the_primary_is_lost() {
    survives(|primary| vec![primary]);
}

#[test]
#[ignore = "the long form of the test above: scripts/campaign dokuwiki"]
fn no_request_fails_while_each_host_is_lost_in_turn() {
    survives(|_| HOSTS.map(String::from).into());
}
