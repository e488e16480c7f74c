//! A Compose project for the unit tests of several crates.

use std::collections::BTreeMap;

use lockstep_compose::Project;

/// The project `shop`, with this file.
pub fn test_project(file: &str) -> Project {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("compose.yaml"), format!("name: shop\n{file}")).unwrap();
    lockstep_compose::load(&lockstep_compose::Source::new(directory.path(), BTreeMap::new())).unwrap()
}
