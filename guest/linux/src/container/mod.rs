//! Prepares for a program what a container engine would.
//!
//! | setting | meaning |
//! | --- | --- |
//! | `name=` | in a machine with several: its name, and that of its directory in the root image |
//! | `user=`, `env=`, `workdir=` | those of its programs |
//! | `volume=`, `share=SLOT:ACCESS:PART:DIR` | the machine's volumes; a directory in one of them that one of several containers has |
//! | `layers=SLOT` | the machine's hidden volume |
//! | `readonly=`, `writable=` | files and directories that came from the host |
//! | `keep=SLOT:ACCESS:SOURCE:PATH` | such a file, at `SOURCE` in the image, whose changes a volume keeps |
//! | `access=USER:GROUP:MODE:PATH` | other attributes for those. A number may be missing |
//! | `bind=` | the places at which a volume or a tmpfs shows such a file |
//! | `tmpfs=`, `shm=BYTES` | directories in memory; the size of `/dev/shm` |
//! | `mkdir=` | directories to create if they are missing |
//! | `read_only=1` | its root cannot be changed |
//! | `hostname=`, `neighbour=` | its name; other names of the machine |
//! | `host=NAME=ADDRESS`, `domain=` | more entries of its `/etc/hosts`; its search domains, where `.` is none |
//! | `all_ports=1` | the LAN reaches all its sockets |
//! | `docker_socket=` | paths that lead to the host's Docker API |
//! | `stdin=null` | its program's standard input is `/dev/null` |
//! | `ulimit=RESOURCE:SOFT:HARD`, `sysctl=PATH:VALUE` | the limits of its processes; files in `/proc/sys` |
//! | `oom_score_adj=` | that of its processes |
//! | `stop=` | the number of its stop signal |

pub mod journals;
pub mod kept_file;
pub mod layer;
mod layer_format;
pub mod settings;
mod tree;

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{O_WRONLY, SIGTERM};
use lockstep_runtime::report;

pub use self::layer::Layer;
pub use self::settings::Settings;
use self::settings::{fields, parse};
use self::tree::Mounts;
use crate::errno::{self, Answer, EINVAL, ENOENT};
use crate::fs::image::Image;
use crate::fs::{Dentry, Tree, mode, system};
use crate::memory::images::{self, Mapped};
use crate::memory::user;
use crate::net::names;
use crate::process::limits::Limit;
use crate::process::namespace::Namespace;
use crate::process::{self, Process};
use crate::signal::{self, Sent};
use crate::syscall::open::open_dentry;
use crate::{accounts, net, paths};

/// The files and the settings of some processes.
pub struct Container {
    /// See the module.
    pub settings: Settings,
    /// Its root directory.
    pub root: Rc<Dentry>,
    /// That of its processes.
    pub namespace: Rc<Namespace>,
    /// The file system of its root.
    pub layer: Rc<Layer>,
    /// Whether it is that of the machine's first process.
    is_machine: bool,
}

/// What a container is made of.
#[derive(Clone)]
pub struct Definition {
    /// See the module.
    pub settings: Settings,
    /// The root image that has its files.
    pub image: Option<Rc<Mapped>>,
}

impl Definition {
    /// Whether it has the machine to itself.
    pub fn is_sole(&self) -> bool {
        self.settings.first("sole").is_some()
    }

    /// The name that tells it from the machine's other containers.
    fn name(&self) -> Option<Vec<u8>> {
        self.settings.first("name").filter(|_| !self.is_sole())
    }

    /// Its part of the image.
    pub fn files(&self) -> Answer<Image> {
        let whole = Image::new(self.image.clone().ok_or(ENOENT)?);
        match self.name() {
            Some(name) => whole.below(&name).ok_or(ENOENT),
            None => Ok(whole),
        }
    }
}

impl Container {
    /// That of the machine's first process.
    pub fn of_machine(settings: Settings) -> Answer<Rc<Self>> {
        let definition = Definition { settings, image: images::of_boot() };
        Self::with_devices(&definition, Layer::temporary(system::ROOT, definition.files().ok()), system::DEVICES)
    }

    /// Another one, with this root file system.
    pub fn new(definition: &Definition, layer: Rc<Layer>) -> Answer<Rc<Self>> {
        Self::with_devices(definition, layer, system::unique())
    }

    /// Another one, whose files are those of the image, and go with it.
    pub fn temporary(definition: &Definition) -> Answer<Rc<Self>> {
        Self::new(definition, Layer::temporary(system::unique(), Some(definition.files()?)))
    }

