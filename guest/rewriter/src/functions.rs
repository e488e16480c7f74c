//! Finds the code in an image: the functions in its unwind tables. `strip` keeps these tables, because exceptions and
//! debuggers need them.

use crate::elf::{Image, array, u32_at, u64_at};
use alloc::vec::Vec;
use core::ops::Range;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Function {
    pub start: u64,
    pub end: u64,
}

impl Function {
    pub fn contains(&self, address: u64) -> bool {
        (self.start..self.end).contains(&address)
    }
}

/// The index of the function that contains an address.
pub fn index_of(functions: &[Function], address: u64) -> Option<usize> {
    let index = functions.partition_point(|function| function.start <= address).checked_sub(1)?;
    functions[index].contains(address).then_some(index)
}

/// The parts of some ranges that none of these functions covers. Both are sorted.
pub fn gaps(ranges: impl Iterator<Item = Range<u64>>, functions: impl Iterator<Item = Function>) -> Vec<Function> {
    let (mut gaps, mut functions, mut start) = (Vec::new(), functions.peekable(), 0);
    for range in ranges {
        start = range.start.max(start);
        while let Some(function) = functions.next_if(|function| function.start < range.end) {
            gaps.extend((start < function.start).then_some(Function { start, end: function.start }));
            start = start.max(function.end);
        }
        gaps.extend((start < range.end).then_some(Function { start, end: range.end }));
    }
    gaps
}

/// All functions, sorted and without overlaps. Each is within the code of one segment.
pub fn find(image: &Image) -> Vec<Function> {
    let mut functions = Vec::new();
    // If a table is damaged, use the functions before the damage.
    let _ = from_unwind_table(image, &mut functions);
    let _ = from_go_table(image, &mut functions);
    functions.sort_unstable();
    functions.dedup_by_key(|function| function.start);
    for index in 1..functions.len() {
        let next = functions[index].start;
        functions[index - 1].end = functions[index - 1].end.min(next);
    }
    functions.retain(|function| {
        let code = image.code(function.start).unwrap_or_default();
        function.start < function.end
            && function.end - function.start <= code.len() as u64
            && !is_procedure_linkage_table(code)
    });
    functions
}

/// The procedure linkage table, with jumps to functions of other files, looks like one large function. Its entries
/// begin with `jmp [rip + …]` or `push [rip + …]`, possibly after `endbr64`.
fn is_procedure_linkage_table(code: &[u8]) -> bool {
    let code = code.strip_prefix(&[0xf3, 0x0f, 0x1e, 0xfa]).unwrap_or(code);
    let code = code.strip_prefix(&[0xf2]).unwrap_or(code);
    matches!(code, [0xff, 0x25 | 0x35, ..])
}

/// Reads `.eh_frame`: common information entries, each followed by the descriptions of the functions that refer to it.
fn from_unwind_table(image: &Image, functions: &mut Vec<Function>) -> Option<()> {
    let mut at = image.unwind_table?;
    let table = image.from(at)?;
    let start = at;
    // Address and pointer encoding of the last common entry. `None`: its functions are skipped.
    let mut common = (0, None);
    loop {
        let entry = &table[(at - start) as usize..];
        let length = u32_at(entry, 0)?;
        if length == 0 || length == u32::MAX {
            return Some(());
        }
        let parent = u32_at(entry, 4)?;
        if parent != 0 {
            let parent = (at + 4).wrapping_sub(parent.into());
            if parent != common.0 {
                common = (parent, image.from(parent).and_then(pointer_encoding));
            }
            functions.extend(common.1.and_then(|encoding| description(at, entry, encoding)));
        }
        at += 4 + u64::from(length);
        if at - start > table.len() as u64 {
            return None;
        }
    }
}

/// The function of the description at this address.
fn description(at: u64, entry: &[u8], encoding: u8) -> Option<Function> {
    let (start, length) = match encoding & 0x0f {
        0x03 => (u32_at(entry, 8)?.into(), u32_at(entry, 12)?.into()),
        0x0b => (i64::from(u32_at(entry, 8)? as i32) as u64, u32_at(entry, 12)?.into()),
        0x00 | 0x04 | 0x0c => (u64_at(entry, 8)?, u64_at(entry, 16)?),
        _ => return None,
    };
    let start = match encoding & 0xf0 {
        0x00 => start,
        0x10 => start.wrapping_add(at + 8),
        _ => return None,
    };
    Some(Function { start, end: start.checked_add(length)? })
}

