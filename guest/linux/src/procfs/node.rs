//! Turns the tables of files into a file system.

use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::rc::Rc;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::RefCell;
use core::sync::atomic::Ordering::Relaxed;

use linux_raw_sys::general::{CGROUP2_SUPER_MAGIC, O_ACCMODE, O_CLOEXEC, O_RDONLY, PROC_SUPER_MAGIC, SYSFS_MAGIC};
use lockstep_inet::Device;

use super::{Content, OF_PROCESS, Subject, Table, disks};
use crate::clock;
use crate::errno::{Answer, EACCES, EINVAL, ENOENT, ENOTDIR, EPERM, ESRCH};
use crate::fs::block_device::BlockDevice;
use crate::fs::files::{File, OpenLink};
use crate::fs::{
    AFTER_DOTS, Attributes, Change, Dentry, Entry, New, Node, Positioned, Space, TYPE, mode, system, volume,
};
use crate::memory::fallible;
use crate::memory::frames::PAGE;
use crate::net::interfaces::{self, Interface};
use crate::process::namespace::{meant, shown};
use crate::process::{self, Process};

/// The position of the name `0` in a directory. The names that are no numbers come before it.
const FIRST_NUMBERED: u64 = 1 << 16;

/// A file in `/proc` or `/sys`.
#[derive(Clone)]
pub struct ProcNode {
    system: u64,
    tables: &'static [Table],
    /// Its path in the tables. It is empty for their top directory.
    path: &'static str,
    /// Tells it from the other files of the tables.
    index: u64,
    /// `None` for a directory that is only a part of paths.
    content: Option<&'static Content>,
    subject: Option<Subject>,
    /// The descriptor that a file in `fdinfo` describes.
    descriptor: Option<u64>,
    /// The interface that `*` in its path stands for.
    device: Option<Device>,
    /// The block device that its path names.
    disk: Option<Rc<BlockDevice>>,
}

impl ProcNode {
    /// The directory with the files of these tables.
    pub(super) fn top(system: u64, tables: &'static [Table], subject: Option<Subject>) -> Rc<dyn Node> {
        Rc::new(ProcNode {
            system,
            tables,
            path: "",
            index: 1,
            content: None,
            subject,
            descriptor: None,
            device: None,
            disk: None,
        })
    }

    /// The process, if this is a process's directory.
    pub fn process(&self) -> Option<Rc<Process>> {
        self.subject
            .as_ref()
            .filter(|subject| self.path.is_empty() && subject.task.is_none())
            .map(|s| s.process.clone())
    }

    /// The subject, unless its parent has waited for it.
    fn subject(&self) -> Answer<&Subject> {
        let exists =
            |subject: &&Subject| process::find(subject.process.id).is_ok_and(|p| Rc::ptr_eq(&p, &subject.process));
        self.subject.as_ref().filter(exists).ok_or(ESRCH)
    }

    fn interface(&self) -> Answer<Interface> {
        interfaces::all().into_iter().find(|one| Some(one.device) == self.device).ok_or(ENOENT)
    }

    fn disk(&self) -> Answer<&BlockDevice> {
        self.disk.as_deref().ok_or(ENOENT)
    }

    fn lists_processes(&self) -> bool {
        self.system == system::PROC && self.subject.is_none() && self.path.is_empty()
    }

    /// The files of the tables in this directory. A directory comes once for each file below it.
    fn children(&self) -> impl Iterator<Item = (Cow<'static, str>, ProcNode)> {
        let listed = self.tables.iter().copied().flatten().zip(1..).filter_map(|((path, content), line)| {
            let rest = if self.path.is_empty() { path } else { path.strip_prefix(self.path)?.strip_prefix('/')? };
            let (name, content) = rest.split_once('/').map_or((rest, Some(content)), |(name, _)| (name, None));
            let path = &path[..path.len() - rest.len() + name.len()];
            let is_in_task = self.subject.as_ref().is_some_and(|subject| subject.is_in_task);
            let hidden = is_in_task && matches!(content, Some(Content::Threads));
            let index = line << 4 | path.matches('/').count() as u64;
            (!hidden).then(|| (name, ProcNode { path, index, content, ..self.clone() }))
        });
        listed.flat_map(|(name, child)| match child.instances(name) {
            Some(instances) => instances.into_iter().chain(None),
            None => Vec::new().into_iter().chain(Some((name.into(), child))),
        })
    }

