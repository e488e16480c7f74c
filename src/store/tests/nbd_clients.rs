//! The tools that people use with NBD servers find in ours what they expect: libnbd's, QEMU's and fio.
//!
//! `LOCKSTEP_NBD_MIB` sets the size of the round trips (default: 24 MiB).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lockstep_kernels::random::Random;
use lockstep_store::nbd::handshake::Exports;
use lockstep_store::nbd::server::serve;
use lockstep_store::volume::File;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// A server in this process, and a directory for its exports `disk`, `other` and, read-only, `fixed`.
struct Server {
    directory: TempDir,
    port: u16,
    _runtime: Runtime,
}

fn size() -> u64 {
    std::env::var("LOCKSTEP_NBD_MIB").map_or(24, |mib| mib.parse::<u64>().expect("a number of MiB")) << 20
}

impl Server {
    fn start(size: u64) -> Self {
        let directory = TempDir::new().unwrap();
        let open = |name: &str, read_only| {
            let path = directory.path().join(name);
            fs::File::create(&path).unwrap().set_len(size).unwrap();
            (name.to_string(), Arc::new(File::open(&path, read_only).unwrap()))
        };
        let exports: Exports<File> = [open("disk", false), open("other", false), open("fixed", true)].into();
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        runtime.spawn(serve(listener, watch::channel(Arc::new(exports)).1));
        Server { directory, port, _runtime: runtime }
    }

    fn uri(&self, export: &str) -> String {
        format!("nbd://127.0.0.1:{}/{export}", self.port)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// Runs a program and returns what it has printed. It must succeed.
fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new("timeout").arg("280").arg(program).args(arguments).stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {text}");
    text
}

/// A file of `size` bytes with data, holes and written zeros.
fn fill(path: &Path, size: u64) {
    use std::os::unix::fs::FileExt;
    let file = fs::File::create(path).unwrap();
    file.set_len(size).unwrap();
    let mut random = Random::new(1);
    let mut piece = vec![0; 1 << 20];
    for at in (0..size).step_by(piece.len()) {
        match (at >> 20) % 4 {
            0 => continue,
            1 => piece.fill(0),
            _ => piece.as_chunks_mut::<8>().0.iter_mut().for_each(|bytes| *bytes = random.next_u64().to_le_bytes()),
        }
        file.write_all_at(&piece[..piece.len().min((size - at) as usize)], at).unwrap();
    }
}

fn same(one: &Path, other: &Path) {
    run("cmp", &[one.to_str().unwrap(), other.to_str().unwrap()]);
}

#[test]
fn nbdinfo_lists_the_exports_and_what_they_can_do() {
    let server = Server::start(5 << 20);
    let list = run("nbdinfo", &["--list", &server.uri("")]);
    for name in ["disk", "other", "fixed"] {
        assert!(list.contains(&format!("export=\"{name}\"")), "{list}");
    }
    let one = run("nbdinfo", &[&server.uri("disk")]);
    for fact in [
        "newstyle-fixed without TLS, using structured packets",
        "export-size: 5242880",
        "is_read_only: false",
        "can_flush: true",
        "can_fua: true",
        "can_multi_conn: true",
        "can_trim: true",
        "can_zero: true",
        "block_size_maximum: 33554432",
    ] {
        assert!(one.contains(fact), "{fact}: {one}");
    }
    assert!(run("nbdinfo", &[&server.uri("fixed")]).contains("is_read_only: true"));
}

#[test]
fn nbdcopy_and_qemu_img_bring_back_what_they_took() {
    let size = size();
    let server = Server::start(size);
    let (source, back) = (server.path("source"), server.path("back"));
    fill(&source, size);
    let (source_name, back_name) = (source.to_str().unwrap(), back.to_str().unwrap());
    // Over what is there already, so that zeros have to be made.
    run("nbdcopy", &[source_name, &server.uri("other")]);
    run("nbdcopy", &["--flush", "--connections=4", source_name, &server.uri("disk")]);
    same(&source, &server.path("disk"));
    run("nbdcopy", &["--connections=4", &server.uri("disk"), back_name]);
    same(&source, &back);

    let qcow2 = server.path("qcow2");
    let qcow2_name = qcow2.to_str().unwrap();
    run("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", &server.uri("disk"), qcow2_name]);
    run("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", qcow2_name, &server.uri("disk")]);
    run("qemu-img", &["convert", "-n", "-W", "-f", "qcow2", "-O", "raw", qcow2_name, &server.uri("other")]);
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", &server.uri("other"), &server.uri("disk")]);
    same(&source, &server.path("other"));
}

