//! A real registry (Debian's `docker-registry`), and container images that are built like the official ones from this
//! host's files.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Namespace;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

use crate::linux::postgres_program;

/// Runs a program with this input, and returns its output.
fn filter(words: &[&str], input: &[u8]) -> Vec<u8> {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(input).and_then(|()| std::io::Seek::rewind(&mut file)).expect("room");
    let output = Command::new(words[0]).args(&words[1..]).stdin(file).stderr(Stdio::inherit()).output();
    let output = output.unwrap_or_else(|error| panic!("{} must be installed: {error}", words[0]));
    assert!(output.status.success(), "{words:?}");
    output.stdout
}

/// The digest of these bytes.
pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", String::from_utf8_lossy(&filter(&["sha256sum"], bytes)[..64]))
}

/// The files of a layer. A path has no `/` at its beginning.
pub struct Layer(Builder<Vec<u8>>);

impl Default for Layer {
    fn default() -> Self {
        Layer(Builder::new(Vec::new()))
    }
}

fn header(kind: EntryType, mode: u32, owner: u64, bytes: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(owner);
    header.set_gid(owner);
    header.set_size(bytes as u64);
    header.set_mtime(1_700_000_000);
    header
}

impl Layer {
    /// A file of root that everybody may execute.
    pub fn file(mut self, path: &str, bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        self.0.append_data(&mut header(EntryType::Regular, 0o755, 0, bytes.len()), path, bytes).expect("memory");
        self
    }

    /// A directory whose user and group have the number `owner`.
    pub fn directory(mut self, path: &str, mode: u32, owner: u64) -> Self {
        self.0.append_data(&mut header(EntryType::Directory, mode, owner, 0), path, &[][..]).expect("memory");
        self
    }

    /// A symbolic link.
    pub fn link(mut self, path: &str, target: &str) -> Self {
        self.0.append_link(&mut header(EntryType::Symlink, 0o777, 0, 0), path, target).expect("memory");
        self
    }

    /// Another name of an earlier file.
    pub fn hard_link(mut self, path: &str, target: &str) -> Self {
        self.0.append_link(&mut header(EntryType::Link, 0o755, 0, 0), path, target).expect("memory");
        self
    }

    /// A file or directory of this host, at the same path. Links are followed.
    pub fn of_host(self, path: &Path) -> Self {
        if path.is_dir() {
            let entries: BTreeSet<_> = path.read_dir().expect("a directory").flatten().map(|e| e.path()).collect();
            return entries.iter().fold(self, |layer, entry| layer.of_host(entry));
        }
        let bytes = fs::read(path).unwrap_or_else(|error| panic!("{} must be installed: {error}", path.display()));
        self.file(&path.to_string_lossy()[1..], bytes)
    }

    /// Programs of this host with their libraries.
    pub fn programs(self, programs: &[&str]) -> Self {
        let listed = String::from_utf8(filter(&[&["ldd"], programs].concat(), b"")).expect("text");
        let libraries = listed.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
        let all: BTreeSet<&str> = libraries.chain(programs.iter().copied()).collect();
        all.iter().fold(self, |layer, path| layer.of_host(Path::new(path)))
    }

    /// The archive.
    pub fn tar(self) -> Vec<u8> {
        self.0.into_inner().expect("memory")
    }

    /// The archive with gzip. Large ones take seconds, so the result is cached.
    pub fn gzip(self) -> Vec<u8> {
        let (tar, directory) = (self.tar(), crate::scratch().join("layers"));
        let cached = directory.join(format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&tar)));
        fs::read(&cached).unwrap_or_else(|_| {
            let packed = filter(&["gzip", "-1n"], &tar);
            fs::create_dir_all(&directory).expect("a directory");
            let mut file = tempfile::NamedTempFile::new_in(directory).expect("a file");
            file.write_all(&packed).expect("room");
            file.persist(cached).expect("a name");
            packed
        })
    }

    /// The archive as `zstd:chunked` has it: several frames, and a skippable one at the end.
    pub fn zstd(self) -> Vec<u8> {
        let tar = self.tar();
        let frames = tar.chunks(tar.len().div_ceil(3)).flat_map(|chunk| filter(&["zstd", "-1q"], chunk));
        frames.chain([0x50, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 7, 7]).collect()
    }
}

