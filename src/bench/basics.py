"""Measures one everyday operation, and prints the figure on standard error. The argument names it."""

import os
import statistics
import sys
import time
from collections.abc import Callable

PIECE = 64 << 10


def seconds_each(times: int, operation: Callable[[], object]) -> float:
    began = time.perf_counter()
    for _ in range(times):
        operation()
    return (time.perf_counter() - began) / times


def clock_step_ms() -> float:
    """How far the clock jumps while it is read without a pause: all but one in a hundred steps are shorter."""
    steps: list[int] = []
    last = time.monotonic_ns()
    end = last + 500_000_000
    while last < end:
        now = time.monotonic_ns()
        if now - last > 1000:
            steps.append(now - last)
        last = now
    return statistics.quantiles(steps, n=100)[-1] / 1e6 if len(steps) > 100 else 0


def input_mb_per_s() -> float:
    os.read(0, 1)
    began, total = time.perf_counter(), 0
    while piece := os.read(0, PIECE):
        total += len(piece)
    return total / (time.perf_counter() - began) / 1e6


def main() -> None:
    line, piece = b"x" * 99 + b"\n", bytes(PIECE)
    figures: dict[str, Callable[[], float]] = {
        "sleep": lambda: seconds_each(500, lambda: time.sleep(0.001)) * 1e3,
        "clock": clock_step_ms,
        "line": lambda: seconds_each(300_000, lambda: os.write(1, line)) * 1e6,
        "output": lambda: PIECE / seconds_each(8000, lambda: os.write(1, piece)) / 1e6,
        "input": input_mb_per_s,
        "random": lambda: PIECE / seconds_each(4000, lambda: os.urandom(PIECE)) / 1e6,
    }
    print("figure", figures[sys.argv[1]](), file=sys.stderr)


main()
