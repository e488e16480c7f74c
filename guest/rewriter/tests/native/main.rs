//! Tests that rewritten programs behave like the originals, on the fast and slow paths of their safepoints.

mod sandbox;

use sandbox::{Host, Sandbox, compile};
use std::path::{Path, PathBuf};
use std::process::Command;

const HOSTS: [Host; 4] = [Host::Quiet, Host::Rings, Host::Ticks(2), Host::Ticks(997)];

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(name)
}

/// Runs the original and the rewritten program, and compares their outputs.
fn compare(sandbox: &Sandbox, program: &Path, arguments: &[&str]) {
    let original = Command::new(program).args(arguments).output().expect("the program");
    assert!(original.status.success(), "{original:?}");
    sandbox.add(program);
    for host in HOSTS {
        let run = sandbox.run(program, arguments, host);
        let name = program.display();
        assert_eq!(run.output.status, original.status, "{name}, {host:?}: {:?}", run.output);
        assert_eq!(run.output.stdout, original.stdout, "{name}, {host:?}");
        assert!(run.safepoints > 1000, "{name}, {host:?}: {} safepoints", run.safepoints);
        assert_eq!(run.preemptions > 0, matches!(host, Host::Ticks(_)), "{name}, {host:?}");
    }
}

#[test]
fn compiled_programs() {
    let folder = folder("compiled_programs");
    let sandbox = Sandbox::new(&folder.join("copies"));
    for options in [
        &["-O0"][..],
        &["-O2"],
        &["-O3", "-march=x86-64-v2"],
        &["-Os", "-no-pie"],
        &["-O2", "-fno-plt"],
        &["-O2", "-fno-asynchronous-unwind-tables"],
    ] {
        let program = folder.join(format!("program{}", options.concat()));
        compile("program.c", options, &program);
        compare(&sandbox, &program, &["3000"]);
    }
}

#[test]
fn python() {
    let sandbox = Sandbox::new(&folder("python"));
    const WORK: &str = "
import hashlib, json, re, zlib
numbers = [n * n % 1009 for n in range(3000)]
text = json.dumps({str(n): n / 7 for n in numbers})
print(hashlib.sha256(text.encode()).hexdigest(), zlib.crc32(text.encode()), len(zlib.compress(text.encode())))
print(sum(map(len, re.findall('[0-9]+', text))), json.loads(text)['5'], sorted(numbers)[:5], 3 ** 500 % 10 ** 40)
def count(n): return n if n < 2 else count(n - 1) + count(n - 2)
print(count(15))
try: [][1]
except IndexError as error: print(error)
";
    compare(&sandbox, Path::new("/usr/bin/python3.11"), &["-I", "-c", WORK]);
}

/// The limit differs between a recording and its replay, so it must not affect anything that a program or a fault
/// handler can see.
#[test]
fn limit_leaves_no_trace() {
    let folder = folder("limit_leaves_no_trace");
    let sandbox = Sandbox::new(&folder.join("copies"));
    for optimisation in ["-O0", "-O2"] {
        let program = folder.join(format!("alone{optimisation}"));
        compile("alone.c", &[optimisation, "-static-pie", "-nostdlib", "-fno-stack-protector"], &program);
        sandbox.add(&program);
        let original = Command::new(&program).status().expect("the program");
        let [quiet, rings] = [Host::Quiet, Host::Rings].map(|host| sandbox.trace(&program, host));
        assert_eq!(quiet.output.status, original);
        assert_eq!(rings.output.status, original);
        assert_eq!(String::from_utf8_lossy(&quiet.output.stdout), String::from_utf8_lossy(&rings.output.stdout));
        assert!(quiet.safepoints > 100 && quiet.safepoints == rings.safepoints, "{} safepoints", quiet.safepoints);
    }
}