    /// This file for each device that its name in a table stands for. `None`: the name is literal.
    fn instances(&self, name: &str) -> Option<Vec<(Cow<'static, str>, ProcNode)>> {
        let of_interface = |one: Interface| {
            (interfaces::name(one.device).into(), ProcNode { device: Some(one.device), ..self.clone() })
        };
        let of_disks = |name: fn(&BlockDevice) -> String| {
            let all = volume::devices().into_iter();
            all.map(|disk| (name(&disk).into(), ProcNode { disk: Some(disk), ..self.clone() })).collect()
        };
        match name {
            "*" => Some(interfaces::all().into_iter().map(of_interface).collect()),
            "<disk>" => Some(of_disks(BlockDevice::name)),
            "<number>" => Some(of_disks(disks::number)),
            _ => None,
        }
    }

    /// The lowest `count` names in this directory that are numbers, from `first` on.
    fn numbers(&self, first: u64, count: usize) -> Answer<Vec<u64>> {
        let mut numbers: Vec<u64> = match self.content {
            None if self.lists_processes() => {
                let own = process::namespace::current().processes();
                own.iter().map(|process| shown(process.id).into()).collect()
            }
            None | Some(Content::EmptyDirectory) => Vec::new(),
            Some(Content::Threads) => {
                self.subject()?.process.threads.borrow().iter().map(|t| shown(t.id).into()).collect()
            }
            Some(Content::Descriptors | Content::DescriptorStates) if self.descriptor.is_none() => {
                self.subject()?.process.files.borrow().starting_at(first).take(count).collect()
            }
            Some(_) => return Err(ENOTDIR),
        };
        numbers.retain(|&number| number >= first);
        numbers.sort_unstable();
        numbers.truncate(count);
        Ok(numbers)
    }

    /// The file whose name is this number.
    fn numbered(&self, number: u32) -> Answer<Rc<dyn Node>> {
        let is_in_task = !self.lists_processes();
        let directory = |process, task| Self::top(self.system, OF_PROCESS, Some(Subject { process, task, is_in_task }));
        let id = meant(number);
        if self.lists_processes() {
            // The directories of threads, and of other containers' processes, are not listed, but exist.
            let of_thread = |_| process::find_thread(id).map(|thread| directory(thread.process.clone(), Some(id)));
            return process::find(id).map(|process| directory(process, None)).or_else(of_thread);
        }
        let process = &self.subject()?.process;
        match self.content {
            Some(Content::Threads) if process.threads.borrow().iter().any(|thread| thread.id == id) => {
                Ok(directory(process.clone(), Some(id)))
            }
            Some(Content::Descriptors) => {
                let process = process.clone();
                Ok(Rc::new(OpenLink::new(move || process.files.borrow().open(number.into()).map_err(|_| ENOENT))?))
            }
            Some(Content::DescriptorStates) => {
                process.files.borrow().open(number.into())?;
                Ok(Rc::new(ProcNode { descriptor: Some(number.into()), ..self.clone() }))
            }
            _ => Err(ENOENT),
        }
    }

    fn mode(&self) -> u32 {
        use Content::*;
        match self.content {
            Some(DescriptorStates) if self.descriptor.is_some() => mode::REGULAR | 0o444,
            None | Some(EmptyDirectory | Threads) => mode::DIRECTORY | 0o555,
            Some(Descriptors | DescriptorStates) => mode::DIRECTORY | 0o500,
            Some(
                Fixed(_) | Text(_) | LongText(_) | Bytes(_) | TextOf(_) | BytesOf(_) | OfInterface(_) | OfCard(_)
                | OfDisk(_),
            ) => mode::REGULAR | 0o444,
            Some(SecretOf(_)) => mode::REGULAR | 0o400,
            Some(Setting(..) | Number(..) | SettingOf(..)) => mode::REGULAR | 0o644,
            Some(Link(_) | LinkOfInterface(_) | LinkOfDisk(_) | PlaceOf(_)) => mode::LINK | 0o777,
        }
    }

