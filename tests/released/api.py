#!/usr/bin/env python3
"""Prints a Rust file that names the public items of a release, and so compiles only while they exist.

    api.py DIRECTORY PREVIOUS

DIRECTORY has rustdoc's JSON for the release's crates. Unlike `cargo-semver-checks`, this accepts an item that has moved
to another crate, or whose old path is hidden. It checks names, the numbers of parameters, `Send` and `Sync`, but no
other types, and no members that have type parameters. It keeps the lines of the file PREVIOUS that name anything else,
such as the old paths of methods that have moved.
"""

import json
import re
import sys
from pathlib import Path

# Test code, and packages that only re-export.
LEFT_OUT = {"lockstep_accept", "lockstep_protocol", "lockstep_ensemble_workload", "lockstep_fuzz"}

HEAD = """//! The public items of the releases. `scripts/keep-release` writes this file.
#![allow(unused, deprecated, clippy::all, clippy::restriction, reason = "they only have to compile")]

fn any<T>() -> T {
    unreachable!()
}

fn is_shared<T: Send + Sync>() {}

/// Each `x` is a parameter.
macro_rules! calls {
    ($first:ident $(:: $part:ident)*: $($name:ident($($x:ident)*))*) => {
        const _: fn() = || unsafe { use $first$(::$part)* as of; $(let _result = of::$name($({ let $x = (); any() }),*);)* };
    };
}

macro_rules! items {
    ($first:ident $(:: $part:ident)*: $($name:ident)*) => { const _: () = { use $first$(::$part)*::{$($name),*}; }; };
}

macro_rules! members {
    ($of:ty: $($field:ident)*; $($check:ident)?) => {
        const _: fn(&$of) = |value| { $(let _ = &value.$field;)* $($check::<$of>();)? };
    };
}
"""


def kind(item):
    return next(iter(item["inner"].items()))


def is_hidden(item):
    """Such an item is public only for our other crates, or for an earlier release."""
    return "doc(hidden)" in str(item["attrs"])


def is_generic(inner):
    return any("lifetime" not in parameter["kind"] for parameter in inner["generics"]["params"])


def calls(path, named):
    """The line for those of these items that are functions without type parameters."""
    functions = [(name, kind(item)[1]) for name, item in named if item and kind(item)[0] == "function"]
    words = [f"{name}({' '.join('x' * len(it['sig']['inputs']))})" for name, it in functions if not is_generic(it)]
    if words:
        yield f"calls!({path}: {' '.join(words)});"


class Crate:
    def __init__(self, file):
        document = json.loads(file.read_text())
        self.index = {int(number): item for number, item in document["index"].items()}
        self.root = self.index[document["root"]]
        self.described = set()

    def public(self, numbers):
        items = (self.index.get(number) for number in numbers)
        return [item for item in items if item and item["visibility"] == "public" and not is_hidden(item)]

    def children(self, module):
        """The names in a module, each with its item if that is of this crate."""
        for item in self.public(kind(module)[1]["items"]):
            what, inner = kind(item)
            target = self.index.get(inner["id"]) if what == "use" else item
            if what == "use" and inner["is_glob"]:
                if target and kind(target)[0] == "module":
                    yield from self.children(target)
            elif what != "impl":
                yield (inner["name"] if what == "use" else item["name"]), target

    def lines(self, path, module):
        children = sorted(self.children(module), key=lambda child: child[0])
        if children:
            yield f"items!({path}: {' '.join(sorted({name for name, _ in children}))});"
        yield from calls(path, children)
        for name, item in children:
            what, inner = kind(item) if item else (None, None)
            if what == "module":
                yield from self.lines(f"{path}::{name}", item)
            elif what in ("struct", "enum") and item["id"] not in self.described:
                self.described.add(item["id"])
                yield from self.members(f"{path}::{name}", inner)

    def members(self, path, inner):
        variants = [self.index[number]["name"] for number in inner.get("variants", [])]
        if variants:
            yield f"items!({path}: {' '.join(variants)});"
        shape = inner.get("kind")
        fields = self.public(shape["plain"]["fields"]) if isinstance(shape, dict) and "plain" in shape else []
        if is_generic(inner):
            return
        blocks = [kind(self.index[number])[1] for number in inner["impls"]]
        traits = {block["trait"]["path"] for block in blocks if block["trait"] and not block["is_negative"]}
        check = "is_shared" if {"Send", "Sync"} <= traits else ""
        if fields or check:
            yield f"members!({path}: {' '.join(field['name'] for field in fields)}; {check});"
        methods = [item for block in blocks if not block["trait"] for item in self.public(block["items"])]
        yield from calls(path, [(item["name"], item) for item in methods])


def named(line):
    """What a line checks."""
    found = re.fullmatch(r"(\w+!\([\w:]+): (.*)\);", line)
    return {(found[1], word) for word in re.findall(r"\w+", found[2])} if found else set()


lines = []
for file in sorted(Path(sys.argv[1]).glob("lockstep*.json")):
    if file.stem not in LEFT_OUT:
        crate = Crate(file)
        lines += crate.lines(file.stem, crate.root)
checked = set().union(*map(named, lines))
lines += [line for line in Path(sys.argv[2]).read_text().splitlines() if named(line) - checked]
print(HEAD, *lines, sep="\n")
