//! Counts who has a regular file open or runs it. Nobody may write a program while it runs.

use alloc::collections::BTreeMap;

use lockstep_runtime::single::Single;

use super::FileId;
use crate::errno::{Answer, ETXTBSY};

/// How a file is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Read,
    Write,
    Run,
}

static USERS: Single<BTreeMap<FileId, [u32; 3]>> = Single::new(BTreeMap::new());

/// One use of a file, until it is dropped.
pub struct User(FileId, Purpose);

impl User {
    /// Begins to use a file.
    pub fn new(file: FileId, purpose: Purpose) -> Answer<Self> {
        let all = &mut *USERS.borrow_mut();
        let counts = all.entry(file).or_default();
        match (purpose, *counts) {
            (Purpose::Write, [_, _, others]) | (Purpose::Run, [_, others, _]) if others > 0 => return Err(ETXTBSY),
            _ => counts[purpose as usize] += 1,
        }
        Ok(User(file, purpose))
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let all = &mut *USERS.borrow_mut();
        let counts = all.get_mut(&self.0).expect("a file has counts while it has users");
        counts[self.1 as usize] -= 1;
        if *counts == [0; 3] {
            all.remove(&self.0);
        }
    }
}

/// The number of users of a file with this purpose.
pub fn count(file: FileId, purpose: Purpose) -> u32 {
    USERS.borrow_mut().get(&file).map_or(0, |counts| counts[purpose as usize])
}