/// A container image.
#[derive(Clone)]
pub struct Image {
    /// The `config` of its configuration: `Cmd`, `Env` and so on.
    pub config: Value,
    /// Its compressed layers.
    pub layers: Vec<Vec<u8>>,
}

impl Image {
    /// Busybox with all its commands, and the users `app` (1000, also in the group `staff`), `postgres` (999) and
    /// `mosquitto` (1883).
    pub fn busybox(config: Value) -> Self {
        let commands = String::from_utf8(filter(&["busybox", "--list"], b"")).expect("text");
        let commands = commands.lines().filter(|name| *name != "busybox");
        let base = commands.fold(Layer::default(), |layer, name| layer.link(&format!("bin/{name}"), "busybox"));
        let users = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n\
                     postgres:x:999:999::/var/lib/postgresql:/bin/sh\nmosquitto:x:1883:1883::/var/empty:/bin/false\n";
        let base = base
            .file("bin/busybox", fs::read("/usr/bin/busybox").expect("busybox-static is installed"))
            .file("etc/passwd", users)
            .file("etc/group", "root:x:0:\nstaff:x:50:app\napp:x:1000:\npostgres:x:999:\nmosquitto:x:1883:\n")
            .directory("tmp", 0o1777, 0)
            .link("var/run", "/run")
            .directory("run", 0o755, 0)
            .directory("home/app", 0o755, 1000);
        Image { config, layers: vec![base.gzip()] }
    }

    /// The same image with one more layer.
    pub fn with(mut self, layer: Vec<u8>) -> Self {
        self.layers.push(layer);
        self
    }

    /// Like `postgres:17`, with this host's version. At its first start it needs `POSTGRES_PASSWORD`, or
    /// `POSTGRES_HOST_AUTH_METHOD=trust`. It also has `psql` and `pg_isready`.
    pub fn postgres() -> Self {
        let bin = PathBuf::from(postgres_program("postgres")).parent().expect("a directory").to_owned();
        let version = bin.parent().and_then(Path::file_name).expect("a version").display().to_string();
        let programs = ["postgres", "initdb", "psql", "pg_isready"].map(postgres_program);
        let modules =
            ["plpgsql", "dict_snowball", "amcheck"].map(|name| format!("/usr/lib/postgresql/{version}/lib/{name}.so"));
        let programs: Vec<&str> = programs.iter().chain(&modules).map(String::as_str).collect();
        let mut files = Layer::default().programs(&[&programs[..], &["/usr/bin/setpriv"]].concat());
        let share = Path::new("/usr/share/postgresql").join(version);
        let shared: BTreeSet<PathBuf> = share.read_dir().expect("a directory").flatten().map(|e| e.path()).collect();
        let is_needed = |path: &&PathBuf| !path.ends_with("man") && !path.ends_with("extension");
        let extensions = share.join("extension").read_dir().expect("a directory").flatten();
        let is_used = |name: &str| name.starts_with("plpgsql") || name.starts_with("amcheck");
        let extensions = extensions.filter(|entry| is_used(&entry.file_name().to_string_lossy()));
        let mut others: BTreeSet<PathBuf> = extensions.map(|entry| entry.path()).collect();
        others.insert("/usr/share/zoneinfo/UTC".into());
        for path in shared.iter().filter(is_needed).chain(&others) {
            files = files.of_host(path);
        }
        let entry = Layer::default()
            .directory("var/lib/postgresql", 0o1777, 999)
            .directory("var/lib/postgresql/data", 0o1777, 999)
            .directory("run/postgresql", 0o3777, 999)
            .file("usr/local/bin/docker-entrypoint.sh", include_str!("registry/postgres.sh"));
        let config = json!({
            "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["postgres"], "StopSignal": "SIGINT",
            "Env": [format!("PATH=/usr/local/bin:/usr/bin:/bin:{}", bin.display()), "PGDATA=/var/lib/postgresql/data"],
            "Volumes": { "/var/lib/postgresql/data": {} }, "ExposedPorts": { "5432/tcp": {} },
        });
        Image::busybox(config).with(files.gzip()).with(entry.gzip())
    }

