"""The suites: where their tests come from, how they run, and how they report."""

import os
import re
import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from packages import APT, Error, cached, debian_source, digest, link_tree, output, require
from suite import Suite


def single_test(command: str) -> str:
    """The script of a unit that is one test."""
    return f"if {command}; then result=pass; else result=fail; fi; echo; echo =test= main $result"


class Go(Suite):
    """The standard library. Its test programs are built on the host, and the image has no compiler."""

    batch = 8

    def __init__(self, version: str) -> None:
        self.version = version
        self.name = "go-" + version.rpartition(".")[0]

    def recipe(self) -> str:
        return digest(super().recipe(), self.version)

    def go(self, *arguments: str | Path) -> str:
        create = "micromamba create --yes --quiet --override-channels --channel conda-forge --prefix".split()
        package = f"go-nocgo={self.version}"
        toolchain = cached(self.directory / "toolchain", lambda prefix: output(*create, prefix, package), package)
        env = {"GOTOOLCHAIN": "local", "GOPROXY": "off", "GOROOT": "", "GOFLAGS": "", "CGO_ENABLED": "0", "GOGC": "800"}
        env |= {"GOCACHE": f"{self.directory}/build-cache", "XDG_CONFIG_HOME": f"{self.directory}/config"}
        return output(toolchain / "bin/go", *arguments, cwd=self.directory, env=env)

    def add_files(self) -> None:
        goroot = Path(self.go("env", "GOROOT").strip())
        # Some tests read their source where it was compiled.
        link = self.root / goroot.relative_to("/")
        link.parent.mkdir(parents=True)
        link.symlink_to("/suite/go")
        for path in goroot.iterdir():
            if path.name not in ("bin", "pkg"):
                link_tree(path, self.files / "go" / path.name)
        tested = self.go("list", "-f", "{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}", "std")
        (self.files / "units").write_text(tested)

    def units(self) -> Iterable[str]:
        return (self.files / "units").read_text().split()

    def build(self, unit: str) -> None:
        program, linked = self.directory / f"programs/{unit}.test", self.files / f"programs/{unit}.test"
        if not linked.exists():
            self.image.unlink(missing_ok=True)
            self.go("test", "-c", "-vet=off", "-ldflags=-w", "-o", program, unit)
            link_tree(program, linked)

    def script(self, unit: str) -> str:
        program = f"/suite/programs/{unit}.test"
        script = f"cd go/src/{unit} && GOROOT=/suite/go {program} -test.short -test.v -test.timeout=30m"
        if unit == "runtime/pprof":
            # This test repeats until a signal arrives in `time.now`, and in a guest none does.
            script += f""" -test.run "^($({program} -test.list . | grep -vx TestTimeVDSO | paste -sd '|'))$" """
        return script

    def parse(self, text: str) -> Iterable[tuple[str, str]]:
        lines = re.findall(r"^(.*)--- (PASS|FAIL|SKIP): (\S+) \(", text, re.M)
        # Deeper lines are quoted from a child process, which may fail on purpose.
        own = (line for line in lines if not line[0].startswith("    " * (line[2].count("/") + 1)))
        return [(name, result.lower()) for _, result, name in own]


class CPython(Suite):
    name = "cpython"
    packages = ("python3", "libpython3.11-testsuite", "zip", "unzip")
    adapters = ("regrtest_lines.py",)
    batch = 16

    def add_files(self) -> None:
        # Otherwise each guest would compile these again.
        tests = "/usr/lib/python3.11/test"
        output("chroot", self.root, "/usr/bin/python3", "-m", "compileall", f"{tests}/support", f"{tests}/libregrtest")
        modules = output("chroot", self.root, "/usr/bin/python3", "-m", "test", "--list-tests")
        (self.files / "units").write_text(modules)

    def units(self) -> Iterable[str]:
        return (self.files / "units").read_text().split()

    def script(self, unit: str) -> str:
        # No network namespace confines sockets between virtual machines.
        return f"python3 /suite/regrtest_lines.py -v -u network --ignore '*VSOCK*' {unit}"


class NumPy(Suite):
    """With OpenBLAS, for its hand-written assembly."""

    name = "numpy"
    packages = ("python3-numpy", "python3-pytest", "python3-hypothesis", "python3-setuptools", "libopenblas0-pthread")
    adapters = ("pytest_lines.py",)
    batch = 4
    SITE = "usr/lib/python3/dist-packages"

    def units(self) -> Iterable[str]:
        site = self.root / self.SITE
        return sorted(".".join(tests.parent.relative_to(site).parts) for tests in site.glob("numpy/**/tests"))

    def script(self, unit: str) -> str:
        # Tests are chosen by the free memory and by the instruction sets, and a guest has no AVX-512.
        avx512 = "AVX512F AVX512CD AVX512_KNL AVX512_KNM AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL"
        return f"""
            export NPY_AVAILABLE_MEM=1GB PYTHONHASHSEED=0
            if grep -q avx512f /proc/cpuinfo; then export NPY_DISABLE_CPU_FEATURES='{avx512}'; fi
            python3 -m pytest -q -p pytest_lines -p no:cacheprovider --assert=plain --tb=short -m 'not slow' \
                --continue-on-collection-errors --rootdir /{self.SITE} /{self.SITE}/{unit.replace(".", "/")}/tests"""


