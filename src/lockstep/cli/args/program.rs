//! The options of a Linux program or a stock kernel, with those of its VM and pair. They fill [`Options`].

use std::collections::BTreeSet;
use std::path::PathBuf;

use lockstep_hypervisor::host::pair_settings::PairSettings;
use lockstep_hypervisor::units;
use lockstep_machine::machine::system_calls::CallNames;
use lockstep_machine::stock::MAX_CPUS;
use lockstep_spec::boot::{check_host_name, signal_number};
use lockstep_spec::mounts::{Directory, FileAccess, WrittenMount};
use lockstep_spec::options::Options;
use lockstep_spec::program::{ServiceId, Sysctl, Ulimit, Variable};
use lockstep_spec::vm::VmSettings;

use super::env_file;
use super::health::HealthArgs;
use super::pull::IMAGE;
use super::settings::SettingArgs;

/// The Linux program in the guest, and its files.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct ProgramArgs {
    /// Run an unmodified Linux program (after `--`) with the files of this root image; without a program, the image's
    /// entry point
    ///
    /// `lockstep image make` creates root images. Words that begin with `-` are arguments of the entry point. What the
    /// program writes outside of a volume stays in memory. Both hosts of a pair need the same image.
    #[arg(long, value_name = "FILE", group = "root_or_image")]
    pub root: Option<PathBuf>,
    /// Without --root: also give the program this file, directory or program of this host; may be given several times
    ///
    /// Without --root, the program after `--` is one of this host, and lockstep creates an image for it. The image
    /// contains the program's packages, the files that its arguments name, and the working directory.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["root", "guest"])]
    pub add: Vec<PathBuf>,
    /// Set an environment variable of the program; with NAME alone, use its value from here. May be given several times
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<Variable>,
    /// Start the program in this directory
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// NAME:DIR keeps the directory in a volume; /PATH:DIR shows files of this host; DIR is where the file system of
    /// --disk is. May be given several times
    ///
    /// `NAME:DIR[:ro,size=SIZE]`: a new volume gets the owner, mode and contents that the root image has at DIR. In a
    /// pair, storage nodes keep it; otherwise it is a file in ~/.local/share/lockstep/volumes. Without a size, it grows
    /// by itself. With one, `lockstep volume resize` makes it larger while the program runs.
    ///
    /// `/PATH:DIR:ro` may be inside a volume. At a volume's own DIR, it is what a new volume starts with.
    ///
    /// `DIR`: by default /data. With several images, the second one is at the second DIR (by default /data2), and so on.
    #[arg(short, long, value_name = "[SOURCE:]DIR")]
    volume: Vec<WrittenMount>,
    /// Run the program as this user of the image: a name or a number, optionally followed by `:GROUP`
    #[arg(short, long, value_name = "USER[:GROUP]", requires = "root_or_image")]
    user: Option<String>,
    /// Read variables from this file, one NAME=VALUE or NAME in each line; may be given several times. --env takes
    /// precedence
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Run this program in place of the image's entry point and command. With `--entrypoint ""`, the first argument is
    /// the program
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// The signal that asks the program to end; by default the image's, or TERM
    #[arg(long, value_name = "SIGNAL", value_parser = |text: &str| signal_number(text).map(|_| text.to_owned()))]
    stop_signal: Option<String>,
    /// The guest's host name; by default the VM's name for an IMAGE, and otherwise that in /etc/hostname
    #[arg(long, value_name = "NAME", value_parser = |text: &str| check_host_name(text).map(|()| text.to_owned()))]
    hostname: Option<String>,
    #[command(flatten)]
    health: HealthArgs,
    /// Start the program of --root as that of an IMAGE: as the image's user, with the arguments after its entry point
    #[arg(long, requires = "root")]
    container: bool,
    /// --root has the host's files of --volume already. Agents of other releases give this.
    #[arg(long, hide = true)]
    host_files_in_root: bool,
    /// Print the program's system calls on standard error; with names (`--strace=openat,read`), only these
    #[arg(long, value_name = "CALLS", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    strace: Option<CallNames>,
    /// Give the program an empty directory in memory here, even inside a volume; may be given several times
    #[arg(long, value_name = "DIR")]
    tmpfs: Vec<Directory>,
    /// Make the program's root file system read-only. Volumes, --tmpfs and /dev stay writable
    #[arg(long)]
    read_only: bool,
    /// The size of /dev/shm; by default only the memory limits it
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    shm_size: Option<u64>,
    /// Set a resource limit, such as nofile=4096:8192, where -1 is none; may be given several times
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<Ulimit>,
    /// Change a setting of the guest's kernel, such as net.core.somaxconn=1024; may be given several times
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<Sysctl>,
    /// Show the program the real addresses of the clients of its published ports, not 198.19.x.y
    ///
    /// A client on the loopback of the computer that accepts it, as with `lockstep forward`, keeps such an address.
    #[arg(long)]
    client_addresses: bool,
    #[command(flatten)]
    vm: SettingArgs<VmSettings>,
    #[command(flatten)]
    pair: SettingArgs<PairSettings>,
    /// All ports are open at --address.
    #[arg(long, hide = true)]
    all_ports: bool,
    /// The owner and the mode of a file of --volume. Agents of other releases give this for Compose.
    #[arg(long, hide = true)]
    file_access: Vec<FileAccess>,
    /// The name of that service.
    #[arg(long, hide = true)]
    compose_service: Option<ServiceId>,
    /// A file of --volume whose copy that service may change.
    #[arg(long, hide = true)]
    writable_file: Vec<String>,
    /// A file of --volume whose changes a volume keeps: VOLUME:PATH:rw, or ro.
    #[arg(long, hide = true)]
    kept_file: Vec<lockstep_spec::mounts::Share>,
    /// Its standard input is /dev/null.
    #[arg(long, hide = true)]
    no_stdin: bool,
    /// One of its `extra_hosts`.
    #[arg(long, hide = true)]
    extra_host: Vec<String>,
    /// One of its `dns_search`.
    #[arg(long, hide = true)]
    search_domain: Vec<String>,
    /// One of its names for `host-gateway`.
    #[arg(long, hide = true)]
    host_gateway: Vec<String>,
    /// A path at which it mounts `docker.sock`.
    #[arg(long, hide = true)]
    docker_socket: Vec<String>,
    /// A setting of one of several services.
    #[arg(long, hide = true)]
    pod: Vec<String>,
    /// One of them that starts at the boot.
    #[arg(long, hide = true)]
    pod_started: Vec<String>,
    /// Boot this stock Linux kernel, a bzImage or an ELF image. The words after `--` are its command line
    ///
    /// It needs VT-x or AMD-V. It cannot be replayed, so checkpoints protect it, and `record`, `exec` and `cp` are not
    /// for it. Its console is ttyS0, its --disk is /dev/vda, and with `--net user` it gets its address by DHCP.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "add", IMAGE])]
    kernel: Option<String>,
    /// The initrd of --kernel
    #[arg(long, value_name = "FILE")]
    initrd: Option<String>,
    /// The number of processors for --kernel; by default 1
    #[arg(long, value_name = "N", value_parser = cpus)]
    cpus: Option<u8>,
}

