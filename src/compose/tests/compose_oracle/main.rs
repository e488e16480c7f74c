//! Compares the crate with `docker-compose config`, which must be in PATH and needs no engine.

mod fixture;

use std::fs;
use std::path::Path;
use std::process::Command;

use fixture::Fixture;
use lockstep_compose::{Project, Source, load};
use serde_json::Value;

/// What Docker Compose prints for a project, or why it refuses it.
fn config(source: &Source, format: &str) -> Result<String, String> {
    let mut command = Command::new("docker-compose");
    command.env_clear().envs(&source.environment).current_dir(&source.working_directory);
    command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
    let mut option = |name: &str, value: &Path| _ = command.arg(name).arg(value);
    source.files.iter().for_each(|file| option("--file", file));
    source.env_files.iter().for_each(|file| option("--env-file", file));
    source.profiles.iter().for_each(|profile| option("--profile", profile.as_ref()));
    source.project_name.iter().for_each(|name| option("--project-name", name.as_ref()));
    source.project_directory.iter().for_each(|directory| option("--project-directory", directory));
    let output = command.args(["config", "--format", format]).output().expect("this test needs docker-compose in PATH");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// A source for a file that needs no merging or searching.
fn flat(source: &Source, project: &Project, text: &str) -> Source {
    let file = project.directory.join("canonical.yaml");
    fs::write(&file, text).unwrap();
    let mut flat = source.clone();
    flat.files = vec![file];
    flat
}

/// Leaves out what Docker Compose prints although the file does not have it.
fn without_defaults(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(without_defaults),
        Value::Object(map) => {
            map.retain(|key, value| match key.as_str() {
                "command" | "entrypoint" => !value.is_null(),
                "ipam" => *value != serde_json::json!({}),
                _ => true,
            });
            map.values_mut().for_each(without_defaults);
        }
        _ => {}
    }
}

fn compare(source: &Source) -> Result<(), String> {
    let ours = load(source).map_err(|error| format!("we refuse it: {error}"))?;
    let theirs = config(source, "yaml").map_err(|error| format!("Docker Compose refuses it: {error}"))?;

    // Their output has no variables, short syntax or overrides left, so this compares how both have resolved those.
    let through_theirs = load(&flat(source, &ours, &theirs)).map_err(|error| format!("{error}\nin:\n{theirs}"))?;
    same(&ours.to_yaml(), &through_theirs.to_yaml())?;

    // If they print our output unchanged, it is in their canonical form.
    let mut reprinted: Value = serde_json::from_str(&config(&flat(source, &ours, &ours.to_yaml()), "json")?).unwrap();
    without_defaults(&mut reprinted);
    for section in ["secrets", "configs"] {
        let entries = reprinted.get_mut(section).and_then(Value::as_object_mut).into_iter().flatten();
        entries.for_each(|(_, entry)| _ = entry.as_object_mut().unwrap().remove("name"));
    }
    // Their JSON has extensions only at the top level.
    let mut printed: Value = serde_json::from_str(&ours.to_json()).unwrap();
    for section in ["services", "volumes"] {
        let entries = printed.get_mut(section).and_then(Value::as_object_mut).into_iter().flatten();
        entries.for_each(|(_, entry)| _ = entry.as_object_mut().unwrap().remove("x-lockstep"));
    }
    printed.sort_all_objects();
    reprinted.sort_all_objects();
    same(&format!("{printed:#}"), &format!("{reprinted:#}"))
}

fn same(ours: &str, theirs: &str) -> Result<(), String> {
    if ours == theirs {
        return Ok(());
    }
    let first = ours.lines().zip(theirs.lines()).take_while(|(ours, theirs)| ours == theirs).count();
    let around = |text: &str| Vec::from_iter(text.lines().skip(first.saturating_sub(3)).take(7)).join("\n");
    Err(format!("ours:\n{}\ntheirs:\n{}", around(ours), around(theirs)))
}

#[test]
fn projects_mean_the_same() {
    let (mut compared, mut failures) = (0, Vec::new());
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose_oracle/projects")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        for (index, source) in Fixture::new(&text).sources().iter().enumerate() {
            compared += 1;
            failures.extend(compare(source).err().map(|error| format!("{}, command {index}: {error}", path.display())));
        }
    }
    assert!(compared >= 30, "only {compared} commands were found");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn files_from_windows_mean_the_same() {
    let fixture = Fixture::new("");
    let file =
        "\u{feff}services:\r\n  a:\r\n    image: $A\r\n    env_file: .env\r\n    command: |\r\n      x\r\n      y\r\n";
    fs::write(fixture.directory.join("compose.yaml"), file).unwrap();
    fs::write(fixture.directory.join(".env"), "\u{feff}A=b\r\n\r\nC=\"d\"\r\nE=f # g\r\n").unwrap();
    assert_eq!(compare(&fixture.sources()[0]), Ok(()));
}

#[test]
fn both_refuse_invalid_services() {
    let keys = [
        "user: '${A'",
        "user: '${A:?needed}'",
        "user: '${A/b/c}'",
        "user: '${}'",
        "image: twice",
        "imgae: y",
        "command: 'a \"b'",
        "command: a (b)",
        "ports: ['70000:80']",
        "ports: ['80-82:80-81']",
        "ports: ['localhost:80:80']",
        "ports: 80",
        "volumes: ['undeclared:/data']",
        "volumes: ['/a:/b:ro:x']",
        "networks: [undeclared]",
        "secrets: [undeclared]",
        "depends_on: [undeclared]",
        "depends_on: [a]",
        "env_file: missing.env",
        "environment: [{A: b}]",
        "environment: {A: [b]}",
        "healthcheck: {test: [ls]}",
        "healthcheck: {interval: 10}",
        "mem_limit: much",
        "mem_limit: 1g, deploy: {resources: {limits: {memory: 2g}}}",
        "network_mode: none, networks: [default]",
        "extends: a",
    ];
    let valid = Fixture::new("-- compose.yaml\nservices: {a: {image: x, user: u}}");
    assert_eq!(compare(&valid.sources()[0]), Ok(()));
    for key in keys {
        let fixture = Fixture::new(&format!("-- compose.yaml\nservices: {{a: {{image: x, {key}}}}}"));
        let source = &fixture.sources()[0];
        assert!(config(source, "yaml").is_err(), "Docker Compose accepts {key}");
        assert!(load(source).is_err(), "we accept {key}");
    }
}
