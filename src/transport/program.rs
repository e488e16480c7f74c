//! The version that a process reports to others.

use std::ffi::{c_int, c_void};
use std::sync::LazyLock;

use nix::libc::{PT_NOTE, dl_iterate_phdr, dl_phdr_info};

/// The type of the ELF note that has the build ID.
const NT_GNU_BUILD_ID: u32 = 3;

/// The version of this program: the release and the beginning of the executable's build ID, as in `0.4.0+ae23b358`.
/// The build ID tells two builds of one release apart, also after the file was replaced.
pub fn program_version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let release = env!("CARGO_PKG_VERSION");
        let mut id: Option<u32> = None;
        // SAFETY: the callback takes its last argument for this variable, which outlives the call.
        unsafe { dl_iterate_phdr(Some(find_build_id), (&raw mut id).cast()) };
        id.map_or_else(|| release.into(), |id| format!("{release}+{id:08x}"))
    });
    &VERSION
}

/// Stores the build ID of the first object, the executable, in the `Option<u32>` at `found`.
unsafe extern "C" fn find_build_id(object: *mut dl_phdr_info, _: usize, found: *mut c_void) -> c_int {
    // SAFETY: the loader describes an object whose program headers and notes it has mapped.
    unsafe {
        let object = &*object;
        let headers = std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into());
        *found.cast::<Option<u32>>() = headers.iter().filter(|header| header.p_type == PT_NOTE).find_map(|header| {
            let notes = (object.dlpi_addr + header.p_vaddr) as *const u8;
            build_id(std::slice::from_raw_parts(notes, header.p_memsz as usize))
        });
    }
    1
}

/// The first four bytes of the build ID among ELF notes. A note has the lengths of its name and content, its type, and
/// then both, each padded to four bytes.
fn build_id(mut notes: &[u8]) -> Option<u32> {
    loop {
        let (header, rest) = notes.split_first_chunk::<12>()?;
        let [name_bytes, content_bytes, kind] = [0, 1, 2].map(|word| u32::from_le_bytes(header.as_chunks().0[word]));
        let (name, rest) = rest.split_at_checked((name_bytes as usize).next_multiple_of(4))?;
        let (content, rest) = rest.split_at_checked((content_bytes as usize).next_multiple_of(4))?;
        if kind == NT_GNU_BUILD_ID && name == b"GNU\0" {
            return content.first_chunk().copied().map(u32::from_be_bytes);
        }
        notes = rest;
    }
}