    /// `devices`: the number of its `/dev`.
    fn with_devices(definition: &Definition, layer: Rc<Layer>, devices: u64) -> Answer<Rc<Self>> {
        let settings = definition.settings.clone();
        let root = layer.generate(|| {
            layer.reset_generated_files(&settings)?;
            tree::new(layer.root.clone(), devices, settings.number("shm"))
        })?;
        let name = user::text(&definition.name().unwrap_or_default());
        let namespace = Namespace::new(name, Some(Tree { root: root.clone(), _owner: layer.clone() }));
        namespace.opens_all_ports.set(settings.first("all_ports").is_some());
        Ok(Rc::new(Container { settings, root, namespace, layer, is_machine: devices == system::DEVICES }))
    }

    /// Must be called from its first process while that is root. It waits for the disk and the network.
    pub fn set_up(&self) -> Answer<()> {
        if let Some(slot) = self.settings.number("layers").filter(|_| self.is_machine) {
            layer::init(&self.root, slot)?;
        }
        self.layer.generate(|| self.mount_and_name())
    }

    /// Call it when its processes no longer write. See [`journals`].
    pub fn mark_journals(&self) {
        for setting in self.settings.all("keep") {
            let [_, _, _, path] = fields(&setting);
            journals::mark(&self.root, path);
        }
    }

    fn mount_and_name(&self) -> Answer<()> {
        let (settings, root, mut numbers) = (&self.settings, &self.root, system::TMPFS);
        let numbers = core::iter::from_fn(|| if self.is_machine { numbers.next() } else { Some(system::unique()) });
        let mut mounts = Mounts::new(root, settings, numbers)?;
        match self.is_machine {
            true => mounts.mount_disk(&Vec::from_iter(settings.all("volume")))?,
            false => mounts.share_volumes(settings)?,
        }
        mounts.mount_before(None)?;
        mounts.mount_kept_files()?;
        // It gets the host name of the distribution, because `/etc/hosts` has it.
        if let Some([name, ..]) = accounts::table(root, b"/etc/hostname")?.first().map(Vec::as_slice) {
            names::HOST.set(name.trim_ascii());
        }
        if let Some(name) = settings.first("hostname") {
            net::set_host_name(&name);
        }
        for path in settings.all("mkdir") {
            if let Err(error) = tree::make(root, &path, mode::DIRECTORY) {
                report!("linux: cannot create {}: {}", user::text(&path), errno::name(error));
            }
        }
        if self.is_machine {
            net::set_up(root)?;
        }
        let [neighbours, hosts, domains] =
            ["neighbour", "host", "domain"].map(|name| Vec::from_iter(settings.all(name)));
        net::write_files(&neighbours, &hosts, &domains);
        for setting in settings.all("sysctl") {
            self.write_sysctl(fields(&setting))
                .inspect_err(|_| report!("linux: cannot set {}", user::text(&setting)))?;
        }
        for path in settings.all("docker_socket") {
            tree::make(root, &path, mode::SOCKET)
                .and_then(|file| net::docker_socket::listen(&path, file))
                .inspect_err(|_| report!("linux: cannot create the socket {}", user::text(&path)))?;
        }
        mounts.seal();
        Ok(())
    }

    fn write_sysctl(&self, [path, value]: [&[u8]; 2]) -> Answer<()> {
        let file = paths::find(&self.root, &[b"/proc/sys/", path].concat(), true)?;
        open_dentry(file, O_WRONLY)?.file.write(0, value).map(drop)
    }

    /// Gives a process its limits.
    pub fn limit(&self, process: &Process) -> Answer<()> {
        if let Some(value) = self.settings.number("oom_score_adj") {
            process.oom_adjustment.impose(value);
        }
        self.settings.all("ulimit").try_for_each(|setting| {
            let [Some(resource), Some(soft), Some(hard)] = fields(&setting).map(parse) else { return Err(EINVAL) };
            process.limits.impose(resource as u32, Limit { soft, hard });
            Ok(())
        })
    }

    /// The directory in which its programs start.
    pub fn directory(&self) -> Vec<u8> {
        self.settings.first("workdir").unwrap_or_else(|| b"/".to_vec())
    }

    /// Sends a signal to its first process.
    pub fn signal(&self, signal: u32) {
        if let Ok(first) = process::find(self.namespace.first.get())
            && Rc::ptr_eq(&first.namespace, &self.namespace)
        {
            signal::send_to_process(&first, Sent::by_kernel(signal));
        }
    }

    /// Asks its first process to end, as `docker stop` does.
    pub fn ask_to_end(&self) {
        self.signal(
            self.settings.number("stop").filter(|signal| (1..=signal::LAST).contains(signal)).unwrap_or(SIGTERM),
        );
    }
}
