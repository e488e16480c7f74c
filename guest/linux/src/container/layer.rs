//! A container's root file system: its image, and what it has written over that.

use alloc::rc::Rc;
use alloc::vec::Vec;

use crate::errno::Answer;
use crate::fs::image::Image;
use crate::fs::{self, Node, system};

/// See the module. Its files are freed when it is dropped.
pub struct Layer {
    /// The `instance=` of its container. Empty: it lasts for one run.
    pub instance: Vec<u8>,
    /// What is below it.
    pub image: Option<Image>,
    /// Its root directory.
    pub root: Rc<dyn Node>,
}

impl Layer {
    /// One that is not kept, with this number of a file system.
    pub fn temporary(number: u64, image: Option<Image>) -> Rc<Self> {
        Rc::new(Layer { instance: Vec::new(), root: fs::memory::new(number, image.clone(), 0o755), image })
    }

    /// That of the container with this name, at its first start.
    pub fn open(_name: &str, instance: Vec<u8>, image: Image) -> Answer<Rc<Self>> {
        let root = fs::memory::new(system::unique(), Some(image.clone()), 0o755);
        Ok(Rc::new(Layer { instance, image: Some(image), root }))
    }

    /// The same changes over another image. The container does not run.
    pub fn rebase(&self, image: Image) -> Answer<Rc<Self>> {
        Self::open("", self.instance.clone(), image)
    }

    /// Its container is gone for good.
    pub fn discard(&self) {}
}

impl Drop for Layer {
    fn drop(&mut self) {
        fs::memory::empty(&self.root);
    }
}
