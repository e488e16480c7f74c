//! Tests that `scripts/install-test-tools` also installs a package that another installation removes.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

fn program(directory: &Path, name: &str, text: &str) {
    let path = directory.join(name);
    std::fs::write(&path, format!("#!/bin/bash\n{text}\n")).expect("a file");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("its mode");
}

#[test]
fn what_an_installation_removes_is_installed_as_well() {
    let machine = tempfile::tempdir().expect("a directory");
    let here = machine.path();
    program(here, "qemu-img", "");
    program(here, "id", "echo 1000");
    // Replace `sudo`, so that nothing on this machine is changed.
    program(
        here,
        "sudo",
        r#"here=$(dirname "$0")
        case "$*" in
        *install*qemu-system-x86*) rm "$here/qemu-img"; echo : >"$here/qemu-system-x86_64" ;;
        *install*qemu-utils*) echo : >"$here/qemu-img" ;;
        tee*) cat >/dev/null ;;
        esac
        /bin/chmod +x "$here"/qemu-{img,system-x86_64} 2>/dev/null || true"#,
    );
    // The machine has all of this one's other programs, except QEMU.
    let path = std::env::var_os("PATH").expect("a PATH");
    for entry in std::env::split_paths(&path).flat_map(std::fs::read_dir).flatten().flatten() {
        let link = here.join(entry.file_name());
        if entry.file_name() != "qemu-system-x86_64" && link.symlink_metadata().is_err() {
            symlink(entry.path(), link).expect("a link");
        }
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/install-test-tools");
    let output = Command::new(script).env("PATH", here).output().expect("the script runs");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(said.contains("installing qemu-system-x86\n") && said.contains("installing qemu-utils\n"), "{said}");
}
