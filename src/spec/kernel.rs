//! A guest with a stock kernel: reads its files, and makes its command line.
//!
//! For a cluster, the files go into a root image, at the paths that they have on the operator's computer. So hosts get
//! them from each other like any image.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::files;
use lockstep_hypervisor::net::spec::{Backend, NetSpec};
use lockstep_image::cache;
use lockstep_image::tree::{Kind, Node, Tree};
use lockstep_machine::stock::{Kernel, MAX_FILE_BYTES, panic};

use super::options::Options;
use super::program::Program;

/// The error for an option that a stock kernel cannot have.
pub fn needs_replay(option: &str) -> anyhow::Error {
    anyhow::anyhow!("{option} needs replay, and a stock kernel (--kernel) cannot be replayed")
}

/// The argument by which Linux and the usual initrds set a fixed address (`Documentation/admin-guide/nfs/nfsroot.rst`).
/// With `--net user`, the guest asks by DHCP instead.
pub fn address_argument(net: &NetSpec, name_servers: &[IpAddr]) -> anyhow::Result<Option<String>> {
    let fixed = net.ip.as_deref().and_then(|ip| ip.split_once('/')).filter(|_| net.backend != Backend::User);
    let Some((address, prefix)) = fixed else {
        ensure!(name_servers.is_empty(), "--net dns=: a stock kernel takes name servers only with a fixed ip=");
        let has_gateway = net.gateway.is_some() && net.backend != Backend::User;
        ensure!(!has_gateway, "--net gw=: a stock kernel takes a gateway only with a fixed ip=");
        return Ok(net.ip.as_ref().filter(|ip| *ip == "dhcp").map(|_| "ip=dhcp".into()));
    };
    ensure!(
        name_servers.len() <= 2 && name_servers.iter().all(IpAddr::is_ipv4),
        "--net dns=: a stock kernel takes at most two name servers, with IPv4 addresses"
    );
    let mask = Ipv4Addr::from(!u32::MAX.checked_shr(prefix.parse()?).unwrap_or(0));
    let name_servers: String = name_servers.iter().map(|server| format!(":{server}")).collect();
    Ok(Some(format!("ip={address}::{}:{mask}:::off{name_servers}", net.gateway.as_deref().unwrap_or_default())))
}

