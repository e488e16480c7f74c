//! Tests what needs no cluster: that copies give the same project, and which folders are behind.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use lockstep_compose::{Project, Source};
use lockstep_image::bind;
use lockstep_image::blocks::{Assembly, Hashes, Selected};
use lockstep_image::delta::DeltaFile;
use lockstep_image::roots::{RootId, Roots};
use lockstep_image::store::Pulled;
use lockstep_image::tree::{Kind, Node, Tree};
use lockstep_operations::roots::first_difference;
use tempfile::TempDir;

use super::difference::{self, Lines};
use super::folder::{Folder, MAX_MOUNT_BYTES, Role};
use super::images::{Pins, ServiceImage};
use super::stored::StoredFiles;

/// A directory with these files.
fn with(files: &[(&str, &str)]) -> TempDir {
    let top = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = top.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    top
}

fn source(directory: &Path, variables: &[(&str, &str)]) -> Source {
    let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    Source { project_name: Some("shop".into()), ..Source::new(directory, variables.collect()) }
}

fn load(source: &Source) -> Project {
    lockstep_compose::load(source).unwrap_or_else(|error| panic!("{error}"))
}

/// The files of a project, after their way through an image.
fn stored(project: &Project, scratch: &Path) -> StoredFiles {
    let (_, file) = Folder::collect(project).unwrap().write(&Roots::at(scratch.join("images"))).unwrap();
    StoredFiles::open("shop", 1, file).unwrap()
}

const MANY_FILES: [(&str, &str); 14] = [
    (
        "shop/base.yaml",
        "include: [../common/compose.yaml]
services:
  app:
    extends: {file: parts/app.yaml, service: app}
    environment: [COLOUR, 'MODE=${MODE:-plain}', 'SIZE=${SIZE}']
    env_file: [app.env, {path: absent.env, required: false}]
    secrets: [key, token]
    volumes: ['./site:/site:ro', './data:/data', '../shared:/shared']
  tool: {image: x, profiles: [tools], env_file: tool.env}
secrets: {key: {file: key}, token: {environment: TOKEN}}
x-lockstep: {snapshots: {every: 1h, to: /backups, env_file: restic.env}}",
    ),
    ("shop/production.yaml", "services: {app: {restart: always}}"),
    ("shop/compose.yaml", "services: {unused: {image: x}}"),
    ("shop/parts/app.yaml", "services: {app: {image: app, build: .}}"),
    ("shop/parts/Dockerfile", "FROM scratch"),
    ("shop/.env", "COLOUR=green\nSIZE=small"),
    ("shop/app.env", "A=1"),
    ("shop/tool.env", "T=1"),
    ("shop/restic.env", "RESTIC_PASSWORD=1"),
    ("shop/key", "secret"),
    ("shop/site/index.html", "page"),
    ("shop/data/table", "rows"),
    ("common/compose.yaml", "services: {cache: {image: 'cache:${VERSION}'}}"),
    ("common/.env", "VERSION=7"),
];

fn many_files(top: &Path) -> Source {
    let shell = [("SIZE", "it's large"), ("TOKEN", "t"), ("UNRELATED", "private")];
    Source { files: vec!["base.yaml".into(), "production.yaml".into()], ..source(&top.join("shop"), &shell) }
}

#[test]
fn copies_give_the_same_project_without_its_folder_and_its_shell() {
    let (top, scratch) = (with(&MANY_FILES), with(&[]));
    let original = many_files(top.path());
    let all_profiles = Source { profiles: vec!["tools".into()], ..original.clone() };
    let (project, with_tools) = (load(&original), load(&all_profiles));
    let files = stored(&project, scratch.path());
    assert_eq!(Vec::from_iter(files.folder.manifest.variables.keys()), ["SIZE", "TOKEN"]);
    // Another project is in its place on this computer.
    fs::remove_dir_all(top.path().join("common")).unwrap();
    fs::write(top.path().join("shop/absent.env"), "B=2").unwrap();
    fs::write(top.path().join("shop/.env"), "COLOUR=red").unwrap();

    let asked = source(Path::new("/"), &[("MODE", "fancy")]);
    let copy = load(&files.unpack_in(scratch.path(), &asked).unwrap().0);
    assert_eq!(copy.to_yaml(), project.to_yaml());
    assert_eq!(copy.volumes, project.volumes);
    assert_eq!(super::ignored_variables(&copy, &asked), ["MODE"]);
    let asked = Source { profiles: vec!["tools".into()], ..asked };
    assert_eq!(load(&files.unpack_in(scratch.path(), &asked).unwrap().0).to_yaml(), with_tools.to_yaml());
}

