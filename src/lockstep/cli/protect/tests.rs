//! Tests what the options of `lockstep protect` make of a record, and what a replica makes of that.

use std::io::Write;
use std::os::fd::AsRawFd;

use clap::{Args, Command, FromArgMatches};
use lockstep_spec::card::Link;
use lockstep_spec::launch::{Handover, Launch, Start};

use super::*;
use crate::cli::primary::PrimaryArgs;

const FULL: &str = "--root /v1 --memory 300 --user 7 --env A=1 --env B=2 --workdir /bin --strace=read --disk /d \
                    --volume /db --net ip=dhcp --log-quorum 2/3 --release-on quorum --primary a --backup b \
                    --avoid x --require rack=1 --restart -- sh -c true";

fn parse<T: Args + FromArgMatches>(words: Vec<String>) -> anyhow::Result<T> {
    Ok(T::from_arg_matches(&T::augment_args(Command::new("it")).try_get_matches_from(words)?)?)
}

fn protect(options: &str) -> Vec<String> {
    "protect vm --arbiter zk://h".split(' ').chain(options.split_whitespace()).map(String::from).collect()
}

/// The specification after these commands.
fn after(commands: &[&str]) -> anyhow::Result<VmSpec> {
    let mut spec = VmSpec::default();
    for command in commands {
        parse::<ProtectArgs>(protect(command))?.amending()?.apply(&mut spec)?;
    }
    Ok(spec)
}

#[test]
fn an_update_changes_exactly_what_it_names() {
    for (update, old, new) in [
        ("--root /v2", "/v1", "/v2"),
        ("--root /v1", "", ""),
        ("--env A=3", "A=1", "A=3"),
        ("--env C=3", "B=2", "B=2 --env C=3"),
        ("--env CARGO_PKG_NAME", "B=2", concat!("B=2 --env CARGO_PKG_NAME=", env!("CARGO_PKG_NAME"))),
        ("--env NOT_SET_HERE", "", ""),
        ("--user 8", "user 7", "user 8"),
        ("--volume /other", "/db", "/other"),
        ("--log-quorum 3/5", "2/3", "3/5"),
        ("--release-on both", "on quorum", "on both"),
        ("-- ls", "sh -c true", "ls"),
        ("--unset program", "-- sh -c true", ""),
        ("--unset env=A", "--env A=1", ""),
        ("--unset env --env C=3", "--env A=1 --env B=2", "--env C=3"),
        ("--unset user", "--user 7", ""),
        ("--unset workdir,strace", "--workdir /bin --strace=read", ""),
        ("--unset disk,volume", "--disk /d --volume /db", ""),
        ("--unset net", "--net ip=dhcp", ""),
        ("--log-quorum none", "--log-quorum 2/3 --release-on quorum", ""),
        ("--unset log-quorum", "--log-quorum 2/3 --release-on quorum", ""),
        ("--unset primary,backup,avoid,require", "--primary a --backup b --avoid x --require rack=1", ""),
    ] {
        assert_eq!(after(&[FULL, update]).unwrap(), after(&[&FULL.replace(old, new)]).unwrap(), "{update}");
    }
}

#[test]
fn named_volumes_change_one_by_one_and_are_the_disk() {
    let first = "--root /v1 -v a:/a -v b:/b";
    for (update, disk) in [
        ("-v a:/a", Some("chain://a,also=chain://b,format=volumes")),
        ("-v c:/c", Some("chain://a,also=chain://b,also=chain://c,format=volumes")),
        ("-v c:/b", Some("chain://a,also=chain://c,format=volumes")),
        ("--unset volume=/a", Some("chain://b,format=volumes")),
        ("--unset volume", None),
    ] {
        assert_eq!(after(&[first, update]).unwrap().disk.as_ref().map(|disk| disk.spelling()), disk, "{update}");
    }
    assert!(after(&[first, "--disk /d"]).is_err() && after(&["--root /v1 --disk /d", "-v a:/a"]).is_err());
}

#[test]
fn networks_stay_until_others_are_named() {
    let first = "--root /v1 --network a --network name=b,alias=x --network-alias y";
    let card = |update: &str| after(&[first, update]).unwrap().net.unwrap();
    assert!(card("--user 7").membership().unwrap().to_string().ends_with(",network=a+y,network=b+x+y"));
    assert_eq!(Vec::from_iter(card("--network c").membership().unwrap().networks.keys()), ["c"]);
    assert_eq!(card("--network bridge"), lockstep_spec::card::Card::user());
    assert!(after(&["--guest idle --network a"]).is_err());
}

#[test]
fn another_kind_of_guest_gets_nothing_of_the_old_one() {
    assert_eq!(after(&["--guest ticker -- 5", "--root /v1"]).unwrap(), after(&["--root /v1"]).unwrap());
    assert_eq!(after(&["--guest ticker -- 5", "--guest idle"]).unwrap(), after(&["--guest idle"]).unwrap());
    assert_eq!(after(&["--guest /a -- 5", "--guest /b"]).unwrap(), after(&["--guest /b -- 5"]).unwrap());
    let built_in = after(&["--root /v1 --user 7 -- sh", "--guest idle"]).unwrap();
    assert_eq!(built_in, after(&["--guest idle --memory 1024"]).unwrap());
}

