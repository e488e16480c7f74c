//! The end of a delta's file, which says where its holes' bytes are.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use xxhash_rust::xxh3::xxh3_64;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::BLOCK;
use crate::file::damaged;

/// The most parts that a delta borrows. Each takes a mapping, and so does each gap. A VM's process has up to 65 images,
/// and Linux allows it 65,530 mappings by default.
pub(super) const MOST_EXTENTS: usize = 256;
/// The most bases of a delta. Each takes a descriptor while the image is read.
pub(super) const MOST_BASES: usize = 8;
/// The length of the name of a delta's [links](super::links), in letters and digits.
pub(super) const TOKEN_BYTES: usize = 20;

const MAGIC: [u8; 16] = *b"lockstep delta 1";

/// A part that is borrowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// Where it is in the image.
    pub start: u64,
    pub bytes: u64,
    /// The number of its base, and where it is in that file.
    pub base: usize,
    pub offset: u64,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.start + self.bytes
    }
}

/// The fields of an [`Extent`].
type Row = [U64; 4];

/// It follows the rows. Its length is odd in rows, so that no whole image is as long as the file of a delta.
#[derive(IntoBytes, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Footer {
    token: [u8; TOKEN_BYTES],
    rows: U64,
    /// The XXH3-64 of the rows and the token.
    checksum: U64,
    magic: [u8; 16],
}

const FOOTER_BYTES: u64 = size_of::<Footer>() as u64;
const _: () = assert!(!size_of::<Footer>().is_multiple_of(size_of::<Row>()));

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Trailer {
    /// The length of the image, at which the trailer begins.
    pub bytes: u64,
    pub token: String,
    pub extents: Vec<Extent>,
}

fn checksum(rows: &[Row], token: &[u8]) -> U64 {
    xxh3_64(&[rows.as_bytes(), token].concat()).into()
}

impl Trailer {
    /// `None`: the file is no delta.
    pub fn read(file: &File) -> io::Result<Option<Self>> {
        let (length, mut footer) = (file.metadata()?.len(), [0; size_of::<Footer>()]);
        if length < FOOTER_BYTES || length.is_multiple_of(BLOCK) {
            return Ok(None);
        }
        file.read_exact_at(&mut footer, length - FOOTER_BYTES)?;
        let footer: Footer = zerocopy::transmute!(footer);
        if footer.magic != MAGIC {
            return Ok(None);
        }
        let count = usize::try_from(footer.rows.get()).ok().filter(|count| *count <= MOST_EXTENTS);
        let mut rows = vec![Row::default(); count.ok_or_else(damaged)?];
        let bytes = (length - FOOTER_BYTES).checked_sub(rows.as_bytes().len() as u64).ok_or_else(damaged)?;
        file.read_exact_at(rows.as_mut_bytes(), bytes)?;
        let extent = |row: &Row| {
            let [start, bytes, base, offset] = row.map(U64::get);
            Extent { start, bytes, base: base as usize, offset }
        };
        let token = String::from_utf8_lossy(&footer.token).into();
        let trailer = Trailer { bytes, token, extents: rows.iter().map(extent).collect() };
        let is_intact = footer.checksum == checksum(&rows, &footer.token) && trailer.is_valid();
        is_intact.then_some(Some(trailer)).ok_or_else(damaged)
    }

    fn is_valid(&self) -> bool {
        let mut free = 0;
        let is_in_place = |&Extent { start, bytes, base, offset }: &Extent| {
            let is_aligned = [start, bytes, offset].iter().all(|number| number.is_multiple_of(BLOCK));
            let follows = std::mem::replace(&mut free, start.saturating_add(bytes)) <= start && free <= self.bytes;
            is_aligned && follows && bytes > 0 && base < MOST_BASES && offset.checked_add(bytes).is_some()
        };
        self.token.bytes().all(|byte| byte.is_ascii_alphanumeric()) && self.extents.iter().all(is_in_place)
    }

    pub fn write(&self, file: &File) -> io::Result<()> {
        let row = |it: &Extent| [it.start, it.bytes, it.base as u64, it.offset].map(U64::new);
        let rows = Vec::from_iter(self.extents.iter().map(row));
        let token: [u8; TOKEN_BYTES] = self.token.as_bytes().try_into().map_err(io::Error::other)?;
        let footer =
            Footer { token, rows: (rows.len() as u64).into(), checksum: checksum(&rows, &token), magic: MAGIC };
        file.write_all_at(&[rows.as_bytes(), footer.as_bytes()].concat(), self.bytes)
    }

    /// The number of its bases.
    pub fn bases(&self) -> usize {
        self.extents.iter().map(|extent| extent.base + 1).max().unwrap_or(0)
    }
}
