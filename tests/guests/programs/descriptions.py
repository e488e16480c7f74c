"""Prints what monitors read about processes, the processor and the loopback interface.

It needs a network of its own, and prints the same on Linux and in a guest.
"""

import array
import errno
import fcntl
import mmap
import os
import resource
import socket
import struct
import tempfile
import threading
import time
from pathlib import Path

SIOCETHTOOL = 0x8946
RTM_GETROUTE = 26
ROUTE_ATTRIBUTES = {1: "DST", 4: "OIF", 5: "GATEWAY", 7: "PREFSRC", 15: "TABLE", 20: "PREF", 25: "UID"}


def numbers(path: str) -> dict[str, int]:
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines if words[1:] and words[1].isdigit()}


def routes() -> None:
    for family, address in (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"):
        to = socket.inet_pton(family, address)
        body = struct.pack("BB10xHH", family, 8 * len(to), 4 + len(to), 1) + to
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as kernel:
            kernel.send(struct.pack("IHH8x", 16 + len(body), RTM_GETROUTE, 1) + body)
            rest, kinds = kernel.recv(4096)[28:], []
        while rest:
            length, kind = struct.unpack_from("HH", rest)
            kinds.append(kind)
            rest = rest[(length + 3) & ~3 :]
        print(address, [ROUTE_ATTRIBUTES[kind] for kind in kinds if kind in ROUTE_ATTRIBUTES])


def ethtool() -> None:
    for device, command in (b"lo", 1), (b"lo", 3), (b"lo", 10), (b"none", 10):
        request = array.array("I", [command] + [0] * 63)
        try:
            with socket.socket() as any_socket:
                fcntl.ioctl(any_socket, SIOCETHTOOL, struct.pack("16sP16x", device, request.buffer_info()[0]))
            print("ethtool", device, request[:2])
        except OSError as error:
            print("ethtool", device, command, errno.errorcode[error.errno])


def transfers() -> None:
    null = os.open("/dev/null", os.O_WRONLY)
    before = numbers("/proc/self/io")
    os.write(null, bytes(1000))
    os.writev(null, [bytes(20), bytes(3)])
    if not os.fork():
        os._exit(os.write(null, bytes(50000)) != 50000)
    os.wait()
    os.read(os.open("/dev/zero", os.O_RDONLY), 1_000_000)
    after, thread = numbers("/proc/self/io"), numbers("/proc/thread-self/io")
    print(list(after), after["wchar"] - before["wchar"], after["syscw"] - before["syscw"])
    print("millions read", (after["rchar"] - before["rchar"]) // 1_000_000, "child", after["wchar"] - thread["wchar"])


def mappings() -> None:
    for flags, rights in (mmap.MAP_PRIVATE, 0), (mmap.MAP_PRIVATE, mmap.PROT_READ), (mmap.MAP_SHARED, mmap.PROT_READ):
        Path(os.fsdecode(b"new\nline\xff")).write_bytes(bytes(4096))
        with open(b"new\nline\xff", "rb") as file, mmap.mmap(file.fileno(), 0, flags, rights):
            area = Path("/proc/self/smaps").read_bytes().split(b"/new\\012line\xff\n")[1]
            found = area.split(b"VmFlags:")[1].split(b"\n")[0].split()
            print([flag for flag in found if flag in b"rd wr ex sh mr mw me ms".split()])
    rollup = numbers("/proc/self/smaps_rollup")
    parts = sum(rollup[f"{users}_{state}"] for users in ("Shared", "Private") for state in ("Clean", "Dirty"))
    print("rollup", 0 < rollup["Pss"] <= rollup["Rss"] == parts)


def zombie() -> None:
    if not (child := os.fork()):
        os._exit(0)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    print("zombie", Path(f"/proc/{child}/statm").read_text().split())
    os.wait()


def threads() -> None:
    def look() -> None:
        own = threading.get_native_id()
        print("threads", len(os.listdir(f"/proc/{own}/task")), os.path.exists(f"/proc/self/task/{own}/task"))

    thread = threading.Thread(target=look)
    thread.start()
    thread.join()


def names() -> None:
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(b"\0caf\xe9")
        print([line.split()[-1] for line in Path("/proc/net/unix").read_bytes().splitlines() if b"@caf" in line])
    # The kernel cuts the name in the middle of its last letter.
    Path("/proc/self/comm").write_bytes("a\\b\nccccccccccé".encode())
    stat, status, comm = (Path("/proc/self", name).read_bytes() for name in ("stat", "status", "comm"))
    print(stat.split()[1:3], status.splitlines()[0], comm)
    Path("/proc/self/comm").write_text("python")


def processor() -> None:
    def times() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text().split()[1:5]]

    def grows(column: int) -> bool:
        start, zero = times()[column], os.open("/dev/zero", os.O_RDONLY)
        end = time.process_time() + 10
        while times()[column] == start and time.process_time() < end:
            os.read(zero, 1 << 24) if column == 2 else sum(range(100_000))
        return times()[column] > start

    before = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    for _ in range(5):
        time.sleep(0.1)
    print("sleeps are switches", resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw > before)
    print("user", grows(0), "system", grows(2))
    os.nice(19)
    print("nice", grows(1))
    known = {line.split(":")[0].strip() for line in Path("/proc/cpuinfo").read_text().splitlines()}
    print(sorted(known & {"physical id", "siblings", "core id", "cpu cores", "stepping"}))


def machine() -> None:
    before = numbers("/proc/vmstat")
    mmap.mmap(-1, 4096).write_byte(1)
    after = numbers("/proc/vmstat")
    print("faults", after["pgfault"] > before["pgfault"], {"pgmajfault", "pgpgin", "pgpgout", "oom_kill"} <= set(after))
    print("files", [int(word) > 0 for word in Path("/proc/sys/fs/file-nr").read_text().split()])
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        own.sendto(b"", own.getsockname())
        own.recv(1)
    print("packets", any(int(line[:8], 16) for line in Path("/proc/net/softnet_stat").read_text().splitlines()))


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    for part in routes, ethtool, transfers, mappings, zombie, threads, names, machine, processor:
        part()
