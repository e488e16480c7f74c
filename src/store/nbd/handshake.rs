//! The server's side of the fixed newstyle handshake: answers a client's options until it has chosen an export.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::allocation::{self, CONTEXT, CONTEXT_ID};
use super::protocol::{
    Fields, MAX_REQUEST, OPTION_MAGIC, OptionReply, ProtocolError, SERVER_MAGIC, answer, export, greeting, info, option,
};
use crate::volume::Volume;

/// The volumes that a server offers, by name. A client that gives no name gets the one named "", or the only one.
/// Snapshots, which have names like `VOLUME@SNAPSHOT`, do not count.
pub type Exports<V> = BTreeMap<String, Arc<V>>;

/// The size that requests should have or be a multiple of, bytes.
const PREFERRED_REQUEST: u32 = 4096;

/// The server's first bytes.
pub fn hello() -> [u8; 18] {
    let mut bytes = [0; 18];
    bytes[..8].copy_from_slice(&SERVER_MAGIC.to_be_bytes());
    bytes[8..16].copy_from_slice(&OPTION_MAGIC.to_be_bytes());
    bytes[16..].copy_from_slice(&(greeting::FIXED_NEWSTYLE | greeting::NO_ZEROES).to_be_bytes());
    bytes
}

/// What follows an option.
#[derive(Debug)]
pub enum Next<V> {
    /// Another option.
    Option,
    /// TLS, and then another option.
    Tls,
    /// The client is done.
    End,
    /// Requests to this volume.
    Requests(Arc<V>),
}

/// What client and server have agreed on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handshake {
    no_zeroes: bool,
    /// Whether the client gets structured replies.
    pub structured: bool,
    /// Whether the client may ask for holes.
    pub(super) allocation: bool,
}

impl Handshake {
    /// Begins with the client's flags.
    pub fn new(flags: u32) -> Result<Self, ProtocolError> {
        let known = u32::from(greeting::FIXED_NEWSTYLE | greeting::NO_ZEROES);
        if flags & u32::from(greeting::FIXED_NEWSTYLE) == 0 || flags & !known != 0 {
            return Err(ProtocolError::OldHandshake);
        }
        Ok(Handshake { no_zeroes: flags & u32::from(greeting::NO_ZEROES) != 0, structured: false, allocation: false })
    }

    /// Answers an option. Appends the reply to `out`. The only error is [`ProtocolError::UnknownExport`].
    pub fn answer<V: Volume>(
        &mut self,
        asked: u32,
        data: &[u8],
        exports: &Exports<V>,
        out: &mut Vec<u8>,
    ) -> Result<Next<V>, ProtocolError> {
        let mut say = |kind, data: &[&[u8]]| put(out, asked, kind, data);
        match asked {
            option::EXPORT_NAME => {
                let chosen = std::str::from_utf8(data).ok().and_then(|name| find(exports, name));
                let (_, volume) = chosen.ok_or(ProtocolError::UnknownExport)?;
                out.extend_from_slice(&volume.size().to_be_bytes());
                out.extend_from_slice(&self.flags(&**volume).to_be_bytes());
                out.resize(out.len() + if self.no_zeroes { 0 } else { 124 }, 0);
                return Ok(Next::Requests(volume.clone()));
            }
            option::ABORT => {
                say(answer::ACK, &[]);
                return Ok(Next::End);
            }
            option::LIST if data.is_empty() => {
                for name in exports.keys() {
                    say(answer::SERVER, &[&(name.len() as u32).to_be_bytes(), name.as_bytes()]);
                }
                say(answer::ACK, &[]);
            }
            option::STRUCTURED_REPLY if data.is_empty() => {
                self.structured = true;
                say(answer::ACK, &[]);
            }
            option::INFO | option::GO => {
                let Some((name, wants_name)) = export_asked_for(data) else {
                    say(answer::INVALID, &[b"the option's data is malformed"]);
                    return Ok(Next::Option);
                };
                let Some((name, volume)) = find(exports, name) else {
                    say(answer::UNKNOWN, &[b"there is no such export"]);
                    return Ok(Next::Option);
                };
                let (size, flags) = (volume.size().to_be_bytes(), self.flags(&**volume).to_be_bytes());
                say(answer::INFO, &[&info::EXPORT.to_be_bytes(), &size, &flags]);
                let sizes = [1, PREFERRED_REQUEST, MAX_REQUEST].map(u32::to_be_bytes);
                say(answer::INFO, &[&info::BLOCK_SIZE.to_be_bytes(), sizes.as_flattened()]);
                if wants_name {
                    say(answer::INFO, &[&info::NAME.to_be_bytes(), name.as_bytes()]);
                }
                say(answer::ACK, &[]);
                if asked == option::GO {
                    return Ok(Next::Requests(volume.clone()));
                }
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                let is_list = asked == option::LIST_META_CONTEXT;
                // Also a choice that fails replaces the earlier one.
                self.allocation &= is_list;
                match allocation::asked_for(data, is_list) {
                    None => say(answer::INVALID, &[b"the option's data is malformed"]),
                    Some(_) if !is_list && !self.structured => say(answer::INVALID, &[b"ask for structured replies"]),
                    Some((name, _)) if find(exports, name).is_none() => {
                        say(answer::UNKNOWN, &[b"there is no such export"]);
                    }
                    Some((_, matches)) => {
                        if matches {
                            let id = if is_list { 0 } else { CONTEXT_ID };
                            say(answer::META_CONTEXT, &[&id.to_be_bytes(), CONTEXT.as_bytes()]);
                            self.allocation |= !is_list;
                        }
                        say(answer::ACK, &[]);
                    }
                }
            }
            option::LIST | option::STRUCTURED_REPLY => say(answer::INVALID, &[b"the option has no data"]),
            _ => say(answer::UNSUPPORTED, &[b"this server does not have this option"]),
        }
        Ok(Next::Option)
    }

