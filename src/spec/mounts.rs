//! What a Linux program finds at a directory: the values of `-v` (`--volume`).

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use lockstep_hypervisor::units;
use lockstep_store::chain::snapshots::MAX_NAME;
use lockstep_store::chain::storage::BLOCK_BYTES;

/// The size of the smallest volume on which a guest makes a file system, in bytes.
const LEAST_BYTES: u64 = 16 << 20;
/// The guest's kernel has so many numbers for file systems in memory.
const MOST_TMPFS: usize = 100;

/// A value of `-v`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mount {
    /// `DIR`: where the file system of the next image of `--disk` is.
    Disk(String),
    /// `NAME:DIR[:OPTION,…]`.
    Named(NamedVolume),
    /// `PATH:DIR[:ro]`.
    Host(HostFiles),
}

/// A volume that lockstep makes when it is first used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedVolume {
    /// The volume's name.
    pub name: String,
    /// Where the program finds it: an absolute path without `.`, `..` or a `/` at its end.
    pub directory: String,
    /// Whether the program may only read it.
    pub read_only: bool,
    /// The volume's least size, in bytes.
    pub size: Option<u64>,
}

/// A file or directory of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFiles {
    /// The files' path on this host, as it was given: it begins with `/` or `.`.
    pub source: PathBuf,
    /// Where the program finds it, in the form of [`NamedVolume::directory`].
    pub target: String,
    /// Whether `:ro` was given.
    pub read_only: bool,
}

impl HostFiles {
    /// Whether the files are inside one of these directories.
    pub(crate) fn is_below(&self, directories: &[String]) -> bool {
        let target = Path::new(&self.target);
        directories.iter().any(|directory| target.starts_with(directory) && target != Path::new(directory))
    }
}

/// A value of `--tmpfs`, in the form of [`NamedVolume::directory`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Directory(String);

impl FromStr for Directory {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((_, options)) = text.split_once(':') {
            return Err(format!("a tmpfs takes no options (`{options}`): the guest's memory limits it (--memory)"));
        }
        absolute(text).map(Directory)
    }
}

impl std::fmt::Display for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The owner and the mode of a file of the host in the guest: `[USER]:[GROUP]:[MODE]:PATH`, with decimal numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileAccess {
    /// User, group and permissions. `None`: as on the host.
    pub numbers: [Option<u32>; 3],
    /// See [`HostFiles::target`].
    pub target: String,
}

impl FromStr for FileAccess {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "write [USER]:[GROUP]:[MODE]:PATH".to_owned();
        let [user, group, mode, target] = text.splitn(4, ':').collect::<Vec<_>>()[..] else { return Err(wrong()) };
        let number = |text: &str| (!text.is_empty()).then(|| text.parse().map_err(|_| wrong())).transpose();
        let mode = number(mode)?.map(|mode: u32| mode & 0o7777);
        Ok(FileAccess { numbers: [number(user)?, number(group)?, mode], target: absolute(target)? })
    }
}

impl std::fmt::Display for FileAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.numbers
            .iter()
            .try_for_each(|number| write!(f, "{}:", number.map(|it| it.to_string()).unwrap_or_default()))?;
        f.write_str(&self.target)
    }
}

/// A volume in one of several containers: `NAME[/PART]:DIR:ro`, or the same with `rw`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The name of the pod's volume.
    pub volume: String,
    /// The directory in the volume. Empty: all of it.
    pub part: String,
    /// In the form of [`NamedVolume::directory`].
    pub directory: String,
    /// Whether the container may only read it.
    pub read_only: bool,
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let [source, directory, access @ ("ro" | "rw")] = text.split(':').collect::<Vec<_>>()[..] else {
            return Err(format!("{text}: a mount's paths cannot have a `:`"));
        };
        let (volume, part) = source.split_once('/').unwrap_or((source, ""));
        check_name(volume)?;
        Ok(Share {
            volume: volume.into(),
            part: part.into(),
            directory: absolute(directory)?,
            read_only: access == "ro",
        })
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Share { volume, part, directory, read_only } = self;
        let slash = if part.is_empty() { "" } else { "/" };
        write!(f, "{volume}{slash}{part}:{directory}:{}", if *read_only { "ro" } else { "rw" })
    }
}