    /// Like `eclipse-mosquitto`. The broker itself changes its user.
    pub fn mosquitto() -> Self {
        let script =
            "#!/bin/sh\nset -e\n[ \"$(id -u)\" != 0 ] || chown -R mosquitto:mosquitto /mosquitto/data\nexec \"$@\"\n";
        let files = Layer::default()
            .programs(&["/usr/sbin/mosquitto"])
            .directory("mosquitto/data", 0o755, 1883)
            .directory("mosquitto/log", 0o755, 1883)
            .file("mosquitto/config/mosquitto.conf", "listener 1883\nallow_anonymous true\n")
            .file("docker-entrypoint.sh", script);
        let config = json!({
            "Entrypoint": ["/docker-entrypoint.sh"], "Cmd": ["/usr/sbin/mosquitto", "-c", "/mosquitto/config/mosquitto.conf"],
            "Volumes": { "/mosquitto/data": {}, "/mosquitto/log": {} }, "ExposedPorts": { "1883/tcp": {} },
        });
        Image::busybox(config).with(files.gzip())
    }

    /// What `docker save` would write for it. Its layers must have gzip.
    pub fn docker_archive(&self, name: &str) -> Vec<u8> {
        let ids = Vec::from_iter(self.layers.iter().map(|layer| digest(&filter(&["gzip", "-d"], layer))));
        let files = Vec::from_iter((0..ids.len()).map(|index| format!("{index}.tar")));
        let root = json!({ "type": "layers", "diff_ids": ids });
        let config = json!({ "os": "linux", "architecture": "amd64", "config": self.config, "rootfs": root });
        let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": files }]);
        let archive =
            Layer::default().file("config.json", config.to_string()).file("manifest.json", manifest.to_string());
        files.iter().zip(&self.layers).fold(archive, |archive, (file, layer)| archive.file(file, layer)).tar()
    }

    /// Writes it as an OCI layout, with the index of an official image: other platforms, a variant that needs a newer
    /// processor, and an attestation. Only the right entry has the image's configuration.
    pub fn save(&self, layout: &Path) {
        fs::create_dir_all(layout.join("blobs/sha256")).expect("a directory");
        let blob = |kind: &str, bytes: &[u8]| {
            let digest = digest(bytes);
            fs::write(layout.join("blobs").join(digest.replace(':', "/")), bytes).expect("room");
            json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": bytes.len() })
        };
        let document = |kind: &str, mut value: Value| {
            value["mediaType"] = format!("application/vnd.oci.image.{kind}").into();
            value["schemaVersion"] = 2.into();
            blob(kind, value.to_string().as_bytes())
        };
        let kind = |layer: &[u8]| if layer.starts_with(&[0x1f]) { "layer.v1.tar+gzip" } else { "layer.v1.tar+zstd" };
        let layers: Vec<Value> = self.layers.iter().map(|layer| blob(kind(layer), layer)).collect();
        let entry = |platform: Value, config: &Value, layers: &[Value]| {
            let mut settings = platform.clone();
            settings["config"] = config.clone();
            let config = blob("config.v1+json", settings.to_string().as_bytes());
            let mut entry = document("manifest.v1+json", json!({ "config": config, "layers": layers }));
            entry["platform"] = platform;
            entry
        };
        let others = [
            json!({ "os": "linux", "architecture": "arm64", "variant": "v8" }),
            json!({ "os": "linux", "architecture": "amd64", "variant": "v4" }),
            json!({ "os": "unknown", "architecture": "unknown" }),
        ];
        let mut entries = others.map(|platform| entry(platform, &json!({}), &layers[..1])).to_vec();
        entries[2]["annotations"] = json!({ "vnd.docker.reference.type": "attestation-manifest" });
        entries.push(entry(json!({ "os": "linux", "architecture": "amd64" }), &self.config, &layers));
        let index = document("index.v1+json", json!({ "manifests": entries }));
        fs::write(layout.join("index.json"), json!({ "schemaVersion": 2, "manifests": [index] }).to_string())
            .expect("room");
        fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("room");
    }
}