#[test]
fn qemu_io_finds_every_command_and_its_errors() {
    let server = Server::start(4 << 20);
    let commands = [
        "write -P 1 0 1M",
        "write -f -P 2 513 70000",
        "read -P 2 513 70000",
        "read -P 1 0 513",
        "write -z -u 64k 64k",
        "read -P 0 64k 64k",
        "write -z 256k 64k",
        "read -P 0 256k 64k",
        "discard 512k 64k",
        "aio_write -P 3 2M 1M",
        "aio_write -P 4 3M 1M",
        "aio_flush",
        "flush",
        "read -P 3 2M 1M",
        "read -P 4 3M 1M",
    ];
    let mut arguments = vec!["-f", "raw"];
    commands.iter().for_each(|command| arguments.extend(["-c", command]));
    let (disk, fixed) = (server.uri("disk"), server.uri("fixed"));
    arguments.push(&disk);
    let said = run("qemu-io", &arguments);
    assert!(!said.contains("failed") && !said.contains("error"), "{said}");
    let refused = Command::new("qemu-io").args(["-f", "raw", "-c", "write 0 4k", &fixed]).output().unwrap();
    assert!(!refused.status.success(), "it has written to a read-only export");
}

#[test]
fn fio_verifies_what_many_requests_have_written() {
    let server = Server::start(size());
    let report = run(
        "fio",
        &[
            "--name=verify",
            "--ioengine=nbd",
            &format!("--uri={}", server.uri("disk")),
            "--rw=randwrite",
            "--bsrange=512-128k",
            "--blockalign=512",
            "--iodepth=32",
            "--fsync=50",
            "--verify=crc32c",
            "--verify_fatal=1",
            // Otherwise it leaves a file in the current directory.
            "--verify_state_save=0",
            &format!("--size={}", size()),
            &format!("--io_size={}", size()),
        ],
    );
    assert!(report.contains("err= 0"), "{report}");
}

/// A library's user can say what no tool says: wrong lengths, ranges and flags. Each gets its error, and the connection
/// goes on.
#[test]
fn libnbd_without_its_own_checks_gets_an_error_for_every_wrong_request() {
    let server = Server::start(1 << 20);
    let script = format!(
        r#"
import errno, nbd
h = nbd.NBD()
h.set_strict_mode(0)
h.connect_uri("{}")
def fails(code, call):
    try:
        call()
    except nbd.Error as error:
        assert error.errnum == code, error
    else:
        raise AssertionError("no error")
fails(errno.EINVAL, lambda: h.pread(2, 2**20 - 1))
fails(errno.EINVAL, lambda: h.pread(512, 2**63))
fails(errno.ENOSPC, lambda: h.pwrite(b"ab", 2**20 - 1))
fails(errno.ENOSPC, lambda: h.zero(2**20, 512))
fails(errno.EINVAL, lambda: h.trim(0, 0))
fails(errno.EINVAL, lambda: h.cache(512, 0))
fails(errno.EINVAL, lambda: h.pwrite(b"ab", 0, 1 << 4))
h.pwrite(b"ab", 2**20 - 2, nbd.CMD_FLAG_FUA)
assert h.pread(2, 2**20 - 2) == b"ab"
h.shutdown()
"#,
        server.uri("disk")
    );
    run("/usr/bin/python3", &["-c", &script]);
}

#[test]
fn our_client_reads_what_it_wrote_and_names_errors() {
    use lockstep_store::nbd::client::{Client, ConnectError, RequestError};
    let server = Server::start(1 << 20);
    let connect = |name| Client::connect(("127.0.0.1", server.port), name, Duration::from_secs(60));
    let client = connect("disk").unwrap();
    assert_eq!(client.export().size, 1 << 20);
    client.write(&[7; 100_000], 1000).unwrap();
    client.clear(2000, 3000, true).unwrap();
    client.flush().unwrap();
    let mut bytes = [1; 5000];
    client.read(&mut bytes, 0).unwrap();
    assert!(bytes[..1000] == [0; 1000] && bytes[1000..2000] == [7; 1000] && bytes[2000..] == [0; 3000]);
    assert!(matches!(client.write(&[0; 2], (1 << 20) - 1), Err(RequestError::Server(_))));
    client.read(&mut bytes, 0).unwrap();
    assert!(matches!(connect("missing"), Err(ConnectError::Refused { .. })));
}