#[test]
fn a_checkout_has_the_same_files_and_neither_data_nor_build_contexts() {
    let (top, scratch) = (with(&MANY_FILES), with(&[]));
    fs::set_permissions(top.path().join("shop/key"), fs::Permissions::from_mode(0o440)).unwrap();
    symlink("/etc/passwd", top.path().join("shop/site/link")).unwrap();
    let files = stored(&load(&many_files(top.path())), scratch.path());
    let to = scratch.path().join("new");
    let checkout = files.write_folder(&to, &BTreeMap::new()).unwrap();
    assert_eq!(checkout.directory, to.join("shop"));
    assert_eq!(checkout.options, "-p shop -f ./base.yaml -f ./production.yaml");
    let variables = fs::read_to_string(checkout.directory.join(checkout.variables.unwrap())).unwrap();
    assert_eq!(variables, "export SIZE=\"it's large\"\nexport TOKEN=t\n");
    assert_eq!(to.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let missing = Vec::from_iter(MANY_FILES.iter().map(|it| it.0).filter(|name| !to.join(name).exists()));
    assert_eq!(missing, ["shop/compose.yaml", "shop/parts/Dockerfile", "shop/data/table"]);
    assert_eq!(difference::changes(&files.folder, &Folder::collect(&load(&many_files(&to))).unwrap()).unwrap(), []);
    assert!(files.write_folder(&to, &BTreeMap::new()).unwrap_err().to_string().contains("exists already"));
}

#[test]
fn a_large_mount_and_one_with_data_are_left_to_the_image() {
    let file = "services:
  app: {image: x, volumes: ['./films:/films:ro', './small:/small:ro', './tree:/tree:ro']}
  db: {image: x, volumes: ['./tree/data:/data']}";
    let top = with(&[("compose.yaml", file), ("films/one", ""), ("small/one", ""), ("tree/data/rows", "")]);
    fs::File::create(top.path().join("films/two")).unwrap().set_len(MAX_MOUNT_BYTES).unwrap();
    let folder = Folder::collect(&load(&source(top.path(), &[]))).unwrap();
    let in_image = folder.manifest.items.iter().filter(|item| matches!(item.role, Role::InImage { .. }));
    assert_eq!(Vec::from_iter(in_image.map(|item| item.name.to_str().unwrap())), ["./films", "./tree"]);
    assert!(folder.write(&Roots::at(top.path().join("images"))).unwrap().0.bytes < 1 << 20);
}

fn lines(variables: &str) -> Lines {
    let top = with(&[("compose.yaml", "services: {app: {image: x}}"), (".env", &variables.replace(' ', "\n"))]);
    Lines::of(&Folder::collect(&load(&source(top.path(), &[]))).unwrap()).unwrap()
}

#[test]
fn a_folder_is_behind_if_it_would_undo_a_change() {
    for (old, new, own, [if_known, if_unknown]) in [
        ("A=1 B=1", "A=2 B=1", "A=1 B=1", [true, true]),
        ("A=1 B=1", "A=2 B=1", "A=1 B=2", [true, true]),
        ("A=1", "A=1 B=1", "A=1", [true, true]),
        ("A=1", "A=1 B=1", "A=2", [true, true]),
        ("A=1 B=1", "A=1", "A=2 B=1", [true, true]),
        // It has merged the change.
        ("A=1 B=1", "A=2 B=1", "A=2 B=2", [false, false]),
        ("A=1", "A=1 B=1", "B=1 C=1", [false, false]),
        // Both have changed one line, or a new clone changes it again.
        ("A=1", "A=2", "A=3", [true, false]),
    ] {
        let is_behind = |is_known| !lines(own).undo([&lines(old), &lines(new), &lines(new)], is_known).is_empty();
        assert_eq!([true, false].map(is_behind), [if_known, if_unknown], "{old} -> {new}, and {own}");
    }
    let reverted = [&lines("A=1"), &lines("A=2"), &lines("A=1")];
    assert!(lines("A=1").undo(reverted, true).is_empty());
}

#[test]
fn a_difference_names_settings_and_shows_no_secret() {
    let project = |tag: u32, secret: &str| {
        let file = format!(
            "services: {{app: {{image: 'app:{tag}', command: {secret}, environment: {{image: {secret}}}, \
             volumes: ['./data:/data'], configs: [key]}}}}\nconfigs: {{key: {{content: {secret}}}}}"
        );
        load(&source(with(&[("compose.yaml", &file)]).path(), &[]))
    };
    let expected = [
        "configs.key.content: differs",
        "services.app.command: differs",
        "services.app.environment.image: differs",
        r#"services.app.image: "app:2" in the cluster, "app:1" here"#,
    ];
    assert_eq!(difference::settings(&project(2, "theirs"), &project(1, "ours")), expected);
}

#[test]
fn an_image_comes_back_from_under_its_mounts() {
    let mounts = ["/etc/motd", "/etc/site", "/etc/site/inner", "/new/deep/file", "/var/run", "/etc/localtime"];
    let source_of = |target: &str| if target.ends_with("site") || target == "/var/run" { "directory" } else { "file" };
    let volumes = mounts.map(|target| format!("'./{}:{target}:ro'", source_of(target))).join(", ");
    let file = format!("services: {{app: {{image: x, volumes: [{volumes}]}}}}");
    let top = with(&[("compose.yaml", &file), ("file", "mounted"), ("directory/one", "mounted")]);
    let (project, mut image) = (load(&source(top.path(), &[])), Tree::default());
    for path in ["/etc/motd", "/etc/site/default", "/run/lock", "/zone", "/bin/program"] {
        image.insert(Path::new(path), Node::file(path.into()));
    }
    for (path, target) in [("/var/run", "../run"), ("/etc/localtime", "/zone")] {
        image.insert(Path::new(path), Node { kind: Kind::Link(target.into()), ..Node::directory() });
    }
    let file: PathBuf = top.path().join("image");
    lockstep_image::cache::write(&image, &file, false).unwrap();
    let digest = format!("sha256:{}", "1".repeat(64)).try_into().unwrap();
    let pulled = Pulled { name: "x".into(), digest, blobs: Vec::new(), root: RootId::of(&file).unwrap() };
    let service = ServiceImage { service: &project.services["app"], image: &pulled, file: &file };
    let pins = Pins::default().updated(&project, &[service]).unwrap();

    let mut mounted = image.clone();
    for target in mounts {
        bind::add(&mut mounted, &top.path().join(source_of(target)), Path::new(target)).unwrap();
    }
    let uncovered = pins.uncover("app", mounted.clone()).unwrap().unwrap();
    assert_eq!(first_difference(&uncovered, &image).unwrap(), None);
    mounted.insert(Path::new("/bin/program"), Node::file("newer".into()));
    assert!(pins.uncover("app", mounted).unwrap().is_none());
}

#[test]
fn a_backup_has_the_files_that_a_version_borrows_from_an_earlier_one() {
    let top = with(&[("shop/compose.yaml", "services: {app: {image: x, volumes: ['./film:/film:ro']}}")]);
    let [folder, backup] = ["shop", "backup"].map(|name| top.path().join(name));
    let blocks = (1..=MAX_MOUNT_BYTES * 3 / 4 / 4096).map(|number| number.to_le_bytes().repeat(512));
    fs::write(folder.join("film"), Vec::from_iter(blocks).concat()).unwrap();
    let [sent, fetched] = ["sent", "fetched"].map(|name| Roots::at(top.path().join(name)));
    let fetch = |version: &str| {
        fs::write(folder.join(".env"), format!("VERSION={version}")).unwrap();
        let (id, file) = Folder::collect(&load(&source(&folder, &[]))).unwrap().write(&sent).unwrap();
        let (image, copy) = (DeltaFile::open(&file).unwrap(), fetched.begin().unwrap());
        let assembly = Assembly::plan(fetched.clone(), id, Hashes::of(&image, id.bytes).unwrap());
        let [mut from, mut to] =
            [image, copy.reopen().unwrap().into()].map(|file| Selected::new(file, id.bytes, assembly.missing()));
        std::io::copy(&mut from, &mut to).unwrap();
        assert!(assembly.finish(copy).unwrap());
        fetched.path(id)
    };
    let [_, second] = ["1", "2"].map(fetch);
    assert!(!DeltaFile::open(&second).unwrap().is_whole());

    fs::create_dir(&backup).unwrap();
    let id = StoredFiles::open("shop", 2, second).unwrap().save(&backup).unwrap();
    let saved = backup.join("files.erofs");
    assert_eq!(RootId::of(&saved).unwrap(), id);
    assert_eq!(saved.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}
