//! Verdicts from the files alone. `tests/commands/verdicts.rs` has those that need Docker.

use std::fs;

use lockstep_compose::{Source, load, survey};
use tempfile::TempDir;

use super::Protectability::*;
use super::*;

fn folder(file: &str) -> (TempDir, Source) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("compose.yaml"), format!("name: shop\n{file}")).unwrap();
    fs::write(directory.path().join("app.conf"), "").unwrap();
    fs::write(directory.path().join("app.db"), "").unwrap();
    fs::create_dir(directory.path().join("site")).unwrap();
    let source = Source::new(directory.path(), BTreeMap::new());
    (directory, source)
}

fn judged_in(file: &str, surroundings: &Surroundings) -> Vec<Judged> {
    let (_directory, source) = folder(file);
    judge_in(&survey(&source).unwrap().0, surroundings)
}

fn judged(file: &str) -> Vec<Judged> {
    judged_in(file, &Surroundings::default())
}

fn verdicts(file: &str) -> Vec<Protectability> {
    judged(file).iter().map(|it| it.verdict).collect()
}

/// Each row has the keys of a service, and a part of its line.
#[track_caller]
fn assert_all(verdict: Protectability, surroundings: &Surroundings, rows: &[(&str, &str)]) {
    for (keys, part) in rows {
        let image = if keys.contains("image:") { "" } else { "image: unknown, " };
        let one = judged_in(&format!("services: {{a: {{{image}{keys}}}}}"), surroundings).remove(0);
        assert!(one.verdict == verdict && one.to_string().contains(part), "{keys}\n{one}");
    }
}

#[test]
fn what_no_vm_can_offer_is_named() {
    let rows = [
        (
            "volumes: ['/srv/x/movies:/data']",
            "is a library or has downloads, which others use too, and it would get only a copy (a guess)",
        ),
        ("volumes: ['./x:/downloads']", "./x is a library or has downloads"),
        ("volumes: ['./consume:/usr/src/consume']", "an inbox"),
        ("image: 'lscr.io/linuxserver/sonarr:4', volumes: ['/srv/x:/data']", "works on files in /srv/x"),
        ("volumes: ['/srv/x/photos:/external:ro']", "a library"),
        ("volumes: ['/var/log/x.log:/x.log:ro']", "it follows /var/log/x.log, whose copy never grows. "),
        ("volumes: ['/srv/proxy/logs:/logs:ro']", "never grows (a guess)"),
        ("devices: ['/dev/dri:/dev/dri']", "needs a GPU"),
        ("deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}", "needs a GPU"),
        ("volumes: ['./app:/app'], environment: {CONSUMPTION_DIR: /app/in}", "./app has an inbox"),
        ("runtime: nvidia", "needs a GPU"),
        ("devices: ['/dev/ttyUSB0:/dev/stick']", "ser2net"),
        ("volumes: ['/dev/bus/usb:/dev/bus/usb']", "the host's /dev/bus/usb"),
        ("devices: [/dev/net/tun]", "has no TUN device. "),
        ("cap_add: [NET_ADMIN], ports: ['1194:1194/udp']", "it is a VPN"),
        ("image: ghcr.io/wg-easy/wg-easy, cap_add: [CAP_NET_ADMIN]", "it is a VPN"),
        ("volumes: ['/:/host:ro']", "looks at the host's /,"),
        ("pid: host", "the host's processes"),
        (
            "image: containrrr/watchtower, volumes: ['/run/docker.sock:/run/docker.sock']",
            "manages or watches containers",
        ),
        ("image: 'docker:27-dind', privileged: true", "runs containers"),
        ("volumes: [\"/srv/new\\nline/tv:/data\"]", "/srv/new\\nline/tv"),
    ];
    assert_all(CannotBeProtected, &Surroundings::default(), &rows);
    assert_all(
        CannotBeProtected,
        &Surroundings::default(),
        &rows.map(|(keys, _)| (keys, "`x-lockstep: {engine: docker}`")),
    );
}

#[test]
fn what_differs_from_docker_is_named() {
    let rows = [
        ("volumes: ['./app.conf:/etc/hosts']", "write `- \"./app.conf:/etc/hosts:ro\"`"),
        ("volumes: ['./app.db:/app.db']", "a crash loses a database's journal beside it. Mount its directory"),
        ("image: x, volumes: ['./app.conf:/a']}, b: {image: x, volumes: ['./app.conf:/b']", "not see what `b` writes"),
        ("volumes: ['./backups:/backups']", "no backup will reach the host"),
        ("image: traefik, volumes: ['/run/docker.sock:/run/docker.sock:ro']", "only in linked networks"),
        ("network_mode: host", "an address of its own"),
        ("ports: ['192.0.2.1:80:80']", "its port at 192.0.2.1"),
        ("image: pihole/pihole, cap_add: [NET_ADMIN]", "`NET_ADMIN`"),
        ("x-lockstep: {backups: 0}", "1.00 GiB on one host"),
    ];
    assert_all(ProtectedBut, &Surroundings::default(), &rows);
}