/// The user's words, after the `defaults` whose names they do not have, and after those that report a panic.
fn command_line<'a>(defaults: impl Iterator<Item = &'a str>, words: &'a [String]) -> String {
    let given = words.iter().flat_map(|word| word.split_whitespace()).take_while(|word| *word != "--");
    let is_missing = |default: &&str| !given.clone().any(|word| word.split('=').next() == default.split('=').next());
    let defaults =
        defaults.filter(is_missing).chain(panic::arguments(given.clone()).map(|arguments| -> &'a str { arguments }));
    defaults.chain(words.iter().map(String::as_str)).collect::<Vec<_>>().join(" ")
}

fn read(root: Option<&Tree>, path: &str) -> anyhow::Result<Vec<u8>> {
    let Some(root) = root else { return files::read(Path::new(path), MAX_FILE_BYTES) };
    match root.resolve(Path::new(path)).map(|id| &root.node(id).kind) {
        Some(Kind::File(data)) => Ok(data.read(MAX_FILE_BYTES)?),
        _ => bail!("the root image has no file {path}"),
    }
}

impl super::VmSpec {
    /// The memory that a replica counts for on its host, if the guest has `memory_mib`. A stock kernel is not slowed
    /// down, so one checkpoint can be as large as its memory, and both hosts hold it beside that.
    pub fn counted_mib(&self, memory_mib: u64) -> u64 {
        let has_checkpoints = self.standbys > 0 && self.guest.as_ref().is_some_and(super::Guest::is_stock);
        memory_mib.saturating_mul(1 + u64::from(has_checkpoints))
    }
}

impl Options {
    /// Refuses the settings of one kind of guest for the other kind.
    pub(crate) fn check_kind(&self) -> anyhow::Result<()> {
        let mut others = self.clone();
        let program = &mut others.program;
        let (kernel, initrd, cpus) = (program.kernel.take(), program.initrd.take(), program.cpus.take());
        if kernel.is_none() {
            ensure!(initrd.is_none(), "--initrd is for a stock kernel (--kernel)");
            ensure!(cpus.is_none(), "--cpus is for a stock kernel (--kernel): any other guest has one processor");
            return Ok(());
        }
        match others.first_option() {
            None => Ok(()),
            Some("volume") => bail!("--volume is for a program on lockstep's own kernel: give --kernel a --disk"),
            Some(option) => bail!("--{option} is for a program on lockstep's own kernel, and not for --kernel"),
        }
    }
}

impl Program {
    /// Reads its stock kernel from a root image, or from this host. `words`: the user's command line. `address`: see
    /// [`address_argument`].
    pub fn read_kernel(&self, root: Option<&Path>, words: &[String], address: Option<&str>) -> anyhow::Result<Kernel> {
        let root = root.map(lockstep_machine::image::open).transpose()?.map(|(_, files)| files);
        let mut kernel = Kernel::new(read(root.as_ref(), self.kernel_path()?).context("no kernel (--kernel)")?);
        if let Some(path) = &self.initrd {
            kernel.initrd = read(root.as_ref(), path).context("no initrd (--initrd)")?;
            ensure!(!kernel.initrd.is_empty(), "{path} is empty (--initrd)");
        }
        kernel.command_line = command_line(["console=ttyS0"].into_iter().chain(address), words);
        kernel.cpus = self.cpus.unwrap_or(1);
        Ok(kernel)
    }

    /// The image of the boot of `kernel`, which [`read_kernel`](Self::read_kernel) has returned.
    pub fn kernel_image(&self, kernel: &Kernel, memory_mib: u64) -> anyhow::Result<Vec<u8>> {
        let path = self.kernel_path()?;
        kernel.to_boot_image(memory_mib.saturating_mul(1 << 20)).with_context(|| format!("cannot boot {path}"))
    }

    /// Makes the root image with this host's kernel and initrd, if they can boot.
    pub fn pack_kernel(&self, words: &[String], memory_mib: u64) -> anyhow::Result<PathBuf> {
        let kernel = self.read_kernel(None, words, None)?;
        self.kernel_image(&kernel, memory_mib)?;
        let mut files = Tree::default();
        for (path, bytes) in [(&self.kernel, kernel.image), (&self.initrd, kernel.initrd)] {
            if let Some(path) = path {
                files.insert(Path::new(path), Node::file(bytes));
            }
        }
        Ok(cache::image(&files)?.0)
    }

    fn kernel_path(&self) -> anyhow::Result<&str> {
        self.kernel.as_deref().context("the guest has no stock kernel")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_s_arguments_replace_the_defaults() {
        for (words, line) in [
            (&["root=/dev/vda"][..], r#"console=ttyS0 ip=dhcp "panic=-1" reboot=panic_warm,acpi root=/dev/vda"#),
            (&["quiet console=hvc0 panic=5", "ip=off"], "quiet console=hvc0 panic=5 ip=off"),
            (&["ip=off panic=0", "--", "console=1"], "console=ttyS0 ip=off panic=0 -- console=1"),
        ] {
            let words: Vec<String> = words.iter().map(|word| (*word).into()).collect();
            assert_eq!(command_line(["console=ttyS0", "ip=dhcp"].into_iter(), &words), line);
        }
    }

    #[test]
    fn a_fixed_address_is_passed_on_or_refused() {
        let argument = |net: &str| {
            let name_servers = lockstep_hypervisor::net::spec::name_servers(net).unwrap();
            address_argument(&net.parse().unwrap(), &name_servers).map(Option::unwrap_or_default).ok()
        };
        for (net, expected) in [
            ("user", Some("")),
            ("tap=t", Some("")),
            ("tap=t,ip=dhcp", Some("ip=dhcp")),
            ("tap=t,ip=10.9.0.2/32", Some("ip=10.9.0.2:::255.255.255.255:::off")),
            (
                "tap=t,ip=10.9.0.2/20,gw=10.9.0.1,dns=10.9.0.3",
                Some("ip=10.9.0.2::10.9.0.1:255.255.240.0:::off:10.9.0.3"),
            ),
            ("tap=t,gw=10.9.0.1", None),
            ("user,dns=10.9.0.3", None),
        ] {
            assert_eq!(argument(net).as_deref(), expected, "{net}");
        }
    }
}
