//! The standard input of a replica. A guest's variables may be secrets, so they do not belong on a command line, which
//! every user can read. As variables of the replica, `LD_PRELOAD` and the like would act on the host.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Stdio;

use lockstep_spec::program::Variable;
use lockstep_spec::stored;
use nix::sys::memfd::{MFdFlags, memfd_create};

/// For a program of another release: takes the variables out of its arguments, which then expect the result as standard
/// input. That is a configuration file.
pub(super) fn take_variables(arguments: &mut Vec<String>) -> Option<Vec<u8>> {
    let of_guest = arguments.split_off(arguments.iter().position(|word| word == "--").unwrap_or(arguments.len()));
    let variables: Vec<String> = stored::take_variables(arguments).iter().map(Variable::to_string).collect();
    arguments.extend((!variables.is_empty()).then(|| "--config=/dev/stdin".into()).into_iter().chain(of_guest));
    // JSON's lists of strings are also TOML's, except for this character.
    let list = serde_json::to_string(&variables).expect("strings can be written").replace('\x7f', "\\u007f");
    (!variables.is_empty()).then(|| format!("env = {list}\n").into_bytes())
}

/// A standard input that has these bytes, and is in no file system.
pub(super) fn open(bytes: Option<&[u8]>) -> io::Result<Stdio> {
    let Some(bytes) = bytes else { return Ok(Stdio::null()) };
    let file = File::from(memfd_create("input", MFdFlags::MFD_CLOEXEC)?);
    // This leaves the position at the start.
    file.write_all_at(bytes, 0)?;
    Ok(file.into())
}
