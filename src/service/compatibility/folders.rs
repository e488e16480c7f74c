//! Mounts of which a copy is not enough, because others use the same files.
//!
//! What can be observed comes first. Then only names are left, of the folder and of the program.

use std::fs;
use std::path::{Path, PathBuf};

use lockstep_compose::needs::{Bind, Needs};
use lockstep_compose::{Project, Service};
use lockstep_docker::client::{Mount, MountKind};

use super::finding::{Advice, Finding, Kind};
use super::host::is_system_path;
use super::programs::{Program, Role, words};
use super::surroundings::{Surroundings, real};
use crate::names::shown;

/// Words in the names of folders. The first two kinds are filled or read by others, wherever they are.
const LIBRARY: &str = "movies movie films tv tvshows tvseries shows series anime music audiobooks podcasts books ebooks \
                       comics manga roms downloads download torrents torrent usenet completed";
const INBOX: &str = "consume consumption inbox incoming blackhole ingest scans";
/// Words for folders that are often an application's own.
const COLLECTION: &str = "media library photos pictures videos video documents files storage nas";
/// Words for folders that hand files over, although the service is of use without that.
const EXCHANGE: &str = "import watch share shares sync";
/// Words for those that the service fills for others. They also count in the plural.
const PRODUCTS: [&str; 4] = ["backup", "dump", "export", "recording"];
/// Words for folders of settings.
const SETTINGS: &str = "config configs configuration conf etc settings";
/// In a target, these mark what the service keeps for itself.
const STATE: &str = "config configs configuration conf etc cache db database postgresql mysql metadata transcode \
                     appdata settings log logs ssl certs letsencrypt";
const CERTIFICATES: &str = "letsencrypt acme certbot certs certificates ssl";
const LOGS: &str = "log logs";
const DATABASE_EXTENSIONS: &str = "db sqlite sqlite3";
const MEDIA_EXTENSIONS: &str = "mkv avi m4v m4b flac epub cbz cbr torrent nzb";
/// Those of files that people write: settings, scripts and pages.
const SOURCE_EXTENSIONS: &str = "conf cfg cnf ini toml yml yaml template sh sql py rb php js ts html css";

/// Parts of the system that hardly change.
const STATIC: [&str; 8] = [
    "/etc/localtime",
    "/etc/timezone",
    "/etc/passwd",
    "/etc/group",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/ssl/certs",
    "/usr/share",
];
/// A library may have millions of files.
const MAX_ENTRIES: usize = 200;

fn has_word(text: &str, list: &str) -> bool {
    words(text).any(|word| list.split(' ').any(|known| known == word))
}

fn last_part(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The first files in a directory and below it.
fn first_files(directory: &Path) -> Vec<PathBuf> {
    let (mut ahead, mut budget, mut files) = (vec![directory.to_owned()], MAX_ENTRIES, Vec::new());
    while let Some(directory) = ahead.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(budget.min(MAX_ENTRIES / 10)) {
            budget -= 1;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) { &mut ahead } else { &mut files }.push(entry.path());
        }
    }
    files
}

fn has_extension(file: &Path, list: &str) -> bool {
    file.extension().is_some_and(|extension| has_word(&extension.to_string_lossy(), list))
}

/// Whether the first files in a directory include films, music or books.
fn has_media(directory: &Path) -> bool {
    first_files(directory).iter().any(|file| has_extension(file, MEDIA_EXTENSIONS))
}

/// A folder that others fill or read.
fn shared(reason: String) -> Finding {
    Finding::obstacle(Kind::SharedFolder, format!("{reason}, and it would get only a copy"))
}

/// A path that a service mounts.
struct Folder<'a> {
    project: &'a Project,
    service: &'a Service,
    program: &'a Program,
    bind: &'a Bind,
    real: PathBuf,
    shown: String,
}

