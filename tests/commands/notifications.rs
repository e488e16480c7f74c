//! Tests of `lockstep cluster notify`. The decisions are simulated in `src/health/notifications/tests.rs`.

use serde_json::{Value, json};
use support::computers::Computers;
use support::eventually;
use support::receiver::Receiver;
use support::registry::{Image, Registry};

const NOTIFY: &str = "lockstep cluster notify";
const NO_NOTIFIER: &str = "! pgrep -f 'cluster notifie[r]' && echo none";

/// A server with TLS, at which only one user may write.
const NTFY: &str = "cd /root
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate \
        -subj /CN=ntfy.test -addext subjectAltName=DNS:ntfy.test
    echo 127.0.0.1 ntfy.test >>/etc/hosts
    touch users
    export NTFY_AUTH_FILE=users NTFY_AUTH_DEFAULT_ACCESS=read-only
    NTFY_PASSWORD=p@ss/word ntfy user add --role admin me
    ntfy serve --listen-http 127.0.0.1:80 --listen-https 127.0.0.1:443 --key-file key --cert-file certificate";

#[test]
fn ntfy_or_a_program_hears_of_a_crash_but_not_of_its_output() {
    let (mut computers, registry) = (Computers::cluster(&["a"], 1), Registry::start());
    let script = "until [ -e /end ]; do sleep 0.1; done; echo private; exit 3";
    registry.push("service:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
    computers.reach_registry("a", &registry);
    computers.on_router("cp \"$(command -v ntfy)\" /mnt/bin");
    computers.start("a", NTFY).line_with("Listening on");
    computers.prints("a", ": </dev/tcp/127.0.0.1/443 </dev/tcp/127.0.0.1/80 && echo open", "open");
    let message_with = |text: &str| -> Value {
        eventually(text, || {
            let all = computers.start("a", "ntfy subscribe --poll http://127.0.0.1/secret").ends().unwrap();
            assert!(!all.contains("private"), "{all}");
            serde_json::from_str(all.lines().find(|line| line.contains(text))?).ok()
        })
    };

    let set = format!(r"printf 'https://me:p%%40ss%%2Fword@ntfy.test/secret\r\n' | {NOTIFY} - --interval 1s");
    computers.refuses("a", &set, "a private certificate");
    computers.run("a", "mkdir -p /etc/ssl/certs; cat /root/certificate >>/etc/ssl/certs/ca-certificates.crt");
    computers.refuses("a", &format!("{NOTIFY} https://ntfy.test/secret"), "https://ntfy.test/***: it answers 403");
    assert!(computers.run("a", NOTIFY).contains("are off"));
    computers.run("a", NO_NOTIFIER);
    assert!(computers.run("a", &set).contains("https://ntfy.test/***, in the format ntfy"));
    assert_eq!(message_with("a test from a")["title"], "lockstep: test");

    computers.run("a", "lockstep protect 'db ä' -m 300 --backups 0 service:1");
    // The guest may end before the command does.
    let _ = computers.start("a", "lockstep exec 'db ä' -- touch /end").ends();
    message_with("VM db ä: it has crashed on a: the guest ended with code 3. See why: lockstep logs 'db ä'");
    let down = message_with("VM db ä: it does not run");
    assert_eq!((&down["priority"], &down["tags"]), (&json!(5), &json!(["rotating_light"])));
    computers.prints("a", "lockstep cluster status", "private");
    computers.run("a", "! grep -qs 'secre[t]' /mnt/a.log /proc/*/cmdline");
    assert_eq!(computers.run("a", "stat -c %a /etc/lockstep/notifications.json"), "600\n");

    computers.run("a", &format!("{NOTIFY} --off"));
    computers.prints("a", &format!("! grep secret /etc/lockstep/notifications.json && {NO_NOTIFIER}"), "none");
    computers.refuses("a", &format!("{NOTIFY} --test"), "there is no URL");
    computers.run("a", r#"printf '\xef\xbb\xbfcommand = "cat >>/root/told"\r\n' >/etc/lockstep/notify.toml"#);
    assert!(computers.run("a", &format!("{NOTIFY} --interval 1s")).contains("a has sent a test to its own command"));
    computers.run("a", "lockstep protect other --guest shell --backups 0; lockstep pause other");
    computers.prints("a", "cat /root/told", "VM other: it is paused");
}

#[test]
fn ntfy_that_refuses_is_reported_and_stops_the_pings_and_then_takes_a_long_backlog() {
    const USERS: &str = "touch /root/users; export NTFY_AUTH_FILE=/root/users";
    let computers = Computers::cluster(&["a"], 1);
    let switch = Receiver::beside(&computers);
    computers.on_router("cp \"$(command -v ntfy)\" /mnt/bin");
    computers.start("a", &format!("{USERS}; ntfy serve --listen-http 127.0.0.1:80")).line_with("Listening on");
    computers.prints("a", ": </dev/tcp/127.0.0.1/80 && echo open", "open");
    // It gets JSON, because its address does not say what it is.
    let set = format!("{NOTIFY} http://127.0.0.1/secret --interval 1s --ping");
    computers.refuses("a", &format!("{set} {}", switch.unknown_check()), "it knows no such check");
    assert!(computers.run("a", NOTIFY).contains("are off"));
    computers.run("a", &format!("{set} {}", switch.url()));
    computers.prints("a", "lockstep cluster status --check", "");

    computers.run("a", &format!("{USERS}; ntfy access everyone secret read-only"));
    let vms = Vec::from_iter((0..6).map(|number| format!("{number}{}", "-long".repeat(24))));
    for vm in &vms {
        computers.run("a", &format!("lockstep protect {vm} --guest shell --backups 0; lockstep pause {vm}"));
    }
    let finding = "notifications cannot be delivered (6 waiting, last tried on a: http://127.0.0.1/***: it answers 403";
    computers.prints("a", "lockstep cluster status", finding);
    let pings = switch.pings();
    computers.refuses("a", &format!("{NOTIFY} --test"), "it answers 403");
    computers.run("a", &format!("lockstep resume {}", vms[0]));
    computers.prints("a", "lockstep cluster status", "7 waiting");
    assert_eq!(switch.pings(), pings);

    computers.run("a", &format!("{USERS}; ntfy access everyone secret read-write"));
    let inbox = "ntfy subscribe --poll http://127.0.0.1/secret";
    computers.prints("a", inbox, &format!("Resolved: VM {}", vms[0]));
    let all = computers.run("a", inbox);
    assert!(vms.iter().all(|vm| all.contains(&format!("resume {vm}"))) && !all.contains("dropped"), "{all}");
    eventually("the pings go on", || (switch.pings() > pings).then_some(()));
    assert!(!computers.run("a", "lockstep cluster status").contains("notifications"));
}

#[test]
fn news_outlives_its_sender_a_dead_receiver_and_the_majority() {
    let computers = Computers::cluster(&["a", "b", "c"], 3);
    let receiver = Receiver::beside(&computers);
    let await_checks = |count| {
        let before = receiver.pings();
        eventually("the sender pings", || (receiver.pings() >= before + count).then_some(()));
    };
    computers.run("a", &format!("{NOTIFY} {0} --ping {0} --interval 2s", receiver.url()));
    assert_eq!(receiver.items("test", "").len(), 1);
    computers.run("a", &format!("{NOTIFY} --test"));
    assert_eq!(receiver.items("test", "").len(), 4);
    await_checks(3);
    let [sender, second, third] = &eventually("all hosts are in the queue", || {
        let status = computers.run("a", NOTIFY).replace("then ", "");
        let queue = status.lines().find_map(|line| line.strip_prefix("sender: "))?;
        <[String; 3]>::try_from(Vec::from_iter(queue.split(", ").map(String::from))).ok()
    });
    computers.run("a", &format!("lockstep protect db --guest shell --primary {sender} --backup {second}"));

    computers.run("a", "lockstep pause db");
    assert_eq!(receiver.item("finding", "VM db: it is paused (lockstep resume db)")["severity"], "outage");
    await_checks(2);

    // The sender dies with the VM's primary, while it waits for the receiver.
    receiver.hang();
    computers.run("a", "lockstep resume db");
    eventually("a message is ignored", || (receiver.ignored() > 0).then_some(()));
    computers.crash(sender);
    computers.prints(second, "lockstep events db", &format!("protected by {third}"));
    computers.prints(second, NOTIFY, "/***: no answer within 10 s");
    computers.prints(second, "lockstep cluster status", "notifications cannot be delivered");
    receiver.recover();
    let expected = [
        ("finding", "VM db: it is paused".to_owned()),
        ("resolved", "VM db: it is paused".to_owned()),
        ("failover", format!("VM db: it has failed over from {sender} to {second}")),
        ("finding", format!("{sender}: it does not answer")),
    ];
    expected.iter().for_each(|(event, text)| drop(receiver.item(event, text)));
    await_checks(2);
    expected.iter().for_each(|(event, text)| assert_eq!(receiver.items(event, text).len(), 1, "{text}"));

    // The last host reports by itself, and so does one that boots alone. Neither pings.
    computers.crash(second);
    receiver.item("finding", &format!("{third}: it reaches no majority"));
    computers.prints(third, "cd /var/lib/lockstep/cluster; cat notified.json; sync .", r#"{"reported""#);
    computers.crash(third);
    let pings = receiver.pings();
    computers.run(sender, "true");
    receiver.item("finding", &format!("{sender}: it reaches no majority"));
    assert_eq!(receiver.pings(), pings);
    computers.run(third, "true");
    receiver.item("resolved", &format!("{third}: it reaches no majority"));
    receiver.item("resolved", &format!("{sender}: it does not answer"));
    await_checks(1);
}
