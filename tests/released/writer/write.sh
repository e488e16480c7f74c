#!/bin/sh
# Has `lockstep` write one small example of everything that it stores, into /stored; cluster.sh adds the records of
# clusters. scripts/keep-release runs this on the emulated AMD-V, with `program` in the PATH. tests/released expects these
# contents.
set -eu
mkdir /stored
# Storage nodes leave a part of their disk free.
mount -t tmpfs -o size=16g tmpfs /stored
cd /stored
trap 'tail -n 20 /tmp/*.said' EXIT

has() { lockstep help "$1" >/dev/null 2>&1; }
# waits COMMAND...: repeats it until it succeeds.
waits() {
    for _ in $(seq 100); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    echo "gave up on: $*"
    return 1
}
# start NAME ARGUMENT...: runs lockstep in the background.
start() {
    name=$1
    shift
    echo "$name"
    lockstep "$@" >"/tmp/$name.said" 2>&1 &
}
# crash PID...: ends these processes at the same moment.
crash() {
    kill -STOP "$@"
    kill -KILL "$@"
    wait
}
control=127.0.0.1:7701
# guest NAME ARGUMENT...: the same for a command that runs a guest.
guest() {
    name=$1 command=$2
    shift 2
    start "$name" "$command" --control $control "$@"
    running=$!
    waits lockstep status $control
}
shows() { sleep 1 | lockstep console --from start --eof-quit $control | grep -F "$1"; }
types() { echo "$1" | lockstep console --eof-quit $control >/dev/null; }
stop() {
    lockstep stop $control
    wait "$running" || true
}

# Portable guests. With the baseline's instruction sets, they replay on every host.
if lockstep primary --help | grep -q -e --verify-outputs; then
    # Only a large program is rewritten for its image.
    mkdir /tmp/large
    cp "$(command -v program)" /tmp/large/
    truncate -s 256K /tmp/large/program
    echo 'from the rewritten image' >/tmp/large/greeting
    lockstep image make --rewrite rewritten.img /tmp/large
    guest portable record --detached --log portable.log --digest-interval 200 --cpu x86-64 --memory 272 \
        --root rewritten.img -- /program
    waits shows 'from the rewritten image'
    types one
    waits shows '1 one'
    lockstep snapshot $control portable.snapshot
    stop

    # A machine log with a cut. The backup diverges, because its copy of the root image changes, and takes over. Without
    # its TMPDIR it makes no snapshot, so a restore meets the cut.
    mkdir cut-catalogue /tmp/scratch
    cp rewritten.img /tmp/changing.img
    export LOCKSTEP_ARBITER=/stored/cut-catalogue
    start cut-node store --id 1 --listen 127.0.0.1:7723 --data cut-node --snapshot-every 0
    node=$!
    waits grep -r 127.0.0.1:7723 cut-catalogue/store
    guest cut primary --name cut --host alpha --verify-outputs --log-quorum 1/1 --timeout 10000 --cpu x86-64 \
        --memory 272 --root rewritten.img -- /program
    TMPDIR=/tmp/scratch lockstep backup --name cut --host beta --primary 127.0.0.1:7700 --control 127.0.0.1:0 \
        --channel 127.0.0.1:0 --root /tmp/changing.img >/tmp/successor.said 2>&1 &
    backup=$!
    waits shows 'from the rewritten image'
    types one
    waits shows '1 one'
    rm -r /tmp/scratch
    at=$(strings -t d rewritten.img | awk '/from the rewritten image/ { print $1 }')
    printf FROM | dd of=/tmp/changing.img bs=1 seek="$at" conv=notrunc 2>/dev/null
    # Without the register, the primary cannot win alone.
    mv cut-catalogue/cut.1 /tmp/register
    echo '?' | lockstep console --eof-quit $control >/dev/null 2>&1 &
    typist=$!
    waits grep 'diverged at entry' /tmp/successor.said
    kill -KILL "$running"
    kill -KILL "$typist" 2>/dev/null || true
    mv /tmp/register cut-catalogue/cut.1
    waits grep 'cut the log' /tmp/successor.said
    waits grep 'no new snapshot' /tmp/successor.said
    crash "$backup" "$node"
    unset LOCKSTEP_ARBITER
fi

# Keyboard input, an operator's commands, and snapshots between the entries.
guest transcript record --detached --log transcript.log --digest-interval 200 --snapshot-every 8 --memory 16 \
    --guest transcript