    fn generate(&self) -> Answer<Vec<u8>> {
        Ok(match (self.content.ok_or(EINVAL)?, self.descriptor) {
            (Content::Fixed(text), _) => text.as_bytes().to_vec(),
            (Content::Text(text) | Content::Setting(text, _), _) => text().into_bytes(),
            (Content::OfInterface(text), _) => text(&self.interface()?).into_bytes(),
            (Content::OfCard(text), _) if self.device == Some(Device::Card) => text.as_bytes().to_vec(),
            (Content::OfDisk(text), _) => text(self.disk()?).into_bytes(),
            (Content::Bytes(bytes), _) => bytes()?,
            (Content::LongText(text), _) => text()?.into_bytes(),
            (Content::Number(number, ..), _) => format!("{}\n", number.load(Relaxed)).into_bytes(),
            (Content::TextOf(text), _) => text(self.subject()?).into_bytes(),
            (Content::SettingOf(bytes, _), _) => bytes(self.subject()?),
            (Content::BytesOf(bytes) | Content::SecretOf(bytes), _) => bytes(self.subject()?)?,
            (_, Some(descriptor)) => descriptor_state(&self.subject()?.process, descriptor)?.into_bytes(),
            _ => return Err(EINVAL),
        })
    }

    fn set(&self, text: &str) -> Answer<()> {
        match self.content {
            Some(Content::Setting(_, set)) => set(text),
            Some(Content::SettingOf(_, set)) => set(self.subject()?, text),
            Some(Content::Number(number, least, most)) => {
                let new = text.parse().ok().filter(|new| (least..=most).contains(&new)).ok_or(EINVAL)?;
                number.store(new, Relaxed);
                Ok(())
            }
            _ => Err(EINVAL),
        }
    }
}

fn descriptor_state(process: &Process, descriptor: u64) -> Answer<String> {
    let files = process.files.borrow();
    let open = files.open(descriptor).map_err(|_| ENOENT)?;
    let flags = open.flags.get() | if files.close_on_exec(descriptor, None)? { O_CLOEXEC } else { 0 };
    let Attributes { system, number, .. } = open.attributes();
    let head = format!("pos:\t{}\nflags:\t0{flags:o}\nmnt_id:\t{system}\nino:\t{number}\n", open.position.get());
    fallible::text(&head, core::iter::once(open.file.state()?))
}