impl Mount {
    /// Where the program finds it.
    pub fn place(&self) -> &str {
        match self {
            Mount::Disk(place)
            | Mount::Named(NamedVolume { directory: place, .. })
            | Mount::Host(HostFiles { target: place, .. }) => place,
        }
    }
}

impl FromStr for Mount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((source, rest)) = text.split_once(':') else {
            return if text.is_empty() { Err("name a directory".into()) } else { Ok(Mount::Disk(text.into())) };
        };
        let (target, options) = rest.split_once(':').map_or((rest, None), |(target, options)| (target, Some(options)));
        let is_path = source.starts_with(['/', '.']);
        // The name of a directory may have a colon.
        if source.starts_with('/') && !target.starts_with('/') {
            return Ok(Mount::Disk(text.into()));
        }
        let (mut read_only, mut size) = (None, None);
        for option in options.into_iter().flat_map(|options| options.split(',')) {
            let is_twice = match (option, option.strip_prefix("size=")) {
                ("ro" | "rw", _) => read_only.replace(option == "ro").is_some(),
                (_, Some(bytes)) if !is_path => size.replace(volume_size(bytes)?).is_some(),
                _ if is_path => return Err(format!("`{option}` is no option for files of this host: use ro")),
                _ => return Err(format!("`{option}` is no option of a volume: use ro, rw or size=SIZE")),
            };
            if is_twice {
                return Err(format!("`{option}` repeats or contradicts an earlier option"));
            }
        }
        let (target, read_only) = (absolute(target)?, read_only == Some(true));
        if is_path {
            return Ok(Mount::Host(HostFiles { source: source.into(), target, read_only }));
        }
        check_name(source)?;
        Ok(Mount::Named(NamedVolume { name: source.into(), directory: target, read_only, size }))
    }
}

/// A value of `-v` that keeps its spelling, as records do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenMount {
    text: String,
    mount: Mount,
}

/// The mounts of a Compose service.
impl WrittenMount {
    /// A named volume. A service boots anew if the spelling changes.
    pub fn named(name: &str, directory: &str, read_only: bool, bytes: Option<u64>) -> Result<Self, String> {
        check_name(name)?;
        let size = bytes.map(|bytes| whole_blocks(bytes, &bytes.to_string())).transpose()?;
        let mount = Mount::Named(NamedVolume { name: name.into(), directory: absolute(directory)?, read_only, size });
        let size = bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
        Self::spelled(name, directory, &format!("{}{size}", if read_only { "ro" } else { "rw" }), mount)
    }

    /// A read-only copy of this host's files at an absolute path.
    pub fn host(source: &Path, target: &str) -> Result<Self, String> {
        let mount = Mount::Host(HostFiles { source: source.into(), target: absolute(target)?, read_only: true });
        Self::spelled(source.to_str().ok_or_else(|| format!("{} is not UTF-8", source.display()))?, target, "ro", mount)
    }

    fn spelled(source: &str, target: &str, options: &str, mount: Mount) -> Result<Self, String> {
        if source.contains(':') || target.contains(':') {
            return Err(format!("{source} at {target}: a mount's paths cannot have a `:`"));
        }
        Ok(WrittenMount { text: format!("{source}:{target}:{options}"), mount })
    }
}

impl WrittenMount {
    /// This mount, if its files of this host are relative to `directory`.
    pub fn below(&self, directory: &str) -> Self {
        let Mount::Host(files) = &self.mount else { return self.clone() };
        let mount = Mount::Host(HostFiles { source: Path::new(directory).join(&files.source), ..files.clone() });
        WrittenMount { text: format!("{directory}/{}", self.text), mount }
    }

    /// What it means.
    pub fn mount(&self) -> &Mount {
        &self.mount
    }
}

