//! Computes the digests of blobs.

use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::bail;
use ring::digest::{Context, SHA256, SHA512};

use crate::oci::Digest;

pub(super) struct Hasher {
    function: &'static str,
    state: Context,
}

impl Hasher {
    pub(super) fn new(function: &str) -> anyhow::Result<Self> {
        let (function, algorithm) = match function {
            "sha256" => ("sha256", &SHA256),
            "sha512" => ("sha512", &SHA512),
            other => bail!("a digest with {other} cannot be checked"),
        };
        Ok(Hasher { function, state: Context::new(algorithm) })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.state.update(bytes);
    }

    pub(super) fn finish(self) -> Digest {
        let hash: String = self.state.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{}:{hash}", self.function).try_into().expect("it has letters and digits")
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The digest of a file, by the hash function of `like`.
pub(super) fn of_file(path: &Path, like: &Digest) -> anyhow::Result<Digest> {
    let mut hasher = Hasher::new(like.parts().0)?;
    io::copy(&mut io::BufReader::with_capacity(1 << 20, File::open(path)?), &mut hasher)?;
    Ok(hasher.finish())
}
