//! The mapping between a container's users and its host's, for an engine with `userns-remap`.

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

/// What a container sees in place of an ID outside of its mapping.
pub(crate) const NOBODY: u32 = 65534;

/// The size of the attribute `security.capability` in revision 2. Revision 3 appends the ID of its namespace's root.
const CAPABILITY_BYTES: usize = 20;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Range {
    inside: u32,
    outside: u32,
    count: u32,
}

/// The contents of a `uid_map` or a `gid_map`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IdMap(Vec<Range>);

impl std::str::FromStr for IdMap {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let range = |line: &str| match line.split_whitespace().map(str::parse).collect::<Result<Vec<_>, _>>().ok()?[..]
        {
            [inside, outside, count] => Some(Range { inside, outside, count }),
            _ => None,
        };
        text.lines().map(range).collect::<Option<_>>().map(IdMap).with_context(|| format!("{text:?} maps no IDs"))
    }
}

impl IdMap {
    fn on_host(&self, id: u32) -> anyhow::Result<u32> {
        let map =
            |range: &Range| range.outside.checked_add(id.checked_sub(range.inside).filter(|it| *it < range.count)?);
        self.0.iter().find_map(map).with_context(|| format!("Docker's userns-remap has no place for the ID {id}"))
    }

    /// The `former` ID of a file on the host, if a container saw that as the `id` only because it is not mapped.
    pub fn hidden(&self, id: u32, former: u32) -> Option<u32> {
        let has_former = |range: &Range| former.checked_sub(range.outside).is_some_and(|it| it < range.count);
        (id == NOBODY && !self.0.iter().any(has_former)).then_some(former)
    }
}

/// The mappings of a user namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IdMaps {
    /// The `uid_map`.
    pub users: IdMap,
    /// The `gid_map`.
    pub groups: IdMap,
}

impl IdMaps {
    /// Reads this process's mappings.
    pub fn of_this_process() -> anyhow::Result<Self> {
        let read = |path| std::fs::read_to_string(path).context(path)?.parse();
        Ok(IdMaps { users: read("/proc/self/uid_map")?, groups: read("/proc/self/gid_map")? })
    }

    /// The host's IDs for an owner and a group in the namespace.
    pub(crate) fn on_host(&self, uid: u32, gid: u32) -> anyhow::Result<(u32, u32)> {
        Ok((self.users.on_host(uid)?, self.groups.on_host(gid)?))
    }

    /// A file's capabilities as the kernel stores them for a process in the namespace: they count only there.
    pub(crate) fn confine_capability(&self, value: &[u8]) -> anyhow::Result<Vec<u8>> {
        ensure!([CAPABILITY_BYTES, CAPABILITY_BYTES + 4].contains(&value.len()), "its capabilities are damaged");
        let (sets, root) = value.split_at(CAPABILITY_BYTES);
        let root = self.users.on_host(root.try_into().map_or(0, u32::from_le_bytes))?;
        let mut confined = [sets, &root.to_le_bytes()].concat();
        // The revision is the highest byte of the first word.
        confined[3] = 3;
        Ok(confined)
    }
}