/// A registry. It ends when this is dropped.
pub struct Registry {
    process: Process,
    address: String,
    directory: TempDir,
}

impl Registry {
    /// On loopback, without TLS and without logins.
    pub fn start() -> Self {
        Self::start_at(None, Ipv4Addr::LOCALHOST.into())
    }

    /// The same at an address of a network namespace.
    pub fn start_at(namespace: Option<&Namespace>, ip: IpAddr) -> Self {
        let directory = tempfile::tempdir_in(crate::scratch()).expect("a directory");
        let storage = directory.path().join("storage");
        Self::serve(namespace, ip, &storage, directory, json!({}))
    }

    /// Another registry on loopback for the same images, with further `settings` such as `auth` and `http.tls`.
    pub fn beside(&self, settings: Value) -> Self {
        let directory = tempfile::tempdir_in(crate::scratch()).expect("a directory");
        Self::serve(None, Ipv4Addr::LOCALHOST.into(), &self.storage(), directory, settings)
    }

    fn serve(
        namespace: Option<&Namespace>,
        ip: IpAddr,
        storage: &Path,
        directory: TempDir,
        mut settings: Value,
    ) -> Self {
        settings["version"] = "0.1".into();
        settings["storage"] = json!({ "filesystem": { "rootdirectory": storage } });
        settings["http"]["addr"] = format!("{ip}:0").into();
        let file = directory.path().join("config.yml");
        fs::write(&file, settings.to_string()).expect("room");
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(file);
        let process = Process::start("registry", command, namespace).expect("docker-registry is installed");
        let address = |line: &str| Some(line.split_once("listening on ")?.1.split(['"', ',']).next()?.to_owned());
        let address = process.hears("its address", address).unwrap();
        Registry { process, address, directory }
    }

    /// `HOST:PORT`
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The value of `LOCKSTEP_REGISTRY_MIRROR` with which it replaces Docker Hub.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The directory of its blobs and manifests.
    pub fn storage(&self) -> PathBuf {
        self.directory.path().join("storage")
    }

    /// Pushes an image under a name of Docker Hub, such as `postgres:17` or `team/app:1`.
    pub fn push(&self, name: &str, image: &Image) {
        let layout = tempfile::tempdir_in(self.directory.path()).expect("a directory");
        image.save(layout.path());
        let namespace = if name.contains('/') { "" } else { "library/" };
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["--insecure-policy", "copy", "--quiet", "--all", "--preserve-digests", "--dest-tls-verify=false"]);
        skopeo
            .arg(format!("oci:{}", layout.path().display()))
            .arg(format!("docker://{}/{namespace}{name}", self.address));
        skopeo.env("NO_PROXY", "*").env("no_proxy", "*");
        Process::start("skopeo", skopeo, self.process.namespace()).and_then(Process::succeeds).unwrap();
    }

    /// A `lockstep` command of a user whose files are in `home`, and for whom this registry replaces Docker Hub.
    pub fn lockstep(&self, home: &Path, arguments: &[&str]) -> Command {
        crate::offline::assert_offline();
        let mut command = process::lockstep(arguments);
        for variable in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "DOCKER_CONFIG", "REGISTRY_AUTH_FILE"] {
            command.env_remove(variable);
        }
        command.env("HOME", home).env("LOCKSTEP_REGISTRY_MIRROR", self.url()).env("NO_PROXY", "*");
        command
    }
}