impl Folder<'_> {
    fn is_file(&self) -> bool {
        self.real.is_file() || (!self.real.exists() && self.bind.read_only && self.real.extension().is_some())
    }

    fn is_in_project(&self) -> bool {
        self.bind.path.starts_with(&self.project.directory)
    }

    /// Whether the folder is in the project, or named after the service.
    fn is_own(&self) -> bool {
        let path = self.bind.path.to_string_lossy();
        let parts = Vec::from_iter(path.split('/').map(|part| String::from_iter(words(part))).chain(words(&path)));
        let names = [&self.service.name, &self.program.name].into_iter().chain(&self.service.container_name);
        let mut names = names.filter(|name| !has_word(name, LIBRARY) && !has_word(name, COLLECTION));
        self.is_in_project() || names.any(|name| parts.contains(&String::from_iter(words(name))))
    }

    /// Whether a service of the project writes to it. They then share a volume, unless it is a file.
    fn is_written_by_project(&self) -> bool {
        let mut written = self.project.volumes.values().filter_map(|volume| volume.host_directory.as_ref());
        written.any(|directory| self.bind.path.starts_with(directory))
    }

    /// Whether its name here or in the guest has one of these words.
    fn is_called(&self, list: &str) -> bool {
        let is_project = self.bind.path == self.project.directory;
        has_word(&last_part(Path::new(&self.bind.target)), list)
            || (!is_project && has_word(&last_part(&self.bind.path), list))
    }

    /// The entry of `volumes` that mounts it read-only.
    fn read_only_line(&self) -> String {
        format!("- {}", serde_json::Value::from(format!("{}:{}:ro", self.shown, self.bind.target).replace('$', "$$")))
    }

    /// For a folder that these `others` go on using. `they_write`: they may do more than read it.
    fn parted_from(&self, others: &str, they_write: bool) -> Finding {
        let incoming = they_write.then(|| format!("it will not see later changes by {others}"));
        let outgoing = (!self.bind.read_only).then(|| format!("{others} will not see what it writes"));
        let effects = Vec::from_iter(incoming.into_iter().chain(outgoing)).join(", and ");
        let advice = match self.bind.read_only && !self.is_written_by_project() {
            true => "If that matters, run `lockstep compose up -d` after each change, keep `watch` running, or",
            false => "If that matters, exchange the files with `lockstep compose cp`, or",
        };
        let reason = format!("it gets only a copy of {}, so {effects}", self.shown);
        Finding::caveat(Kind::SharedFolder, reason, Advice::leave(advice))
    }

    /// For a folder in which the service leaves files for others.
    fn products(&self) -> Option<Finding> {
        let product = PRODUCTS.into_iter().find(|it| !self.bind.read_only && self.is_called(&format!("{it} {it}s")))?;
        let reason =
            format!("no {product} will reach the host, because it writes to a volume instead of {}", self.shown);
        // A copy into the folder itself would pass for an edit.
        let from = shlex::try_quote(&format!("{}:{}", self.service.name, self.bind.target)).ok()?.into_owned();
        let advice = Advice::say(format!("Fetch them into another folder with `lockstep compose cp {from} FOLDER`"));
        Some(Finding::caveat(Kind::SharedFolder, reason, advice))
    }

    /// For a writable folder whose files people edit.
    fn edits(&self) -> Option<Finding> {
        let files = if self.bind.read_only { Vec::new() } else { first_files(&self.real) };
        let sources = files.iter().filter(|file| has_extension(file, SOURCE_EXTENSIONS)).count();
        let has_settings = self.is_called(SETTINGS) || Path::new(&self.bind.target).starts_with("/etc");
        let reason =
            format!("later edits in {} do not reach it by themselves, because it is copied into a volume", self.shown);
        let words = "Carry them in with `lockstep compose up -d` or `watch`. To let deletions arrive too, if it only reads \
                     the folder, write";
        let advice = Advice::write(words, self.read_only_line());
        (2 * sources > files.len() || has_settings && !files.is_empty())
            .then(|| Finding::caveat(Kind::CopiedFolder, reason, advice))
    }

    fn network_mount(&self, around: &Surroundings) -> Option<Finding> {
        let (point, source) = around.network_mount(&self.real).filter(|_| !self.is_file())?;
        let reason = format!("{} has files of the network share {source}", self.shown);
        // Only the project's own settings are there, because the whole project is.
        if self.is_in_project() && self.bind.read_only && real(&self.project.directory).starts_with(point) {
            return None;
        }
        Some(Finding::obstacle(Kind::NetworkMount, format!("{reason}, which a VM cannot mount")))
    }

    fn other_container(&self, around: &Surroundings) -> Option<Finding> {
        let (shown, mut outer) = (&self.shown, None);
        for container in around.others(self.project) {
            let (name, mounts) = (&container.name, container.mounts.iter());
            let binds = mounts.filter(|it| it.kind == MountKind::Bind && !is_system_path(&it.source));
            for Mount { source, is_writable, .. } in binds.filter(|it| it.is_writable || !self.bind.read_only) {
                let (source, verb) = (real(source), if *is_writable { "writes" } else { "reads" });
                if source.starts_with(&self.real) {
                    return Some(shared(format!("Docker's container `{name}` {verb} {shown} too")));
                } else if self.real.starts_with(&source) {
                    // That may be a mere file manager, or a backup.
                    outer = Some(self.parted_from(&format!("Docker's `{name}`"), *is_writable));
                }
            }
        }
        outer
    }

    fn export(&self, around: &Surroundings) -> Option<Finding> {
        let exports = around.exports.iter().map(|(path, protocol)| (real(path), protocol));
        let overlapping = exports.filter(|(path, _)| path.starts_with(&self.real) || self.real.starts_with(path));
        let (path, protocol) = overlapping.max_by_key(|(path, _)| path.starts_with(&self.real))?;
        let reason = format!("this computer shares {} by {protocol}", self.shown);
        Some(match path.starts_with(&self.real) {
            true => shared(reason),
            false => self.parted_from(&format!("the clients of this computer's {protocol}"), true),
        })
    }

    fn log(&self) -> Option<Finding> {
        let (Bind { path, read_only, .. }, shown) = (self.bind, &self.shown);
        let is_reader = self.program.is(Role::LogReader);
        let frozen = || Finding::obstacle(Kind::SharedFolder, format!("it follows {shown}, whose copy never grows"));
        if self.real.starts_with("/var/log") && (self.is_file() || !self.is_in_project()) {
            return Some(match *read_only || is_reader || self.is_file() || self.real == Path::new("/var/log") {
                true => frozen(),
                false => {
                    let reason = format!("its logs will no longer appear in {shown}, because it writes to a copy");
                    let advice = "Let it log to its standard output, which `lockstep compose logs` prints";
                    Finding::caveat(Kind::SharedFolder, reason, Advice::say(advice))
                }
            });
        }
        let mut others = self.project.needs.iter().filter(|(name, _)| **name != self.service.name);
        let has_writer = others.any(|(_, it)| it.binds.iter().any(|it| !it.read_only && path.starts_with(&it.path)));
        let is_log = self.is_called(LOGS) || (is_reader && has_word(&self.bind.target, LOGS));
        let is_followed = *read_only || (is_reader && !self.is_own());
        // Such as `log.conf`.
        let is_setting = self.is_file() && path.extension().is_some_and(|extension| extension != "log");
        (is_log && is_followed && !is_setting && (self.is_file() || !has_writer)).then(|| frozen().guessed())
    }

    fn certificates(&self) -> Option<Finding> {
        let has_name = has_word(&self.bind.path.to_string_lossy(), CERTIFICATES);
        let reason = format!("certificates that are renewed in {} will not reach its copy", self.shown);
        let advice =
            Advice::say("Run `lockstep compose up -d` after each renewal, which restarts it with the new ones");
        let is_renewed = self.bind.read_only && has_name && !self.is_own() && !self.is_written_by_project();
        is_renewed.then(|| Finding::caveat(Kind::SharedFolder, reason, advice).guessed())
    }

    fn file(&self, around: &Surroundings) -> Option<Finding> {
        let Folder { bind: Bind { path, target, read_only }, shown, .. } = self;
        let volume = self.service.files.iter().find(|file| file.target == *target).and_then(|it| it.volume.as_deref());
        if let Some(other) = self.project.kept_files().find(|it| it.path == path && Some(it.volume) != volume) {
            let reason = format!("it will not see what `{}` writes to {shown}", other.service);
            let advice = Advice::say("Give both the same `x-lockstep.vm`, or mark each mount that only reads `:ro`");
            return Some(Finding::caveat(Kind::CopiedFile, reason, advice));
        }
        if !read_only {
            let reason = match volume {
                None => format!("what it writes to {shown} is lost when it ends"),
                Some(_) if path.extension().is_some_and(|it| has_word(&it.to_string_lossy(), DATABASE_EXTENSIONS)) => {
                    format!("a volume keeps {shown}, but a crash loses a database's journal beside it")
                }
                Some(_) => return None,
            };
            let words = match around.network_mount(self.real.parent().unwrap_or(&self.real)) {
                Some(_) => "If it only reads it, write",
                None => "Mount its directory instead, or if it only reads it, write",
            };
            return Some(Finding::caveat(Kind::CopiedFile, reason, Advice::write(words, self.read_only_line())));
        }
        let reason = format!("its copy of {shown} will not follow what services write there");
        self.is_written_by_project()
            .then(|| Finding::caveat(Kind::CopiedFile, reason, Advice::say("Mount its directory instead")))
    }

    /// What the names suggest.
    fn guess(&self) -> Option<Finding> {
        let (shown, target) = (&self.shown, Path::new(&self.bind.target));
        let is_unwritten = self.bind.read_only && !self.is_written_by_project();
        let library = || Some(shared(format!("{shown} is a library or has downloads, which others use too")));
        let mut variables = self.service.environment.iter();
        if self.is_called(INBOX) {
            return Some(shared(format!("{shown} is an inbox that others fill")));
        } else if variables.any(|(name, value)| has_word(name, INBOX) && Path::new(value).starts_with(target)) {
            return Some(shared(format!("{shown} has an inbox that others fill")));
        } else if has_word(&last_part(target), LIBRARY) {
            return library();
        } else if has_word(&self.bind.target, STATE)
            && (self.is_own() || !self.program.is(Role::Library) || !is_unwritten)
        {
            return self.products().or_else(|| self.edits());
        }
        let is_collection = self.is_called(COLLECTION);
        let is_foreign = !self.is_own() && (is_unwritten && is_collection || has_media(&self.real));
        if self.is_called(LIBRARY) || is_foreign {
            library()
        } else if self.program.is(Role::Library) && (!self.is_own() || is_collection || is_unwritten) {
            Some(shared(format!("it works on files in {shown} that others use too")))
        } else {
            let has_news = is_unwritten && PRODUCTS.iter().any(|it| self.is_called(&format!("{it} {it}s")));
            let is_shared = !self.is_own() || self.is_called(EXCHANGE) || has_news;
            self.products()
                .or_else(|| is_shared.then(|| self.parted_from("other programs", true)))
                .or_else(|| self.edits())
        }
    }

    fn finding(&self, around: &Surroundings) -> Option<Finding> {
        // A share that hangs must not be read.
        if let Some(finding) = self.network_mount(around) {
            return Some(finding);
        }
        let by_name = || if self.is_file() { self.file(around) } else { self.guess().map(Finding::guessed) };
        let all = [self.other_container(around), self.export(around), self.log(), self.certificates().or_else(by_name)];
        all.into_iter().flatten().min_by_key(|finding| finding.severity)
    }
}

