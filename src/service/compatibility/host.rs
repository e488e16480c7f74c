//! Services that need their host itself: its devices, its kernel or its containers.

use std::path::Path;

use lockstep_compose::Service;
use lockstep_compose::needs::{Needs, advice_for_device};

use super::finding::{Advice, Finding, Kind};
use super::programs::{Program, Role};

const TUN: &str = "/dev/net/tun";
/// The ports of OpenVPN, WireGuard, IPsec and ZeroTier, all with UDP.
const VPN_PORTS: [u16; 5] = [1194, 51820, 500, 4500, 9993];
/// A guest has its own, or does not miss them.
const HARMLESS_DEVICES: [&str; 4] = ["/dev/shm", "/dev/random", "/dev/urandom", "/dev/null"];

fn is_below(path: &Path, roots: &[&str]) -> bool {
    roots.iter().any(|root| path.starts_with(root))
}

/// Whether a path shows the state of the host, of which a copy is useless.
fn shows_host(path: &Path) -> bool {
    let whole = ["/", "/etc", "/run", "/var", "/var/run", "/var/lib/docker", "/var/lib/docker/volumes"];
    let parts =
        ["/proc", "/sys", "/run/systemd", "/run/containerd", "/var/lib/containerd", "/var/lib/docker/containers"];
    whole.iter().any(|it| path == Path::new(it)) || is_below(path, &parts)
}

fn is_bus(path: &Path) -> bool {
    is_below(path, &["/run/dbus", "/var/run/dbus", "/run/udev"])
}

/// Whether this module judges a mount of the path.
pub(super) fn is_system_path(path: &Path) -> bool {
    shows_host(path) || is_bus(path) || is_below(path, &["/dev", "/lib/modules", "/usr/lib/modules"])
}

/// `directory`: the project's.
pub(super) fn findings(service: &Service, needs: &Needs, directory: &Path) -> Vec<Finding> {
    let program = Program::of(service);
    let paths = needs.binds.iter().map(|bind| bind.path.as_path());
    let paths = Vec::from_iter(paths.filter(|path| !path.starts_with(directory) || directory == Path::new("/")));
    let mounted = paths.iter().filter(|path| path.starts_with("/dev")).filter_map(|path| path.to_str());
    let mut devices = Vec::from_iter(needs.devices.iter().map(String::as_str).chain(mounted));
    devices.retain(|device| !is_below(Path::new(device), &HARMLESS_DEVICES));
    let has_tun = devices.extract_if(.., |device| Path::new(device).starts_with("/dev/net")).count() > 0;

    let mut findings = Vec::from_iter(vpn(service, needs, &program, has_tun));
    findings.extend(hardware(needs, &devices));
    findings.extend(host_tool(needs, &program, &paths));
    findings.extend(socket(service, &program));
    if findings.is_empty() {
        findings.extend(privileges(needs));
    }
    if let Some(path) = paths.iter().find(|path| is_bus(path)) {
        let reason =
            format!("a copy of {} does not lead to the host, so Bluetooth and hotplug will fail", path.display());
        findings.push(Finding::caveat(Kind::Device, reason, Advice::leave("If it needs those,")));
    }
    findings
}

fn vpn(service: &Service, needs: &Needs, program: &Program, has_tun: bool) -> Option<Finding> {
    let finding = Finding::obstacle(Kind::Vpn, "it is a VPN, and a VM has no TUN device, WireGuard or firewall");
    if has_tun {
        return Some(Finding {
            reason: format!("it needs {TUN}, as a VPN does, and a VM has no TUN device"),
            ..finding
        });
    }
    let may_route = needs.is_privileged || needs.capabilities.contains("NET_ADMIN");
    let variable = |name: &str| service.environment.get(name).map(|value| value.to_lowercase());
    let is_off = |name| variable(name).is_some_and(|value| ["false", "no", "0"].contains(&value.as_str()));
    let has_signs = service.ports.iter().any(|port| port.is_udp && VPN_PORTS.contains(&port.target))
        || needs.sysctls.contains("net.ipv4.conf.all.src_valid_mark")
        || service.environment.keys().any(|name| name.contains("VPN") || name.contains("WIREGUARD"));
    // Tailscale's image needs no device by default.
    let is_vpn = (may_route && (has_signs || program.is(Role::Vpn))) || is_off("TS_USERSPACE");
    (is_vpn && !is_off("VPN_ENABLED")).then(|| finding.guessed())
}

