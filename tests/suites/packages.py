"""Gets the suites' files from Debian's packages, and keeps them in lockstep's cache."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "lockstep/suites"
APT = ("apt-get", "-qq", "-o", "APT::Sandbox::User=root")


class Error(Exception):
    """Bad input, or a failed set-up."""


def output(*command: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Runs a command that must succeed."""
    if not shutil.which(command[0]):
        raise Error(f"{command[0]} is not installed")
    env = {**os.environ, **(env or {})}
    done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
    if done.returncode:
        raise Error(f"`{' '.join(map(str, command))}` has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def cached(directory: Path, fill: Callable[[Path], object], recipe: str = "") -> Path:
    """Calls `fill` to create the directory, unless an earlier call with this recipe has finished."""
    stamp = directory.with_name(directory.name + ".done")
    if not (directory.exists() and stamp.exists() and stamp.read_text() == recipe):
        stamp.unlink(missing_ok=True)
        if directory.exists():
            shutil.rmtree(directory)
        directory.parent.mkdir(parents=True, exist_ok=True)
        fill(directory)
        stamp.write_text(recipe)
    return directory


def link_tree(source: Path, to: Path) -> None:
    """Copies a directory of the cache with hard links."""
    to.parent.mkdir(parents=True, exist_ok=True)
    output("cp", "--archive", "--link", "--no-target-directory", source, to)


@cache
def update_lists() -> None:
    output(*APT, "update")


def require(program: str, package: str) -> None:
    """Installs a program on this host, if it is missing."""
    if not shutil.which(program):
        update_lists()
        output(*APT, "install", "--no-install-recommends", package, env={"DEBIAN_FRONTEND": "noninteractive"})


def debian_root(packages: Sequence[str]) -> Path:
    def install(root: Path) -> None:
        require("mmdebstrap", "mmdebstrap")
        update_lists()
        output(PROJECT / "scripts/debian-image", f"{root}/", *packages)

    return cached(CACHE / "debian" / digest(*packages), install)


def debian_source(package: str) -> Path:
    """The upstream files of a source package, `NAME` or `NAME=VERSION`. This host's apt keeps its settings."""

    def download(directory: Path) -> None:
        apt = directory / ".apt"
        (apt / "lists/partial").mkdir(parents=True)
        update_lists()
        line = "deb-src $(REPO_URI) $(RELEASE) $(COMPONENT)"
        sources = output("apt-get", "indextargets", "--format", line, "Origin: Debian", "Identifier: Packages")
        (apt / "sources.list").write_text(sources)
        places = (
            f"Etc::SourceList={apt}/sources.list",
            "Etc::SourceParts=-",
            f"State::Lists={apt}/lists",
            f"Cache={apt}",
        )
        command = [*APT, *(f"-oDir::{place}" for place in places)]
        output(*command, "update")
        output(*command, "source", "--download-only", package, cwd=apt)
        output("tar", "--extract", "--strip-components=1", "--file", min(apt.glob("*.orig.tar.*")), cwd=directory)
        shutil.rmtree(apt)

    return cached(CACHE / "sources" / package, download)
