//! Records who may have changed a volume last. The memory of a machine that is restored fits only a volume that nobody
//! else has changed.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Catalogue, Owner};

/// A key of the owner's metadata, which older programs keep as it is. Without it, the owner's machine is the writer.
const WRITER: &str = "writer";

/// Who may have changed a volume last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Writer {
    /// The virtual machine with this name.
    Vm(String),
    /// An NBD client.
    Nbd,
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Writer::Vm(name) => match name.split_once('/') {
                Some((name, _)) => write!(f, "the unprotected VM `{name}`"),
                None => write!(f, "the VM `{name}`"),
            },
            Writer::Nbd => f.write_str("an NBD client"),
        }
    }
}

impl Owner {
    /// `None`: a program of release 0.4 has released the volume, and so has forgotten it.
    pub fn writer(&self) -> Option<Writer> {
        let own = || Some(Writer::Vm(self.metadata["vm"].as_str().filter(|vm| !vm.is_empty())?.into()));
        Writer::deserialize(&self.metadata[WRITER]).ok().or_else(own)
    }

    /// It lasts until a host takes the volume.
    pub(crate) fn set_writer(&mut self, writer: Option<Writer>) {
        if let Some(metadata) = self.metadata.as_object_mut() {
            metadata.insert(WRITER.into(), serde_json::json!(writer));
        }
    }
}

impl Catalogue {
    /// Whether an NBD client's change of this volume has to be recorded first, because a restore could miss it.
    #[cfg(feature = "node")]
    pub(crate) fn must_record_nbd(&self, number: u64) -> bool {
        let owner = self.volumes.values().find(|volume| volume.number == number).and_then(|it| it.owner.as_ref());
        owner.is_some_and(|owner| !owner.is_live && owner.writer() != Some(Writer::Nbd))
            && self.logs.values().any(|log| !log.has_ended)
    }

    /// Records that NBD clients change this volume, unless a virtual machine has it.
    #[cfg(feature = "node")]
    pub(crate) fn record_nbd(&mut self, number: u64) {
        let owner = self.volume_of(number).ok().and_then(|volume| volume.owner.as_mut());
        owner.into_iter().filter(|owner| !owner.is_live).for_each(|owner| owner.set_writer(Some(Writer::Nbd)));
    }
}
