//! Finds the Ctrl-D that ends the input of a program without a terminal. In binary input, that byte is data.

const CTRL_D: u8 = 4;

/// Looks at the input of a console, one read after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndKey {
    /// The input comes from a keyboard, so every Ctrl-D is the key.
    Typed,
    /// The input is piped. A Ctrl-D is the key if only text comes before it, and only white space behind it.
    AfterText,
    /// All bytes are data.
    Never,
}

impl EndKey {
    /// The position of the key in the next bytes.
    pub fn find(&mut self, bytes: &[u8]) -> Option<usize> {
        let is_blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == CTRL_D;
        match self {
            EndKey::Typed => bytes.iter().position(|&byte| byte == CTRL_D),
            EndKey::AfterText => {
                const ESCAPE: u8 = 27;
                let at = bytes.iter().position(|&byte| byte < b' ' && !byte.is_ascii_whitespace() && byte != ESCAPE)?;
                *self = EndKey::Never;
                (bytes[at] == CTRL_D && bytes[at..].iter().all(is_blank)).then_some(at)
            }
            EndKey::Never => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_pipe_only_text_ends_with_the_key() {
        let find = |mut key: EndKey, reads: &[&[u8]]| reads.iter().find_map(|bytes| key.find(bytes));
        assert_eq!(find(EndKey::AfterText, &["hä\r\n\x04".as_bytes()]), Some(5));
        assert_eq!(find(EndKey::AfterText, &[b"hi\n", b"\x04\x04\n"]), Some(0));
        for binary in [&[&b"\0\x04"[..]][..], &[b"a\x04b"], &[b"\x01", b"text\n\x04"], &[b"\x04a", b"\x04"]] {
            assert_eq!(find(EndKey::AfterText, binary), None, "{binary:?}");
        }
        assert_eq!(find(EndKey::Typed, &[b"\x03\x04a"]), Some(1));
    }
}
