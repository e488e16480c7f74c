"""Runs a command under a seccomp profile of Docker, as in a container without capabilities.

seccomp_profile.py PROFILE COMMAND...
"""

import errno
import json
import os
import sys

import seccomp

with open(sys.argv[1]) as file:
    profile = json.load(file)
assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
rules = seccomp.SyscallFilter(seccomp.ERRNO(errno.EPERM))
for rule in profile["syscalls"]:
    includes, excludes = rule.get("includes", {}), rule.get("excludes", {})
    if "caps" in includes or "amd64" not in includes.get("arches", ["amd64"]) or "amd64" in excludes.get("arches", []):
        continue
    action = seccomp.ALLOW if rule["action"] == "SCMP_ACT_ALLOW" else seccomp.ERRNO(rule["errnoRet"])
    arguments = [
        seccomp.Arg(it["index"], getattr(seccomp, it["op"].removeprefix("SCMP_CMP_")), it["value"], it.get("valueTwo", 0))
        for it in rule.get("args") or []
    ]
    for name in rule["names"]:
        # Negative numbers are calls of other architectures.
        if seccomp.resolve_syscall(seccomp.Arch.NATIVE, name) >= 0:
            rules.add_rule(action, name, *arguments)
rules.load()
os.execvp(sys.argv[2], sys.argv[2:])