    /// Answers an option of a client that must use TLS and has not begun it. The only error is
    /// [`ProtocolError::Plain`].
    pub(crate) fn answer_plain<V>(&mut self, asked: u32, out: &mut Vec<u8>) -> Result<Next<V>, ProtocolError> {
        let (kind, next) = match asked {
            option::EXPORT_NAME => return Err(ProtocolError::Plain),
            option::START_TLS => (answer::ACK, Next::Tls),
            option::ABORT => (answer::ACK, Next::End),
            _ => (answer::TLS_NEEDED, Next::Option),
        };
        put(out, asked, kind, &[]);
        Ok(next)
    }

    fn flags(&self, volume: &impl Volume) -> u16 {
        let always = export::HAS_FLAGS | export::FLUSH | export::FUA | export::MULTI_CONN;
        let writes = if volume.read_only() { export::READ_ONLY } else { export::TRIM | export::WRITE_ZEROES };
        always | writes | if self.structured { export::DF } else { 0 }
    }
}

fn find<'a, V>(exports: &'a Exports<V>, name: &str) -> Option<(&'a String, &'a Arc<V>)> {
    let the_only_one = || {
        let mut volumes = exports.iter().filter(|(known, _)| name.is_empty() && !known.contains('@'));
        volumes.next().filter(|_| volumes.next().is_none())
    };
    exports.get_key_value(name).or_else(the_only_one)
}

/// The name in the data of `INFO` and `GO`, and whether the client asks for the export's own name.
fn export_asked_for(data: &[u8]) -> Option<(&str, bool)> {
    let mut fields = Fields(data);
    let name = std::str::from_utf8(fields.string()?).ok()?;
    let mut wants_name = false;
    for _ in 0..fields.u16()? {
        wants_name |= fields.u16()? == info::NAME;
    }
    fields.0.is_empty().then_some((name, wants_name))
}

fn put(out: &mut Vec<u8>, option: u32, kind: u32, data: &[&[u8]]) {
    let length = data.iter().map(|part| part.len() as u32).sum();
    out.extend_from_slice(&OptionReply { option, kind, length }.encode());
    data.iter().for_each(|part| out.extend_from_slice(part));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::File;
    use proptest::prelude::*;

    fn exports(names: &[&str]) -> Exports<File> {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        let volume = Arc::new(File::open(file.path(), false).unwrap());
        names.iter().map(|name| (name.to_string(), volume.clone())).collect()
    }

    /// The types of the replies, which must be whole and answer `option`.
    fn kinds(mut out: &[u8], option: u32) -> Vec<u32> {
        let mut kinds = Vec::new();
        while let Some((header, rest)) = out.split_first_chunk() {
            let reply = OptionReply::decode(header).unwrap();
            assert_eq!(reply.option, option);
            kinds.push(reply.kind);
            out = &rest[reply.length as usize..];
        }
        assert!(out.is_empty());
        kinds
    }

    fn go(name: &str) -> Vec<u8> {
        [&(name.len() as u32).to_be_bytes(), name.as_bytes(), &[0, 1, 0, 1]].concat()
    }

    proptest! {
        #[test]
        fn any_option_gets_whole_replies_and_a_last_word(option in 2..20_u32, data: Vec<u8>) {
            let mut out = Vec::new();
            Handshake::new(3).unwrap().answer(option, &data, &exports(&["a", "b"]), &mut out).unwrap();
            let kinds = kinds(&out, option);
            let (last, before) = kinds.split_last().unwrap();
            prop_assert!(*last == answer::ACK || *last & answer::ERROR != 0);
            prop_assert!(before.iter().all(|kind| [answer::SERVER, answer::INFO, answer::META_CONTEXT].contains(kind)));
        }
    }

    #[test]
    fn an_export_is_found_by_its_name_and_the_only_one_also_without() {
        let chosen = |names: &[&str], name| {
            let mut out = Vec::new();
            let next = Handshake::new(3).unwrap().answer(option::GO, &go(name), &exports(names), &mut out).unwrap();
            (matches!(next, Next::Requests(_)), *kinds(&out, option::GO).last().unwrap())
        };
        assert_eq!(chosen(&["a", "b"], "b"), (true, answer::ACK));
        assert_eq!(chosen(&["a"], ""), (true, answer::ACK));
        assert_eq!(chosen(&["a", "a@monday"], ""), (true, answer::ACK));
        assert_eq!(chosen(&["a", "b"], ""), (false, answer::UNKNOWN));
        assert_eq!(chosen(&["a"], "c"), (false, answer::UNKNOWN));
    }

    #[test]
    fn the_option_that_cannot_be_refused_ends_the_connection_for_an_unknown_name() {
        let mut out = Vec::new();
        let mut handshake = Handshake::new(1).unwrap();
        let unknown = handshake.answer(option::EXPORT_NAME, b"c", &exports(&["a"]), &mut out);
        assert!(matches!(unknown, Err(ProtocolError::UnknownExport)) && out.is_empty());
        handshake.answer(option::EXPORT_NAME, b"a", &exports(&["a"]), &mut out).unwrap();
        assert_eq!(out.len(), 8 + 2 + 124);
    }

    #[test]
    fn a_client_without_the_fixed_handshake_is_refused() {
        assert!(Handshake::new(0).is_err() && Handshake::new(2).is_err() && Handshake::new(7).is_err());
    }
}
