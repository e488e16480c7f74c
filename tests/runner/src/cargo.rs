//! Asks cargo for the packages and test programs of both workspaces, and builds the programs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

/// The suite of all libraries' own tests.
pub const UNIT: &str = "unit";

/// The option with which cargo builds those.
const LIB: &str = "--lib";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workspace {
    Host,
    /// Its crates without I/O are tested on the host.
    Guest,
}

impl Workspace {
    pub const ALL: [Self; 2] = [Self::Host, Self::Guest];

    fn cargo(self, subcommand: &str) -> Command {
        let mut cargo = Command::new("cargo");
        cargo.args([subcommand, "--locked"]);
        if self == Self::Guest {
            cargo.args(["--manifest-path", "guest/Cargo.toml"]);
            cargo.env("CARGO_TARGET_DIR", target_directory().join("guest-tests"));
        }
        cargo
    }
}

pub fn target_directory() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from)
}

pub struct Package {
    pub workspace: Workspace,
    pub name: String,
    pub directory: PathBuf,
    /// The directories of the packages in this tree that it uses.
    pub dependencies: Vec<PathBuf>,
    /// The same for its tests.
    pub dev_dependencies: Vec<PathBuf>,
    /// The directories with the sources of its library and its programs.
    pub sources: Vec<PathBuf>,
    pub programs: Vec<Program>,
}

/// A program with tests.
pub struct Program {
    pub suite: String,
    /// What the table puts before the names of its tests: for unit tests, their crate.
    pub prefix: String,
    /// Its root module.
    pub source: PathBuf,
    /// The option with which cargo builds it.
    option: String,
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_else(|| panic!("cargo has printed no `{key}`: {value}"))
}

fn items<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

fn parent(file: &str) -> PathBuf {
    Path::new(file).parent().expect("cargo's paths are absolute").into()
}

impl Program {
    fn new(target: &Value) -> Self {
        let name = text(target, "name");
        let of_crate = format!("{}::", name.trim_start_matches("lockstep_"));
        let (suite, prefix, option) = match target["kind"][0].as_str() {
            Some("test") => (name, String::new(), format!("--test={name}")),
            Some(kind @ ("bin" | "example" | "bench")) => (UNIT, of_crate, format!("--{kind}={name}")),
            _ => (UNIT, of_crate, LIB.into()),
        };
        Program { suite: suite.into(), prefix, source: text(target, "src_path").into(), option }
    }
}

impl Package {
    fn new(workspace: Workspace, package: &Value) -> Self {
        let dependencies = |is_dev: bool| {
            let of_kind = items(package, "dependencies").filter(|it| (it["kind"] == "dev") == is_dev);
            of_kind.filter_map(|it| it["path"].as_str().map(PathBuf::from)).collect()
        };
        let products = items(package, "targets").filter(|it| it["kind"][0] != "test");
        Package {
            workspace,
            name: text(package, "name").into(),
            directory: parent(text(package, "manifest_path")),
            dependencies: dependencies(false),
            dev_dependencies: dependencies(true),
            sources: products.map(|it| parent(text(it, "src_path"))).collect(),
            programs: items(package, "targets").filter(|it| it["test"] == true).map(Program::new).collect(),
        }
    }
}

/// The output of a command that must succeed.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stderr(Stdio::inherit()).output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn packages() -> anyhow::Result<Vec<Package>> {
    let mut packages = Vec::new();
    for workspace in Workspace::ALL {
        let metadata = output(workspace.cargo("metadata").args(["--no-deps", "--format-version=1"]))?;
        let metadata: Value = serde_json::from_str(&metadata)?;
        packages.extend(items(&metadata, "packages").map(|package| Package::new(workspace, package)));
    }
    Ok(packages)
}

/// The artifacts of a command of cargo that are programs.
fn executables(cargo: &mut Command) -> anyhow::Result<Vec<Value>> {
    let messages = output(cargo.arg("--message-format=json-render-diagnostics"))?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(messages.filter(|it| it["executable"].is_string()).collect())
}

/// Builds programs of one workspace, and no others. Returns the executable for each root module.
pub fn build(workspace: Workspace, programs: &[(&Package, &Program)]) -> anyhow::Result<BTreeMap<PathBuf, PathBuf>> {
    // `--lib` applies to all packages of a command, so those whose libraries' tests are not wanted need another one.
    let wants_library = |package: &Package| programs.iter().any(|(of, it)| of.name == package.name && it.option == LIB);
    let (with, without): (Vec<_>, Vec<_>) = programs.iter().copied().partition(|(package, _)| wants_library(package));
    let mut built = BTreeMap::new();
    for programs in [without, with].into_iter().filter(|programs| !programs.is_empty()) {
        let options = programs.iter().flat_map(|(of, it)| [format!("--package={}", of.name), it.option.clone()]);
        let artifacts = executables(workspace.cargo("test").arg("--no-run").args(BTreeSet::from_iter(options)))?;
        let tests = artifacts.iter().filter(|it| it["profile"]["test"] == true);
        built.extend(tests.map(|it| (text(&it["target"], "src_path").into(), text(it, "executable").into())));
    }
    Ok(built)
}

/// Builds the root package's program as it is released.
pub fn build_release() -> anyhow::Result<PathBuf> {
    let artifacts = executables(Workspace::Host.cargo("build").args(["--release", "--bins"]))?;
    Ok(text(artifacts.first().context("the root package has no program")?, "executable").into())
}

/// The names of a program's tests, and whether each has `#[ignore]`.
pub fn list(executable: &Path) -> anyhow::Result<Vec<(String, bool)>> {
    let names = |options: &[&str]| -> anyhow::Result<Vec<String>> {
        let list = output(Command::new(executable).args(["--list", "--format=terse"]).args(options))?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
    };
    let ignored = names(&["--ignored"])?;
    Ok(names(&[])?.into_iter().map(|name| (name.clone(), ignored.contains(&name))).collect())
}
