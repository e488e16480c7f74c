//! Turns a [`Launch`] into what a machine boots on this host.
#![allow(clippy::disallowed_methods, reason = "a boot has the host's time")]

use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::net::spec::{Backend, NetSpec};
use lockstep_hypervisor::net::user;
use lockstep_machine::log::frame::FrameKind;
use lockstep_machine::machine::boot::{MAX_COMMAND_LINE, load};
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::snapshot::{Boot, CpuidLeaf};
use lockstep_machine::machine::{Revision, cpuid, memory, vcpu};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_machine::stock;
use lockstep_spec::boot as program;
use lockstep_spec::boot::{LinuxBoot, Unkept};
use lockstep_spec::card::Card;
use lockstep_spec::kernel::address_argument;
use lockstep_spec::launch::{GuestKind, Launch, Processor, Root};

/// The boot of the VM `name`, whose launch has been [checked](Launch::check). `disk`: its disk, opened.
pub fn boot(name: &str, launch: &Launch, disk: Option<&DiskPort>, unkept: Unkept) -> anyhow::Result<Boot> {
    let mut net = launch.net()?;
    let lan = net.as_mut().map(|card| launch.claim_address(name, card)).transpose()?.unwrap_or_default();
    let name_servers = launch.card.as_ref().map_or(&[][..], Card::name_servers);
    let arguments = || launch.arguments.join(" ") + &addresses(net.as_ref(), name_servers);
    let (what, image, command_line, root) = match &launch.guest {
        GuestKind::Application(name) => {
            lockstep_guests::check_not_removed(name, &launch.arguments)?;
            match lockstep_guests::find(name) {
                Some(app) => {
                    app.check(&launch.arguments)?;
                    (
                        name.clone(),
                        lockstep_guests::IMAGE.to_vec(),
                        format!("{name} {}", arguments()).trim_end().into(),
                        None,
                    )
                }
                None => (name.clone(), read_image(Path::new(name))?, arguments(), None),
            }
        }
        GuestKind::Elf(path) => (path.display().to_string(), read_image(path)?, arguments(), None),
        GuestKind::Linux { root, kernel } => {
            let linux = linux_program(launch, root, disk, unkept)?;
            let command_line = linux_command_line(launch, &linux, kernel.is_none(), net.as_ref(), name_servers, &lan);
            anyhow::ensure!(
                lockstep_guests::has_linux(),
                "this is the build of scripts/demo, which runs no Linux programs: cargo build --release"
            );
            let image = kernel.as_deref().map_or_else(|| Ok(lockstep_guests::LINUX.to_vec()), read_image)?;
            let what = kernel.as_ref().map_or("the Linux program".into(), |path| path.display().to_string());
            (what, image, command_line, Some(linux.root))
        }
        GuestKind::Stock { root } => {
            let address = net.as_ref().map(|net| address_argument(net, name_servers)).transpose()?.flatten();
            let kernel = launch.options.program.read_kernel(root.as_deref(), &launch.arguments, address.as_deref())?;
            let image = launch.options.program.kernel_image(&kernel, launch.memory_mib)?;
            stock::check_host()?;
            ("the stock kernel".into(), image, addresses(net.as_ref(), &[]), None)
        }
        GuestKind::Booted { .. } => bail!("`{name}` has no guest to boot"),
    };
    let length = command_line.len();
    ensure!(length <= MAX_COMMAND_LINE, "the guest's arguments are {length} bytes long (at most {MAX_COMMAND_LINE})");
    let boot = Boot {
        name: name.into(),
        memory_bytes: launch.memory_mib.saturating_mul(1 << 20),
        command_line,
        boot_time_ns: wall_clock_ns(),
        net: net.map(|net| net.card(name)),
        disk: disk.map(DiskPort::config),
        root,
        cpuid: processor(launch, Revision::CURRENT)?,
        image,
    };
    // Loading is tried here, where the message can name the image. A stock kernel's has been tried already.
    if !launch.guest.is_stock() {
        load(&boot, &memory::map(boot.memory_bytes)?).with_context(|| format!("cannot boot {what}"))?;
    }
    Ok(boot)
}

