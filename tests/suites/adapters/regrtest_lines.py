"""CPython's test runner, with a line for each test's result."""

import os
import runpy
import unittest

RESULTS = {
    "addSuccess": "pass",
    "addExpectedFailure": "pass",
    "addSkip": "skip",
    "addFailure": "fail",
    "addError": "fail",
    "addUnexpectedSuccess": "fail",
    "addSubTest": "fail",
}


def report(method: str, result: str) -> None:
    original = getattr(unittest.TextTestResult, method)

    def add(self: unittest.TestResult, test: unittest.TestCase, *rest: object) -> None:
        # The tests of unittest and doctest have runners of their own, and fail in them on purpose.
        if type(self).__name__ == "RegressionTestResult" and (method != "addSubTest" or rest[-1]):
            name = getattr(test, "test_case", test).id()
            os.write(1, f"\n=test= {name} {result}\n".encode(errors="replace"))
        original(self, test, *rest)

    setattr(unittest.TextTestResult, method, add)


if __name__ == "__main__":
    for method, result in RESULTS.items():
        report(method, result)
    runpy.run_module("test")
