"""Runs foreign test suites natively and in a guest, replays the guest, and lists every difference."""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

from comparison import Comparison, compare, expectations
from definitions import SUITES, Ltp
from packages import Error, output, require
from runner import TIMED_OUT, kept_run, run_in_guest, run_natively
from suite import Suite


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/campaign suites", description=__doc__, fromfile_prefix_chars="@")
    add, names = parser.add_argument, ", ".join(suite.name for suite in SUITES)
    add("names", nargs="*", metavar="SUITE[:UNIT]", help=f"{names}; by default all. UNIT may have wildcards")
    add("--ltp", type=Path, metavar="DIR", help="run the suite `ltp` instead, which is installed in DIR")
    add("--jobs", type=int, default=1, metavar="N", help="run so many guests side by side")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--resume", action="store_true", help="keep earlier native results, and those of guests that agree with them")
    add("--prepare", action="store_true", help="only install, and get the native results that are missing")
    add("--report", action="store_true", help="only print the results of earlier runs")
    arguments = parser.parse_intermixed_args()
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    return arguments


def select_suites(suites: Sequence[Suite], names: Sequence[str]) -> dict[Suite, list[str]]:
    """The named suites, each with the patterns of its units."""
    known = {suite.name: suite for suite in suites}
    selected: dict[Suite, list[str]] = {}
    for argument in names or known:
        name, colon, pattern = argument.partition(":")
        if name not in known:
            raise Error(f"there is no suite `{name}`, only {', '.join(known)}")
        selected.setdefault(known[name], []).append(pattern if colon else "*")
    return selected


def select_units(suite: Suite, patterns: Sequence[str]) -> list[str]:
    units, selected = list(suite.units()), []
    for pattern in patterns:
        matches = [unit for unit in units if fnmatchcase(unit, pattern)]
        if not matches:
            raise Error(f"{suite.name} has no unit `{pattern}`; its first ones are {', '.join(units[:8])}")
        selected += matches
    return list(dict.fromkeys(selected))


def run(suite: Suite, units: Sequence[str], lockstep: Path, arguments: argparse.Namespace) -> None:
    def needs_native(unit: str) -> bool:
        kept = kept_run(suite, unit, "native") if arguments.resume or arguments.prepare else None
        return suite.runs_natively and (not kept or bool(kept.error) or kept.status in (None, TIMED_OUT))

    def needs_guest(unit: str) -> bool:
        kept = compare(suite, unit) if arguments.resume else None
        return not arguments.prepare and (not kept or bool(kept.unexpected))

    def run_batch(batch: Sequence[str]) -> None:
        if native := list(filter(needs_native, batch)):
            run_natively(suite, native)
        if guest := list(filter(needs_guest, batch)):
            run_in_guest(suite, guest, lockstep)
        print(f"{suite.name}: ran {batch[0]}" + (f" to {batch[-1]}" if batch[1:] else ""))

    due = [unit for unit in units if needs_native(unit) or needs_guest(unit)]
    for unit in due:
        suite.build(unit)
    if not arguments.prepare and not suite.image.exists():
        output(lockstep, "image", "make", suite.image, suite.root)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        list(pool.map(run_batch, (due[start : start + suite.batch] for start in range(0, len(due), suite.batch))))


def report(suite: Suite, units: Sequence[str]) -> bool:
    """Prints the differences and the counts, and returns whether all is as expected."""
    total, ran = Comparison(), 0
    for unit in units:
        if comparison := compare(suite, unit):
            ran += 1
            total.counts += comparison.counts
            total.expected += comparison.expected
            total.unexpected += comparison.unexpected
            if not suite.runs_natively and not comparison.counts["guest", "pass"]:
                print(f"{suite.name}:{unit}: {'skip' if comparison.counts['guest', 'skip'] else 'fail'}")
    if not total.counts["guest", "pass"]:
        total.unexpected.append(f"{suite.name}: no test has passed")
    for line in total.expected + total.unexpected:
        print(line)
    print(f"{suite.name}: {ran} of {len(units)} units have run; their output is in {suite.directory}/results")
    for side in dict.fromkeys(side for side, _ in total.counts):
        print(
            f"  {side}: " + ", ".join(f"{total.counts[side, result]} {result}" for result in ("pass", "fail", "skip"))
        )
    print(f"  differences: {len(total.expected)} expected, {len(total.unexpected)} unexpected")
    return ran == len(units) and not total.unexpected


def main() -> int:
    arguments = parse_arguments()
    selected = select_suites([Ltp(arguments.ltp)] if arguments.ltp else SUITES, arguments.names)
    expectations()
    lockstep = shutil.which(os.environ.get("LOCKSTEP", "lockstep"))
    if not lockstep:
        raise Error("LOCKSTEP names no program")
    if os.geteuid():
        raise Error("only root can create the namespaces")
    require("ip", "iproute2")
    status = 0
    for suite, patterns in selected.items():
        suite.install()
        units = select_units(suite, patterns)
        if not arguments.report:
            run(suite, units, Path(lockstep).resolve(), arguments)
        if not arguments.prepare and not report(suite, units):
            status = 1
    return status


if __name__ == "__main__":
    # An interrupted batch must leave no result.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.umask(0o022)
    try:
        sys.exit(main())
    except Error as error:
        print(f"scripts/campaign suites: {error}", file=sys.stderr)
        sys.exit(2)
