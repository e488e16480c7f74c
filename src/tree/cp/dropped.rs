//! Says what a copy has not kept: once for each kind, with an example.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Something that a file has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    HardLink,
    Attribute,
    Acl,
    SetId,
}

/// Prints its report when it is dropped.
#[derive(Default)]
pub struct Dropped(BTreeMap<Property, PathBuf>);

impl Dropped {
    pub fn add(&mut self, property: Property, path: &Path) {
        self.0.entry(property).or_insert_with(|| path.into());
    }
}

impl Drop for Dropped {
    fn drop(&mut self) {
        for (property, path) in &self.0 {
            let what = match property {
                Property::HardLink => "made separate files of hard links",
                Property::Attribute => "left out extended attributes",
                Property::Acl => "left out access control lists",
                Property::SetId => "left out set-user-ID and set-group-ID bits",
            };
            note!("{what}, for example at \"{}\"", path.to_string_lossy().escape_debug());
        }
    }
}