impl Node for ProcNode {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        let owner = |subject: &Subject| {
            let who = subject.process.credentials.borrow();
            (who.user, who.group, u64::from(subject.id()) << 1 | u64::from(subject.task.is_some()))
        };
        let (user, group, id) = self.subject.as_ref().map_or((0, 0, 0), owner);
        let born_ns = clock::boot_s() * 1_000_000_000 + self.subject.as_ref().map_or(0, |s| s.process.started_ns);
        let threads = match (self.content, &self.subject) {
            (Some(Content::Threads), Some(subject)) => subject.process.threads.borrow().len() as u32,
            _ => 0,
        };
        let instance = self
            .descriptor
            .or(self.device.map(|device| device as u64))
            .or(self.disk.as_ref().map(|disk| disk.index.get()));
        Attributes {
            system: self.system,
            number: instance.map_or(0, |instance| (instance + 1) << 40) | id << 16 | self.index,
            mode: self.mode(),
            // Programs count their threads by the links of `task`.
            links: if self.mode() & TYPE == mode::DIRECTORY { 2 + threads } else { 1 },
            user,
            group,
            times_ns: [born_ns; 3],
            ..Attributes::default()
        }
    }

    fn change(&self, _change: Change) -> Answer<()> {
        Err(EPERM)
    }

    fn lookup(&self, name: &[u8]) -> Answer<Rc<dyn Node>> {
        let name = core::str::from_utf8(name).map_err(|_| ENOENT)?;
        if let Some((_, child)) = self.children().find(|(known, _)| *known == name) {
            return Ok(Rc::new(child));
        }
        let number = name.parse::<u32>().ok().filter(|number| number.to_string() == name).ok_or(ENOENT)?;
        self.numbered(number).map_err(|_| ENOENT)
    }

    fn create(&self, _name: &[u8], _new: New) -> Answer<Rc<dyn Node>> {
        Err(if self.system == system::PROC { ENOENT } else { EACCES })
    }

    fn unlink(&self, _name: &[u8], _directory: bool) -> Answer<()> {
        Err(EPERM)
    }

    fn entries_from(&self, position: u64, wanted: usize) -> Answer<Vec<Positioned>> {
        let entry = |name: &str, node: &dyn Node| {
            let attributes = node.attributes();
            Entry { name: name.as_bytes().to_vec(), number: attributes.number, kind: attributes.mode & TYPE }
        };
        let mut named = BTreeMap::new();
        for (name, child) in self.children().take_while(|_| position < FIRST_NUMBERED) {
            named.entry(name).or_insert_with_key(|name| entry(name, &child));
        }
        let named = named.into_values().zip(AFTER_DOTS + 1..).filter(|(_, next)| *next > position);
        let numbers = self.numbers(position.saturating_sub(FIRST_NUMBERED), wanted).map_err(|_| ENOENT)?;
        let numbered = |number: u64| {
            Some((entry(&number.to_string(), &*self.numbered(number as u32).ok()?), FIRST_NUMBERED + number + 1))
        };
        Ok(named.chain(numbers.into_iter().filter_map(numbered)).collect())
    }

    fn target(&self) -> Answer<Vec<u8>> {
        match self.content {
            Some(Content::Link(target)) => Ok(target().into_bytes()),
            Some(Content::LinkOfInterface(target)) => Ok(target(&self.interface()?).into_bytes()),
            Some(Content::LinkOfDisk(target)) => Ok(target(self.disk()?).into_bytes()),
            Some(Content::PlaceOf(_)) => self.leads_to().ok_or(ENOENT)?.shown_path(),
            _ => Err(EINVAL),
        }
    }

    fn leads_to(&self) -> Option<Rc<Dentry>> {
        let Some(Content::PlaceOf(place)) = self.content else { return None };
        self.subject().ok().filter(|subject| subject.process.status.get().is_none()).and_then(place)
    }

    fn space(&self) -> Answer<Option<Space>> {
        let magic = match self.system {
            system::PROC => PROC_SUPER_MAGIC,
            system::CGROUP => CGROUP2_SUPER_MAGIC,
            _ => SYSFS_MAGIC,
        };
        Ok(Some(Space { magic: magic.into(), block_bytes: PAGE, blocks: [0; 3], files: [0; 2] }))
    }

    fn open(&self, flags: u32) -> Option<Answer<Rc<dyn File>>> {
        if self.mode() & TYPE != mode::REGULAR {
            return None;
        }
        // Not even root may write what is no setting.
        if flags & O_ACCMODE != O_RDONLY && self.mode() & 0o200 == 0 {
            return Some(Err(EACCES));
        }
        Some(Ok(Rc::new(Generated { node: self.clone(), bytes: RefCell::new(None) })))
    }
}

/// An open file. Monitors keep it open and read it from the start again, which generates new contents.
struct Generated {
    node: ProcNode,
    bytes: RefCell<Option<Vec<u8>>>,
}

impl File for Generated {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, at: u64, to: &mut [u8]) -> Answer<usize> {
        let mut bytes = self.bytes.borrow_mut();
        if at == 0 || bytes.is_none() {
            *bytes = Some(self.node.generate()?);
        }
        let rest = bytes.as_ref().and_then(|bytes| bytes.get(at as usize..)).unwrap_or_default();
        let length = rest.len().min(to.len());
        to[..length].copy_from_slice(&rest[..length]);
        Ok(length)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        let text = core::str::from_utf8(from).map_err(|_| EINVAL)?;
        self.node.set(text.trim_end_matches('\0').trim()).map(|()| from.len())
    }

    fn size(&self) -> Option<u64> {
        Some(0)
    }
}
