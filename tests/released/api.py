#!/usr/bin/env python3
"""Prints a Rust file that names the public items of a release, and so compiles only while they exist.

    api.py DIRECTORY

DIRECTORY has rustdoc's JSON for the release's crates. Unlike `cargo-semver-checks`, this accepts an item that has moved
to another crate, or whose old path is hidden. It checks no signatures, and no members that have type parameters.
"""

import json
import sys
from pathlib import Path

# Test code, and packages that only re-export.
LEFT_OUT = {"lockstep_accept", "lockstep_protocol", "lockstep_ensemble_workload", "lockstep_fuzz"}

HEAD = """//! The public items of the last release. `scripts/keep-release` writes this file.
#![allow(unused_imports, deprecated, reason = "they only have to exist")]

macro_rules! items {
    ($first:ident $(:: $part:ident)*: $($name:ident)*) => { const _: () = { use $first$(::$part)*::{$($name),*}; }; };
}

macro_rules! members {
    ($of:ty: $($field:ident)*; $($method:ident)*) => {
        const _: fn(&$of) = |_value| { $(let _ = &_value.$field;)* $(let _ = <$of>::$method;)* };
    };
}
"""


def kind(item):
    return next(iter(item["inner"].items()))


def is_generic(inner):
    return any("lifetime" not in parameter["kind"] for parameter in inner["generics"]["params"])


class Crate:
    def __init__(self, file):
        document = json.loads(file.read_text())
        self.index = {int(number): item for number, item in document["index"].items()}
        self.root = self.index[document["root"]]
        self.described = set()

    def public(self, numbers):
        items = (self.index.get(number) for number in numbers)
        return [item for item in items if item and item["visibility"] == "public"]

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
        blocks = (kind(self.index[number])[1] for number in inner["impls"])
        methods = [item for block in blocks if not block["trait"] for item in self.public(block["items"])]
        methods = [item for item in methods if kind(item)[0] != "function" or not is_generic(kind(item)[1])]
        if not is_generic(inner) and (fields or methods):
            names = [" ".join(item["name"] for item in items) for items in (fields, methods)]
            yield f"members!({path}: {names[0]}; {names[1]});"


print(HEAD)
for file in sorted(Path(sys.argv[1]).glob("lockstep*.json")):
    if file.stem not in LEFT_OUT:
        crate = Crate(file)
        print("\n".join(crate.lines(file.stem, crate.root)))
