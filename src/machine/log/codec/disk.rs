//! Encodes and decodes disk entries.
//!
//! The log has only the number of requests and a checksum, because a replay makes the same requests again. Completions
//! include the data that was read.

use super::{Bytes, CodecError, Field, Short};
use crate::machine::blocks::{Completion, Completions, MAX_COUNT, MAX_REQUEST, Outcome, Reference};

/// The result of a request: the low bits of the first number of its completion.
const DONE: u64 = 0;
const READ: u64 = 1;
const READ_ELSEWHERE: u64 = 2;
const FAILED: u64 = 3;
/// In place of the length of a read elsewhere: a reference follows.
const BY_REFERENCE: u64 = 0;

pub(super) fn check_count(count: u64) -> Result<(), CodecError> {
    if (1..=MAX_COUNT as u64).contains(&count) { Ok(()) } else { Err(CodecError::RequestCount(count)) }
}

fn check_read(length: u64, used: usize) -> Result<(), CodecError> {
    let possible = length > 0 && length <= (MAX_REQUEST - used.min(MAX_REQUEST)) as u64;
    if possible { Ok(()) } else { Err(CodecError::ReadLength(length)) }
}

/// Appends the completions after the contents of `short`.
pub(super) fn encode(completions: &Completions, mut short: Short, out: &mut Vec<u8>) -> Result<(), CodecError> {
    check_count(completions.len() as u64)?;
    let mut used = 0;
    for completion in completions {
        if let Outcome::Read(bytes) = &completion.outcome {
            check_read(bytes.len() as u64, used)?;
            used += bytes.len();
        } else if let Outcome::ReadElsewhere { bytes, .. } | Outcome::ReadByReference(Reference { bytes, .. }) =
            &completion.outcome
        {
            check_read((*bytes).into(), 0)?;
        }
        if completion.id >> 61 != 0 {
            return Err(CodecError::Overflow(Field::Request));
        }
    }
    short.varint(completions.len() as u64);
    for completion in completions {
        let id = completion.id << 2;
        match &completion.outcome {
            Outcome::Done => short.varint(id | DONE),
            Outcome::Failed => short.varint(id | FAILED),
            Outcome::Read(bytes) => {
                short.varint(id | READ);
                short.varint(bytes.len() as u64);
                out.extend_from_slice(short.bytes());
                out.extend_from_slice(bytes);
                short = Short::new();
            }
            Outcome::ReadElsewhere { bytes, check } => {
                short.varint(id | READ_ELSEWHERE);
                short.varint((*bytes).into());
                short.put(*check, 8);
            }
            Outcome::ReadByReference(Reference { volume, snapshot: (epoch, number), at, bytes, check }) => {
                short.varint(id | READ_ELSEWHERE);
                short.varint(BY_REFERENCE);
                out.extend_from_slice(short.bytes());
                short = Short::new();
                short.varint((*bytes).into());
                short.put(*check, 8);
                short.put(*volume, 8);
                [epoch, number, at].into_iter().for_each(|value| short.varint(*value));
            }
        }
        out.extend_from_slice(short.bytes());
        short = Short::new();
    }
    Ok(())
}

/// Whether these are early completions. Among others, an early one has an invalid number.
pub(super) fn are_early(completions: &Completions) -> bool {
    completions.iter().all(|completion| completion.early_id().is_some())
}

/// Appends early completions after the contents of `short`.
pub(super) fn encode_early(completions: &Completions, mut short: Short, out: &mut Vec<u8>) -> Result<(), CodecError> {
    check_count(completions.len() as u64)?;
    short.varint(completions.len() as u64);
    for id in completions.iter().filter_map(Completion::early_id) {
        short.varint(id);
        out.extend_from_slice(short.bytes());
        short = Short::new();
    }
    Ok(())
}

/// Decodes early completions from the front of `bytes`.
pub(super) fn decode_early(bytes: &mut Bytes<'_>) -> Result<Completions, CodecError> {
    let count = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Request))?;
    check_count(count)?;
    let one = |_| match bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Request))? {
        id if id >> 61 == 0 => Ok(Completion::early(id)),
        _ => Err(CodecError::Overflow(Field::Request)),
    };
    (0..count).map(one).collect()
}

/// Decodes completions from the front of `bytes`. Allocates only for data that is there.
pub(super) fn decode(bytes: &mut Bytes<'_>) -> Result<Completions, CodecError> {
    let count = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Request))?;
    check_count(count)?;
    let (mut completions, mut used) = (Vec::new(), 0);
    for _ in 0..count {
        let word = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Request))?;
        if word >> 63 != 0 {
            return Err(CodecError::Overflow(Field::Request));
        }
        let outcome = match word & 3 {
            READ => {
                let length = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::ReadLength))?;
                check_read(length, used)?;
                used += length as usize;
                Outcome::Read(bytes.slice(length as usize)?.to_vec())
            }
            READ_ELSEWHERE => match bytes.varint()?.ok_or(CodecError::NotCanonical(Field::ReadLength))? {
                BY_REFERENCE => Outcome::ReadByReference(decode_reference(bytes)?),
                length => {
                    check_read(length, 0)?;
                    Outcome::ReadElsewhere { bytes: length as u32, check: bytes.take(8)? }
                }
            },
            FAILED => Outcome::Failed,
            _ => Outcome::Done,
        };
        completions.push(Completion { id: word >> 2, outcome });
    }
    Ok(completions)
}

fn decode_reference(bytes: &mut Bytes<'_>) -> Result<Reference, CodecError> {
    let length = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::ReadLength))?;
    check_read(length, 0)?;
    let (check, volume) = (bytes.take(8)?, bytes.take(8)?);
    let mut number = || bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Request));
    Ok(Reference { volume, snapshot: (number()?, number()?), at: number()?, bytes: length as u32, check })
}
