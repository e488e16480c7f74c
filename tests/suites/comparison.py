"""Compares a unit's two runs, and tells the expected differences from the others."""

import re
import tomllib
from collections import Counter
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache

from packages import PROJECT, Error
from runner import TIMED_OUT, Side, kept_run, log_path
from suite import HERE, Suite

#: If a name is reported several times, the last of these results counts.
SEVERITY = "pass", "skip", "fail"


@dataclass
class Expected:
    """An entry of expected.toml."""

    page: str
    limit: str
    native: str
    guest: str
    tests: list[str]


@cache
def expectations() -> list[Expected]:
    entries = [Expected(**entry) for entry in tomllib.loads((HERE / "expected.toml").read_text())["difference"]]
    for entry in entries:
        if entry.limit not in " ".join((PROJECT / entry.page).read_text().split()):
            raise Error(f"expected.toml quotes a limit that is not in {entry.page}: {entry.limit}")
    return entries


def limit_of(test: str, native: str, guest: str) -> str | None:
    for entry in expectations():
        results_match = native in entry.native.split() and guest in entry.guest.split()
        if results_match and any(fnmatchcase(test, pattern) for pattern in entry.tests):
            return entry.limit
    return None


@dataclass
class Comparison:
    counts: Counter[tuple[Side, str]] = field(default_factory=Counter)
    expected: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)


def results(suite: Suite, unit: str, side: Side) -> dict[str, str]:
    tests = sorted(suite.parse(log_path(suite, unit, side).read_text()), key=lambda test: SEVERITY.index(test[1]))
    # Some names contain the address of an object.
    return {re.sub(r"(?<=at )0x[0-9a-f]+|0x[0-9a-f]{10,12}\b", "ADDRESS", name): result for name, result in tests}


def compare(suite: Suite, unit: str) -> Comparison | None:
    """None if a side has not run."""
    comparison, where = Comparison(), f"{suite.name}:{unit}"
    sides: list[Side] = ["native", "guest"] if suite.runs_natively else ["guest"]
    tests, status = {}, {}
    for side in sides:
        run = kept_run(suite, unit, side)
        if not run:
            return None
        tests[side], status[side] = results(suite, unit, side), run.status
        comparison.counts.update((side, result) for result in tests[side].values())
        if run.error:
            comparison.unexpected.append(f"{where}: {run.error}")
        elif suite.runs_natively and run.status in (None, TIMED_OUT):
            comparison.unexpected.append(f"{where}: the {side} run has not reached its end")
    if comparison.unexpected or not suite.runs_natively:
        return comparison

    def add(test: str, native: str, guest: str) -> None:
        if native != guest:
            line = f"{where} {test}: {native} natively, {guest} in the guest"
            if limit := limit_of(f"{where} {test}", native, guest):
                comparison.expected.append(f"{line} (expected: {limit})")
            else:
                comparison.unexpected.append(line)

    for test in sorted(tests["native"] | tests["guest"]):
        add(test, tests["native"].get(test, "missing"), tests["guest"].get(test, "missing"))
    # Failed tests on only one side explain another status.
    failed = {side: {test for test, result in tests[side].items() if result == "fail"} for side in sides}
    if failed["native"] == failed["guest"]:
        add("status", str(status["native"]), str(status["guest"]))
    return comparison
