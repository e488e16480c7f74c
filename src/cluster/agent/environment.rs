//! Passes the environment of a guest's program to its replica. It may have secrets, so it does not belong on a command
//! line, which every user can read. As variables of the replica, `LD_PRELOAD` and the like would act on the host.

use std::fs::File;
use std::io::{self, Write};
use std::process::Stdio;

use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::spec::options;
use crate::spec::program::Variable;

/// Takes the variables out of a replica's arguments, which then expect them as [standard input](as_input).
pub(super) fn separate(arguments: &mut Vec<String>) -> Vec<Variable> {
    let of_guest = arguments.split_off(arguments.iter().position(|word| word == "--").unwrap_or(arguments.len()));
    let variables = options::take_variables(arguments);
    arguments.extend((!variables.is_empty()).then(|| "--config=/dev/stdin".into()).into_iter().chain(of_guest));
    variables
}

/// A standard input that is a configuration file with these variables, and is in no file system.
pub(super) fn as_input(variables: &[Variable]) -> io::Result<Stdio> {
    if variables.is_empty() {
        return Ok(Stdio::null());
    }
    let variables: Vec<String> = variables.iter().map(Variable::to_string).collect();
    // JSON's lists of strings are also TOML's, except for this character.
    let list = serde_json::to_string(&variables)?.replace('\x7f', "\\u007f");
    let mut file = File::from(memfd_create("config", MFdFlags::MFD_CLOEXEC)?);
    // The replica opens it anew, and so reads from its start.
    writeln!(file, "env = {list}")?;
    Ok(file.into())
}