/// The encoding of addresses in descriptions, from their common entry. `None` if the entry is damaged, or if it is for
/// code that returns from signal handlers. Such code must not change, because debuggers recognise it by its bytes. Its
/// descriptions also begin one byte before it.
fn pointer_encoding(entry: &[u8]) -> Option<u8> {
    let version = *entry.get(8)?;
    let augmentation = entry.get(9..)?;
    let augmentation = &augmentation[..augmentation.iter().take(16).position(|&byte| byte == 0)?];
    let Some((b'z', letters)) = augmentation.split_first() else { return Some(0) };
    if letters.contains(&b'S') {
        return None;
    }
    let mut at = 9 + augmentation.len() + 1;
    let skip_number = |at: &mut usize| {
        while entry.get(*at)? & 0x80 != 0 {
            *at += 1;
        }
        *at += 1;
        Some(())
    };
    skip_number(&mut at)?; // code alignment
    skip_number(&mut at)?; // data alignment
    // Return address register.
    if version == 1 {
        at += 1;
    } else {
        skip_number(&mut at)?;
    }
    skip_number(&mut at)?; // length of the augmentation data
    for letter in letters {
        match letter {
            b'R' => return entry.get(at).copied(),
            b'L' => at += 1,
            b'P' => {
                at += match entry.get(at)? & 0x0f {
                    0x03 | 0x0b => 5,
                    0x00 | 0x04 | 0x0c => 9,
                    _ => return None,
                }
            }
            b'B' => {}
            _ => return None,
        }
    }
    Some(0)
}

/// The table of a Go program that has no section for it, as after linking by the C linker. Another program that is
/// embedded in this one has a table too, but nothing points to that.
fn search_go_table(image: &Image) -> Option<u64> {
    /// Bounds the time for damaged files.
    const MOST_TABLES: usize = 16;
    let words = || {
        image.segments.iter().filter(|_| image.is_go).flat_map(|segment| {
            let first = segment.address.next_multiple_of(8);
            let words = segment.bytes.get((first - segment.address) as usize..).unwrap_or_default().as_chunks::<8>().0;
            (first..).step_by(8).zip(words)
        })
    };
    let tables = words().filter(|(_, word)| matches!(word, [0xf0 | 0xf1 | 0xfa | 0xfb, 0xff, 0xff, 0xff, 0, 0, 1, 8]));
    tables.map(|(at, _)| at).take(MOST_TABLES).find(|&at| {
        image.relocations().any(|(_, to)| to == at) || words().any(|(_, word)| u64::from_le_bytes(*word) == at)
    })
}

/// Reads `.gopclntab`: the starts of all functions of a Go program, and the end of the last one.
fn from_go_table(image: &Image, functions: &mut Vec<Function>) -> Option<()> {
    let at = image.go_table.or_else(|| search_go_table(image))?;
    let table = image.from(at)?;
    let header: [u8; 8] = array(table, 0)?;
    if header[4..] != [0, 0, 1, 8] {
        return None;
    }
    let count = u64_at(table, 8)? as usize;
    // Since Go 1.18 (0xf0), the table has offsets from the start of the text. Before 1.16 (0xfa), it directly followed
    // the header.
    let (entries, text) = match header[..4] {
        [0xf0 | 0xf1, 0xff, 0xff, 0xff] => {
            // Since Go 1.26, only the field `text` of `runtime.moduledata` has that start.
            let in_module = image.go_module.and_then(|module| image.pointer(module.checked_add(176)?));
            (u64_at(table, 64)?, Some(in_module.or_else(|| image.pointer(at + 24))?))
        }
        [0xfa, 0xff, 0xff, 0xff] => (u64_at(table, 56)?, None),
        [0xfb, 0xff, 0xff, 0xff] => (16, None),
        _ => return None,
    };
    let entries = table.get(usize::try_from(entries).ok()?..)?;
    let start = |index: usize| match text {
        Some(text) => text.checked_add(u32_at(entries, index.checked_mul(8)?)?.into()),
        None => u64_at(entries, index.checked_mul(16)?),
    };
    let mut last = start(0)?;
    for index in 0..count {
        let next = start(index + 1)?;
        functions.push(Function { start: last, end: next });
        last = next;
    }
    Some(())
}
