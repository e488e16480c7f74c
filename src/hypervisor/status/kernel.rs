//! Tells from a guest's image which version of lockstep its kernel belongs to.

use goblin::elf::Elf;
use lockstep_abi::thread::KERNEL_IMAGE;
use serde::{Deserialize, Serialize};

/// The owner and the type of the note that `guest/linux/src/version.rs` writes.
const NOTE: (&str, u32) = ("lockstep", 1);
/// The maximum length of a version. The image may be anybody's.
const MAX_VERSION: usize = 64;

/// The kernel of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kernel {
    /// Whether it is lockstep's kernel for Linux programs.
    pub is_ours: bool,
    /// The version of lockstep that it belongs to. Kernels up to release 0.5 do not say.
    pub version: Option<String>,
}

impl Kernel {
    /// That in this image.
    pub fn of(image: &[u8]) -> Self {
        let Ok(elf) = Elf::parse(image) else { return Kernel::default() };
        let mut notes = elf.iter_note_headers(image).into_iter().flatten().map_while(Result::ok);
        let version = notes
            .find(|note| (note.name, note.n_type) == NOTE && note.desc.len() <= MAX_VERSION)
            .map(|note| note.desc.escape_ascii().to_string());
        let is_ours = elf.program_headers.first().is_some_and(|segment| KERNEL_IMAGE.contains(&segment.p_paddr));
        Kernel { is_ours, version }
    }
}
