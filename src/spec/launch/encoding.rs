//! The encoding of a launch on its way from an agent to its replica: JSON. Both are the same program, so it has no
//! version, and may change at any time.

use std::io::Read;

use anyhow::Context;

use super::Launch;

/// The most bytes that are read. A launch is made of a record, which is much shorter.
const MAX_BYTES: u64 = 1 << 20;

impl Launch {
    /// Encodes it.
    pub fn to_bytes(&self) -> anyhow::Result<Vec<u8>> {
        Ok(serde_json::to_vec(self)?)
    }

    /// Decodes it.
    pub fn read(input: impl Read) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        input.take(MAX_BYTES).read_to_end(&mut bytes)?;
        serde_json::from_slice(&bytes).context("it is no launch of this version of lockstep")
    }
}

/// The values of each setting, by the table of its settings. So a new one needs nothing here.
pub(super) mod options {
    use std::collections::BTreeMap;

    use lockstep_hypervisor::settings::Table;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::options::Options;

    pub fn serialize<S: Serializer>(options: &Options, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(options.clone().settings().iter().map(|setting| (setting.name, setting.field.values())))
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Options, D::Error> {
        let mut options = Options::default();
        for (name, values) in BTreeMap::<String, Vec<Option<String>>>::deserialize(from)? {
            values.iter().try_for_each(|value| options.add(&name, value.as_deref())).map_err(Error::custom)?;
        }
        Ok(options)
    }
}
