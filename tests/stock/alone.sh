# shellcheck shell=bash disable=SC2154,SC2016 # common.sh sets the variables, and the guest expands its commands
# An ELF kernel runs alone on three processors. Its disk and its network card reach buffers above 4 GiB. It
# outlives a full disk, and tells a reboot from a panic.
# shellcheck source=/dev/null
source "${0%/*}/common.sh"

mkdir small
mount -t tmpfs -o size=3M tmpfs small
ln -s small/disk disk
dd if=/dev/urandom of=disk bs=1M count=2 status=none
truncate -s 4M disk
lockstep run --kernel vmlinux --initrd initrd --cpus 3 -m 3200 --disk disk,cache=writeback -p 7007:7 \
    -- "${quick[@]}" reboot=k >guest.log 2>&1 </dev/null &
pids=($!)
await "it has booted" grep -q booted guest.log
connect 7007
ask 'nproc; grep -c "^100000000-107ffffff : System RAM" /proc/iomem; md5sum </dev/vda'
expect "$answer" "3 1 $(md5sum <disk | cut -d ' ' -f 1) -"
say "it has its memory and its disk"

fills='yes | head -c 2097152 | dd of=/dev/vda bs=1M seek=2 conv=fsync 2>/dev/null; echo status $?'
ask "$fills"
expect "$answer" 'status 1'
mount -o remount,size=5M small
ask "$fills"
expect "$answer" 'status 0'
say "a write to a full disk has failed, and then succeeded"

ask 'date -s "2031-02-03 04:05:06" >/dev/null; hwclock -w -u; cat /sys/class/rtc/rtc0/date'
expect "$answer" 2031-02-03
echo 'reboot -f' >&"$to"
has_booted() { [ "$(grep -c booted guest.log)" = "$1" ]; }
await "it has booted again" has_booted 2
connect 7007
ask 'nproc; cat /sys/class/rtc/rtc0/date'
expect "$answer" '3 2031-02-03'
say "it has rebooted, and its RTC has kept the date"

echo 'echo c >/proc/sysrq-trigger' >&"$to"
guest=${pids[0]} pids=()
patience=60 await "it has ended" test ! -e "/proc/$guest"
status=0
wait "$guest" || status=$?
expect "$status $(cat guest.log)" '101 *Kernel panic*'
say "its panic has ended it"