/// The settings of the kernel's command line for a card.
fn addresses(net: Option<&NetSpec>, name_servers: &[IpAddr]) -> String {
    let name_servers = name_servers.iter().map(|server| format!(" dns={server}"));
    net.map(NetSpec::arguments).into_iter().chain(name_servers).collect()
}

fn linux_program(launch: &Launch, root: &Root, disk: Option<&DiskPort>, unkept: Unkept) -> anyhow::Result<LinuxBoot> {
    let root = match root {
        Root::File(path) => program::Root::Image(path),
        Root::ThisHost(more) => program::Root::ThisHost(more),
        Root::Container(name) => bail!("only an agent knows where the root image of {name} is"),
    };
    let mut linux = launch.options.boot(root, &launch.arguments, disk.map_or(&[], |disk| disk.parts()), unkept)?;
    if let Some(slot) = disk.and_then(DiskPort::layers_slot) {
        linux.command_line.insert_str(0, &format!("layers={slot} "));
    }
    Ok(linux)
}

/// Adds what depends on the machine to the command line of a program's kernel.
fn linux_command_line(
    launch: &Launch,
    linux: &LinuxBoot,
    is_own_kernel: bool,
    net: Option<&NetSpec>,
    name_servers: &[IpAddr],
    lan: &str,
) -> String {
    let mut addresses = addresses(net, name_servers);
    if name_servers.is_empty() && net.is_some_and(|net| net.backend == Backend::User) {
        addresses.extend(user::NAME_SERVERS.map(|server| format!(" dns={server}")));
    }
    if net.is_some_and(NetSpec::is_member) {
        addresses += &user::search_domains();
    }
    // Other kernels, and the previous machine, may have no streams, and take Ctrl-D as the end of the input.
    let has_streams = is_own_kernel && launch.processor != Processor::Previous;
    let eof = if has_streams && !std::io::stdin().is_terminal() { " eof=1" } else { "" };
    if !has_streams && linux.command_line.split(' ').any(|word| word.starts_with("health_times=")) {
        note!("warning: another kernel or the previous machine does not report the health check");
    }
    let exec = if has_streams { " exec=1" } else { "" };
    format!("hz=100{addresses}{lan}{eof}{exec} {}", linux.command_line)
}

/// The CPUID of a launch on this host, with this `revision` unless it needs another.
pub(crate) fn processor(launch: &Launch, revision: Revision) -> anyhow::Result<Vec<CpuidLeaf>> {
    let host = vcpu::host_cpuid()?;
    let offered = cpuid::offered(&host);
    let cpu = match launch.processor {
        Processor::Previous => return Ok(cpuid::template_for(&host, Cpu::BASELINE, Revision::V4)),
        Processor::Offered => offered,
        Processor::Given(cpu) => cpu,
    };
    ensure!(offered.covers(cpu), "--cpu {cpu}: this host has only {offered}");
    Ok(match launch.guest.is_stock() {
        true => stock::template(&host, cpu),
        false => cpuid::template_for(&host, cpu, revision),
    })
}

/// Reads the ELF image of `--guest`.
fn read_image(path: &Path) -> anyhow::Result<Vec<u8>> {
    let name = path.to_string_lossy();
    if !path.exists() && !name.contains(['/', '.']) {
        let names: Vec<_> = lockstep_guests::APPS.iter().map(|app| app.name).collect();
        bail!("there is no guest application `{name}`: use one of {}, or the path of an ELF image", names.join(", "));
    }
    // It must fit into the first frame of a log.
    let most = FrameKind::Boot.max_payload() as u64 - (64 << 10);
    lockstep_hypervisor::files::read(path, most).context("no guest image (--guest)")
}