#[test]
fn a_copied_folder_says_which_files_will_not_arrive() {
    let rows = [
        (
            "volumes: ['./dumps:/dumps']",
            "no dump will reach the host, because it writes to a volume instead of ./dumps",
        ),
        ("volumes: ['./dumps:/db/my out']", "with `lockstep compose cp 'a:/db/my out' FOLDER`"),
        ("volumes: ['/srv/x:/x']", "later changes by other programs, and other programs will not see what it writes"),
        (
            "volumes: ['./site:/import:ro']",
            "by other programs (a guess). If that matters, run `lockstep compose up -d`",
        ),
    ];
    assert_all(ProtectedBut, &Surroundings::default(), &rows);
}

#[test]
fn edits_of_a_writable_folder_need_a_command() {
    for (files, target, is_edited) in [
        (&["site"][..], "/etc/nginx/conf.d", true),
        (&["configuration.yaml", "home.db", "home.log"], "/config", true),
        (&["index.html", "a.css", "a.png"], "/usr/share/nginx/html", true),
        (&["1.sql"], "/docker-entrypoint-initdb.d", true),
        (&["postgresql.conf", "PG_VERSION", "postmaster.opts"], "/var/lib/postgresql/data", false),
        (&[], "/config", false),
    ] {
        let verdict = |options: &str| {
            let (directory, source) =
                folder(&format!("services: {{a: {{image: x, volumes: ['./site:{target}{options}']}}}}"));
            files.iter().for_each(|file| fs::write(directory.path().join("site").join(file), "").unwrap());
            judge_in(&load(&source).unwrap(), &Surroundings::default())[0].to_string()
        };
        let (line, advice) = (verdict(""), format!("write `- \"./site:{target}:ro\"`"));
        assert_eq!(
            line.contains("but later edits in ./site do not reach it by themselves") && line.contains(&advice),
            is_edited,
            "{line}"
        );
        assert!(verdict(":ro").starts_with("a: protected. "));
    }
}

#[test]
fn an_owner_alone_decides_nothing() {
    let keys = |image: &str| {
        format!("image: {image}, cap_add: [NET_ADMIN], volumes: ['/srv/x:/x', '/run/docker.sock:/run/docker.sock']")
    };
    let line = |image: &str| judged(&format!("services: {{a: {{{}}}, b: {{image: x, depends_on: [a]}}}}", keys(image)));
    let lines = |image: &str| Vec::from_iter(line(image).iter().map(Judged::to_string));
    for image in [
        "dockurr/chrony",
        "qemux/tools",
        "restic/rest-server",
        "syncthing/discosrv",
        "portainer/templates",
        "percona/pmm-client",
        "traefik/whoami",
        "ollama/docs",
        "myvpn/server",
        "nginx-proxy/app",
    ] {
        assert_eq!(lines(image), lines("example/unknown"), "{image}");
    }
    for image in ["dockurr/windows", "qemux/qemu-arm", "portainer/agent", "resilio/sync"] {
        assert_eq!(line(image)[0].verdict, CannotBeProtected, "{image}");
    }
}

#[test]
fn a_shared_vm_is_named_and_can_be_accepted() {
    for (a, b, reason) in [
        ("volumes: ['./data:/a']", "volumes: ['./data/inner:/b:ro']", "./data"),
        ("volumes: ['v:/a']", "volumes: ['v:/b'], x-lockstep: {vm: both}", "the volume `shop_v`"),
        ("user: a", "network_mode: 'service:a'", "the network of `a`"),
    ] {
        let file = format!("services: {{a: {{image: x, {a}}}, b: {{image: x, {b}}}}}\nvolumes: {{v: {{}}}}");
        let line = judged(&file)[1].to_string();
        assert!(
            line.contains(&format!("but it shares a VM with `a`, because of {reason}: they will have one core")),
            "{line}"
        );
        assert_eq!(after_advice(&file, &[("a", "a"), ("b", "b")]), [Protected; 2]);
    }
    let line = judged("x-lockstep: {vm: all}\nservices: {a: {image: x}, b: {image: x}}")[0].to_string();
    assert_eq!(line, "a: protected. It shares a VM with `b`, and reserves 1.00 GiB on each of two hosts");
}

