# shellcheck shell=bash disable=SC2154,SC2016 # common.sh sets the variables, and the guest expands its commands
# Two guests in a network keep their connection through kills, also while their storage node hangs. A kernel that panics
# boots anew.
# shellcheck source=/dev/null
source "${0%/*}/common.sh"

start_cluster
lockstep network create lan
lockstep volume create data --size 16M --chain 1
guest=(--kernel vmlinuz --initrd initrd -m 160 --network lan --timeout 10000)
lockstep protect back "${guest[@]}" --disk chain://data -- "${quick[@]}" 2>&1 | cat # no progress bar
lockstep protect front "${guest[@]}" -- "${quick[@]}" 2>&1 | cat
for vm in front back; do
    lockstep logs --follow $vm >$vm.log 2>&1 &
    await "$vm has booted" grep -q booted $vm.log
done
lockstep forward front 7007:7 >forward.log 2>&1 &
await "it forwards" grep -q 7007 forward.log
connect 7007
ask 'nc back.lan 7 -e true && echo found'
expect "$answer" found
# From here on, the shell of `back` gets the commands.
echo 'echo passing; exec nc back 7' >&"$to"
read -r -t "$patience" -u "$from" _
boot_of() { sed -n 's/^booted as \([-0-9a-f]*\).*/\1/p' "$1.log" | tail -n 1; }
ask 'cat /proc/sys/kernel/random/boot_id'
expect "$answer" "$(boot_of back)"
say "front has found back by its name"

await "front is protected" is_protected_anew front
kill_replicas front "$host"
ask 'echo first | dd of=/dev/vda conv=fsync,sync 2>/dev/null && echo written'
expect "$answer" written
say "their connection has survived a kill of front"

await "back is protected" is_protected_anew back
kill -STOP "$store"
echo '(echo second | dd of=/dev/vda seek=1 conv=fsync,sync 2>/dev/null; echo "status $?" >/written) &' >&"$to"
is_writing() { ask 'cat /sys/block/vda/inflight' && [ "$answer" != '0 0' ]; }
await "a write waits" is_writing
kill_replicas back "$host"
sleep 20
kill -CONT "$store"
ask 'until [ -s /written ]; do sleep 1; done; cat /written'
expect "$answer" 'status 0'
say "back has survived a kill while its write hung"

await "back is protected again" is_protected_anew back
boot=$(boot_of back)
echo 'echo c >/proc/sysrq-trigger' >&"$to"
has_booted_anew() { [ "$(boot_of back)" != "$boot" ]; }
await "back has booted anew" has_booted_anew
grep -q 'Kernel panic' back.log
expect "$(lockstep events back)" '*ended with code 101*'
connect 7007
ask "echo 'head -c 1024 /dev/vda | strings; exit' | nc back 7"
expect "$answer" 'first second'
say "back has panicked, and booted anew with both writes"

lockstep stop --grace 0 front
expect "$(lockstep vms | grep '^front ')" 'front *down*'
