//! Joins several images into one disk.

use std::io;

use super::medium::{Medium, RawFile};

/// Images, each with its first position on the disk.
pub struct Joined(Vec<(u64, RawFile)>);

impl Joined {
    /// Joins the images in this order.
    pub fn new(images: Vec<RawFile>) -> Self {
        let mut end = 0;
        let begins = images.into_iter().map(|image| {
            let begin = end;
            end += image.size();
            (begin, image)
        });
        Joined(begins.collect())
    }

    /// The image at `at`, the position in it, and how many of `length` bytes are in it from there.
    fn find(&self, at: u64, length: u64) -> io::Result<(&RawFile, u64, u64)> {
        let after = self.0.partition_point(|(begin, _)| *begin <= at);
        let (begin, image) = self.0.get(after.wrapping_sub(1)).ok_or(io::ErrorKind::UnexpectedEof)?;
        let inside = at - begin;
        Ok((image, inside, length.min(image.size().saturating_sub(inside))))
    }

    /// Calls `act` for each image's part of a range.
    fn each(&self, mut at: u64, mut length: u64, act: impl Fn(&RawFile, u64, u64) -> io::Result<()>) -> io::Result<()> {
        while length > 0 {
            let (image, inside, part) = self.find(at, length)?;
            if part == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            act(image, inside, part)?;
            (at, length) = (at + part, length - part);
        }
        Ok(())
    }
}

impl Medium for Joined {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let (image, inside, part) = self.find(at, buffer.len() as u64)?;
        image.read_at(&mut buffer[..part as usize], inside)
    }

    fn try_read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let (image, inside, part) = self.find(at, buffer.len() as u64)?;
        image.try_read_at(&mut buffer[..part as usize], inside)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let (image, inside, part) = self.find(at, bytes.len() as u64)?;
        image.write_at(&bytes[..part as usize], inside)
    }

    fn sync(&self) -> io::Result<()> {
        // Flush every image, even if one fails.
        self.0.iter().map(|(_, image)| image.sync()).fold(Ok(()), io::Result::and)
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.each(at, length, RawFile::punch)
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.each(at, length, RawFile::zero)
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        for (begin, image) in &self.0 {
            if let Some((first, end)) = image.data_from(from.saturating_sub(*begin))? {
                return Ok(Some((begin + first, begin + end)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::image::{Buffer, Image};
    use lockstep_machine::machine::blocks::{Operation, Outcome};

    #[test]
    fn requests_reach_over_the_seams() {
        let files = [4096, 512, 8192].map(|bytes| {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(bytes).unwrap();
            file
        });
        let open = |file: &tempfile::NamedTempFile| RawFile::open(file.path(), false, false).unwrap();
        let joined = Joined::new(files.iter().map(open).collect());
        assert_eq!(joined.data_from(0).unwrap(), None);
        let image = Image::new(Box::new(joined), 12800, 1, false);
        let mut buffer = Buffer::default();
        let data: Vec<u8> = (0..2048).map(|at| (at / 7) as u8).collect();
        image.perform(&Operation::Write { sector: 7, data: data.clone() }, &mut buffer, &|| Ok(())).unwrap();
        let held = files.each_ref().map(|file| std::fs::read(file.path()).unwrap());
        assert_eq!(held[0][3584..], data[..512]);
        assert_eq!(held[1], data[512..1024]);
        assert_eq!(held[2][..1024], data[1024..]);
        let read = Operation::Read { sector: 6, bytes: 3072 };
        let Outcome::Read(bytes) = image.perform(&read, &mut buffer, &|| Ok(())).unwrap() else { panic!("no read") };
        assert_eq!((&bytes[..512], &bytes[512..2560], &bytes[2560..]), (&[0; 512][..], &data[..], &[0; 512][..]));
        let clear = Operation::WriteZeroes { sector: 0, sectors: 25, may_unmap: true };
        image.perform(&clear, &mut buffer, &|| Ok(())).unwrap();
        assert!(files.iter().all(|file| std::fs::read(file.path()).unwrap().iter().all(|byte| *byte == 0)));
    }
}