fn cpus(text: &str) -> Result<u8, String> {
    let cpus = text.parse().ok().filter(|cpus| (1..=MAX_CPUS).contains(cpus));
    cpus.ok_or_else(|| format!("a stock kernel (--kernel) can have 1 to {MAX_CPUS}; any other guest has one processor"))
}

impl ProgramArgs {
    /// The name of a given option that is no setting of [`Options`] by that name.
    pub fn other_option(&self) -> Option<&'static str> {
        (!self.env_file.is_empty()).then_some("env-file").or((!self.add.is_empty()).then_some("add"))
    }

    /// The settings that these options give. This reads the files of `--env-file`, which may be pipes, so call it once.
    pub fn options(&self) -> anyhow::Result<Options> {
        // All fields are named, so that no option can be forgotten here.
        let ProgramArgs {
            root: _,
            add: _,
            env,
            workdir,
            volume,
            user,
            env_file,
            entrypoint,
            stop_signal,
            hostname,
            health,
            container,
            host_files_in_root,
            strace,
            tmpfs,
            client_addresses,
            file_access,
            compose_service,
            kernel,
            initrd,
            cpus,
            read_only,
            shm_size,
            ulimit,
            sysctl,
            writable_file,
            kept_file,
            no_stdin,
            extra_host,
            search_domain,
            pod,
            pod_started,
            vm,
            pair,
            all_ports,
            host_gateway,
            docker_socket,
        } = self.clone();
        let pod = Vec::from_iter(pod.iter().map(|setting| format!("--pod={setting}")));
        let mut program = Options::parse(&pod)?.program;
        program.env = [env_file::read(&env_file)?, env].concat();
        program.workdir = workdir;
        program.volumes = volume;
        program.user = user;
        program.entrypoint = entrypoint;
        program.stop_signal = stop_signal;
        program.hostname = hostname;
        program.health = (&health).into();
        program.is_container = container;
        program.host_files_in_root = host_files_in_root;
        program.strace = strace;
        program.tmpfs = BTreeSet::from_iter(tmpfs).into_iter().collect();
        program.sees_clients = client_addresses;
        program.file_access = file_access;
        program.service = compose_service;
        program.kernel = kernel;
        program.initrd = initrd;
        program.cpus = cpus;
        program.is_read_only = read_only;
        program.shm_bytes = shm_size;
        program.ulimits = ulimit;
        program.sysctls = sysctl;
        program.writable_files = writable_file;
        program.kept_files = kept_file;
        program.has_no_input = no_stdin;
        program.extra_hosts = extra_host;
        program.search_domains = search_domain;
        program.started = pod_started;
        program.opens_all_ports = all_ports;
        program.host_aliases = host_gateway;
        program.docker_sockets = docker_socket;
        Ok(Options { program, vm: vm.0, pair: pair.0 })
    }
}
