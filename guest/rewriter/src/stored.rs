//! Results that a host stores in the *appendix* of a root image, so that no boot has to compute them.
//!
//! The appendix has a record for each file, and ends with an [`Index`]. A record has the file's patched pages, which a
//! kernel maps in place, and its stubs. These have placeholders for all that depends on the kernel and the processor.

use alloc::vec::Vec;
use core::ops::Range;

use crate::elf::{Image, u32_at, u64_at};
use crate::origins::{Entry, Link};
use crate::{Extensions, Machine, Origins, Rewritten, Targets, rewrite_extended};

/// Identifies this rewriter. The appendix of any other is ignored, so the format may change freely.
pub const VERSION: &str = env!("SOURCES_HASH");
/// The length of the kernel's routine for `rdtsc`.
pub const COUNTER_BYTES: usize = 256;
const PAGE: usize = 4096;

/// The second byte of each is its index in [`Kernel::addresses`], and the first an offset from that address.
pub(crate) const PLACEHOLDERS: Targets = Targets {
    count: 0,
    limit: 0x100,
    doorbell: 0x200,
    ticks: 0x300,
    seen_ticks: 0x400,
    syscall: 0x500,
    preempt: 0x600,
    scratch: 0x700,
};
const CPUID_PLACEHOLDER: u32 = 0x800;
const EMULATION_PLACEHOLDER: u32 = 0x900;

/// The offsets of the placeholders in the stubs, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Relocations {
    pub addresses: Vec<u32>,
    pub components: Vec<u32>,
    pub counter: Option<u32>,
}

/// What replaces the placeholders.
pub struct Kernel<'a> {
    pub targets: Targets,
    /// As in [`Machine`].
    pub cpuid: u32,
    pub components: u8,
    /// As in [`Extensions`].
    pub emulation: u32,
    pub counter: &'a [u8; COUNTER_BYTES],
}

impl Kernel<'_> {
    fn addresses(&self) -> [u32; 10] {
        let Targets { count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch } = self.targets;
        [count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch, self.cpuid, self.emulation]
    }

    /// Computes what a [`Record`] of this file would have.
    pub fn rewrite(&self, file: &[u8], progress: &dyn Fn() -> bool) -> Result<Option<Rewritten>, crate::Error> {
        let machine = Machine { components: self.components, cpuid: Some(self.cpuid), progress };
        let extensions = Extensions { counter: self.counter, emulation: self.emulation };
        rewrite_extended(file, &self.targets, &machine, Some(extensions))
    }
}

/// The bytes of a file's record, in whole pages. `None`: the kernel must look at this file itself.
pub fn record(file: &[u8]) -> Option<Vec<u8>> {
    let kernel = Kernel {
        targets: PLACEHOLDERS,
        cpuid: CPUID_PLACEHOLDER,
        emulation: EMULATION_PLACEHOLDER,
        components: 0,
        counter: &[0; _],
    };
    let Rewritten { patches, stubs_at, stubs, origins, relocations, .. } = kernel.rewrite(file, &|| true).ok()??;
    let image = Image::read(file).ok()?;
    let in_file = |address| Some(image.from(address)?.as_ptr().addr() - file.as_ptr().addr());
    let patches: Vec<_> = patches.iter().map(|it| Some((in_file(it.address)?, it.bytes()))).collect::<Option<_>>()?;
    let start = patches.iter().map(|(at, _)| at - at % PAGE).min()?;
    let end = patches.iter().map(|(at, bytes)| at + bytes.len()).max()?.next_multiple_of(PAGE);
    let mut pages = file[start..end.min(file.len())].to_vec();
    pages.resize(end - start, 0);
    patches.into_iter().for_each(|(at, bytes)| overlay(&mut pages, start, at, bytes));

    let offsets = |offsets: &[u32]| Vec::from_iter(offsets.iter().flat_map(|offset| offset.to_le_bytes()));
    let links = |links: &[Link]| offsets(&Vec::from_iter(links.iter().flat_map(|link| [link.0, link.1 as u32])));
    let entry =
        |it: &Entry| (u32::from_le_bytes([it.length, it.is_redirection.into(), it.is_optional.into(), 0]), it.start);
    let parts: [Vec<u8>; PARTS] = [
        pages,
        stubs,
        offsets(&relocations.addresses),
        offsets(&relocations.components),
        offsets(relocations.counter.as_slice()),
        links(&origins.moved),
        links(&origins.replaced),
        links(&origins.borrowing),
        links(&origins.covered),
        links(&Vec::from_iter(origins.entries.iter().map(entry))),
    ];
    let header = [start as u64, stubs_at].into_iter().chain(parts.iter().map(|part| part.len() as u64));
    let mut record = Vec::from_iter(header.flat_map(u64::to_le_bytes));
    record.resize(PAGE, 0);
    parts.into_iter().for_each(|part| record.extend_from_slice(&part));
    record.resize(record.len().next_multiple_of(PAGE), 0);
    Some(record)
}

