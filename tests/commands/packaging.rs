//! Tests that the other files in a package match the program: systemd units, their configuration files, the manual and
//! shell completions.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::Command;

use lockstep::cli;
use support::lockstep_path;

use crate::documentation::pages_named_in;

const UNITS: [&str; 4] = ["arbiter", "arbiter-data", "agent", "cluster"];

#[test]
fn an_installation_is_whole() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut install = Command::new("packaging/install");
    let output = install.env("DESTDIR", directory.path()).env("PROGRAM", lockstep_path()).output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    let read = |file: &str| {
        let path = directory.path().join(file);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    assert!(read("usr/share/man/man1/lockstep-record.1").contains("overwrite"));
    for completions in ["bash-completion/completions/lockstep", "zsh/site-functions/_lockstep"] {
        assert!(read(&format!("usr/share/{completions}")).contains("digest-interval"));
    }
    // Messages and configuration files name pages of the manual.
    for (_, page) in pages_named_in(&["src", "packaging"]) {
        assert!(read(&format!("usr/share/doc/lockstep/{page}")).starts_with("# "), "{page}");
    }
    assert!(read("usr/lib/sysusers.d/lockstep.conf").starts_with("u lockstep-arbiter "));
    assert!(read("usr/share/lockstep/alerts.yml").contains("alert: LockstepDiskWillFill"));
    for unit in UNITS {
        let text = read(&format!("usr/lib/systemd/system/lockstep-{unit}.service"));
        let mut commands = text.lines().filter_map(|line| line.strip_prefix("ExecStart="));
        let line = commands.next_back().expect("a command");
        let root = directory.path().to_str().expect("UTF-8");
        // systemd copies the files that only root can read to the directory `%d`.
        let line = line.replace("%d/", "/etc/lockstep/");
        let words: Vec<String> = line.split(' ').map(|word| word.replace("/etc/", &format!("{root}/etc/"))).collect();
        assert!(directory.path().join(words[0].trim_start_matches('/')).exists(), "{line}");
        assert!(cli::parse(words.iter().map(Into::into)).is_ok(), "{line}");
    }
}

#[test]
fn the_debian_package_works_outside_the_checkout() {
    let directory = tempfile::tempdir().expect("a directory");
    let (root, home) = (directory.path().join("root"), directory.path().join("home"));
    [&root, &home].into_iter().for_each(|path| fs::create_dir(path).expect("a directory"));
    let succeed = |command: &mut Command| {
        let output = command.current_dir(&home).output().expect("it runs");
        assert!(output.status.success(), "{command:?}: {output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    let mut build = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/debian"));
    let package =
        succeed(build.arg(directory.path()).env("PROGRAM", lockstep_path()).env("DPKG_DEB_COMPRESSOR_TYPE", "none"));
    let install = || {
        let mut dpkg = Command::new("dpkg");
        dpkg.arg("--root").arg(&root).args(["--log=/dev/null", "--force-depends", "--force-script-chrootless"]);
        succeed(dpkg.args(["--install", package.trim_end()]))
    };
    install();
    let settings = root.join("etc/lockstep/agent.toml");
    fs::write(&settings, "# mine\n").expect("a file");
    install();
    assert_eq!(fs::read_to_string(&settings).expect("the settings"), "# mine\n");

    let installed = |words: &[&str]| {
        succeed(Command::new(root.join("usr/bin/lockstep")).args(words).env_clear().env("HOME", &home))
    };
    assert!(installed(&["demo", "--count", "10", "--pace", "20ms"]).contains("every number once"));
    assert_eq!(installed(&["run", "--", "/bin/busybox", "echo", "hello"]), "hello\n");
    let licences = fs::read_to_string(root.join("usr/share/doc/lockstep/LICENSE-THIRD-PARTY")).expect("the licences");
    for text in ["======== ring v", "======== iced-x86 v", "Tokio Contributors"] {
        assert!(licences.contains(text), "{text}");
    }
}

#[test]
fn a_licence_that_is_not_accepted_is_named() {
    let output = Command::new("packaging/licenses").env("ACCEPTED", "Apache-2.0").output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stderr);
    // `Apache-2.0 AND ISC`, `MIT`, and `MIT OR Apache-2.0`.
    assert_eq!(
        ["ring", "tokio", "serde"].map(|name| said.contains(&format!(" of {name} v"))),
        [true, true, false],
        "{said}"
    );
    assert!(!output.status.success());
}

/// At each start, systemd gives a unit's `StateDirectory` to the unit's user, with everything in it.
#[test]
fn no_unit_takes_the_directory_of_another_one() {
    for unit in UNITS {
        let text = fs::read_to_string(format!("packaging/systemd/lockstep-{unit}.service")).expect("the unit");
        let has = |setting: &str| text.lines().any(|line| line.starts_with(setting));
        assert!(!(has("StateDirectory=") && (has("User=") || has("DynamicUser="))), "{unit}");
    }
}

#[test]
fn an_arbiter_s_user_gets_its_directory_and_nothing_else() {
    let directory = tempfile::tempdir().expect("a directory");
    let (data, other) = (directory.path().join("arbiter-1"), directory.path().join("of-the-agent"));
    let prepare = |user: &str| {
        let mut arbiter = Command::new(lockstep_path());
        arbiter.args(["arbiter", "--id", "1", "--peers", "1=127.0.0.1:7710", "--prepare-for", user, "--data"]);
        arbiter.arg(&data).output().expect("it runs")
    };
    assert!(String::from_utf8_lossy(&prepare("no-such-user").stderr).contains("there is no such user"));
    assert!(prepare("root").status.success() && data.is_dir());
    fs::write(data.join("log.redb"), "decided").expect("a file");
    fs::write(&other, "").expect("a file");
    symlink(&other, data.join("soft")).and_then(|()| fs::hard_link(&other, data.join("hard"))).expect("links");
    assert!(prepare("nobody").status.success());
    let is_roots = |path: &Path| path.metadata().expect("it exists").uid() == 0;
    assert!(!is_roots(&data) && !is_roots(&data.join("log.redb")));
    assert!(is_roots(directory.path()) && is_roots(&other));
    assert_eq!(fs::read_to_string(data.join("log.redb")).expect("the log"), "decided");
}

#[test]
fn a_file_of_options_counts_less_than_the_command_line() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("options.toml");
    let run = |text: &str, arguments: &[&str]| {
        fs::write(&file, text).expect("a file");
        let output =
            Command::new(lockstep_path()).arg("--config").arg(&file).args(arguments).output().expect("it runs");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    // An invalid value is used, so that the error shows which setting had priority.
    assert!(run("memory = 'seven'\ndetached = true", &["run"]).contains("'seven'"));
    assert!(run("memory = 'seven'\ndetached = true", &["run", "--memory", "five"]).contains("'five'"));
    assert!(run("memory = -7", &["run"]).contains("'-7'"));
    // Options after `--` are for the guest.
    assert!(run("memory = 8", &["run", "--", "--memory=9"]).contains("the guest `shell` has no argument `--memory`"));
    assert!(run("memori = 7", &["run"]).contains("options.toml: `lockstep run` has no option --memori"));
    assert!(run("memory = true", &["run"]).contains("`memory` needs a value"));
    assert!(run("detached = 1", &["run"]).contains("`detached` is true or false"));
    assert!(run("memory", &["run"]).contains("it is no TOML"));
}
