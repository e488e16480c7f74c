//! Tests the trial by which a host proves itself, on a KVM with faults (`programs/faulty_kvm.c`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockstep_testbed::agents::Agents;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep_at, program, run};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::eventually;
use support::recording::process::text;
use tempfile::TempDir;

const FALLS_BACK: &str = "so new VMs use the back end `process`";

/// A host whose user has not run lockstep yet. Its script `lockstep` runs the program on the faulty KVM.
struct Host(TempDir);

impl Host {
    fn with(fault: &str) -> Self {
        let host = Host(tempfile::tempdir_in(support::scratch()).unwrap());
        let (at, source) = (host.0.path().display(), "tests/guests/programs/faulty_kvm.c");
        run(&format!("gcc -shared -fPIC -o {at}/kvm.so {}/{source}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let script = format!(
            "#!/bin/sh\nunset LOCKSTEP_NO_TRIAL LOCKSTEP_BACKEND\n\
             XDG_CACHE_HOME={at} KVM_FAULT={at}/fault LD_PRELOAD={at}/kvm.so exec {} \"$@\"\n",
            program().display()
        );
        fs::write(host.program(), script).unwrap();
        run(&format!("chmod +x {at}/program")).unwrap();
        host.set_fault(fault);
        host
    }

    fn program(&self) -> PathBuf {
        self.0.path().join("program")
    }

    fn set_fault(&self, fault: &str) {
        fs::write(self.0.path().join("fault"), fault).unwrap();
    }

    /// Whether a command succeeds, and what it prints.
    fn does(&self, arguments: &str) -> (bool, String) {
        let output = Process::start(arguments, lockstep_at(&self.program(), words(arguments)), None).unwrap().output();
        output.map(|output| (output.status.success(), text(&output))).unwrap()
    }

    fn runs(&self, options: &str) -> (bool, String) {
        self.does(&format!("run {options} --guest mix -- 1 30"))
    }

    fn trials(&self) -> PathBuf {
        self.0.path().join("lockstep/trials")
    }
}

fn files(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn kvm_that_is_busy_is_tried_again_and_one_that_has_passed_is_not() {
    let host = Host::with("busy");
    let (succeeds, said) = host.runs("");
    assert!(!succeeds && said.contains("KVM_CREATE_VM") && files(&host.trials()).is_empty(), "{said}");
    host.set_fault("");
    let (succeeds, said) = host.runs("");
    assert!(succeeds && !said.contains("trial"), "{said}");
    assert_eq!(files(&host.trials()), ["kvm-passed.json"]);
    host.set_fault("broken");
    let (succeeds, said) = host.runs("");
    assert!(!succeeds && !said.contains("trial"), "{said}");
}

#[test]
fn kvm_that_fails_gives_way_unless_it_was_chosen_and_leaves_a_report() {
    let host = Host::with("broken");
    let report = host.trials().join("kvm-failed.tar.gz");
    let (succeeds, said) = host.runs("");
    assert!(succeeds && said.contains(FALLS_BACK) && said.contains(report.to_str().unwrap()), "{said}");
    assert_eq!(files(&host.trials()), ["kvm-failed.tar.gz", "process-passed.json"]);
    let listed = Command::new("tar").arg("-xzvOf").arg(&report).output().unwrap();
    let listed = text(&listed);
    for part in ["KVM_RUN failed", "Linux version", "model name", "/sys/module/kvm/parameters/", "recording.log"] {
        assert!(listed.contains(part), "{part}");
    }
    let (succeeds, said) = host.runs("--backend kvm");
    assert!(!succeeds && said.contains("has failed the trial") && !said.contains(FALLS_BACK), "{said}");

    host.set_fault("");
    assert!(host.runs("").1.contains(FALLS_BACK), "a fault may show only now and then");
    fs::remove_file(report).unwrap();
    assert!(!host.runs("").1.contains("trial"));
}

#[test]
fn kvm_survives_a_signal_during_its_first_run() {
    let (succeeds, said) = Host::with("first-run").runs("--backend kvm");
    assert!(succeeds && !said.contains("trial"), "{said}");
}

/// The process of a VM's replica on `a`, and whether it uses KVM.
fn replica_on_a(agents: &Agents, vm: &str, other_than: u32) -> (u32, bool) {
    let pid = agents.sees("a protected VM has a replica on a", |view| {
        let vm = view.vms.get(vm).filter(|vm| agents.hosts_of(vm).is_some())?;
        vm.replicas.iter().find(|it| it.host == "a" && it.process.pid != other_than).map(|it| it.process.pid)
    });
    let pid = pid.unwrap();
    let mut files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flat_map(|file| file?.path().read_link());
    (pid, files.any(|file| file.to_string_lossy().contains("kvm-vcpu")))
}

#[test]
fn kvm_that_fails_under_an_agent_is_kept_only_by_the_vms_that_had_it() {
    let (host, mut agents) = (Host::with(""), Agents::start(1, &["b"], 256).unwrap());
    agents.boot_at(&host.program(), "a", None, "--capacity 256").unwrap();
    agents.sees("a is listed", |view| agents.is_listed(view, "a").then_some(())).unwrap();
    let trials = agents.data("a").join("trials");
    assert_eq!(files(&trials), ["kvm-passed.json"]);
    let protect = |agents: &Agents, vm| {
        agents.does(&format!("protect {vm} --memory 64 --timeout 5000 --primary b --backup a --guest idle")).unwrap();
        replica_on_a(agents, vm, 0)
    };
    let (old, has_kvm) = protect(&agents, "old");
    assert!(has_kvm);

    // As after a change of the kernel. The verdict comes only when KVM is free again.
    fs::remove_dir_all(&trials).unwrap();
    host.set_fault("busy");
    agents.agent("a").restart().unwrap();
    agents.agent("a").hears("that it tries again", |line| line.contains("is tried again").then_some(())).unwrap();
    host.set_fault("broken");
    eventually("the status says why", || agents.does("vms").ok().filter(|said| said.contains(FALLS_BACK)));
    eventually("the label", || agents.does("hosts").ok().filter(|said| said.contains("lockstep-backend=process")));
    assert_eq!(replica_on_a(&agents, "old", 0), (old, true));
    assert!(!protect(&agents, "new").1);

    host.set_fault("");
    kill(Pid::from_raw(old as i32), Signal::SIGKILL).unwrap();
    assert!(replica_on_a(&agents, "old", old).1);
}
