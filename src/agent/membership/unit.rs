//! The systemd unit of a host's daemon.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::shutdown::has_systemd;
use lockstep_cluster::local_system::supervisor::installed_program;
use lockstep_transport::roster::write_durably;

pub(crate) const NAME: &str = "lockstep-cluster.service";
const TEXT: &str = include_str!("../../../packaging/systemd/lockstep-cluster.service");
/// The program that the packaged unit starts.
const PACKAGED_PROGRAM: &str = "/usr/bin/lockstep";
/// What a package installs for other programs of the system, each with the directory that shows such a program.
const COMPANIONS: [(&str, &str, &str); 3] = [
    ("/etc/systemd", "network/00-lockstep.network", include_str!("../../../packaging/systemd/00-lockstep.network")),
    ("/etc/systemd", "network/70-lockstep.link", include_str!("../../../packaging/systemd/70-lockstep.link")),
    ("/etc/needrestart", "conf.d/lockstep-local.conf", include_str!("../../../packaging/needrestart.conf")),
];
/// The variables that the unit takes over from the command that enables it.
const INHERITED: [&str; 4] = ["LOCKSTEP_BACKEND", "LOCKSTEP_LOG", "LOCKSTEP_NO_SECCOMP", "LOCKSTEP_NO_TRIAL"];

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("systemctl").args(arguments).status().context("cannot run systemctl")?;
    ensure!(status.success(), "`systemctl {}` has failed", arguments.join(" "));
    Ok(())
}

/// One word of a unit file.
fn quoted(text: impl std::fmt::Debug) -> String {
    format!("{text:?}").replace('%', "%%")
}

fn write(path: &str, text: &str) -> anyhow::Result<()> {
    let made = Path::new(path).parent().map_or(Ok(()), std::fs::create_dir_all);
    made.and_then(|()| write_durably(path.as_ref(), text.as_bytes(), 0o644))
        .with_context(|| format!("cannot write {path}"))
}

/// The paths and texts of the [`COMPANIONS`] that this system needs.
fn companions() -> impl Iterator<Item = (String, &'static str)> {
    let needed = COMPANIONS.into_iter().filter(|(directory, ..)| Path::new(directory).is_dir());
    needed.map(|(directory, file, text)| (format!("{directory}/{file}"), text))
}

/// Whether SELinux's usual policy lets no unit run this program.
fn is_private(program: &Path) -> bool {
    ["/home", "/root", "/tmp", "/var/home", "/var/roothome", "/var/tmp"].iter().any(|above| program.starts_with(above))
}

/// Fails if the unit could not start this program.
pub fn check() -> anyhow::Result<()> {
    let program = installed_program().canonicalize().unwrap_or_default();
    let is_enforced = std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"));
    ensure!(
        !(has_systemd() && is_enforced && is_private(&program)),
        "SELinux lets no unit run {0}: install the package, or run `install {0} /usr/local/bin` and use that copy",
        program.display()
    );
    Ok(())
}

/// Has systemd run the daemon, now and after each boot. A program that no package has installed brings its own unit.
pub(crate) fn enable() -> anyhow::Result<()> {
    check()?;
    let program = installed_program();
    let is_packaged = program.canonicalize().is_ok_and(|program| program == Path::new(PACKAGED_PROGRAM))
        && Path::new("/usr/lib/systemd/system").join(NAME).exists();
    if !is_packaged {
        let text = TEXT.replace(PACKAGED_PROGRAM, &quoted(program).replace('$', "$$"));
        write(&format!("/etc/systemd/system/{NAME}"), &text)?;
        companions().try_for_each(|(path, text)| write(&path, text))?;
    }
    for (name, value) in INHERITED.into_iter().filter_map(|name| Some((name, std::env::var(name).ok()?))) {
        let path = format!("/etc/systemd/system/{NAME}.d/{name}.conf");
        write(&path, &format!("[Service]\nEnvironment={}\n", quoted(format!("{name}={value}"))))?;
        note!("the unit keeps {name}={value}, in {path}");
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", NAME])
}

/// Adds what an earlier release has not written with its unit, which no package replaces: companions, and the settings
/// for a shutdown.
pub(crate) fn complete() -> anyhow::Result<()> {
    let (unit, timeout) = (format!("/etc/systemd/system/{NAME}"), "TimeoutStopSec=");
    if has_systemd() && Path::new(&unit).exists() {
        companions().filter(|(path, _)| !Path::new(path).exists()).try_for_each(|(path, text)| write(&path, text))?;
    }
    let path = format!("{unit}.d/00-shutdown.conf");
    let is_old = std::fs::read_to_string(unit).is_ok_and(|text| !text.contains(timeout));
    if !has_systemd() || !is_old || Path::new(&path).exists() {
        return Ok(());
    }
    let is_needed = |line: &&str| ["[Unit]", "After=", "[Service]", timeout].iter().any(|it| line.starts_with(it));
    write(&path, &String::from_iter(TEXT.split_inclusive('\n').filter(is_needed)))?;
    systemctl(&["daemon-reload"])
}

/// Keeps systemd from running it at the next boot.
pub(crate) fn disable() {
    if has_systemd() {
        // There is no unit if the daemon was only ever started by hand.
        let _ = systemctl(&["disable", NAME]);
    }
}