const PARTS: usize = 10;

/// Writes those of the `bytes` at offset `at` that lie in a window, which begins at offset `start`.
#[inline]
fn overlay(window: &mut [u8], start: usize, at: usize, bytes: &[u8]) {
    match window.get_mut(at.wrapping_sub(start)..).and_then(|rest| rest.get_mut(..bytes.len())) {
        Some(place) => place.copy_from_slice(bytes),
        None => {
            let places = window.iter_mut().skip(at.saturating_sub(start));
            places.zip(bytes.iter().skip(start.saturating_sub(at))).for_each(|(place, byte)| *place = *byte);
        }
    }
}

/// Lists the records that have been written, by the places of their files in the image.
#[derive(Default)]
pub struct Index {
    entries: Vec<u8>,
    next_record: u64,
}

impl Index {
    const ENTRY_BYTES: usize = 24;

    pub fn add(&mut self, file: Range<u64>, record: &[u8]) {
        self.entries.extend([file.start, file.end, self.next_record].into_iter().flat_map(u64::to_le_bytes));
        self.next_record += record.len() as u64;
    }

    /// The last pages of the appendix.
    pub fn into_bytes(self) -> Vec<u8> {
        let end = [&self.entries[..], &(self.entries.len() as u64).to_le_bytes(), VERSION.as_bytes()].concat();
        [alloc::vec![0; end.len().wrapping_neg() % PAGE], end].concat()
    }
}

