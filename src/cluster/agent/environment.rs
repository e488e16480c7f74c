//! Passes the environment of a guest's program to its replica. It may have secrets, so it does not belong on a command
//! line, which every user can read. As variables of the replica, `LD_PRELOAD` and the like would act on the host.

use std::fs::File;
use std::io::{self, Write};
use std::process::Stdio;

use nix::sys::memfd::{MFdFlags, memfd_create};

/// Moves the values of `--env` from a replica's arguments into the text of a `--config` file, which the arguments then
/// expect as standard input.
pub(super) fn separate(arguments: Vec<String>) -> (Vec<String>, Option<String>) {
    let (mut words, mut kept, mut variables) = (arguments.into_iter().peekable(), Vec::new(), Vec::new());
    while let Some(word) = words.next_if(|word| word != "--") {
        if word == "--env" { variables.extend(words.next()) } else { kept.push(word) }
    }
    // JSON's lists of strings are also TOML's, except for this character.
    let list = serde_json::to_string(&variables).expect("strings can be written").replace('\x7f', "\\u007f");
    let config = (!variables.is_empty()).then(|| format!("env = {list}\n"));
    kept.extend(config.iter().map(|_| "--config=/dev/stdin".to_owned()).chain(words));
    (kept, config)
}

/// A standard input with this text, which is in no file system.
pub(super) fn as_input(config: Option<&str>) -> io::Result<Stdio> {
    let Some(config) = config else { return Ok(Stdio::null()) };
    let mut file = File::from(memfd_create("config", MFdFlags::MFD_CLOEXEC)?);
    // The replica opens it anew, and so reads from its start.
    file.write_all(config.as_bytes())?;
    Ok(file.into())
}
