#!/usr/bin/env python3
"""Prints the interface of a `lockstep` program, one item a line: what scripts and monitors may depend on.

    interface.py LOCKSTEP DIRECTORY [EXPECTED]

Commands and options come from its help. JSON fields, routes and metrics are what it really prints and serves, with a
small cluster in a network namespace of its own (so this needs root), and for the logs in DIRECTORY. Some
fields appear only when the cluster has a value for them, so it waits for those in the file EXPECTED.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

PATIENCE_S = 120
ARBITER = "zk://127.0.0.1:2181"
CONTROL = {"alpha": "127.0.0.1:7701", "beta": "127.0.0.1:7702"}
PAGES = {"primary": 7780, "backup": 7781, "arbiter": 7782, "agent": 7783, "store": 7784}
GLOBAL_OPTIONS = ("--config", "--keys", "--insecure-plaintext")
# The items that depend on the state of the cluster.
LIVE = re.compile(r"metric |label |json (?!log|replay|\S+/(switch|stop) )")
# Long enough that no host gives up another one on a busy machine.
TIMES = "--timeout 60000"


def fields(value: Any, path: str = "") -> Iterator[str]:
    """The paths of all fields in a JSON value, as jq writes them."""
    if isinstance(value, dict) and path.endswith(".machines"):
        yield from fields(list(value.values()), path)
    elif isinstance(value, dict):
        for name, inner in value.items():
            # An agent's own labels depend on its host.
            if path.endswith(".labels") and name != "rack":
                continue
            yield f"{path}.{name}"
            yield from fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{path}[]")


def wait_until(what: str, look: Callable[[], object]) -> None:
    """Returns when `look` gives a true value."""
    deadline = time.monotonic() + PATIENCE_S
    while not look():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


class Survey:
    """Collects the items of one program. It runs in a directory of its own."""

    def __init__(self, program: Path) -> None:
        self.program = program
        self.items: set[str] = set()
        self.daemons: list[subprocess.Popen[bytes]] = []

    def attempt(self, words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.program), *words.split()]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S)

    def run(self, words: str) -> str:
        done = self.attempt(words)
        if done.returncode != 0:
            raise RuntimeError(f"lockstep {words}: {done.stderr}")
        return done.stdout

    def has(self, command: str) -> bool:
        return f"command {command}" in self.items

    def start(self, words: str) -> None:
        command = words.split()
        if f"option {command[0]} --http" in self.items:
            command[1:1] = ["--http", str(PAGES[command[0]])]
        nowhere = subprocess.DEVNULL
        self.daemons.append(subprocess.Popen([self.program, *command], stdin=nowhere, stdout=nowhere))

    def note_json(self, source: str, text: str) -> None:
        """Notes the fields of JSON lines. An entry of a log has other fields for each kind."""
        for value in map(json.loads, text.splitlines()):
            kind = f" {value['kind']}" if source == "log" else ""
            self.items.update(f"json {source}{kind} {path}" for path in fields(value))

    def commands(self, command: str = "") -> None:
        text = self.run(f"{command} --help")
        listed = re.findall(r"^Commands[^\n]*:\n(.*?)(?:\n\n|\Z)", text, re.M | re.S)
        for name in re.findall(r"^  (\S+)", "\n".join(listed), re.M):
            if name != "help":
                inner = f"{command} {name}".strip()
                self.items.add(f"command {inner}")
                self.commands(inner)
        for block in re.split(r"^(?=  -\w, --|      --)", text, flags=re.M)[1:]:
            names = re.findall(r"-[-\w]+", re.match(r" +(-\w, )?\S+", block)[0])  # type: ignore[index]
            option = f"{command} {names[-1]}".strip()
            if names[-1] == "--help" or (command and names[-1] in GLOBAL_OPTIONS):
                continue
            self.items.update("option " + f"{command} {name}".strip() for name in names)
            self.items.update(f"variable {option} {name}" for name in re.findall(r"\[env:\s+(\w+)=", block))
            for values in re.findall(r"\[possible\s+values:([^]]*)]", block):
                self.items.update(f"value {option} {value.strip()}" for value in values.split(","))
            self.items.update(f"value {option} {value}" for value in re.findall(r"^ {10}- ([-\w]+):", block, re.M))

    def names(self) -> None:
        for kind, words in [("guest", "run --guest list"), ("bench", "bench --list")]:
            self.items.update(f"{kind} {name}" for name in re.findall(r"^(\S+)", self.run(words), re.M))

    def logs(self, directory: Path) -> None:
        for log in directory.glob("*.log"):
            self.note_json("log", self.run(f"log --json {log}"))
            self.note_json("log --summary", self.run(f"log --json --summary {log}"))
        self.run("record --detached --log mix.log --memory 16 --guest mix -- 1 1")
        self.note_json("replay", self.run("replay --json mix.log"))
        entries = map(json.loads, self.run("log --json mix.log").splitlines())
        output = next(entry["entry"] for entry in entries if entry["kind"] == "output")
        self.note_json("replay", self.attempt(f"replay --json --tamper {output} mix.log").stdout)

    def start_cluster(self) -> None:
        """Starts an arbiter, an agent with a VM, a storage node, and a pair with a network card and a disk."""
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        self.start("arbiter --id 1 --peers 1=127.0.0.1:2888 --client 127.0.0.1:2181 --data arbiter")
        wait_until("the arbiter", lambda: self.attempt("hosts").returncode == 0)
        self.start("agent --host gamma --address 127.0.0.1 --capacity 256 --label rack=7 --data agent")
        logged = ""
        if self.has("store"):
            self.start("store --id 1 --listen 127.0.0.1:7720 --data node")
            wait_until("a volume", lambda: self.attempt("volume create data --size 1M --chain 1").returncode == 0)
            self.run("volume snapshot data first")
            logged = "--log-quorum 1/1"
        Path("disk.img").write_bytes(bytes(1 << 20))
        for host, role in [
            ("alpha", f"primary --memory 16 --guest ticker --log pair.log {logged} {TIMES}"),
            ("beta", "backup --primary 127.0.0.1:7700"),
        ]:
            subprocess.run(["ip", "tuntap", "add", host, "mode", "tap"], check=True)
            subprocess.run(["ip", "link", "set", host, "up"], check=True)
            devices = f"--net tap={host} --disk disk.img,cache=writeback"
            self.start(f"{role} --name pair --host {host} --control {CONTROL[host]} {devices}")
        wait_until("the agent", lambda: '"capacity_mib":256' in self.run("hosts --json"))
        self.run(f"protect alone --guest idle --memory 16 --backups 0 --require rack=7 {TIMES}")
        status = f"status --json {CONTROL['alpha']}"
        wait_until("the pair", lambda: re.search(r'"execution_lag_ns":\d', self.attempt(status).stdout))
        wait_until("its records", lambda: re.search(r"^pair +protected", self.run("vms"), re.M))

    def cluster(self) -> None:
        for address in CONTROL.values():
            self.note_json("status", self.run(f"status --json {address}"))
        for command, arguments in [
            ("hosts", ""),
            ("vms", ""),
            ("events", "pair"),
            ("history", "pair"),
            ("arbiter members", "127.0.0.1:2888"),
            ("volume list", ""),
            ("volume status", "data"),
            ("versions", ""),
            ("df", ""),
        ]:
            if self.has(command):
                self.note_json(command, self.run(f"{command} --json {arguments}"))
        self.run(f"console --eof-quit --from start --events events.json {CONTROL['alpha']}")
        self.note_json("console --events", Path("events.json").read_text())
        Path("events.json").unlink()
        if "option primary --http" in self.items:
            self.pages()

    def request(self, daemon: str, method: str, path: str) -> str | None:
        """The answer of a daemon's page; None if it has no such route."""
        address = f"http://127.0.0.1:{PAGES[daemon]}"
        url = address + path.format(vm="pair", service="app")
        request = urllib.request.Request(url, method=method, headers={"Origin": address})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_S) as got:
                self.items.add(f"route {method} {path}")
                return str(got.read().decode())
        except urllib.error.HTTPError as error:
            print(f"{daemon}: {method} {path}: {error} {error.read().decode()}", file=sys.stderr)
            return None

    def routes(self, method: str) -> list[str]:
        paths = json.loads(self.request("primary", "GET", "/api/openapi.json") or "{}")["paths"]
        return [path for path, methods in paths.items() if method in methods]

    def pages(self) -> None:
        self.request("primary", "GET", "/")
        for daemon in PAGES:
            for path in self.routes("get"):
                text = self.request(daemon, "GET", path) or ""
                if path == "/metrics":
                    for name, labels in re.findall(r"^(\w+)(?:\{(.*)})? ", text, re.M):
                        self.items.add(f"metric {name}")
                        self.items.update(f"label {name} {label}" for label in re.findall(r'(\w+)="', labels))
                elif text and path not in ("/", "/api/openapi.json"):
                    self.note_json(path, json.dumps(json.loads(text)))

    def operations(self) -> None:
        """Uses the routes that change the VM: `switch`, then `stop`."""
        for path in sorted(self.routes("post"), reverse=True):
            self.note_json(path, self.request("primary", "POST", path) or "")


def main() -> None:
    if os.getpid() != 1:
        # In a PID namespace, everything that it starts ends with it.
        apart = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
        os.execvp("unshare", [*apart, sys.executable, *sys.argv])
    program, logs, *files = (Path(argument).resolve() for argument in sys.argv[1:])
    expected = {item for file in files for item in file.read_text().splitlines() if LIVE.match(item)}
    survey = Survey(program)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        os.chdir(directory)
        survey.commands()
        survey.names()
        survey.logs(logs)
        os.environ["LOCKSTEP_ARBITER"] = ARBITER
        survey.start_cluster()

        def has_all() -> bool:
            survey.cluster()
            return expected <= survey.items

        with contextlib.suppress(TimeoutError):
            wait_until("the expected items", has_all)
        if "option primary --http" in survey.items:
            survey.operations()
        for daemon in survey.daemons:
            daemon.kill()
            daemon.wait()
    print("\n".join(sorted(survey.items)))


if __name__ == "__main__":
    main()
