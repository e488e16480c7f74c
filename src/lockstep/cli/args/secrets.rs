//! Takes the values of a guest's environment, and the URLs of notifications, out of this process's command line, which
//! every user of the host can read.

use std::ffi::OsString;
use std::ops::Range;

/// The arguments of this process. Afterwards, lists of processes show `-e NAME=***`, and so does [`std::env::args`].
/// Call this before the process starts a thread.
pub fn take_arguments() -> Vec<OsString> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let line: Vec<u8> = arguments.iter().flat_map(|word| [word.as_encoded_bytes(), &[0]].concat()).collect();
    let mut hidden = line.clone();
    hide(&mut hidden);
    if let Some(place) = (hidden != line).then(place).flatten().filter(|place| place.len() >= line.len()) {
        // SAFETY: the kernel has put the arguments there, in writable memory that lasts as long as the process. No other
        // thread reads them. Those of a dynamic loader that was started by name come first.
        let own = unsafe { std::slice::from_raw_parts_mut((place.end - line.len()) as *mut u8, line.len()) };
        if *own == line {
            own.copy_from_slice(&hidden);
        }
    }
    arguments
}

/// The addresses of the command line: fields 48 and 49 in proc_pid_stat(5).
fn place() -> Option<Range<usize>> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(48 - 3);
    Some(fields.next()?.parse().ok()?..fields.next()?.parse().ok()?)
}

/// Overwrites the values in a command line whose words end with zeros.
fn hide(line: &mut [u8]) {
    let (mut is_variable, mut has_secret_urls) = (false, false);
    for word in line.split_mut(|&byte| byte == 0) {
        has_secret_urls |= *word == *b"notify";
        if has_secret_urls && let Some(at) = word.windows(3).position(|part| part == b"://") {
            word[at + 3..].fill(b'*');
        }
        // Short options may be joined, and be followed by a value: `-ite NAME=VALUE`, `-eNAME=VALUE`.
        let letters = word.strip_prefix(b"-").unwrap_or_default().iter().take_while(|byte| byte.is_ascii_alphabetic());
        let short = letters.copied().position(|letter| letter == b'e').map(|at| at + 2);
        let long = (*word == *b"--env" || word.starts_with(b"--env=")).then_some("--env".len());
        let name = if std::mem::take(&mut is_variable) { Some(0) } else { long.or(short) };
        let Some(name) = name else { continue };
        is_variable = name > 0 && name == word.len();
        // A `=` right after the option does not end the name.
        if let Some(equals) = word.iter().skip(name + 1).position(|&byte| byte == b'=') {
            word[name + equals + 2..].fill(b'*');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_urls_of_notifications_are_hidden() {
        let mut line = *b"cluster\0notify\0https://a/b\0--ping=http://c";
        hide(&mut line);
        assert_eq!(line, *b"cluster\0notify\0https://***\0--ping=http://*");
    }

    #[test]
    fn values_are_hidden_however_the_option_is_written() {
        let given = "run -e A=b=c --env B=x --env=C=x -eD=x -e=E=x -ite F=x -e G --net=ip=1 --env-file=H -m 1 -- hz=9";
        let shown = "run -e A=*** --env B=* --env=C=* -eD=* -e=E=* -ite F=* -e G --net=ip=1 --env-file=H -m 1 -- hz=9";
        let mut line = given.replace(' ', "\0").into_bytes();
        hide(&mut line);
        assert_eq!(String::from_utf8(line).unwrap().replace('\0', " "), shown);
    }
}
