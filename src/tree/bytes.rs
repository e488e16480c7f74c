//! Bytes in JSON: a string if they are UTF-8, and else a list of numbers.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
pub struct Bytes(#[serde(with = "self")] pub Vec<u8>);

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    match str::from_utf8(bytes) {
        Ok(text) => text.serialize(to),
        Err(_) => bytes.serialize(to),
    }
}

pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<u8>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Form {
        Text(String),
        Raw(Vec<u8>),
    }
    Ok(match Form::deserialize(from)? {
        Form::Text(text) => text.into_bytes(),
        Form::Raw(bytes) => bytes,
    })
}
