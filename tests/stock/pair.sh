# shellcheck shell=bash disable=SC2154,SC2016 # common.sh sets the variables, and the guest expands its commands
# A guest with two processors keeps its connection, its disk, its console and its time through kills and switches.
# Then it reboots on a host that has never read its files, and shuts down at the power button.
# shellcheck source=/dev/null
source "${0%/*}/common.sh"

both=127.0.0.1:7701,127.0.0.1:7711
programs=(lockstep lockstep)
[ ! -e released ] || programs[1]=./released

# HOST ARGUMENT...: starts lockstep as host 0 or 1.
start() {
    "${programs[$1]}" "$2" --name stock --arbiter arbiter --host "host-$1" --channel "127.0.0.1:77${1}0" \
        --control "127.0.0.1:77${1}1" --disk disk,cache=writeback --net user "${@:3}" >>"host-$1.log" 2>&1 &
    pids[$1]=$!
}

is_protected() { lockstep status --json "127.0.0.1:77${1}1" | grep -q '"state":"protected"'; }

# Gives the live host a backup.
protect() {
    start $((1 - live)) backup --primary "127.0.0.1:77${live}0"
    await "host $live is protected" is_protected $live
}

switches() {
    lockstep switch $both >switch.log
    live=$((1 - live))
}

# Has the guest write the next number to its disk and its console, on each processor in turn.
count=0 time=0
writes() {
    count=$((count + 1))
    echo "n=\$((n + 1)); echo number \$n >/dev/console" >&"$to"
    ask 'printf "%511s\n" $n | taskset $((n % 2 + 1)) dd of=/dev/vda seek=$n conv=fsync 2>/dev/null && echo $n
         taskset $((n % 2 + 1)) cut -d " " -f 1 /proc/uptime | tr -d .'
    expect "$answer" "$count *"
    [ "${answer#* }" -ge "$time" ] || fail "the guest's time has gone back from $time to ${answer#* }"
    time=${answer#* }
}

guest=(--kernel vmlinuz --initrd initrd --cpus 2 -m 160)
refuses '*record needs replay*' record --log x "${guest[@]}"
refuses '*--protect replay needs replay*' primary --name x --arbiter arbiter --protect replay "${guest[@]}"
refuses '*need at least * MiB*' run --kernel vmlinuz -m 32

mkdir arbiter
truncate -s 1M disk
live=0
# Only the first host seems to have every MSR.
echo 1 >/sys/module/kvm/parameters/ignore_msrs
# A boot with a backup takes the emulated processor five times as long.
start 0 primary --start-alone --timeout 5000 "${guest[@]}" -- "${quick[@]}"
await "it has started" lockstep status 127.0.0.1:7701
echo 0 >/sys/module/kvm/parameters/ignore_msrs
mkfifo keys
exec {keys}<>keys
lockstep console $both <keys >console.log 2>console-client.log &
lockstep forward $both 7007:7 >forward.log 2>&1 &
await "it has booted" grep -q booted console.log
connect 7007
ask 'dd if=/dev/cpu/1/msr bs=8 skip=$((0x1a0 / 8)) count=1 2>/dev/null | od -An -tu2 -N 2'
((answer & 1)) || fail "MISC_ENABLE is $answer, without fast strings"
ask 'nproc; cat /sys/class/misc/hw_random/rng_current; head -c 16 /dev/hwrng | wc -c; cat /sys/class/rtc/rtc0/date'
expect "$answer" "2 virtio_rng.0 16 $(date +%Y)-*"
refuses '*stock kernel*' exec $both true
refuses '*stock kernel*' snapshot 127.0.0.1:7701 snapshot
say "it has booted"
rm vmlinuz initrd
protect

# A backup acknowledges entries, so each checkpoint needs one, also if the guest has neither input nor output.
entries() { lockstep status --json "127.0.0.1:77${live}1" | grep -o '"entries":[0-9]*' | head -n 1 | cut -d : -f 2; }
before=$(entries)
has_more() { [ "$(entries)" -ge $((before + 5)) ]; }
patience=20 await "an idle guest's checkpoints have entries" has_more

# The guest changes its memory all the time, and checks it.
echo 'while :; do head -c 65536 /dev/urandom >/a; cp /a /b; cmp /a /b || >/wrong; sleep 0.5; done &' >&"$to"
writes
for ((round = 1; round <= ${LOCKSTEP_KILLS:-1}; round++)); do
    switches
    writes
    switches
    switches
    # The primary dies while the guest writes.
    (sleep "0.$((RANDOM % 3))$((RANDOM % 10))" && kill -9 "${pids[live]}") &
    killer=$!
    writes
    wait $killer
    live=$((1 - live))
    writes
    protect
    say "it has survived three switches and kill $round"
done
lockstep pause $both >/dev/null
switches
lockstep resume $both >/dev/null
writes
ask 'ls /wrong 2>/dev/null; dmesg | grep -E "WARNING|BUG|stall|error"; date +%s'
expect "$answer" '[0-9]*'
((answer + 3 >= $(date +%s) - 3 && answer <= $(date +%s) + 3)) || fail "the guest's date is $answer, not $(date +%s)"
echo hello >&"$keys"
await "it has got the keys" grep -q 'typed: hello' console.log

kill -9 "${pids[live]}"
unset 'pids[live]'
live=$((1 - live))
echo 'reboot -f' >&"$to"
has_booted() { [ "$(grep -c booted console.log)" = "$1" ]; }
await "it has booted again" has_booted 2
protect
say "it has rebooted"

lockstep stop --grace "$patience" $both
for pid in "${pids[@]}"; do wait "$pid" || fail "a host's status is $?"; done
pids=()
await "it has said goodbye" grep -q 'the power button was pressed' console.log
expect "$(sed -n 's/^number \([0-9]*\).*/\1/p' console.log | xargs)" "$(seq $count | xargs)"
expect "$(dd if=disk skip=1 count=$count status=none | xargs)" "$(seq $count | xargs)"
say "it has shut down, and its console and its disk have all $count numbers"
