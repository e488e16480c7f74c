//! Lists and texts whose length a program decides.

use alloc::string::String;
use alloc::vec::Vec;

use lockstep_heap::TryGrow;
use lockstep_runtime::safepoint;

use crate::errno::{Answer, ENOMEM};

/// An empty list with room for `count` items.
pub fn with_capacity<T>(count: usize) -> Answer<Vec<T>> {
    let mut all = Vec::new();
    all.try_grow_exact(count).map_err(|_| ENOMEM)?;
    Ok(all)
}

/// A list of these items.
pub fn collect<T>(items: impl Iterator<Item = T>) -> Answer<Vec<T>> {
    let mut all = Vec::new();
    for item in items {
        all.try_grow(1).map_err(|_| ENOMEM)?;
        all.push(item);
    }
    Ok(all)
}

/// A text of a title and these lines.
pub fn text(title: &str, mut lines: impl Iterator<Item = String>) -> Answer<String> {
    lines.try_fold(String::from(title), |mut all, line| {
        safepoint();
        all.try_grow(line.len()).map(|()| all + &line).map_err(|_| ENOMEM)
    })
}

/// These lines one after the other. They may have names of files, which need not be UTF-8.
pub fn bytes(mut lines: impl Iterator<Item = Vec<u8>>) -> Answer<Vec<u8>> {
    lines.try_fold(Vec::new(), |mut all, line| {
        safepoint();
        all.try_grow(line.len()).map_err(|_| ENOMEM)?;
        all.extend(line);
        Ok(all)
    })
}
