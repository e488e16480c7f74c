//! Reads and writes netlink messages.

use alloc::vec::Vec;

use linux_raw_sys::netlink::NLM_F_DUMP;

/// Bytes of `struct nlmsghdr`.
pub const HEADER: usize = 16;

/// A message from a program.
pub struct Request<'a> {
    pub kind: u32,
    pub flags: u32,
    pub sequence: u32,
    /// With its header.
    pub bytes: &'a [u8],
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_le_bytes(*word))
}

/// The messages in a datagram.
pub fn requests(mut rest: &[u8]) -> impl Iterator<Item = Request<'_>> {
    core::iter::from_fn(move || {
        let bytes = rest.get(..word(rest, 0) as usize).filter(|bytes| bytes.len() >= HEADER)?;
        rest = rest.get(bytes.len().next_multiple_of(4)..).unwrap_or_default();
        Some(Request { kind: word(bytes, 4) & 0xffff, flags: word(bytes, 4) >> 16, sequence: word(bytes, 8), bytes })
    })
}

impl Request<'_> {
    /// Whether it asks for all objects of its kind.
    pub fn is_dump(&self) -> bool {
        self.flags & NLM_F_DUMP != 0
    }

    /// A byte after the header, or 0.
    pub fn byte(&self, at: usize) -> u32 {
        self.bytes.get(HEADER + at).map_or(0, |&byte| byte.into())
    }

    /// Four bytes after the header, or 0.
    pub fn word(&self, at: usize) -> u32 {
        word(self.bytes, HEADER + at)
    }

    /// The value of an attribute. Attributes begin after `fixed` bytes.
    pub fn attribute(&self, fixed: usize, kind: u32) -> Option<&[u8]> {
        let mut rest = self.bytes.get(HEADER + fixed..)?;
        loop {
            let (length, found) = (word(rest, 0) as usize & 0xffff, word(rest, 0) >> 16);
            let value = rest.get(4..length)?;
            if found == kind {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
    }
}

/// A message to a program.
pub struct Message {
    kind: u32,
    body: Vec<u8>,
}

impl Message {
    /// One whose fixed part is `parts`.
    pub fn new(kind: u32, parts: &[&[u8]]) -> Self {
        Message { kind, body: parts.concat() }
    }

    /// Adds an attribute.
    pub fn with(mut self, kind: u32, value: &[u8]) -> Self {
        self.body.extend(((value.len() as u32 + 4) | kind << 16).to_le_bytes());
        self.body.extend(value);
        self.body.resize(self.body.len().next_multiple_of(4), 0);
        self
    }

    /// Adds an attribute if it has a value.
    pub fn with_any(self, kind: u32, value: Option<Vec<u8>>) -> Self {
        match value {
            Some(value) => self.with(kind, &value),
            None => self,
        }
    }

    pub fn to_bytes(&self, flags: u32, sequence: u32, socket: u32) -> Vec<u8> {
        let header = [(HEADER + self.body.len()) as u32, self.kind | flags << 16, sequence, socket];
        [header.map(u32::to_le_bytes).as_flattened(), &self.body].concat()
    }
}
