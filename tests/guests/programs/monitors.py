"""Asks Debian's psutil, nmap and node_exporter about a guest that has the card 10.9.0.2/24, and a volume at /data."""

import re
import subprocess
import urllib.request

import psutil

COLLECTORS = "cpu diskstats filefd filesystem loadavg meminfo mountstats netclass netdev netstat sockstat softnet"
COLLECTORS += " stat vmstat"

cards = psutil.net_if_stats()
assert cards["lo"].isup and cards["eth0"].mtu == 1500 and cards["eth0"].speed == 0, cards
assert [(part.device, part.mountpoint) for part in psutil.disk_partitions()] == [("/dev/vda", "/data")]
assert psutil.disk_io_counters().read_bytes > 0
assert psutil.Process().as_dict()["memory_full_info"].uss > 0

# This only looks the route up, and sends nothing.
for address, device in ("127.0.0.1", "lo"), ("::1", "lo"), ("10.9.0.1", "eth0"):
    family = "-6" if ":" in address else "-4"
    said = subprocess.check_output(["nmap", family, "--route-dst", address], text=True)
    assert f"\n{device} {device} srcaddr " in said, said

options = [f"--collector.{name}" for name in ("disable-defaults", *COLLECTORS.split())]
exporter = ["prometheus-node-exporter", "--web.listen-address=127.0.0.1:9100", *options]
with subprocess.Popen(exporter, stderr=subprocess.PIPE, text=True) as server:
    next(line for line in server.stderr or () if "TLS is disabled" in line)
    metrics = urllib.request.urlopen("http://127.0.0.1:9100/metrics").read().decode()
    server.kill()
assert re.findall(r'node_scrape_collector_success\{collector="(\w+)"\} 1', metrics) == COLLECTORS.split(), metrics
assert 'node_disk_written_bytes_total{device="vda"}' in metrics
assert 'node_filesystem_avail_bytes{device="/dev/vda"' in metrics
