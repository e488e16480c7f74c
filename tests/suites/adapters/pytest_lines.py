"""A plug-in for pytest that prints a line for each test's result."""

from typing import Any


def pytest_runtest_logreport(report: Any) -> None:
    if report.when == "call" or not report.passed:
        print(f"\n=test= {report.nodeid} {'pass' if report.passed else 'skip' if report.skipped else 'fail'}")


pytest_collectreport = pytest_runtest_logreport
