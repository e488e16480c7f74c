//! Asks Debian's package manager which files programs need.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use xxhash_rust::xxh3::xxh3_128;

use super::cache;

/// The files of dpkg's database that change with each installation, removal and diversion.
const DATABASE: [&str; 2] = ["/var/lib/dpkg/status", "/var/lib/dpkg/diversions"];

/// The files of the packages of these programs and libraries, one in each line. It includes the packages that those
/// recommend, their dependencies, and all essential packages, which no package has to depend on. Empty without dpkg.
pub(super) fn files_for(programs: &BTreeSet<PathBuf>) -> String {
    let state =
        DATABASE.map(|path| fs::metadata(path).ok().map(|found| (found.ino(), found.ctime(), found.ctime_nsec())));
    let ask = || ask(programs);
    // dpkg reads the lists of all packages for each question, which takes longer than a guest's boot.
    match cache::directory().filter(|_| state[0].is_some() && std::env::var_os("DPKG_ADMINDIR").is_none()) {
        Some(directory) => remembered(&directory.join("dpkg"), &format!("{state:?}"), &format!("{programs:?}"), ask),
        None => ask(),
    }
    .unwrap_or_default()
}

/// The answer to a question, from `directory` if it was asked in this `state` before. Deletes those of other states.
fn remembered(directory: &Path, state: &str, question: &str, ask: impl FnOnce() -> Option<String>) -> Option<String> {
    let [state, question] = [state, question].map(|text| format!("{:032x}", xxh3_128(text.as_bytes())));
    let path = directory.join(format!("{state}-{question}"));
    if let Ok(answer) = fs::read_to_string(&path) {
        return Some(answer);
    }
    let answer = ask()?;
    let keep = || -> anyhow::Result<()> {
        super::file::create_private(directory)?;
        for old in fs::read_dir(directory)?.flatten() {
            if !old.file_name().as_encoded_bytes().starts_with(state.as_bytes()) {
                fs::remove_file(old.path())?;
            }
        }
        let mut file = tempfile::Builder::new().prefix(&state).tempfile_in(directory)?;
        file.write_all(answer.as_bytes())?;
        file.as_file().sync_data()?;
        Ok(file.persist(&path).map(drop)?)
    };
    if let Err(error) = keep() {
        tracing::debug!("cannot write {}: {error}", path.display());
    }
    Some(answer)
}

fn ask(programs: &BTreeSet<PathBuf>) -> Option<String> {
    let packages = packages()?;
    // A package may list its file under `/bin` although that is now a link to `/usr/bin`.
    let paths = programs.iter().filter_map(|path| path.to_str()).filter(|path| !path.contains(['*', '?', '[', '\\']));
    let paths: Vec<&str> = paths.flat_map(|path| [Some(path), path.strip_prefix("/usr")]).flatten().collect();
    // dpkg refuses a search for nothing.
    let owners = if paths.is_empty() { String::new() } else { query(&[&["--search"][..], &paths].concat())? };
    let owners = owners.lines().filter_map(|line| line.split_once(": ")).flat_map(|(names, _)| names.split(", "));
    let essential = packages.iter().filter(|(_, package)| package.essential).map(|(name, _)| name.as_str());
    let owners: Vec<&str> = owners.map(|name| name.split(':').next().unwrap_or(name)).collect();
    let recommended = owners.iter().filter_map(|name| packages.get(*name)).flat_map(|owner| &owner.recommends);
    let mut ahead: Vec<&str> = owners.iter().copied().chain(recommended.map(String::as_str)).chain(essential).collect();
    let mut wanted = BTreeSet::new();
    while let Some(name) = ahead.pop() {
        if let Some(package) = packages.get(name)
            && wanted.insert(&package.name)
        {
            ahead.extend(package.needs.iter().map(String::as_str));
        }
    }
    let wanted: Vec<&str> = wanted.into_iter().map(String::as_str).collect();
    query(&[&["--listfiles"][..], wanted.as_slice()].concat())
}

/// An installed package.
struct Package {
    name: String,
    essential: bool,
    /// The names of packages that it depends on, or names that other packages provide.
    needs: Vec<String>,
    /// The same for recommended packages. Python's library, for example, is only recommended by Python.
    recommends: Vec<String>,
}

/// All installed packages, by name and by the names that they provide. `None`: `dpkg` is not available.
fn packages() -> Option<BTreeMap<String, std::rc::Rc<Package>>> {
    let format = "${db:Status-Status}\t${Architecture}\t${binary:Package}\t${Essential}\t${Provides}\t\
                  ${Pre-Depends}, ${Depends}\t${Recommends}\n";
    let listed = query(&["--show", "--showformat", format])?;
    // "libc6 (>= 2.34) | musl:any, awk": ignore versions and architectures.
    let names = |text: &str| -> Vec<String> {
        let names = text.split([',', '|']).filter_map(|name| name.split_whitespace().next());
        names.map(|name| name.split(':').next().unwrap_or(name).to_owned()).collect()
    };
    let mut packages = BTreeMap::new();
    for line in listed.lines() {
        let mut fields = line.split('\t');
        let mut field = || fields.next().unwrap_or_default();
        let (status, architecture, name) = (field(), field(), field());
        let (essential, provides, needs, recommends) = (field(), field(), field(), field());
        if status != "installed" || !matches!(architecture, "amd64" | "all") {
            continue;
        }
        let package = Package {
            name: name.into(),
            essential: essential == "yes",
            needs: names(needs),
            recommends: names(recommends),
        };
        let package = std::rc::Rc::new(package);
        let own = name.split(':').next().unwrap_or(name).to_owned();
        for provided in names(provides) {
            packages.entry(provided).or_insert_with(|| package.clone());
        }
        packages.insert(own, package);
    }
    Some(packages)
}

/// The output of `dpkg-query`, unless it has failed. Status 1 only says that some of the names are unknown.
fn query(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("dpkg-query");
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).stderr(Stdio::null());
    let output = command.output().ok().filter(|output| matches!(output.status.code(), Some(0 | 1)))?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_remembered_until_the_packages_change() {
        let directory = tempfile::tempdir().unwrap();
        let answer =
            |state, question, new: Option<&str>| remembered(directory.path(), state, question, || new.map(Into::into));
        assert_eq!(answer("1", "a", None), None);
        assert_eq!(answer("1", "a", Some("first")).unwrap(), "first");
        assert_eq!(answer("1", "b", Some("other")).unwrap(), "other");
        assert_eq!(answer("1", "a", Some("second")).unwrap(), "first");
        assert_eq!(answer("2", "a", Some("second")).unwrap(), "second");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
