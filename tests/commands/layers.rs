//! Tests that each module only imports modules above it in the table of its crate (`src/lib.rs`), and each crate only
//! crates above it in the table of the root's `src/lib.rs`.

use std::fs;
use std::path::{Path, PathBuf};

/// The code of a file without comments and unit tests. Unit tests may import any module.
fn code(path: &Path) -> String {
    let text = fs::read_to_string(path).expect("a source file");
    let code = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
    code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

fn sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() {
            if !name.ends_with("tests") {
                sources(&path, found);
            }
        } else if name.ends_with(".rs") && !name.ends_with("tests.rs") {
            found.push(path);
        }
    }
}

/// The names in the tables of a library's root: crates and modules.
fn listed(library: &str) -> Vec<&str> {
    let names = library.lines().filter_map(|line| line.strip_prefix("//! | [`")?.split_once('`'));
    names.map(|(name, _)| name.trim_start_matches("mod@")).collect()
}

/// A crate's modules in order.
fn modules<'a>(library: &'a str, place: &Path) -> Vec<&'a str> {
    let order: Vec<&str> = listed(library).into_iter().filter(|name| !name.starts_with("lockstep_")).collect();
    let declared = library.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';'));
    let missing: Vec<_> = declared.filter(|module| !order.contains(module)).collect();
    assert!(missing.is_empty(), "the table of {}/lib.rs lacks {missing:?}", place.display());
    order
}

#[test]
fn other_crates_are_called_by_their_own_names() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for directory in fs::read_dir(src).expect("the crates").flatten().map(|entry| entry.path()) {
        let Ok(library) = fs::read_to_string(directory.join("lib.rs")) else { continue };
        let is_own = |name: &str| directory.join(name).exists() || directory.join(format!("{name}.rs")).exists();
        let mut files = Vec::new();
        sources(&directory, &mut files);
        for file in files {
            for import in code(&file).split("crate::").skip(1) {
                let name: String =
                    import.chars().take_while(|letter| letter.is_lowercase() || *letter == '_').collect();
                let is_module = import[name.len()..].starts_with("::") && library.contains(&name);
                assert!(!is_module || is_own(&name), "{} imports crate::{name}", file.display());
            }
        }
    }
}

#[test]
fn imports_go_up_only() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let library = |place: &Path| fs::read_to_string(place.join("lib.rs")).expect("a library's root");
    let top = library(&root.join("src/lockstep"));
    let layers: Vec<&str> = listed(&top).iter().filter_map(|name| name.strip_prefix("lockstep_")).collect();
    assert!(layers.len() >= 3, "the table of src/lib.rs lists the crates");
    let mut wrong = Vec::new();
    let mut places = Vec::new();
    for (place, layer) in layers.iter().enumerate() {
        let manifest = fs::read_to_string(root.join("src").join(layer).join("Cargo.toml")).expect("a manifest");
        // Tests may use any crate.
        let manifest = manifest.split("[dev-dependencies]").next().unwrap_or_default();
        for above in &layers[place + 1..] {
            if manifest.contains(&format!("\nlockstep-{above}")) {
                wrong.push(format!("lockstep-{layer} uses lockstep-{above}"));
            }
        }
        // These crates have their modules in layers as well.
        if ["machine", "hypervisor"].contains(layer) {
            places.push(root.join("src").join(layer));
        }
    }
    places.push(root.join("src/lockstep"));

    for src in places {
        let library = library(&src);
        let order = modules(&library, &src);
        for (place, module) in order.iter().enumerate() {
            let mut files = Vec::new();
            match src.join(module) {
                directory if directory.is_dir() => sources(&directory, &mut files),
                _ => {}
            }
            files.extend(Some(src.join(format!("{module}.rs"))).filter(|file| file.exists()));
            assert!(!files.is_empty(), "there is no module {module}");
            for file in files {
                for import in code(&file).split("crate::").skip(1) {
                    let name = import.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next();
                    let below = |name: &&str| order.iter().position(|known| known == name).is_some_and(|at| at > place);
                    if let Some(name) = name.filter(below) {
                        wrong.push(format!("{} imports crate::{name}", file.display()));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "against the order of the crates' lib.rs:\n{}", wrong.join("\n"));
}