#[test]
fn a_stock_kernel_gets_checkpoints_and_restarts_and_keeps_its_settings() {
    let first = "--kernel /k --initrd /i --cpus 2 -m 128 -- root=/dev/vda";
    let spec = after(&[first, "--kernel /../k2 --initrd /i", "--cpus 4"]).unwrap();
    let guest = spec.guest.clone().unwrap();
    assert_eq!(guest.options.words(), ["--kernel=/k2", "--initrd=/i", "--cpus=4"]);
    assert_eq!((spec.method.to_string(), spec.restart_name()), ("checkpoint=on-demand".into(), "on-failure".into()));
    assert_eq!((guest.arguments, spec.memory_mib), (vec!["root=/dev/vda".into()], 128));
    assert!(!after(&["--kernel /k --restart no", "--kernel /k2"]).unwrap().restart);
    assert_eq!(after(&[first, "--root /v1"]).unwrap().guest, after(&["--root /v1"]).unwrap().guest);
}

#[test]
fn what_would_have_no_effect_is_refused() {
    for (commands, named) in [
        (&["--root /v1 --cpus 2"][..], "--kernel"),
        (&["--kernel /k", "-e A=1"], "--env"),
        (&["--kernel /k --initrd /i", "--kernel /k2"], "give both"),
        (&["--kernel /k", "--initrd /i"], "give both"),
        (&["--kernel /k -v data:/data"], "--disk"),
        (&["--kernel /k --protect replay"], "--protect replay needs replay"),
        (&["--kernel /k", "--keep-last 60"], "--keep-last needs replay"),
        (&[FULL, "--kernel /k"], "--log-quorum"),
        (&["--guest idle", "--user 7"], "--root"),
        (&["--guest idle", "--release-on both"], "--log-quorum"),
        (&[FULL, "--unset disk"], "--unset volume"),
        (&[FULL, "--unset memory"], "env=NAME"),
    ] {
        let error = after(commands).unwrap_err().to_string();
        assert!(error.contains(named), "{commands:?}: {error}");
    }
}

#[test]
fn volumes_leave_with_their_program_and_take_their_disk_along() {
    for other in ["--guest idle", "--kernel /k"] {
        assert_eq!(after(&["--root /v1 -v a:/a", other]).unwrap().disk, None, "{other}");
    }
}

/// A request is applied again after its image was sent.
#[test]
fn variables_from_a_pipe_are_in_each_attempt() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"A=1\n").unwrap();
    drop(writer);
    let args: ProtectArgs = parse(protect(&format!("--root /v1 --env-file /dev/fd/{}", reader.as_raw_fd()))).unwrap();
    let amending = args.amending().unwrap();
    for mut spec in [VmSpec::default(), VmSpec::default()] {
        amending.apply(&mut spec).unwrap();
        assert_eq!(spec.guest.unwrap().options.words(), ["--env", "A=1"]);
    }
}

#[test]
fn the_words_for_another_release_mean_the_same_launch() {
    for command in [
        FULL,
        "redis:7 -v a:/a -v /x:/a/x:ro --tmpfs /t --network n -p 80:80 --client-addresses --health-cmd true --timeout 1s",
        "--root /v1 --net routed=10.50.0.5,mtu=1400 --cpu x86-64 --entrypoint= --stop-signal INT --hostname h",
        "--kernel /k --initrd /i --cpus 2 --net tap=t,dns=10.0.0.1 -- root=/dev/vda",
        "--guest kv --net user --protect checkpoint -- port=7",
        "--guest /guest.elf",
    ] {
        let spec = after(&[command]).unwrap();
        let needs_tap = |card: &lockstep_spec::card::Card| matches!(card.link(), Link::Bridge | Link::Routed(_));
        let tap = spec.net.as_ref().is_some_and(needs_tap).then_some("own");
        let handover = Handover { vm: "vm", spec: &spec, tap, start: Start::Boot { shared: Some(Cpu::HIGHEST) } };
        let own = "primary --name vm --arbiter zk://h".split(' ').map(String::from);
        let args: PrimaryArgs = parse(own.chain(handover.words().unwrap()).collect()).unwrap();
        let whole = Launch::read(&handover.launch().unwrap().to_bytes().unwrap()[..]).unwrap();
        assert_eq!(args.launch().unwrap(), whole, "{command}");
    }
}

/// The programs of other releases get each setting by that option.
#[test]
fn each_setting_of_a_program_is_an_option_of_its_name() {
    let primary = PrimaryArgs::augment_args(Command::new("primary"));
    for name in lockstep_spec::options::Options::independent_names() {
        assert!(primary.get_arguments().any(|option| option.get_long() == Some(name)), "--{name}");
    }
}
