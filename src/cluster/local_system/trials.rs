//! Keeps the verdicts of the trial of replay, and says what follows from them for this process.
//!
//! A verdict holds for one program, kernel and processor. For each back end, a directory has at most one file: a note of
//! a pass, or an archive of a failure, which is also the bug report. Without it, the trial is due.

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use lockstep_machine::machine::backend::{self, Backend};
use lockstep_machine::machine::vcpu;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::report::FailedTrial;

/// The environment variable that turns the trial off, and with it all verdicts.
pub const SKIP_VARIABLE: &str = "LOCKSTEP_NO_TRIAL";

/// The first member of an archive.
const VERDICT: &str = "verdict.json";

/// Whether this process would use KVM only because nobody has chosen a back end.
static MAY_FALL_BACK: AtomicBool = AtomicBool::new(false);
static FAILURE: OnceLock<FailedTrial> = OnceLock::new();

/// Whether [`SKIP_VARIABLE`] is set.
pub fn is_skipped() -> bool {
    std::env::var_os(SKIP_VARIABLE).is_some_and(|value| !["", "0", "false"].map(Into::into).contains(&value))
}

/// Whether the environment names no back end, and KVM is usable.
pub fn is_kvm_by_default() -> bool {
    std::env::var_os(backend::VARIABLE).is_none_or(|name| name.is_empty()) && vcpu::usable_kvm().is_ok()
}

/// Notes that the trial decides between KVM and `process` for this process.
pub fn allow_fallback() {
    MAY_FALL_BACK.store(true, Relaxed);
}

/// Notes that this process's back end has failed. An agent may learn that long after its start.
pub fn set_failure(failure: FailedTrial) {
    let _ = FAILURE.set(failure);
}

/// The failure of this process's back end, if one was noted.
pub fn failure() -> Option<&'static FailedTrial> {
    FAILURE.get()
}

/// Whether new VMs use `process` because KVM has failed. `None`: the trial does not decide their back end.
pub fn falls_back() -> Option<bool> {
    MAY_FALL_BACK.load(Relaxed).then(|| failure().is_some_and(|failure| failure.falls_back))
}

/// What a verdict holds for. Copies of a program and reboots of a host have the same.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Conditions {
    program: String,
    /// Builds of a changed tree have the same version.
    program_bytes: u64,
    kernel: String,
    processor: String,
}

impl Conditions {
    fn here() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let (model, features) = (__cpuid(1), __cpuid_count(7, 0).ebx);
        let microcode = read("/sys/devices/system/cpu/cpu0/microcode/version");
        Conditions {
            program: lockstep_transport::program_version().into(),
            program_bytes: fs::metadata("/proc/self/exe").map_or(0, |file| file.len()),
            kernel: read("/proc/version"),
            processor: format!("{:#x} with {:#x} {features:#x} {microcode}", model.eax, model.ecx),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct StoredTrial {
    conditions: Conditions,
    /// `None`: it has passed.
    failure: Option<String>,
}

/// A directory with verdicts. Without one, nothing is remembered.
#[derive(Clone, Debug)]
pub struct Trials(Option<PathBuf>);

impl Trials {
    /// The verdicts of this user's commands.
    pub fn of_user() -> Self {
        Trials(lockstep_image::cache::directory().map(|images| images.with_file_name("trials")))
    }

    /// The verdicts of the agent with this directory.
    pub fn of_agent(data: &Path) -> Self {
        Trials(std::path::absolute(data.join("trials")).ok())
    }

    fn note(&self, backend: Backend) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(format!("{backend}-passed.json")))
    }

