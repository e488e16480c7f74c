"""Runs units natively or in a guest, without a way out to any network, and keeps what they print."""

import json
import os
import random
import re
import shlex
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from packages import PROJECT, digest
from suite import Suite

Side = Literal["native", "guest"]

# The end of this program ends the PID namespace, and so all processes of a run.
ISOLATED = [
    *"setpriv --pdeathsig KILL unshare --net --uts --ipc --pid --mount-proc --kill-child".split(),
    *("sh", "-c", 'ip link set lo up && "$@"', "sh"),
]
# Native tests run as root, but may not set the clock, mount, load modules or create devices.
CAPABILITIES = (
    "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+setfcap,"
    "+net_bind_service,+net_raw,+net_admin,+sys_nice,+sys_resource"
)
ENVIRONMENT = "PATH=/usr/sbin:/usr/bin HOME=/root USER=root LANG=C.UTF-8"
#: The status of `timeout` when the time is up.
TIMED_OUT = 124


@dataclass
class Run:
    """How a unit has ended on one side."""

    recipe: str
    #: None if the unit did not reach its end.
    status: int | None
    #: Why the sandbox, the guest or its replay has failed.
    error: str | None


def log_path(suite: Suite, unit: str, side: Side) -> Path:
    return suite.directory / f"results/{unit}.{side}.log"


def recipe(suite: Suite, unit: str) -> str:
    return digest(suite.recipe(), suite.script(unit))


def kept_run(suite: Suite, unit: str, side: Side) -> Run | None:
    path = log_path(suite, unit, side).with_suffix(".json")
    run = Run(**json.loads(path.read_text())) if path.exists() else None
    return run if run and run.recipe == recipe(suite, unit) else None


def keep(suite: Suite, units: Sequence[str], side: Side, text: str, error: str | None) -> None:
    """Splits a batch's output by unit."""
    parts = text.split("=unit=\n")[1:]
    for unit, part in zip(units, parts + [""] * len(units)):
        status = re.search(r"^=status= (\d+)$", part, re.M)
        run = Run(recipe(suite, unit), int(status[1]) if status else None, error)
        log = log_path(suite, unit, side)
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_text(part)
        log.with_suffix(".json").write_text(json.dumps(asdict(run)))


def batch_command(suite: Suite, units: Sequence[str]) -> list[str]:
    """The command for both sides. Units write to a file, because a guest's console is slow for small writes."""
    script = f"""
        cd /suite; umask 022; ulimit -Sn 1024; ulimit -Hn 4096; ulimit -Sc 0; ulimit -Ss 8192
        for script; do
            echo =unit=
            timeout --kill-after 10 {suite.timeout_s} sh -c "$script" </dev/null >/var/log/unit 2>&1
            status=$?
            cat /var/log/unit; echo; echo =status= $status
        done"""
    clean = ["/usr/bin/env", "--ignore-environment", "--default-signal", *ENVIRONMENT.split()]
    return [*clean, "sh", "-c", script, "sh", *map(suite.script, units)]


def run_isolated(what: str, command: Sequence[str | Path], timeout_s: int) -> tuple[str, str | None]:
    """Returns the command's output, and why it has failed."""
    try:
        done = subprocess.run([*ISOLATED, *command], stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s)
    except subprocess.TimeoutExpired as expired:
        return (expired.stdout or b"").decode(errors="replace"), f"{what} has not ended after {timeout_s} s"
    error = f"{what} has ended with status {done.returncode}: {done.stderr.decode(errors='replace')[-2000:].strip()}"
    return done.stdout.decode(errors="replace"), error if done.returncode else None


def batch_timeout_s(suite: Suite, units: Sequence[str]) -> int:
    return suite.timeout_s * (len(units) + 1)


def run_natively(suite: Suite, units: Sequence[str]) -> None:
    # Tests depend on the number of processors, and a guest has one.
    processor = random.choice(list(os.sched_getaffinity(0)))
    script = f"taskset -c {processor} setpriv --bounding-set {CAPABILITIES} {shlex.join(batch_command(suite, units))}"
    with TemporaryDirectory() as empty, TemporaryDirectory() as tmp:
        # Tests of files would notice the sandbox's overlay.
        os.chmod(tmp, 0o1777)
        sandbox = PROJECT / "tests/services/sandbox", suite.root, empty, script, tmp, "/tmp"
        keep(suite, units, "native", *run_isolated("the sandbox", sandbox, batch_timeout_s(suite, units)))


def run_in_guest(suite: Suite, units: Sequence[str], lockstep: Path) -> None:
    """Records a guest and replays it. The recording is kept if either fails."""
    recording = suite.directory / f"{digest(*units)}.recording"
    options = "--log", recording, "--overwrite", "--root", suite.image, "--memory", str(suite.memory_mib)
    timeout_s = batch_timeout_s(suite, units)
    text, error = run_isolated(
        "the guest", [lockstep, "record", *options, "--", *batch_command(suite, units)], timeout_s
    )
    if not error:
        _, error = run_isolated("the replay", [lockstep, "replay", recording, "--root", suite.image], timeout_s)
    keep(suite, units, "guest", text, error and f"{error} (see {recording})")
    if not error:
        recording.unlink()