types before
waits shows '1: before'
lockstep pause $control
lockstep resume $control
waits sh -c 'lockstep log --summary --json transcript.log | grep "\"snapshots\":[1-9]"'
lockstep reset $control
types one
waits shows '1: one'
lockstep snapshot $control transcript.snapshot
types two
waits shows '2: two'
stop

# Accesses to registers that later releases have given a meaning.
lockstep record --detached --log probe-pv.log --digest-interval 50 --memory 16 --guest probe-pv

# A network card.
ip tuntap add tap0 mode tap
ip address add 10.9.0.1/24 dev tap0
ip link set tap0 up
guest kv record --detached --log kv.log --digest-interval 200 --guest kv --net tap=tap0,ip=10.9.0.2/24
# shellcheck disable=SC2016
set_key() { { printf '*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$4\r\nkept\r\n'; sleep 1; } | nc -w 2 10.9.0.2 6379 | grep OK; }
waits set_key
lockstep snapshot $control kv.snapshot
stop

# A disk in use, and the image at that moment.
truncate -s 1M busy.img
guest busy run --detached --memory 16 --disk busy.img,cache=writeback --guest disk -- \
    seed=1 size=65536 operations=1000000 report=20
waits shows 'operations, ok'
lockstep pause $control
lockstep snapshot $control busy.snapshot
stop

# A pair: its register, the metadata of its disk, and its log.
mkdir registers
truncate -s 1M pair.img
pair='--name pair --arbiter /stored/registers --disk pair.img,cache=writeback'
# shellcheck disable=SC2086
{
    start backup backup $pair --host beta --primary 127.0.0.1:7700 --control 127.0.0.1:7702
    backup=$!
    lockstep primary $pair --host alpha --timeout 5000 --log pair.log --digest-interval 50 --memory 16 \
        --guest disk -- seed=2 size=65536 operations=30 </dev/null
    wait $backup
}

if has image; then
    mkdir /tmp/root
    cp "$(command -v program)" /tmp/root/
    echo 'from the root image' >/tmp/root/greeting
    lockstep image make root.img /tmp/root
    guest linux record --detached --log linux.log --memory 272 --root root.img -- /program
    waits shows 'from the root image'
    types one
    waits shows '1 one'
    lockstep snapshot $control linux.snapshot
    stop
fi

# A storage node, its catalogue, a volume with a snapshot, and the log of a VM whose only host fails. That log
# has whole snapshots and increments.
if has store; then
    mkdir catalogue
    export LOCKSTEP_ARBITER=/stored/catalogue
    start node store --id 1 --listen 127.0.0.1:7720 --data node --snapshot-every 0
    node=$!
    waits lockstep volume create data --size 1M --chain 1
    lockstep run --memory 16 --disk chain://data --guest disk -- seed=3 size=65536 operations=30 </dev/null
    lockstep volume snapshot data first
    guest logged primary --name logged --host alpha --start-alone --log-quorum 1/1 --snapshot-after 200ms --memory 16 \
        --guest transcript -- hz=1000
    types one
    until find node -name '*.increment' | sed -n 2p | grep .; do sleep 1; done
    types two
    waits shows '2: two'
    crash "$running" "$node"
fi

if lockstep run --help | grep -q -e --backend; then
    # The Linux program on the back end `process`.
    guest process record --backend process --detached --log process.log --memory 272 --root root.img -- /program
    waits shows 'from the root image'
    types one
    waits shows '1 one'
    stop

    # Early writes that are only in a machine log and a recording: the volume's node hangs, and then all processes fail.
    # The machine log goes to the node without the volume.
    mkdir early-catalogue
    export LOCKSTEP_ARBITER=/stored/early-catalogue
    start early-node-1 store --id 1 --listen 127.0.0.1:7721 --nbd 127.0.0.1:0 --data early-node-1 --snapshot-every 0
    node=$!
    start early-node-2 store --id 2 --listen 127.0.0.1:7722 --nbd 127.0.0.1:0 --data early-node-2 --snapshot-every 0
    other=$!
    waits lockstep volume create marks --size 16M --chain 2
    guest early primary --name early --host alpha --start-alone --log-quorum 1/1 --log early.log --digest-interval 200 \
        --memory 272 -v marks:/data --root root.img -- /program
    waits shows booted
    types stable
    waits shows '1 stable'
    kill -STOP "$other"
    types early
    sleep 2
    lockstep snapshot $control early.snapshot
    crash "$running" "$node" "$other"
fi

if has keys; then
    lockstep keys init keys
    lockstep keys issue --directory keys --role host,storage,arbiter alpha
    lockstep keys issue --directory keys --role operator me
fi
trap - EXIT
