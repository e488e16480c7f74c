//! The encoding of all records: JSON objects. Later releases may add fields, and a reader rejects a record with a newer
//! version number.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The version of the records that this program writes, and the newest that it reads.
pub const VERSION: u32 = 1;

/// The most bytes of a record that are read.
pub const MAX_BYTES: usize = 64 << 10;

/// The fields of an object that only a later release knows. A rewrite keeps them.
pub type UnknownFields = Map<String, Value>;

/// What is wrong with a record.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The record is too long.
    #[error("it is longer than {MAX_BYTES} bytes")]
    Long,
    /// The record is not a valid JSON record.
    #[error("it cannot be read: {0}")]
    Json(serde_json::Error),
    /// The record is newer than this program.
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

/// Applies a change to the JSON that is `stored`, and keeps the fields that this release does not know. `before` and
/// `after` are what it does know, encoded before and after the change.
pub fn rewrite(stored: &Value, before: &Value, after: Value) -> Value {
    match (stored, before, after) {
        (_, _, after) if *before == after => stored.clone(),
        (Value::Object(stored), Value::Object(before), Value::Object(after)) => {
            let unknown = stored.iter().filter(|(name, _)| !before.contains_key(*name));
            let mut fields = Map::from_iter(unknown.map(|(name, value)| (name.clone(), value.clone())));
            for (name, value) in after {
                let value = match stored.get(&name).zip(before.get(&name)) {
                    Some((stored, before)) => rewrite(stored, before, value),
                    None => value,
                };
                fields.insert(name, value);
            }
            fields.into()
        }
        // An element has no name, so only one that is unchanged can be recognized. A set may have been reordered.
        (Value::Array(stored), Value::Array(before), Value::Array(after)) => {
            let extends = |stored: &Value, known: &Value| {
                let fields = known.as_object().filter(|fields| !fields.is_empty());
                fields.is_some_and(|fields| fields.iter().all(|(name, value)| stored.get(name) == Some(value)))
            };
            let kept = |value: Value| {
                let at = before.iter().position(|it| *it == value);
                at.and_then(|at| stored.get(at)).filter(|it| extends(it, &value)).cloned().unwrap_or(value)
            };
            after.into_iter().map(kept).collect()
        }
        (_, _, after) => after,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rewrite_keeps_unknown_fields_and_nothing_that_was_removed() {
        let stored = json!({"a": {"n": 1, "later": 7, "list": [{"x": 1, "later": 8}, {"x": 2}]}, "b": {"later": 9}});
        let before = json!({"a": {"n": 1, "list": [{"x": 1}, {"x": 2}]}, "b": {}});
        let after = json!({"a": {"n": 2, "list": [{"x": 3}, {"x": 1}]}, "c": {}});
        let expected = json!({"a": {"n": 2, "later": 7, "list": [{"x": 3}, {"x": 1, "later": 8}]}, "c": {}});
        assert_eq!(rewrite(&stored, &before, after), expected);
    }
}