impl FromStr for WrittenMount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(WrittenMount { text: text.into(), mount: text.parse()? })
    }
}

impl AsRef<str> for WrittenMount {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl std::fmt::Display for WrittenMount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses the size of a named volume, and rounds it up to whole blocks.
fn volume_size(text: &str) -> Result<u64, String> {
    whole_blocks(units::bytes(text)?, text)
}

fn whole_blocks(bytes: u64, text: &str) -> Result<u64, String> {
    match bytes {
        LEAST_BYTES..=lockstep_abi::volumes::STATUS => Ok(bytes.next_multiple_of(BLOCK_BYTES)),
        _ => Err(format!("a volume cannot have the size {text}: it needs 16M or more, and less than 16T")),
    }
}

/// Checks the name of a volume. These are Docker's rules, so every name is also that of a file.
pub fn check_name(name: &str) -> Result<(), String> {
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.chars().all(fits) && name.len() <= MAX_NAME
    {
        return Ok(());
    }
    Err(format!(
        "`{name}` cannot be the name of a volume: use up to {MAX_NAME} letters, digits, `_`, `.` and `-`, with a letter \
         or digit first. A path of this host begins with `/` or `./`"
    ))
}

/// The plain form of a path in the guest.
fn absolute(path: &str) -> Result<String, String> {
    let mut plain = String::new();
    for component in Path::new(path).components().skip(1) {
        let Component::Normal(name) = component else { return Err(format!("write `{path}` without `..`")) };
        plain = format!("{plain}/{}", name.display());
    }
    if !path.starts_with('/') || plain.is_empty() {
        return Err(format!("the place in the guest must be an absolute path other than `/`, not `{path}`"));
    }
    Ok(plain)
}

/// Adds the values `given` to those that a VM has. One replaces an earlier value for the same place or volume, and those
/// for `--disk` replace all of their kind.
pub(crate) fn merge<T: AsRef<str> + Clone + PartialEq>(values: &mut Vec<T>, given: &[T]) {
    let replaces = |new: &T, old: &T| match (new.as_ref().parse(), old.as_ref().parse()) {
        (Ok(Mount::Disk(_)), Ok(Mount::Disk(_))) => true,
        (Ok(Mount::Named(new)), Ok(Mount::Named(old))) if new.name == old.name => true,
        (Ok(new), Ok(old)) => new.place() == old.place(),
        (Err(_), _) | (_, Err(_)) => false,
    };
    // A value that is given again keeps its position, so that nothing changes.
    let is_for_disk = |value: &T| matches!(value.as_ref().parse(), Ok(Mount::Disk(_)));
    values.retain(|old| given.contains(old) && !is_for_disk(old) || !given.iter().any(|new| replaces(new, old)));
    let new: Vec<T> = given.iter().filter(|new| !values.contains(new)).cloned().collect();
    values.extend(new);
}

/// All values of `-v`, by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mounts {
    /// Where the file systems of `--disk` are.
    pub disk: Vec<String>,
    /// The volumes with a name.
    pub named: Vec<NamedVolume>,
    /// The files of this host.
    pub host: Vec<HostFiles>,
}

impl Mounts {
    /// Parses the values, and refuses those that contradict each other.
    pub fn of(values: &[String]) -> anyhow::Result<Self> {
        let parse = |value: &String| value.parse().map_err(|error| anyhow::anyhow!("--volume {value}: {error}"));
        Self::sorted(values.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?)
    }

    /// The directories of the file systems on a disk of this many images.
    pub(crate) fn mount_points(&self, images: usize) -> Vec<String> {
        let given: Vec<&String> = self.named.iter().map(|volume| &volume.directory).chain(&self.disk).collect();
        let usual = |index: usize| if index == 0 { "/data".into() } else { format!("/data{}", index + 1) };
        (0..images).map(|index| given.get(index).map_or_else(|| usual(index), |given| (*given).clone())).collect()
    }

    /// Whether a new volume starts with these files, because they are at its very place.
    pub fn is_seed(&self, files: &HostFiles) -> bool {
        self.named.iter().any(|volume| volume.directory == files.target)
    }

