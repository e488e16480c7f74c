//! The checksum of an image. It does not depend on which zeros are holes, and holes cost no time.

use xxhash_rust::xxh3::Xxh3;

/// No file system has smaller holes.
const SECTOR: usize = 512;

/// XXH3-128 of each sector that is not all zeros, after its offset, and then of the size. Numbers have 8 bytes, and
/// are little-endian.
#[derive(Default)]
pub(super) struct Checksum(Box<Xxh3>);

impl Checksum {
    /// Adds the next data, which begin with a sector.
    pub fn add(&mut self, at: u64, data: &[u8]) {
        for (at, sector) in (at..).step_by(SECTOR).zip(data.chunks(SECTOR)) {
            if *sector != [0; SECTOR][..sector.len()] {
                self.0.update(&at.to_le_bytes());
                self.0.update(sector);
            }
        }
    }

    pub fn finish(mut self, size: u64) -> String {
        self.0.update(&size.to_le_bytes());
        format!("{:032x}", self.0.digest128())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_as_documented_wherever_the_holes_are() {
        let data = [[0; SECTOR], [7; SECTOR], [0; SECTOR]].concat();
        let hashed = [&512u64.to_le_bytes()[..], &[7; SECTOR], &4096u64.to_le_bytes()].concat();
        for part in [0..3 * SECTOR, SECTOR..2 * SECTOR] {
            let mut checksum = Checksum::default();
            checksum.add(part.start as u64, &data[part]);
            assert_eq!(checksum.finish(4096), format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&hashed)));
        }
    }
}
