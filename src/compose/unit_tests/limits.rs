//! Bad input ends in an error, soon and within bounded memory.

use super::*;

const TOO_LARGE: &str = "expands to more than 32 MiB";

fn lines(count: usize, line: impl Fn(usize, usize) -> String) -> String {
    (1..=count).map(|index| line(index, index - 1) + "\n").collect()
}

#[test]
fn expansion_is_bounded() {
    let aliases = lines(40, |this, last| format!("x-{this}: &a{this} [*a{last}, *a{last}]"));
    assert_refused(compose(&format!("x-0: &a0 x\n{aliases}")), TOO_LARGE);
    let variables = lines(40, |this, last| format!("A{this}=$A{last}$A{last}"));
    assert_refused(read(&format!("-- .env\nA0=x\n{variables}-- compose.yaml")), TOO_LARGE);
    let includes = lines(12, |this, last| format!("-- {last}\ninclude: [{}]", format!("'{this}',").repeat(9)));
    assert_refused(read(&format!("-f 0\n{includes}-- 12\nservices: {{}}")), TOO_LARGE);
    let env_files = format!("services: {{a: {{image: x, env_file: [{}]}}}}", "e,".repeat(5000));
    assert_refused(compose(&format!("{env_files}\n-- e\n#{}", "x".repeat(1 << 20))), TOO_LARGE);
    assert_refused(compose(&"#".repeat(5 << 20)), "larger than 4 MiB");
    assert_refused(with_keys("ports: ['1-65535:1-65535']"), "at most 1024 ports");
}

#[test]
fn nesting_is_bounded() {
    assert_refused(compose(&format!("x: {}", "[".repeat(100_000))), "compose.yaml:1: ");
    assert_refused(compose(&format!("x:\n{}", "- ".repeat(100_000))), "nested more than 64 deep");
    let aliases = lines(100, |this, last| format!("x-{this}: &a{this} [*a{last}]"));
    assert_refused(compose(&format!("x-0: &a0 x\n{aliases}")), "nested more than 64 deep");
    assert_refused(with_keys(&format!("user: '{}{}'", "${A:-".repeat(999), "}".repeat(999))), "nested more than 32");
}

#[test]
fn cycles_end() {
    assert_refused(compose("x: &a [*a]"), "an alias is inside its anchor");
    assert_refused(compose("services: {a: {extends: b}, b: {extends: a}}"), "in a cycle");
    assert_refused(with_keys("extends: {file: compose.yaml, service: a}"), "in a cycle");
    assert_refused(compose("include: [compose.yaml]"), "in a cycle");
}

#[test]
fn the_longest_chain_of_services_is_ordered() {
    let chain = |count| {
        let services = lines(count, |this, last| format!("  s{last}: {{image: x, depends_on: [s{this}]}}"));
        compose(&format!("services:\n{services}  s{count}: {{image: x}}"))
    };
    let project = chain(999).unwrap();
    let order = project.start_order(&["s0".to_owned()], true).unwrap();
    assert!(order.iter().map(|service| service.name.clone()).eq((0..1000).rev().map(|index| format!("s{index}"))));
    assert_refused(chain(1000), "at most 1000 services");
}

/// The projects with paths of the host are left out, so that no mutation leads outside the temporary directory.
#[test]
fn a_damaged_file_is_refused_or_has_a_canonical_form() {
    let pieces =
        ["", "", " ", "\n", ":", "- ", "$", "${", "}", "[", "{", "'", "\"", "\\", "é", "*a", "!reset ", "99999"];
    let projects = projects();
    let (mut accepted, mut refused) = (0, 0);
    for seed in 0..600 {
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let name = ["scalars", "ports", "profiles"][random.usize(..3)];
        let mut text = Vec::from_iter(projects[name].split_once("-- compose.yaml\n").unwrap().1.chars());
        for _ in 0..random.usize(1..3) {
            let start = random.usize(..text.len() - 4);
            text.splice(start..start + random.usize(..4), pieces[random.usize(..pieces.len())].chars());
        }
        match read(&format!("SET=value EMPTY=\n-- compose.yaml\n{}", String::from_iter(text))) {
            Ok(project) => {
                assert_eq!(compose(&project.to_yaml()).unwrap().services, project.services);
                accepted += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(accepted > 30 && refused > 30, "{accepted} accepted, {refused} refused");
}
