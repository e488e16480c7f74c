//! The encoding of all records: JSON objects. Later releases may add fields, and a reader rejects a record with a newer
//! version number.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version of the records that this program writes, and the newest that it reads.
pub const VERSION: u32 = 1;

/// The most bytes of a record that are read.
pub const MAX_BYTES: usize = 64 << 10;

/// What is wrong with a record.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// It is too long.
    #[error("it is longer than {MAX_BYTES} bytes")]
    Long,
    /// It is not a valid JSON record.
    #[error("it cannot be read")]
    Json(#[source] serde_json::Error),
    /// It is newer than this program.
    #[error("it is of version {0}; this program understands {VERSION}")]
    Version(u32),
}

/// The JSON content of a node.
pub trait Document: Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static {
    /// The version of its format.
    fn version(&self) -> u32;

    /// Encodes it.
    fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers can be written")
    }

    /// Decodes it.
    fn from_bytes(bytes: &[u8]) -> Result<Self, RecordError> {
        if bytes.len() > MAX_BYTES {
            return Err(RecordError::Long);
        }
        let record: Self = serde_json::from_slice(bytes).map_err(RecordError::Json)?;
        match record.version() {
            1..=VERSION => Ok(record),
            other => Err(RecordError::Version(other)),
        }
    }
}