#[test]
fn each_finding_is_followed_by_its_own_advice_and_no_two_advise_different_vms() {
    let file = "services:
  app: {image: x, volumes: ['v:/v'], depends_on: [db]}
  db: {image: postgres}
  proxy: {image: x, volumes: ['v:/v'], ports: [80]}
volumes: {v: {}}";
    let line = judged(file)[0].to_string();
    let parts = Vec::from_iter(line.split(". Also, ").map(|part| part.contains("`x-lockstep: {vm: proxy}`")));
    assert_eq!(parts, [true; 2], "{line}");
}

#[test]
fn a_service_with_only_its_own_data_is_protected() {
    let rows = [
        "volumes: ['./data:/data', './media:/app/media', './logs:/var/log/app', './site:/html:ro']",
        "image: vaultwarden/server, volumes: ['/srv/vaultwarden:/data', '/etc/localtime:/etc/localtime:ro']",
        "image: postgres, volumes: ['/srv/music-app/db:/var/lib/postgresql/data']",
        "image: headscale/headscale, ports: ['127.0.0.1:80:80']",
        "volumes: ['./app.conf:/app.conf']",
        "image: jc21/nginx-proxy-manager, volumes: ['./app.conf:/etc/log.conf:ro']",
    ];
    let line = "a: protected. It reserves 1.00 GiB on each of two hosts";
    assert_all(Protected, &Surroundings::default(), &rows.map(|keys| (keys, line)));
}

#[test]
fn real_paths_count_more_than_names() {
    let disk = tempfile::tempdir().unwrap();
    let top = disk.path().canonicalize().unwrap().display().to_string();
    fs::create_dir_all(format!("{top}/x/y")).unwrap();
    fs::write(format!("{top}/x/y/1.mkv"), "").unwrap();
    std::os::unix::fs::symlink(format!("{top}/my share"), format!("{top}/link")).unwrap();
    fs::create_dir(format!("{top}/my share")).unwrap();
    let mounts = format!(
        "nas:/1 {top}/my\\040share nfs4 rw\nsystemd-1 {top}/my\\040share autofs rw\n//nas/2 /srv/all/inner cifs rw\n\
         /dev/sdb {top}/my\\040share/local ext4 rw\n#nas:/3 /srv/old nfs rw"
    );
    let around = Surroundings::of(&mounts, "/srv/nfs *(rw)", "[x]\n  path = /srv/smb");
    let keys = |path: &str| format!("volumes: ['{path}:/config']");
    let rows = [
        (&*keys(&format!("{top}/link/config")), "the network share nas:/1, which a VM cannot mount. "),
        (&keys("/srv/all"), "//nas/2"),
        (&keys("/srv/nfs"), "by NFS"),
        (&keys("/srv/smb"), "by Samba"),
        (&format!("volumes: ['{top}/x:/x']"), "a library"),
    ];
    assert_all(CannotBeProtected, &around, &rows);
    assert_all(Protected, &around, &[(&keys(&format!("{top}/link/local")), ""), (&keys("/srv/old"), "")]);
}

#[test]
fn no_advice_leads_to_a_copy_of_a_share() {
    for options in ["type: nfs, o: 'addr=192.0.2.5', device: ':/x'", "type: cifs, device: //nas/x"] {
        let file =
            format!("services: {{a: {{image: x, volumes: ['v:/v']}}}}\nvolumes: {{v: {{driver_opts: {{{options}}}}}}}");
        let (_directory, source) = folder(&file);
        for said in [load(&source).unwrap_err().to_string(), judged(&file)[0].to_string()] {
            assert!(said.contains("network share") && said.contains("x-lockstep: {engine: docker}"), "{said}");
            assert!(!said.contains("directory"), "{said}");
        }
    }
    let bound =
        "services: {a: {image: x, volumes: ['v:/v']}}\nvolumes: {v: {driver_opts: {o: bind, device: /srv/nas/a}}}";
    let line = judged_in(bound, &Surroundings::of("nas:/ /srv/nas nfs rw", "", ""))[0].to_string();
    assert!(line.contains("network share") && !line.contains("directory"), "{line}");
}

#[test]
fn a_large_program_gets_the_limit_that_it_needs() {
    for keys in
        ["image: gitlab/gitlab-ce", "image: x, environment: {MEMORY: 4G}", "image: x, environment: {J: -a -Xmx4096m}"]
    {
        let file = format!("services: {{a: {{{keys}}}}}");
        assert!(judged(&file)[0].to_string().contains("would get (a guess). Add `mem_limit: 6144m`"), "{keys}");
        assert_ne!(after_advice(&file, &[("a", "a")]), [CannotBeProtected]);
    }
}

