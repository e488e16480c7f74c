//! Reads `catalogue.toml`, which explains its fields.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// A service, and a client's session with it.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    #[serde(skip)]
    pub group: String,
    #[serde(skip)]
    pub name: String,
    pub what: String,
    pub packages: String,
    pub install: Option<String>,
    pub server: String,
    pub port: Option<u16>,
    pub ready: Option<String>,
    pub client: String,
    pub before: Vec<String>,
    pub after: Vec<String>,
    #[serde(default)]
    pub work: Vec<String>,
    pub data: Option<String>,
    pub stop: Option<String>,
    #[serde(default)]
    pub again: Vec<String>,
    pub memory: Option<u32>,
    pub cause: Option<String>,
}

/// A service that stores data starts twice.
#[derive(Clone, Copy)]
pub enum Start {
    First,
    Second,
}

/// Where a package comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Registry {
    Debian,
    Conda,
    Pypi,
    Npm,
    /// Debian's sources, built against musl.
    Musl,
}

impl Registry {
    pub fn name(self) -> &'static str {
        match self {
            Registry::Debian => "Debian",
            Registry::Conda => "conda-forge",
            Registry::Pypi => "PyPI",
            Registry::Npm => "npm",
            Registry::Musl => "source",
        }
    }
}

impl Service {
    /// Its packages, each with any constraint on the version. The first one is the service itself.
    pub fn packages(&self) -> impl Iterator<Item = (Registry, &str)> {
        self.packages.split_whitespace().map(|package| match package.split_once(':') {
            None => (Registry::Debian, package),
            Some(("conda", name)) => (Registry::Conda, name),
            Some(("pypi", name)) => (Registry::Pypi, name),
            Some(("npm", name)) => (Registry::Npm, name),
            Some(("musl", name)) => (Registry::Musl, name),
            Some((registry, _)) => panic!("{}: there is no registry `{registry}`", self.name),
        })
    }

    /// The first line of its server's and its client's script.
    pub fn environment(&self, start: Start) -> String {
        let path = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/conda/bin:/opt/npm/node_modules/.bin";
        // PyPI's packages would hide Debian's from other services.
        let needs_pypi = self.packages().any(|(registry, _)| registry == Registry::Pypi);
        let pypi = if needs_pypi { "PYTHONPATH=/opt/pypi" } else { "" };
        let once = match start {
            Start::First => r#""$@""#,
            Start::Second => "true",
        };
        format!("export PATH={path} HOME=/root LANG=C.UTF-8 {pypi}; mkdir -p /root; cd; once() {{ {once}; }}")
    }
}

/// A file of the project.
pub fn project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// All services, by group and name.
pub fn services() -> Vec<Service> {
    let text = std::fs::read_to_string(project("tests/services/catalogue.toml")).expect("the catalogue");
    let groups: BTreeMap<String, BTreeMap<String, Service>> =
        toml::from_str(&text).unwrap_or_else(|error| panic!("catalogue.toml: {error}"));
    let mut all = Vec::new();
    for (group, services) in groups {
        all.extend(services.into_iter().map(|(name, service)| Service { group: group.clone(), name, ..service }));
    }
    for Service { name, data, again, .. } in &all {
        assert_eq!(data.is_none(), again.is_empty(), "{name}: `data` and `again` need each other");
    }
    all
}

/// The service with this name.
pub fn service(name: &str) -> Service {
    let found = services().into_iter().find(|service| service.name == name);
    found.unwrap_or_else(|| panic!("the catalogue has no service `{name}`"))
}
