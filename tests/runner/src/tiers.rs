//! Reads `tests/tiers.txt`, which gives each test its properties.

use std::collections::BTreeSet;

use anyhow::{Context, bail};

pub const PATH: &str = "tests/tiers.txt";

/// The suite of the rows that define a shell command as a test.
pub const SCRIPTS: &str = "scripts";

/// What the property `docs` stands for if it names no pages.
const ALL_PAGES: &str = "*.md,docs";

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    Basic,
    #[default]
    Standard,
    Release,
    Long,
}

/// What a test needs that its tier does not guarantee.
#[derive(Clone, Copy)]
pub enum Need {
    Kvm,
    Conda,
    Xz,
}

/// The table's header explains these.
#[derive(Clone, Default)]
pub struct Properties {
    pub tier: Tier,
    pub is_quick: bool,
    pub is_promise: bool,
    pub is_costly: bool,
    pub is_optimized: bool,
    pub need: Option<Need>,
    pub is_idle: bool,
    pub is_first: bool,
    pub slots: Option<usize>,
    pub group: Option<String>,
    pub after: Option<String>,
    /// The paths of the docs that it reads, with commas between them.
    pub pages: Option<String>,
    pub reads_sources: bool,
}

impl Properties {
    /// The quicker tiers never wait for a release build.
    pub fn uses_release_build(&self) -> bool {
        self.is_optimized && self.tier >= Tier::Release
    }

    fn set(&mut self, word: &str) -> anyhow::Result<()> {
        match word.split_once('=').unwrap_or((word, "")) {
            ("basic", "") => self.tier = Tier::Basic,
            ("standard", "") => self.tier = Tier::Standard,
            ("release", "") => self.tier = Tier::Release,
            ("long", "") => (self.tier, self.is_quick, self.is_promise) = (Tier::Long, false, false),
            ("quick", "") => self.is_quick = true,
            ("not-quick", "") => self.is_quick = false,
            ("promise", "") => self.is_promise = true,
            ("costly", "") => self.is_costly = true,
            ("optimized", "") => self.is_optimized = true,
            ("kvm", "") => self.need = Some(Need::Kvm),
            ("conda", "") => self.need = Some(Need::Conda),
            ("xz", "") => self.need = Some(Need::Xz),
            ("idle", "") => self.is_idle = true,
            ("first", "") => self.is_first = true,
            ("docs", "") => self.pages = Some(ALL_PAGES.into()),
            ("docs", pages) => self.pages = Some(pages.into()),
            ("sources", "") => self.reads_sources = true,
            ("slots", count) => self.slots = Some(count.parse().with_context(|| format!("`{word}`"))?),
            ("group", name) if !name.is_empty() => self.group = Some(name.into()),
            ("after", name) if !name.is_empty() => self.after = Some(name.into()),
            _ => bail!("there is no property `{word}`"),
        }
        Ok(())
    }
}

pub struct Row {
    pub suite: String,
    /// The beginning of its tests' names.
    pub prefix: String,
    properties: Vec<String>,
    pub command: Option<String>,
}

impl Row {
    fn parse(line: &str) -> anyhow::Result<Self> {
        let (line, command) = line.split_once(" $ ").map_or((line, None), |(line, rest)| (line, Some(rest.into())));
        let mut words = line.split_whitespace().map(String::from);
        let (Some(suite), Some(prefix)) = (words.next(), words.next()) else { bail!("it names no tests") };
        if (suite == SCRIPTS) != command.is_some() {
            bail!("the rows of the suite `{SCRIPTS}`, and no others, end with `$ COMMAND`");
        }
        let properties = Vec::from_iter(words);
        properties.iter().try_for_each(|word| Properties::default().set(word))?;
        Ok(Row { suite, prefix: if prefix == "*" { String::new() } else { prefix }, properties, command })
    }

    pub fn matches(&self, suite: &str, test: &str) -> bool {
        self.suite == suite && if suite == SCRIPTS { test == self.prefix } else { test.starts_with(&self.prefix) }
    }
}

pub struct Table {
    pub rows: Vec<Row>,
}

impl Table {
    pub fn read() -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(PATH).context(PATH)?;
        let lines = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
        let rows = lines.map(|(line, number)| Row::parse(line).with_context(|| format!("{PATH}:{number}")));
        Ok(Table { rows: rows.collect::<Result<_, _>>()? })
    }

    pub fn properties(&self, suite: &str, test: &str) -> Properties {
        let mut properties = Properties::default();
        for word in self.rows.iter().filter(|row| row.matches(suite, test)).flat_map(|row| &row.properties) {
            properties.set(word).expect("`Row::parse` has checked it");
        }
        properties
    }

    /// All values of [`Properties::pages`].
    pub fn pages(&self) -> BTreeSet<String> {
        self.rows.iter().filter_map(|row| self.properties(&row.suite, &row.prefix).pages).collect()
    }

    /// All properties that tests can have whose names begin with `prefix`. They tell whether to build a program.
    pub fn possible_properties(&self, suite: &str, prefix: &str) -> Vec<Properties> {
        let rows = self.rows.iter().filter(|row| row.suite == suite && row.prefix.starts_with(prefix));
        rows.map(|row| row.prefix.as_str()).chain([prefix]).map(|test| self.properties(suite, test)).collect()
    }
}
