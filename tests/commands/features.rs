//! Tests that `cargo test -p CRATE` compiles no package with other features than the tests of the whole workspace do.
//! Otherwise it would build them again, and could leave out tests of its own features.

use std::collections::BTreeSet;
use std::process::Command;

use crate::manual::root;

fn cargo(arguments: &str) -> String {
    let output = Command::new("cargo").args(arguments.split(' ')).arg("--frozen").current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A line for each package, with its features.
fn packages(selection: &str) -> BTreeSet<String> {
    let tree = cargo(&format!("tree {selection} --edges normal,build,dev --prefix none --format {{p}}:{{f}}"));
    tree.lines().map(|line| line.trim_end_matches(" (*)").into()).collect()
}

#[test]
fn each_crate_is_tested_with_the_features_of_the_workspace() {
    let metadata: serde_json::Value = serde_json::from_str(&cargo("metadata --no-deps --format-version 1")).unwrap();
    let has_tests = |it: &&serde_json::Value| it["targets"].as_array().unwrap().iter().any(|it| it["test"] == true);
    let tested = Vec::from_iter(metadata["packages"].as_array().unwrap().iter().filter(has_tests));
    assert!(tested.len() > 10, "{metadata}");
    let (of_workspace, mut faults) = (packages("--workspace"), Vec::new());
    for name in tested.iter().map(|package| package["name"].as_str().unwrap()) {
        for line in packages(&format!("--package {name}")).difference(&of_workspace) {
            let package = line.rsplit_once(':').unwrap().0;
            let wanted = of_workspace.iter().find(|other| other.starts_with(package)).unwrap();
            faults.push(format!("{name} needs {wanted}"));
        }
    }
    let remedy = "add them to tests/features/Cargo.toml or, for our own crates, to the crate's `[dev-dependencies]`";
    assert!(faults.is_empty(), "{remedy}:\n{}", faults.join("\n"));
}