/// The stored result for one file.
pub struct Record<'a> {
    /// The offset in the file of the first of the `pages`.
    pub pages_at: u64,
    /// A part of the file, with all patches.
    pub pages: &'a [u8],
    /// As in [`Rewritten`].
    pub stubs_at: u64,
    stubs: &'a [u8],
    relocations: [&'a [u8]; 3],
    origins: [&'a [u8]; 5],
}

impl<'a> Record<'a> {
    /// That of the file with this place in the image.
    pub fn find(appendix: &'a [u8], file: Range<u64>) -> Option<Self> {
        let (rest, length) = appendix.strip_suffix(VERSION.as_bytes())?.split_last_chunk()?;
        let index = rest.get(rest.len().checked_sub(u64::from_le_bytes(*length) as usize)?..)?;
        let is_for_file = |entry: &&[u8]| [0, 8].map(|at| u64_at(entry, at)) == [file.start, file.end].map(Some);
        let at = u64_at(index.chunks(Index::ENTRY_BYTES).find(is_for_file)?, 16)?;
        let (header, mut rest) = appendix.get(at as usize..)?.split_at_checked(PAGE)?;
        let mut parts = [&[][..]; PARTS];
        for (number, part) in parts.iter_mut().enumerate() {
            (*part, rest) = rest.split_at_checked(u64_at(header, 16 + 8 * number)? as usize)?;
        }
        let [pages, stubs, addresses, components, counter, origins @ ..] = parts;
        let (pages_at, stubs_at) = (u64_at(header, 0)?, u64_at(header, 8)?);
        Some(Record { pages_at, pages, stubs_at, stubs, relocations: [addresses, components, counter], origins })
    }

    pub fn stubs_bytes(&self) -> usize {
        self.stubs.len()
    }

    /// Copies the stubs from offset `start` on, as this kernel needs them.
    pub fn read_stubs(&self, start: usize, to: &mut [u8], kernel: &Kernel) {
        let (end, targets) = (start + to.len(), kernel.addresses());
        to.copy_from_slice(&self.stubs[start..end]);
        let [addresses, components, counter] = self.relocations.map(|list| {
            let (list, offset) = (list.as_chunks().0, |bytes: &[u8; 4]| u32::from_le_bytes(*bytes) as usize);
            let first = list.partition_point(|at| offset(at) + COUNTER_BYTES <= start);
            list[first..].iter().map(offset).take_while(move |&at| at < end)
        });
        for (at, placeholder) in addresses.filter_map(|at| Some((at, u32_at(self.stubs, at)?))) {
            let target = targets.get(placeholder as usize >> 8).map_or(0, |target| target + (placeholder & 0xff));
            overlay(to, start, at, &target.to_le_bytes());
        }
        components.for_each(|at| overlay(to, start, at, &[kernel.components]));
        counter.for_each(|at| overlay(to, start, at, kernel.counter));
    }

    /// `None`: there is no memory for them.
    pub fn origins(&self) -> Option<Origins> {
        fn list<T>(bytes: &[u8], item: impl Fn(Link) -> T) -> Option<Vec<T>> {
            let (mut list, words) = (Vec::new(), bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
            list.try_reserve_exact(words.len()).ok()?;
            list.extend(words.map(|word| item((word as u32, (word >> 32) as i32))));
            Some(list)
        }
        let [links @ .., entries] = self.origins;
        let [moved, replaced, borrowing, covered] = links.map(|bytes| list(bytes, |link| link));
        let entries = list(entries, |(rest, start)| {
            let [length, is_redirection, is_optional, _] = rest.to_le_bytes();
            Entry { start, length, is_redirection: is_redirection != 0, is_optional: is_optional != 0 }
        })?;
        Some(Origins { moved: moved?, replaced: replaced?, borrowing: borrowing?, covered: covered?, entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The dynamic linker has each kind of placeholder.
    #[test]
    fn a_record_has_what_the_kernel_would_compute() {
        let file = std::fs::read("/lib64/ld-linux-x86-64.so.2").unwrap();
        let [count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch, cpuid, emulation] =
            core::array::from_fn(|number| 0x0101_01f0 * (number as u32 + 1));
        let targets = Targets { count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch };
        let kernel = Kernel { targets, cpuid, emulation, components: 7, counter: &core::array::from_fn(|at| at as u8) };
        let expected = kernel.rewrite(&file, &|| true).unwrap().unwrap();

        let (bytes, mut index) = (record(&file).unwrap(), Index::default());
        index.add(5..9, &bytes);
        let mut appendix = [bytes, index.into_bytes()].concat();
        let found = Record::find(&appendix, 5..9).unwrap();
        assert!(found.relocations.iter().all(|list| !list.is_empty()));
        let mut stubs = vec![0; found.stubs_bytes()];
        stubs.chunks_mut(61).enumerate().for_each(|(number, part)| found.read_stubs(61 * number, part, &kernel));
        assert!(stubs == expected.stubs && found.stubs_at == expected.stubs_at);
        assert!(found.origins().unwrap() == expected.origins);
        let mut patched = file;
        expected.patches.iter().for_each(|patch| overlay(&mut patched, 0, patch.address as usize, patch.bytes()));
        assert!(patched[found.pages_at as usize..].starts_with(found.pages));

        assert!(Record::find(&appendix, 5..8).is_none(), "a file that was truncated");
        *appendix.last_mut().unwrap() ^= 1;
        assert!(Record::find(&appendix, 5..9).is_none(), "another rewriter");
    }
}
