//! Finding, interpolating and merging files.

use super::*;
use crate::project_name;

fn environment(project: &Project, service: &str) -> Vec<String> {
    project.services[service].environment.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn the_name_comes_from_the_option_the_variable_the_file_or_the_directory() {
    let fixture = Fixture::new(&projects()["names"]);
    let names = Vec::from_iter(fixture.sources().iter().map(|source| project_name(source).unwrap()));
    assert_eq!(names, ["myapp_1", "given", "variable", "myapp_1", "named", "myapp_1", "shop-a", "shop-b", "pointed"]);
    assert_eq!(names, Vec::from_iter(fixture.sources().iter().map(|source| load(source).unwrap().name)));
}

#[test]
fn the_name_needs_no_valid_project() {
    assert_eq!(project_name(&Fixture::new("").source("-p given")).unwrap(), "given");
    assert_eq!(project_name(&Fixture::new("-- .env\nCOMPOSE_PROJECT_NAME=dot").source("")).unwrap(), "dot");
    let refused = Fixture::new("-- compose.yaml\nname: n\nservices: {a: {pid: host, user: '${A:?}'}}");
    assert_eq!(project_name(&refused.source("")).unwrap(), "n");
    assert!(project_name(&refused.source("-p Upper")).unwrap_err().to_string().contains("is no project name"));
}

#[test]
fn files_that_cannot_be_read_are_named() {
    assert_refused(read("-f -"), "`-f -` is not supported");
    assert_refused(read("-f missing.yaml"), "missing.yaml: No such file");
    assert_refused(read("-f ."), "not a regular file");
    assert_refused(read("--env-file missing.env\n-- compose.yaml"), "missing.env: No such file");
    assert_refused(compose("# nothing"), "compose.yaml is empty");
    assert_refused(compose("- a"), "compose.yaml:1: a Compose file is a mapping");
    assert_refused(compose("web:\n  image: x"), "the project has no `services`");
    assert_refused(compose("services:\n  a:\n\timage: x"), "compose.yaml:3: invalid YAML");
    assert_refused(compose("services:\n  a:\n  a:"), "compose.yaml:3: the key `a` is already on line 2");
    assert_refused(compose("services: !rest {}"), "unknown tag `!rest`");
}

#[test]
fn an_override_file_is_read_only_beside_a_file_that_was_searched_for() {
    let fixture = Fixture::new(&projects()["overrides"]);
    let found = load(&fixture.source("cd sub")).unwrap();
    assert_eq!(found.directory, fixture.directory);
    assert_eq!(environment(&found, "web"), ["A=1", "B=two", "D=four"]);
    assert_eq!(found.services["web"].command.as_deref().unwrap(), ["serve", "--reload"]);
    assert_eq!(Vec::from_iter(found.volumes.keys()), ["other"]);
    assert_eq!(environment(&load(&fixture.source("-f compose.yaml")).unwrap(), "web"), ["A=1", "B=2", "C=3"]);
}

#[test]
fn an_override_file_can_remove_what_is_refused() {
    let base =
        "-- compose.yaml\nservices: {a: {image: x, pid: host, volumes: ['/proc:/app'], environment: [A=1, B=2]}}";
    let more = "services: {a: {pid: !reset null, volumes: ['.:/app:ro'], environment: {A: !reset null}}}";
    assert_eq!(read(base).unwrap_err().lines().count(), 2);
    let project = read(&format!("{base}\n-- compose.override.yaml\n{more}")).unwrap();
    assert_eq!(environment(&project, "a"), ["B=2"]);
}

#[test]
fn variables_are_interpolated() {
    let project = read(&projects()["scalars"]).unwrap();
    let environment = &project.services["variables"].environment;
    let values = ["B", "C", "D", "E", "F"].map(|name| environment[name].as_str());
    let expected = ["d d value d  value", "  r  r r", "value  value", "value/a:-b/value", "$SET ${SET} $value $ $1 a$"];
    assert_eq!(values, expected);
    assert!(project.warnings.iter().any(|line| line.ends_with("the variable UNSET is not set, so it is empty")));
    assert_refused(with_keys("user: '${A:?set it}'"), "compose.yaml:1: the variable A needs a value: set it");
}

#[test]
fn an_error_in_a_file_of_variables_has_its_line_but_not_its_text() {
    let error = |text: &str| read(&format!("-- .env\nA='one\ntwo'\n\n{text}\n-- compose.yaml")).unwrap_err();
    assert_eq!(error("B=\"hunter2"), ".env:4: the closing quote is missing");
    assert!(error("my hunter2").starts_with(".env:4: expected NAME=VALUE") && !error("my hunter2").contains("hunter2"));
}

#[test]
fn extended_and_included_files_have_their_own_directories_and_variables() {
    let project = read(&projects()["reuse"]).unwrap();
    let (worker, queue) = (&project.services["worker"], &project.services["queue"]);
    assert_eq!(worker.build.as_ref().unwrap().context, project.directory.join("common/image"));
    assert_eq!(environment(&project, "worker"), ["LANG=C.UTF-8", "ROLE=worker"]);
    assert_eq!(worker.ports, []);
    assert_eq!(queue.build.as_ref().unwrap().context, project.directory.join("queue"));
    assert_eq!(queue.image, "queue:4-outer");
}

#[test]
fn two_included_files_cannot_define_one_service() {
    let files = "\n-- one\nservices: {a: {image: x}}\n-- two\nservices: {a: {image: y}}\n-- both\ninclude: [one]";
    assert_refused(compose(&format!("include: [one, two]{files}")), "two:1: services.a: the included one has it too");
    assert_eq!(compose(&format!("include: [one, both]{files}")).unwrap().services["a"].image, "x");
}

#[test]
fn profiles_enable_services() {
    let fixture = Fixture::new(&projects()["profiles"]);
    let disabled = |command| Vec::from_iter(load(&fixture.source(command)).unwrap().disabled);
    assert_eq!(disabled(""), ["debugger", "migrate"]);
    assert_eq!(disabled("migrate"), ["debugger"]);
    assert_eq!(disabled("COMPOSE_PROFILES=debug"), ["migrate"]);
    let unknown = load(&fixture.source("migrat")).unwrap_err();
    assert_eq!(unknown.to_string(), "there is no service `migrat`; did you mean `migrate`?");
}

#[test]
fn only_the_values_in_a_file_of_variables_must_be_utf_8() {
    let fixture = Fixture::new("-- compose.yaml\nservices: {a: {image: x, env_file: .env}}");
    let with = |bytes: &[u8]| {
        std::fs::write(fixture.directory.join(".env"), bytes).unwrap();
        load(&fixture.source("")).map_err(|error| error.to_string())
    };
    assert_eq!(with(b"# caf\xe9\nA=1 # th\xe9\n").unwrap().services["a"].environment["A"], "1");
    assert_refused(with(b"\nA=caf\xe9\n"), ".env:2: the value of A is not UTF-8");
}