class Psutil(Suite):
    """Many of its tests compare what it finds in `/proc` with what other programs print."""

    name = "psutil"
    packages = ("python3-psutil", "python3-pytest", "procps", "net-tools", "iproute2")
    adapters = ("pytest_lines.py",)
    batch = 8
    timeout_s = 120

    def units(self) -> Iterable[str]:
        return "connections", "contracts", "linux", "misc", "posix", "process", "system", "unicode"

    def script(self, unit: str) -> str:
        site = "/usr/lib/python3/dist-packages"
        # That test spins until it is preempted, and a guest has no other thread that could do so.
        endless = "psutil/tests/test_process.py::TestProcess::test_num_ctx_switches"
        return f"""
            python3 -m pytest -q -p pytest_lines -p no:cacheprovider --assert=plain --tb=short --deselect {endless} \
                --rootdir {site} {site}/psutil/tests/test_{unit}.py"""


class PostgreSQL(Suite):
    """Debian's server, with the tests from its source package."""

    name = "postgresql"
    packages = ("postgresql-15",)
    PREFIX = "/usr/lib/postgresql/15"

    def add_files(self) -> None:
        query = "dpkg-query", "--root", self.root, "--show", "--showformat=${Version}", "postgresql-15"
        version = output(*query)
        for unit in self.units():
            shutil.copytree(debian_source(f"postgresql-15={version}") / "src/test" / unit, self.files / unit)
        require("gcc", "gcc")
        with TemporaryDirectory() as work:
            # Only unpacked, because it depends on LLVM's tools.
            output(*APT, "download", f"postgresql-server-dev-15={version}", cwd=Path(work))
            output("dpkg-deb", "--extract", *Path(work).glob("*.deb"), work)
            options = "-O2 -fwrapv -fno-strict-aliasing -D_GNU_SOURCE -fPIC -shared regress.c -o regress.so".split()
            output("gcc", f"-I{work}/usr/include/postgresql/15/server", *options, cwd=self.files / "regress")
        for library in "autoinc.so", "refint.so":
            (self.files / "regress" / library).symlink_to(f"{self.PREFIX}/lib/{library}")

    def units(self) -> Iterable[str]:
        return "regress", "isolation"

    def script(self, unit: str) -> str:
        driver, schedule = ("pg_regress", "parallel") if unit == "regress" else ("pg_isolation_regress", "isolation")
        return f"""
            cd {unit}
            setpriv --reuid postgres --regid postgres --clear-groups {self.PREFIX}/lib/pgxs/src/test/{unit}/{driver} \
                --bindir={self.PREFIX}/bin --dlpath=/suite/regress --outputdir=/tmp/out --temp-instance=/tmp/instance \
                --schedule={schedule}_schedule || {{ cat /tmp/out/regression.diffs; tail /tmp/out/log/*; exit 1; }}"""

    def parse(self, text: str) -> Iterable[tuple[str, str]]:
        lines = re.findall(r"^(?:test)? +(\S+) +\.\.\. (ok|FAILED|failed)", text, re.M)
        return [(name, "pass" if result == "ok" else "fail") for name, result in lines]


class Clang(Suite):
    """GCC's torture tests, compiled by Clang. Each aborts if it computes a wrong value."""

    name = "clang"
    batch = 200
    timeout_s = 60

    def add_files(self) -> None:
        require("clang-14", "clang-14")
        with TemporaryDirectory() as work:
            [archive] = debian_source("gcc-12").glob("gcc-*.tar.xz")
            wanted = "*/gcc/testsuite/gcc.c-torture/execute"
            output("tar", "-xf", archive, "-C", work, "--strip-components=5", "--wildcards", wanted)
            sources = sorted(source.name for source in Path(work).glob("*.c"))
            # Clang rejects some of GCC's extensions.
            output("sh", "-c", 'clang-14 -w -O2 -fwrapv -c "$@" || :', "sh", *sources, cwd=Path(work))
            link = 'for file in *.o; do gcc -fuse-ld=gold "$file" -lm -o "$1/${file%.o}" || :; done'
            output("sh", "-c", link, "sh", self.files, cwd=Path(work))
        print(f"{self.name}: {len(os.listdir(self.files))} of {len(sources)} programs can be built")

    def units(self) -> Iterable[str]:
        return sorted(os.listdir(self.files))

    def script(self, unit: str) -> str:
        return single_test(f"./{unit}")


