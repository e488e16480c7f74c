//! Directories of the host.

use super::*;

/// The mounts of each service: `TARGET=DIRECTORY[+SUBPATH][:ro]`, or `TARGET=copy`.
fn mounts(services: &[&str]) -> Vec<String> {
    let service = |(index, mounts): (usize, &&str)| format!("  s{index}: {{image: x, volumes: [{mounts}]}}\n");
    let services: String = services.iter().enumerate().map(service).collect();
    let project = compose(&format!("services:\n{services}-- data/media/logo\n-- conf/a")).unwrap();
    let describe = |service: &Service| {
        let volumes = service.volumes.iter().map(|mount| {
            let directory = project.volumes[&mount.volume].host_directory.as_ref().unwrap();
            let directory = directory.strip_prefix(&project.directory).unwrap().display();
            let subpath = mount.subpath.as_ref().map(|subpath| format!("+{subpath}")).unwrap_or_default();
            format!("{}={directory}{subpath}{}", mount.target, if mount.read_only { ":ro" } else { "" })
        });
        Vec::from_iter(volumes.chain(service.files.iter().map(|file| format!("{}=copy", file.target)))).join(" ")
    };
    project.services.values().map(describe).collect()
}

#[test]
fn every_mount_that_shows_a_written_directory_gets_its_volume() {
    assert_eq!(mounts(&["./data:/d, ./new:/n, ./conf:/c:ro"]), ["/d=data /n=new /c=copy"]);
    assert_eq!(mounts(&["./new:/r:ro", "./new/:/w"]), ["/r=new:ro", "/w=new"]);
    assert_eq!(mounts(&["./data:/d", "./data/media:/m:ro"]), ["/d=data", "/m=data+media:ro"]);
    assert_eq!(mounts(&["./data:/d", "./data/media:/m"]), ["/d=data /d/media=data/media", "/m=data/media"]);
    assert_eq!(mounts(&[".:/all:ro", "./data:/d"]), ["/all/data=data:ro /all=copy", "/d=data"]);
    assert_eq!(mounts(&["./data:/d, ./conf:/d/media:ro", "./data/media/x:/x"])[0], "/d=data /d/media=copy");
}

#[test]
fn a_profile_moves_no_data_to_another_volume() {
    for inner in ["./data/media:/m", "{type: bind, source: ./data/media, target: /m}"] {
        let with = |profiles: &str| {
            let tool = format!("tool: {{image: x, profiles: [{profiles}], volumes: [{inner}]}}");
            let project = compose(&format!("services: {{app: {{image: x, volumes: [./data:/d]}}, {tool}}}")).unwrap();
            Vec::from_iter(project.services["app"].volumes.iter().map(|it| (it.target.clone(), it.volume.clone())))
        };
        assert_eq!(with("tools"), with(""));
    }
}

#[test]
fn a_volume_keeps_its_name_wherever_the_project_is() {
    let name = || with_keys("volumes: ['./my data:/d']").unwrap().volumes.into_values().next().unwrap().name;
    // Users' data are stored under this name.
    assert_eq!([name(), name()], ["app_dir-mydata-e6fdbf9d"; 2]);
    assert_eq!(Project::split_directory_volume(&name()).unwrap().0, "app");
}

#[test]
fn a_second_path_to_a_written_directory_is_refused() {
    let with = |mounts: &str| {
        let fixture =
            Fixture::new(&format!("-- compose.yaml\nservices: {{a: {{image: x, volumes: [{mounts}]}}}}\n-- data/f"));
        std::os::unix::fs::symlink("data", fixture.directory.join("link")).unwrap();
        load(&fixture.sources()[0]).map_err(|error| error.to_string())
    };
    for second in ["./link:/l", "./link:/l:ro", "./link/new:/l"] {
        assert_refused(with(&format!("./data:/d, {second}")), "are one directory");
    }
    with("./link:/l, ./link/new:/n").unwrap();
    with("./link:/l:ro, ./data:/d:ro").unwrap();
}

#[test]
fn a_writable_file_has_a_volume_in_each_vm_and_ties_no_services() {
    let volumes = |services: &[&str]| {
        let service = |(index, keys): (usize, &&str)| format!("  s{index}: {{image: x, {keys}}}\n");
        let services: String = services.iter().enumerate().map(service).collect();
        let project = compose(&format!("services:\n{services}-- conf/a")).unwrap();
        let main = project.file_volume(&project.directory.join("conf/a"));
        let kind = |it: &Service| match &it.files[0].volume {
            Some(name) if *name == main => "main",
            Some(name) if *name == project.private_file_volume(it.files[0].bound.as_ref().unwrap(), &it.name) => "own",
            Some(_) => "other",
            None => "copy",
        };
        Vec::from_iter(project.services.values().map(kind)).join(" ")
    };
    let (writes, reads) = ("volumes: [./conf/a:/a]", "volumes: ['./conf/a:/a:ro']");
    let [shares, shares_read_only] = [writes, reads].map(|keys| format!("{keys}, x-lockstep: {{vm: both}}"));
    assert_eq!(volumes(&[writes, reads]), "main copy");
    assert_eq!(volumes(&[&shares, &shares, &shares_read_only]), "main main main");
    assert_eq!(volumes(&[writes, writes]), "own own");
    assert_eq!(volumes(&["volumes: [./conf/a:/etc/hosts]", "volumes: [/etc/passwd:/p]"]), "copy copy");
    // Users' data are stored under this name.
    let shop = Project { name: "shop".into(), ..Project::default() };
    assert_eq!(shop.file_volume("state/orders".as_ref()), "shop_file-orders-dec263a6");
}