fn hardware(needs: &Needs, devices: &[&str]) -> Vec<Finding> {
    let is_gpu =
        |device: &&str| ["/dev/dri", "/dev/nvidia", "/dev/kfd", "nvidia.com/"].iter().any(|it| device.starts_with(it));
    let (gpus, others): (Vec<&str>, Vec<&str>) = devices.iter().copied().partition(is_gpu);
    let mut findings = Vec::new();
    if needs.has_gpu || !gpus.is_empty() {
        findings.push(Finding::obstacle(Kind::Gpu, "it needs a GPU, and a VM has none"));
    }
    if !others.is_empty() {
        let mut finding = Finding::obstacle(Kind::Device, format!("it needs the host's {}", others.join(", ")));
        if let Some(other_way) = others.iter().find_map(|device| advice_for_device(device)) {
            finding.advice.text.insert_str(0, &format!("{other_way}. "));
        }
        findings.push(finding);
    }
    findings
}

fn host_tool(needs: &Needs, program: &Program, paths: &[&Path]) -> Option<Finding> {
    let obstacle = |what: &str| Finding::obstacle(Kind::HostTool, format!("it {what}, and would see only its VM"));
    let guess = |what: &str| Some(Finding::obstacle(Kind::HostTool, format!("it {what}")).guessed());
    if let Some(path) = paths.iter().find(|path| shows_host(path)) {
        Some(obstacle(&format!("looks at the host's {}", path.display())))
    } else if needs.sees_host_processes {
        Some(obstacle("looks at the host's processes"))
    } else if program.is(Role::HostTool) {
        Some(obstacle("watches or manages its host").guessed())
    } else if program.is(Role::Engine) {
        guess("runs containers or VMs, and a VM has no namespaces and no KVM")
    } else if program.is(Role::Sniffer) {
        guess("needs packet sockets, and a VM has none")
    } else {
        None
    }
}

fn socket(service: &Service, program: &Program) -> Option<Finding> {
    const LIMITS: &str = "its `docker.sock` is read-only, and lists only lockstep's services and linked networks";
    let has_socket = !service.docker_sockets.is_empty();
    let has_proxy = service.environment.contains_key("DOCKER_HOST");
    if has_socket && program.is(Role::VariableReader) {
        let reason = "it finds services by their variables, and its `docker.sock` shows none";
        Some(Finding::obstacle(Kind::Variables, reason).guessed())
    } else if (has_socket || has_proxy) && program.is(Role::ContainerManager) {
        Some(Finding::obstacle(Kind::HostTool, format!("it manages or watches containers, but {LIMITS}")).guessed())
    } else if has_socket && program.is(Role::LabelReader) {
        let reason = "its `docker.sock` lists Docker's containers only in linked networks, so it will miss all others";
        let advice = Advice::say("If it has to find any, link their networks with `lockstep network link`");
        Some(Finding::caveat(Kind::DockerSocket, reason, advice))
    } else {
        let reason = format!("{LIMITS}, so it will fail to start, stop or enter containers");
        has_socket.then(|| Finding::caveat(Kind::DockerSocket, reason, Advice::leave("If it has to do that,")))
    }
}

fn privileges(needs: &Needs) -> Option<Finding> {
    let lacks = [
        ("NET_ADMIN", "TUN device for a VPN, firewall or packet sockets"),
        ("SYS_ADMIN", "mounts or namespaces"),
        ("SYS_MODULE", "kernel modules"),
        ("SYS_RAWIO", "devices of the host"),
        ("SYS_TIME", "clock that can be set"),
    ];
    let (key, lack) = match needs.is_privileged {
        true => ("privileged", "devices of the host, mounts or firewall"),
        false => lacks.into_iter().find(|(name, _)| needs.capabilities.contains(*name))?,
    };
    let reason = format!("what it does with `{key}` may fail, because a VM has no {lack}");
    let advice = Advice::leave("Try it with `lockstep compose --local up`. If it fails,");
    Some(Finding::caveat(Kind::Privileges, reason, advice).guessed())
}
