//! A container's root file system: its image, and what it has written over that.
//!
//! A layer lasts as long as its container's instance. It is saved on the [hidden volume](crate::fs::hidden) when the
//! machine ends, and loaded at the container's first start after the next boot.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::string::String;
use alloc::vec::Vec;

use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::{Settings, layer_format};
use crate::errno::{self, Answer, ENODEV};
use crate::fs::hidden::{self, Reader, SavedPages};
use crate::fs::image::Image;
use crate::fs::memory::difference::{self, Builder};
use crate::fs::{self, Context, Dentry, Node, disk, system};
use crate::memory::pages::spill::Owner;
use crate::process::thread::Thread;

/// The files in `/etc` that each start writes anew, as in Docker.
const GENERATED: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// The layers that are to be saved, by the names of their containers.
static OPEN: Single<BTreeMap<String, Weak<Layer>>> = Single::new(BTreeMap::new());

/// See the module. Its files are freed when it is dropped.
pub struct Layer {
    name: String,
    /// The `instance=` of its container. Empty: it lasts for one run.
    pub instance: Vec<u8>,
    /// What is below it.
    pub image: Option<Image>,
    /// Its root directory.
    pub root: Rc<dyn Node>,
    owner: Rc<Owner>,
}

/// Takes the hidden volume in this slot of the disk. `root`: the machine's.
pub(super) fn init(root: &Rc<Dentry>, slot: u64) -> Answer<()> {
    hidden::init(&disk::find().ok_or(ENODEV)?, slot);
    Thread::kernel(Context::at(root), hidden::maintain);
    Ok(())
}

/// Deletes what is saved of containers that the machine no longer has.
pub fn delete_others(names: &[String]) {
    // If the volume cannot be read, the start of each container says so.
    let _ = hidden::get().map(|hidden| hidden.retain(|saved, _| names.iter().any(|name| name.as_bytes() == saved)));
}

/// Deletes the layer of a container that is gone for good, whether or not it has run since the boot.
pub fn discard(name: &str) {
    OPEN.borrow_mut().remove(name);
    // If the volume cannot be read, no later container gets the layer either.
    let _ = hidden::get().map(|hidden| hidden.retain(|saved, _| saved != name.as_bytes()));
}

/// Saves the layers that have changed. After a failure, the next boot finds their earlier states.
pub fn save_all() -> Answer<()> {
    let Some(hidden) = hidden::get() else { return Ok(()) };
    let open = Vec::from_iter(OPEN.borrow_mut().values().filter_map(Weak::upgrade));
    let changed = Vec::from_iter(open.into_iter().filter(|layer| layer.owner.has_changed.take()));
    let saved = hidden.save(|saver| {
        let mut add = |layer: &Rc<Layer>| {
            saver.add((layer.name.as_bytes(), &layer.instance), &layer.owner, |to| {
                difference::describe(&layer.root, |record| layer_format::write(to, record))
            })
        };
        // One layer may fit where another does not.
        changed.iter().map(&mut add).fold(Ok(()), Answer::and)
    });
    saved.inspect_err(|error| {
        changed.iter().for_each(|layer| layer.owner.has_changed.set(true));
        report!("linux: cannot save the files outside of volumes: {}", errno::name(*error));
    })
}

impl Layer {
    fn new(name: &str, instance: Vec<u8>, number: u64, image: Option<Image>, owner: Rc<Owner>) -> Rc<Self> {
        let root = fs::memory::layer(number, image.clone(), owner.clone());
        Rc::new(Layer { name: name.into(), instance, image, root, owner })
    }

    /// One that is not kept, with this number of a file system.
    pub fn temporary(number: u64, image: Option<Image>) -> Rc<Self> {
        Self::new("", Vec::new(), number, image, Rc::default())
    }

    /// That of the container with this name, at its first start. It has what was saved for the same instance.
    pub fn open(name: &str, instance: Vec<u8>, image: Image) -> Answer<Rc<Self>> {
        let layer = Self::new(name, instance, system::unique(), Some(image), Rc::default());
        if let Some(hidden) = hidden::get() {
            let loaded = hidden.load_layer((name.as_bytes(), &layer.instance), |from, pages| layer.load(from, pages));
            loaded.inspect_err(|_| {
                report!("linux: cannot load the files that `{name}` has outside of its volumes; `down` deletes them")
            })?;
        }
        layer.owner.has_changed.set(false);
        Ok(layer.register())
    }

    fn register(self: Rc<Self>) -> Rc<Self> {
        OPEN.borrow_mut().insert(self.name.clone(), Rc::downgrade(&self));
        self
    }

    fn load(&self, from: &mut Reader, saved: &SavedPages) -> Answer<()> {
        let mut builder = Builder::new(&self.root)?;
        loop {
            if let Some((pages, contents)) = builder.apply(layer_format::read(from, saved, &self.owner)?)? {
                pages.take_over(&contents.pages, contents.base_bytes);
            }
            if builder.is_outside() {
                return Ok(());
            }
        }
    }

    /// The same changes over another image. The container does not run. Unless this fails, `self` loses its contents.
    pub fn rebase(&self, image: Image) -> Answer<Rc<Self>> {
        hidden::make_room(fs::memory::bytes_of_names(&self.root));
        let layer = Self::new(&self.name, self.instance.clone(), system::unique(), Some(image), self.owner.clone());
        let (mut builder, mut moves) = (Builder::new(&layer.root)?, Vec::new());
        self.generate(|| {
            difference::describe(&self.root, |record| builder.apply(record).map(|taken| moves.extend(taken)))?;
            moves.iter().for_each(|(pages, contents)| pages.take_over(&contents.pages, contents.base_bytes));
            Ok(layer.register())
        })
    }

    /// Whether it outlasts the machine.
    pub fn is_kept(&self) -> bool {
        !self.instance.is_empty() && hidden::get().is_some()
    }

    /// Runs `work`, whose changes are not worth a save, because each start makes them.
    pub(super) fn generate<T>(&self, work: impl FnOnce() -> T) -> T {
        let had_changed = self.owner.has_changed.get();
        let result = work();
        self.owner.has_changed.set(had_changed);
        result
    }

    /// Takes back what an earlier start has written to the [`GENERATED`] files, unless they are the host's.
    pub(super) fn reset_generated_files(&self, settings: &Settings) -> Answer<()> {
        let Some(etc) =
            self.root.lookup(b"etc").ok().filter(|etc| etc.attributes().mode & fs::TYPE == fs::mode::DIRECTORY)
        else {
            return Ok(());
        };
        let is_mounted =
            |name: &str| settings.all("writable").any(|path| path.strip_prefix(b"/etc/") == Some(name.as_bytes()));
        GENERATED.iter().filter(|name| !is_mounted(name)).try_for_each(|name| difference::revert(&etc, name.as_bytes()))
    }
}

impl Drop for Layer {
    fn drop(&mut self) {
        fs::memory::empty(&self.root);
    }
}