    fn archive(&self, backend: Backend) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(format!("{backend}-failed.tar.gz")))
    }

    /// Whether this back end has passed under the present conditions.
    pub fn has_passed(&self, backend: Backend) -> bool {
        let verdict =
            self.note(backend).and_then(|note| serde_json::from_slice::<StoredTrial>(&fs::read(note).ok()?).ok());
        verdict.is_some_and(|verdict| verdict.conditions == Conditions::here())
    }

    /// A back end's failure under the present conditions.
    pub fn failure(&self, backend: Backend) -> Option<FailedTrial> {
        let path = self.archive(backend)?;
        let mut archive = tar::Archive::new(GzDecoder::new(File::open(&path).ok()?));
        let verdict: StoredTrial = serde_json::from_reader(archive.entries().ok()?.next()?.ok()?).ok()?;
        let reason = verdict.failure.filter(|_| verdict.conditions == Conditions::here())?;
        Some(FailedTrial {
            backend: backend.to_string(),
            reason,
            file: Some(path.display().to_string()),
            falls_back: false,
        })
    }

    /// The failure of KVM, if a process that has no choice of its own falls back for it.
    pub fn fallback(&self) -> Option<FailedTrial> {
        let failure = self.failure(Backend::Kvm).filter(|_| self.failure(Backend::Process).is_none())?;
        Some(FailedTrial { falls_back: true, ..failure })
    }

    /// Stores a pass, unless there is a failure under the same conditions: a fault may show only now and then.
    pub fn pass(&self, backend: Backend) -> io::Result<()> {
        if self.failure(backend).is_some() {
            return Ok(());
        }
        let verdict = serde_json::to_vec(&StoredTrial { conditions: Conditions::here(), failure: None })?;
        replace(self.archive(backend), self.note(backend), &verdict).map(drop)
    }

    /// Stores a failure with these files, by name. Returns the archive's path.
    pub fn fail(&self, backend: Backend, reason: &str, files: &[(&str, Vec<u8>)]) -> io::Result<PathBuf> {
        let verdict = StoredTrial { conditions: Conditions::here(), failure: Some(reason.into()) };
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, bytes) in [(VERDICT, serde_json::to_vec_pretty(&verdict)?)].iter().chain(files) {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(lockstep_machine::os::clock::wall_clock_ns() / 1_000_000_000);
            archive.append_data(&mut header, name, &bytes[..])?;
        }
        replace(self.note(backend), self.archive(backend), &archive.into_inner()?.finish()?)
    }
}

/// Writes the file `new` atomically, and deletes `old`.
fn replace(old: Option<PathBuf>, new: Option<PathBuf>, bytes: &[u8]) -> io::Result<PathBuf> {
    let (old, new) = old.zip(new).ok_or_else(|| io::Error::other("neither XDG_CACHE_HOME nor HOME is set"))?;
    let directory = new.with_file_name("");
    fs::create_dir_all(&directory)?;
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(bytes)?;
    file.persist(&new)?;
    // There mostly is none.
    let _ = fs::remove_file(old);
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_holds_for_one_back_end_program_kernel_and_processor() {
        let directory = tempfile::tempdir().unwrap();
        let trials = Trials::of_agent(directory.path());
        trials.pass(Backend::Kvm).unwrap();
        assert!(trials.has_passed(Backend::Kvm) && !trials.has_passed(Backend::Process));
        let note = trials.note(Backend::Kvm).unwrap();
        let passed: serde_json::Value = serde_json::from_slice(&fs::read(&note).unwrap()).unwrap();
        for condition in ["program", "kernel", "processor"] {
            let mut earlier = passed.clone();
            earlier["conditions"][condition] = "another".into();
            fs::write(&note, earlier.to_string()).unwrap();
            assert!(!trials.has_passed(Backend::Kvm), "{condition}");
        }

        let archive = trials.fail(Backend::Kvm, "it diverges", &[]).unwrap();
        trials.pass(Backend::Kvm).unwrap();
        assert_eq!((trials.fallback().unwrap().reason, note.exists()), ("it diverges".into(), false));
        trials.fail(Backend::Process, "it too", &[]).unwrap();
        assert_eq!(trials.fallback(), None);
        fs::write(archive, "damaged").unwrap();
        assert_eq!(trials.failure(Backend::Kvm), None);
    }
}