#[test]
fn a_service_is_told_of_the_proxy_and_the_database_that_stay_in_docker() {
    let file = "x-lockstep: {engine: docker}
services:
  a: {image: x, labels: [traefik.enable=true], x-lockstep: {engine: lockstep}}
  b: {image: x, ports: [80], environment: [URL=postgres://db/x], x-lockstep: {engine: lockstep}}
  c: {image: x, ports: [81], x-lockstep: {engine: lockstep}}
  db: {image: postgres}
  proxy: {image: traefik}";
    assert_eq!(verdicts(file), [ProtectedBut, ProtectedBut, Protected, InDocker, InDocker]);
    let [a, b] = [0, 1].map(|at| judged(file)[at].to_string());
    assert!(a.contains("clients come through `proxy`, which stays in Docker") && !a.contains("guess"), "{a}");
    assert!(b.contains("needs the database `db`, which stays in Docker"), "{b}");
}

#[test]
fn a_refusal_concerns_only_its_services() {
    let file = "services:
  a: {image: x, group_add: [1]}
  a.b: {image: x}
  c: {image: x, secrets: [s], networks: [n]}
  d: {image: '${UNSET:?}'}
  e: {image: x, ports: ['80:80']}
  f: {image: x, ports: ['80:81']}
  g: {image: x, depends_on: [a]}
  h: {image: x, networks: [missing]}
secrets: {s: {external: true}}
networks: {n: {}}";
    let no = CannotBeProtected;
    assert_eq!(verdicts(file), [no, Protected, no, no, Protected, no, ProtectedBut, no]);
    assert!(judged(file)[0].to_string().contains("compose.yaml:3: services.a.group_add: not supported: write `user"));
    let (_directory, source) = folder("services: {a: {image: x}}\nmodels: {m: {}}");
    assert_eq!(survey(&source).unwrap().1.len(), 1);
    let cycle = "services: {a: {image: x, network_mode: 'service:b'}, b: {image: x, network_mode: 'service:a'}}";
    assert!(verdicts(cycle).iter().all(|verdict| *verdict != Protected));
}

/// Adds each line that is advised for a service to those that `receive` it, in a second file.
fn after_advice(file: &str, receivers: &[(&str, &str)]) -> Vec<Protectability> {
    let (all, (directory, source)) = (judged(file), folder(file));
    let mut changes = String::from("services:\n");
    for (advised, receiver) in receivers {
        let finding = &all.iter().find(|it| it.service == *advised).unwrap().findings[0];
        let line = finding.advice.line.as_ref().unwrap();
        changes += &format!("  {receiver}:\n    {line}\n");
    }
    fs::write(directory.path().join("compose.override.yaml"), changes).unwrap();
    judge_in(&load(&source).unwrap(), &Surroundings::default()).iter().map(|it| it.verdict).collect()
}

#[test]
fn services_stay_in_docker_with_those_that_they_are_tied_to() {
    let file = "services:
  a: {image: x, devices: [/dev/net/tun]}
  b: {image: x, network_mode: 'service:a', volumes: ['v:/v']}
  c: {image: x, volumes: ['v:/v:ro']}
  d: {image: x, depends_on: [c]}
  e: {image: x}
volumes: {v: {}}";
    assert_eq!(verdicts(file), [CannotBeProtected, CannotBeProtected, CannotBeProtected, ProtectedBut, Protected]);
    assert_eq!(
        after_advice(file, &[("a", "a"), ("b", "b"), ("c", "c")]),
        [InDocker, InDocker, InDocker, ProtectedBut, Protected]
    );
}

#[test]
fn an_application_should_share_the_vm_of_its_databases() {
    let file = "services:
  app: {image: x, ports: ['80:80'], environment: {URL: 'postgres://u@db:5432/x'}, depends_on: [cache]}
  cache: {image: 'valkey/valkey:8'}
  db: {image: 'postgres:17'}
  tool: {image: adminer, depends_on: [db]}
  worker: {image: x, depends_on: [db]}";
    assert_eq!(verdicts(file), [ProtectedBut, Protected, Protected, Protected, Protected]);
    assert!(judged(file)[0].to_string().contains("give `app`, `cache` and `db` the line `x-lockstep: {vm: app}`"));
    assert_eq!(after_advice(file, &[("app", "app"), ("app", "cache"), ("app", "db")]), [Protected; 5]);
    let apart = "services: {app: {image: x, depends_on: [db], x-lockstep: {avoid: [db]}}, db: {image: mariadb}}";
    assert_eq!(verdicts(apart), [Protected; 2]);
}
