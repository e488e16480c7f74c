//! The settings of the command line. In each value, `%` and two hexadecimal digits stand for a byte.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::str::FromStr;

/// Words of the form `NAME=VALUE`.
#[derive(Clone)]
pub struct Settings(Rc<str>);

impl Settings {
    /// Those in this line.
    pub fn new(line: &str) -> Self {
        Settings(line.into())
    }

    /// The values with this name.
    pub fn all(&self, name: &'static str) -> impl Iterator<Item = Vec<u8>> {
        self.0.split(' ').filter_map(move |word| word.strip_prefix(name)?.strip_prefix('=')).map(decode)
    }

    /// The first of them.
    pub fn first(&self, name: &'static str) -> Option<Vec<u8>> {
        self.all(name).next()
    }

    /// The same as a number.
    pub fn number<T: FromStr>(&self, name: &'static str) -> Option<T> {
        parse(&self.first(name)?)
    }
}

/// Reads a value, or a field of one.
pub fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    core::str::from_utf8(text).ok()?.parse().ok()
}

/// The parts of a value between its colons. The last one may have more of them, and missing ones are empty.
pub fn fields<const COUNT: usize>(value: &[u8]) -> [&[u8]; COUNT] {
    let mut parts = value.splitn(COUNT, |&byte| byte == b':');
    core::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// Decodes a word: `%20` is a space.
pub fn decode(word: &str) -> Vec<u8> {
    if word == "%" {
        return Vec::new(); // an empty argument
    }
    let mut bytes = word.bytes();
    let mut decoded = Vec::with_capacity(word.len());
    while let Some(byte) = bytes.next() {
        let digit = |byte: Option<u8>| (byte? as char).to_digit(16);
        match byte {
            b'%' => decoded.push((digit(bytes.next()).unwrap_or(0) << 4 | digit(bytes.next()).unwrap_or(0)) as u8),
            _ => decoded.push(byte),
        }
    }
    decoded
}
