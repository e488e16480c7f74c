# shellcheck shell=bash disable=SC2154,SC2016 # common.sh sets the variables, and the guest expands its commands
# Debian boots from a volume, as in docs/advanced/systems.md. One ssh session writes to its disk through all kills, and a
# WireGuard tunnel lives through one.
# shellcheck source=/dev/null
source "${0%/*}/common.sh"

echo 'root:x:0:0::/tmp:/bin/sh' >/etc/passwd
start_cluster
lockstep volume import gateway disk
rm disk
say "the volume has the image"

lockstep protect gateway --kernel vmlinuz --initrd initrd --cpus 2 -m 256 --disk chain://gateway --net user \
    --timeout 10000 -- root=/dev/vda1 "${quick[@]}" \
    systemd.default_timeout_start_sec="$patience" 2>&1 | cat # no progress bar
rm vmlinuz initrd
lockstep logs --follow gateway >guest.log 2>&1 &
lockstep forward gateway 2222:22 51821:51820/udp >forward.log 2>&1 &
await "it has booted" grep -q 'login:' guest.log
say "it has booted"

mkfifo to from
ssh=(ssh -T -p 2222 -i key -o StrictHostKeyChecking=no -o KexAlgorithms=curve25519-sha256 root@127.0.0.1)
await "it takes connections" "${ssh[@]}" true
"${ssh[@]}" bash <to >from 2>ssh.log &
exec {to}>to {from}<from
ask 'nproc; systemctl is-system-running --wait || systemctl --failed'
expect "$answer" '2 running'
ask 'cat /proc/sys/kernel/random/boot_id'
boot=$answer

for module in wireguard/*; do insmod "$module"; done
./wg genkey >wg.key
ask "umask 077; wg genkey | tee /run/wg.key | wg pubkey; ip link add wg0 type wireguard
     wg set wg0 private-key /run/wg.key listen-port 51820 peer $(./wg pubkey <wg.key) allowed-ips 10.7.0.1
     ip address add 10.7.0.2/24 dev wg0; ip link set wg0 up"
ip link add wg0 type wireguard
./wg set wg0 private-key wg.key peer "$answer" allowed-ips 10.7.0.2 endpoint 127.0.0.1:51821
ip address add 10.7.0.1/24 dev wg0
ip link set wg0 up
mkfifo to-tunnel from-tunnel
"${ssh[0]}" -o HostName=10.7.0.2 -p 22 "${ssh[@]:1}" bash <to-tunnel >from-tunnel 2>tunnel.log &
exec {to_tunnel}>to-tunnel {from_tunnel}<from-tunnel
to=$to_tunnel from=$from_tunnel ask 'echo $SSH_CONNECTION'
expect "$answer" '10.7.0.1 *'
say "ssh works, also through WireGuard"

# Each number gets a file of its own, and is sent when that is on the disk.
echo 'mkdir /root/numbers; while true; do
    n=$((n + 1)); seq $n $((n + 2000)) >/root/numbers/$n; sync /root/numbers/$n /root/numbers; echo $n; sleep 1
done' >&"$to"
count=0
# Reads what has come, and then waits for one more number.
goes_on() {
    local number
    while read -r -t 0 -u "$from"; do
        read -r -u "$from" number || fail "the session has ended"
        expect "$number" $((++count))
    done
    read -r -t "$patience" -u "$from" number || fail "the session has ended"
    expect "$number" $((++count))
}

await "it is protected" is_protected_anew gateway
for ((round = 1; round <= ${LOCKSTEP_KILLS:-10}; round++)); do
    goes_on
    sleep "0.$RANDOM"
    kill_replicas gateway "$host"
    await "it is protected again" is_protected_anew gateway
    goes_on
    say "it has survived kill $round, and runs on $host; $count files"
    if [ $round = 1 ]; then
        to=$to_tunnel from=$from_tunnel ask 'cat /proc/sys/kernel/random/boot_id'
        expect "$answer" "$boot"
        say "so has the session in the tunnel"
    fi
done
lockstep switch gateway
await "it is protected after the switch" is_protected_anew gateway
goes_on
free=$(printf 'a\nb\nc\n' | grep -vxF "$(lockstep vms | awk '$1 == "gateway" { print $4; print $5 }')")
lockstep place gateway --primary "$free"
goes_on
say "it has moved to the backup's host, and then to $free"

# Both hosts lose the VM.
kill_replicas gateway
has_booted_anew() { [ "$(timeout 60 "${ssh[@]}" cat /proc/sys/kernel/random/boot_id || echo "$boot")" != "$boot" ]; }
await "it has booted anew" has_booted_anew
check="for n in \$(seq $count); do seq \$n \$((n + 2000)) | cmp - /root/numbers/\$n || exit; done"
"${ssh[@]}" "$check"
say "it has booted anew, with all $count files"

lockstep stop --grace "$patience" gateway
lockstep volume export gateway disk
e2fsck -f -n "disk?offset=$((2048 * 512))" >fsck.log 2>&1
! grep -q 'journal recovery' fsck.log || fail "it has not shut down"
say "it has shut down, and its file system is clean"