class OCaml(Suite):
    """The compiler's tests that are one file without options, as native code. Each must print its reference."""

    name = "ocaml"
    batch = 100

    def add_files(self) -> None:
        require("ocamlopt", "ocaml")
        testsuite = debian_source("ocaml") / "testsuite"
        with TemporaryDirectory() as work:
            shutil.copy(testsuite / "lib/testing.ml", work)
            output("ocamlopt", "-c", "testing.ml", cwd=Path(work))
            for source in sorted(testsuite.glob("tests/*/*.ml")):
                header = re.match(rb"\(\* TEST\s*(include testing\s*)?\*\)", source.read_bytes())
                if not header or source.parent.name == "tool-ocamltest":
                    continue
                program = self.files / source.parent.name / f"{source.stem}.exe"
                if not program.parent.exists():
                    shutil.copytree(source.parent, program.parent)
                library = ["-I", work, "testing.cmx"] if header[1] else []
                output("ocamlopt", "-w", "-a", *library, source.name, "-o", program, cwd=program.parent)
                program.with_suffix(".reference").touch()

    def units(self) -> Iterable[str]:
        return sorted(f"{program.parent.name}/{program.stem}" for program in self.files.glob("*/*.exe"))

    def script(self, unit: str) -> str:
        directory, name = unit.split("/")
        return single_test(f"cd {directory} && ./{name}.exe >/tmp/out 2>&1 && diff {name}.reference /tmp/out")


class Jvm(Suite):
    """Apache Commons Codec's tests, whose hashes and encodings keep HotSpot's compilers busy."""

    name = "jvm"
    packages = ("openjdk-17-jre-headless", "junit4", "libcommons-lang3-java")
    adapters = ("JUnitLines.java",)
    batch = 8
    JARS = [f"/usr/share/java/{name}.jar" for name in ("junit4", "hamcrest", "commons-lang3")]

    def add_files(self) -> None:
        require("javac", "default-jdk-headless")
        link_tree(debian_source("libcommons-codec-java") / "src", self.files / "src")
        options = "-nowarn -encoding UTF-8 --release 17 -d classes -cp".split()
        jars = ":".join(f"{self.root}{jar}" for jar in self.JARS)
        output("javac", *options, jars, *self.files.rglob("*.java"), cwd=self.files)

    def classes(self) -> list[str]:
        tests = self.files / "src/test/java"
        names = (".".join(path.relative_to(tests).with_suffix("").parts) for path in tests.rglob("*Test.java"))
        # As in the project's pom.xml.
        return sorted(name for name in names if not name.endswith(("AbstractTest", "PerformanceTest")))

    def units(self) -> Iterable[str]:
        return sorted({name.split(".")[-2] for name in self.classes()})

    def script(self, unit: str) -> str:
        path = ":".join(["classes", "src/main/resources", "src/test/resources", *self.JARS])
        classes = " ".join(name for name in self.classes() if name.split(".")[-2] == unit)
        return f"java -Xmx1g -cp {path} JUnitLines {classes}"


class Ltp(Suite):
    """The Linux Test Project's tests of system calls. They would change this host's kernel, so only guests run them."""

    name = "ltp"
    adapters = ("ltp.config",)
    memory_mib = 1024
    timeout_s = 100
    runs_natively = False

    def __init__(self, installed: Path) -> None:
        self.installed = installed.resolve()
        if not (installed / "runtest/syscalls").is_file() or not (installed / "testcases/bin").is_dir():
            raise Error(f"{installed} lacks runtest/syscalls or testcases/bin, which LTP's `make install` creates")
        self.commands = dict(re.findall(r"^(\w\S*)[ \t]+(.+)", (installed / "runtest/syscalls").read_text(), re.M))

    def recipe(self) -> str:
        programs = sorted((path, path.lstat().st_mtime_ns) for path in self.installed.glob("testcases/bin/*"))
        return digest(super().recipe(), programs)

    def add_files(self) -> None:
        output("cp", "--archive", self.installed / "testcases", self.files)

    def units(self) -> Iterable[str]:
        return self.commands

    def script(self, unit: str) -> str:
        # LTP's status for a test that skips itself is 32.
        return f"""
            export LTPROOT=/suite KCONFIG_PATH=/suite/ltp.config LTP_RUNTIME_MUL=0.1 LTP_TIMEOUT_MUL=3
            PATH=/suite/testcases/bin:$PATH sh -c {shlex.quote(self.commands[unit])} >/tmp/out 2>&1
            status=$? result=fail
            cat /tmp/out
            if [ $status = 32 ]; then result=skip; elif [ $status = 0 ] && grep -q TPASS /tmp/out; then result=pass; fi
            echo; echo =test= main $result"""


SUITES = OCaml(), Clang(), Jvm(), PostgreSQL(), Go("1.26.3"), Go("1.19.9"), NumPy(), CPython(), Psutil()
