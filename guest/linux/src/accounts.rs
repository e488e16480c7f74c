//! Finds the user for a program, by name or number, like `docker run --user`.

use alloc::rc::Rc;
use alloc::vec::Vec;

use crate::errno::{Answer, EISDIR, ENOENT};
use crate::fs::Dentry;
use crate::paths;
use crate::process::credentials::Credentials;

/// A user's credentials and home directory.
pub struct Account {
    /// User and groups.
    pub credentials: Credentials,
    /// The home directory, if `/etc/passwd` has one.
    pub home: Vec<u8>,
}

/// The fields of each line of a file like `/etc/passwd`. Empty if the file does not exist.
pub fn table(root: &Rc<Dentry>, path: &[u8]) -> Answer<Vec<Vec<Vec<u8>>>> {
    let file = match paths::find(root, path, true) {
        Err(ENOENT) => return Ok(Vec::new()),
        found => found?,
    };
    let mut bytes = alloc::vec![0; file.node.attributes().size as usize];
    file.node.pages().ok_or(EISDIR)?.fetch(0, &mut bytes)?;
    let fields = |line: &[u8]| line.split(|&byte| byte == b':').map(<[u8]>::to_vec).collect();
    Ok(bytes.split(|&byte| byte == b'\n').map(fields).collect())
}

fn number(text: &[u8]) -> Option<u32> {
    core::str::from_utf8(text).ok()?.parse().ok()
}

/// The line with this name, or with this number in the third field.
fn find<'a>(table: &'a [Vec<Vec<u8>>], wanted: &[u8]) -> Option<&'a Vec<Vec<u8>>> {
    let named = table.iter().find(|line| line[0] == wanted && line.len() > 2);
    named.or_else(|| {
        table.iter().find(|line| line.len() > 2 && number(wanted).is_some_and(|id| number(&line[2]) == Some(id)))
    })
}

/// Finds the account for `user` or `user:group`. A number need not be in the files; an unknown name gives ENOENT.
pub fn find_account(root: &Rc<Dentry>, wanted: &[u8]) -> Answer<Account> {
    let (users, groups) = (table(root, b"/etc/passwd")?, table(root, b"/etc/group")?);
    let mut parts = wanted.splitn(2, |&byte| byte == b':');
    let (user, group) = (parts.next().unwrap_or_default(), parts.next());
    let line = find(&users, user);
    let field = |index: usize| line.and_then(|line| line.get(index));
    let id = field(2).and_then(|id| number(id)).or_else(|| number(user)).ok_or(ENOENT)?;
    let mut others = Vec::new();
    let group = match group {
        Some(group) => {
            let line = find(&groups, group);
            line.and_then(|line| number(&line[2])).or_else(|| number(group)).ok_or(ENOENT)?
        }
        None => {
            // If no group is given, the user gets the groups from the files.
            let name = field(0);
            let has = |line: &&Vec<Vec<u8>>| {
                line.get(3).is_some_and(|names| {
                    names.split(|&byte| byte == b',').any(|member| Some(member) == name.map(Vec::as_slice))
                })
            };
            others.extend(groups.iter().filter(has).filter_map(|line| number(&line[2])));
            field(3).and_then(|id| number(id)).unwrap_or(0)
        }
    };
    Ok(Account { credentials: Credentials::of(id, group, &mut others), home: field(5).cloned().unwrap_or_default() })
}