    pub(super) fn check_tmpfs(&self, tmpfs: &[Directory]) -> anyhow::Result<()> {
        anyhow::ensure!(tmpfs.len() <= MOST_TMPFS, "a guest has at most {MOST_TMPFS} of --tmpfs");
        for Directory(place) in tmpfs {
            let mut places = self.named.iter().map(|it| &it.directory).chain(self.host.iter().map(|it| &it.target));
            anyhow::ensure!(!places.any(|other| other == place), "{place} is given twice (--tmpfs, --volume)");
        }
        Ok(())
    }

    pub(super) fn sorted(all: impl IntoIterator<Item = Mount>) -> anyhow::Result<Self> {
        let mut mounts = Mounts::default();
        for mount in all {
            match mount {
                Mount::Disk(directory) => mounts.disk.push(directory),
                Mount::Named(volume) => mounts.named.push(volume),
                Mount::Host(files) => mounts.host.push(files),
            }
        }
        if let Some(name) = repeated(mounts.named.iter().map(|volume| &volume.name)) {
            anyhow::bail!("the volume `{name}` is given twice (--volume)");
        }
        let places = mounts.named.iter().map(|volume| &volume.directory);
        // Only a read-only copy can be what a new volume starts with.
        let writable = mounts.host.iter().filter(|files| !files.read_only).map(|files| &files.target);
        if let Some(place) =
            repeated(places.chain(writable)).or(repeated(mounts.host.iter().map(|files| &files.target)))
        {
            anyhow::bail!("{place} is given twice (--volume)");
        }
        if let (Some(directory), Some(volume)) = (mounts.disk.first(), mounts.named.first()) {
            anyhow::bail!(
                "--volume {directory} is for --disk, which a guest with the volume `{}` cannot have: use NAME:{directory}",
                volume.name
            );
        }
        Ok(mounts)
    }
}

fn repeated<'a>(mut texts: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let mut seen = std::collections::BTreeSet::new();
    texts.find(|text| !seen.insert(*text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_forms_are_told_apart() {
        let named = |read_only, size| {
            Mount::Named(NamedVolume { name: "db-1".into(), directory: "/var/db".into(), read_only, size })
        };
        let host = |source: &str, read_only| {
            Mount::Host(HostFiles { source: source.into(), target: "/etc/x".into(), read_only })
        };
        for (text, mount) in [
            ("/data", Mount::Disk("/data".into())),
            ("data", Mount::Disk("data".into())),
            ("/a:b", Mount::Disk("/a:b".into())),
            ("db-1:/var//db/.", named(false, None)),
            ("db-1:/var/db/:rw", named(false, None)),
            ("db-1:/var/db:ro,size=2G", named(true, Some(2 << 30))),
            ("/x:/etc/x", host("/x", false)),
            ("./x:/etc/x:ro", host("./x", true)),
        ] {
            assert_eq!(text.parse(), Ok(mount));
        }
    }

    #[test]
    fn what_cannot_be_is_named() {
        for (values, named) in [
            (&["db:data"][..], "absolute"),
            (&["db:/"], "other than `/`"),
            (&["db:/a/../b"], "`..`"),
            (&[":/a"], "name of a volume"),
            (&["a/b:/a"], "`./`"),
            (&["db:/a:size=1M"], "16M"),
            (&["db:/a:z"], "`z`"),
            (&["db:/a:ro,rw"], "`rw`"),
            (&["/x:/a:size=1G"], "use ro"),
            (&["db:/a", "db:/b"], "`db` is given twice"),
            (&["db:/a", "/x:/a/"], "/a is given twice"),
            (&["db:/a", "/x:/a:ro", "/y:/a:ro"], "/a is given twice"),
        ] {
            let values: Vec<String> = values.iter().map(|value| (*value).into()).collect();
            let error = Mounts::of(&values).unwrap_err().to_string();
            assert!(error.contains(named), "{values:?}: {error}");
        }
    }
}