/// What concerns its named volumes.
fn of_volumes(project: &Project, service: &Service, needs: &Needs, around: &Surroundings) -> Vec<Finding> {
    let mut findings = Vec::new();
    for used in &service.volumes {
        let Some(volume) = project.volumes.get(&used.volume).filter(|it| it.host_directory.is_none()) else { continue };
        let name = &volume.name;
        let is_shared = |mount: &Mount| mount.name == *name && (mount.is_writable || !used.read_only);
        if around.network_volumes.contains(name) || needs.shares.contains(&used.volume) {
            let reason = format!("its volume `{name}` is a network share, which a VM cannot mount");
            findings.push(Finding::obstacle(Kind::NetworkMount, reason));
        } else if let Some(other) = around.others(project).find(|other| other.mounts.iter().any(is_shared)) {
            findings.push(shared(format!("Docker's container `{}` uses the volume `{name}` too", other.name)));
        } else if volume.is_external && !around.has_asked_docker {
            let finding = match [name, &used.target].iter().any(|it| has_word(it, LIBRARY) || has_word(it, INBOX)) {
                true => shared(format!("others use the external volume `{name}` too")),
                false => Finding::caveat(
                    Kind::SharedFolder,
                    format!("no other project will be able to mount the volume `{name}`, because only one VM can"),
                    Advice::leave("If one has to, join the two projects, or"),
                ),
            };
            findings.push(finding.guessed());
        }
    }
    findings
}

pub(super) fn findings(project: &Project, service: &Service, needs: &Needs, around: &Surroundings) -> Vec<Finding> {
    let (program, mut findings) = (&Program::of(service), of_volumes(project, service, needs, around));
    for bind in &needs.binds {
        let (real, shown) = (real(&bind.path), shown(project, &bind.path));
        let folder = Folder { project, service, program, bind, real, shown };
        if folder.is_in_project() || !(is_system_path(&bind.path) || STATIC.iter().any(|it| bind.path.starts_with(it)))
        {
            findings.extend(folder.finding(around));
        }
    }
    findings
}
