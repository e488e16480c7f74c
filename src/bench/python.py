"""Three loads that Python is often measured with: floating-point numbers, short lists, and text to objects and back.

Prints the seconds of each one's fastest round. With an argument: the first one, for ever.
"""

import json
import sys
import timeit
from functools import partial


def bodies(steps):
    """Bodies that attract each other, after so many steps."""
    rows = [[float(i), 2.0 * i + 1, 0.5 * i, 0.01 * i, 0.0, -0.01 * i, 1.0 / (i + 1)] for i in range(5)]
    pairs = [(a, b) for i, a in enumerate(rows) for b in rows[i + 1 :]]
    for _ in range(steps):
        for a, b in pairs:
            x, y, z = a[0] - b[0], a[1] - b[1], a[2] - b[2]
            pull = 0.001 / (x * x + y * y + z * z + 0.1) ** 1.5
            for row, mass in ((a, -b[6] * pull), (b, a[6] * pull)):
                row[3] += x * mass
                row[4] += y * mass
                row[5] += z * mass
        for row in rows:
            row[0] += 0.001 * row[3]
            row[1] += 0.001 * row[4]
            row[2] += 0.001 * row[5]
    return rows[0][0]


def flips(size):
    """The most reversals that any permutation needs before its first element is the smallest."""
    most, order, turns = 0, list(range(size)), [0] * size
    while True:
        if order[0]:
            cards, count = order[:], 0
            while cards[0]:
                cards[: cards[0] + 1] = cards[cards[0] :: -1]
                count += 1
            most = max(most, count)
        for end in range(1, size + 1):
            if end == size:
                return most
            order.insert(end, order.pop(0))
            turns[end] += 1
            if turns[end] <= end:
                break
            turns[end] = 0


def texts(times):
    """Objects to text and back."""
    thing = {"names": [f"name {i}" for i in range(500)], "figures": [i * 0.5 for i in range(500)], "deep": [[{}] * 99]}
    for _ in range(times):
        thing = json.loads(json.dumps(thing))
    return len(thing)


if len(sys.argv) > 1:
    while True:
        bodies(1000)
for load, size in ((bodies, 5000), (flips, 8), (texts, 200)):
    print(*timeit.repeat(partial(load, size), "gc.enable()", repeat=20, number=1), sep="\n")
