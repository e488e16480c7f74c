# shellcheck shell=bash
# What the scenarios of scripts/test-stock share. They run on the emulated host, in the directory with the guest's
# files, and their processes end with that host. Each process writes to a file NAME.log.
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/bin

# These only spare the emulated processor some work.
# shellcheck disable=SC2034 # the scenarios use it
quick=(quiet cryptomgr.notests mitigations=off init_on_alloc=0)
# How long anything may take, in seconds of the emulated clock.
patience=600

say() { echo "stock: $SECONDS s: $*"; }

fail() {
    say "$*"
    find . -maxdepth 2 -name '*.log' -size +0 -exec tail -v -n 25 {} +
    exit 1
}
trap 'fail "line $LINENO failed: $BASH_COMMAND"' ERR

# The processes without which waiting is of no use.
pids=()

# WHAT COMMAND...: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + patience))
    until "${@:2}" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "it is still not true that $1"
        [ ${#pids[@]} = 0 ] || ls -d "${pids[@]/#//proc/}" >/dev/null || fail "a process has ended before $1"
        sleep 1
    done
}

# TEXT PATTERN
expect() {
    # shellcheck disable=SC2053 # it is a pattern
    [[ $1 == $2 ]] || fail "expected $2, and got: $1"
}

# PATTERN ARGUMENT...: lockstep must fail with such a message.
refuses() {
    local said
    ! said=$(lockstep "${@:2}" 2>&1 </dev/null) || fail "lockstep ${*:2} has succeeded"
    expect "$said" "$1"
}

# COMMAND: has the guest's shell behind the descriptors `to` and `from` run it. Its output is then in `answer`.
ask() {
    # shellcheck disable=SC2154 # the scenarios open them
    echo "echo \$($1)" >&"$to"
    # shellcheck disable=SC2034,SC2154 # and use the answer
    read -r -t $patience -u "$from" answer || fail "the connection has broken at: $1"
}

# PORT: connects to the shell of tests/stock/init.
connect() {
    exec {to}<>"/dev/tcp/127.0.0.1/$1"
    from=$to
}

# Starts an arbiter, a storage node, and the agents a, b and c, all on one loopback. `store` is the node's process.
start_cluster() {
    export LOCKSTEP_ARBITER=zk://127.0.0.1
    # As `cluster init` does: at a lower priority, the replicas' I/O threads would keep it from the one processor.
    chrt -r 1 lockstep arbiter --id 1 --peers 1=127.0.0.1:7710 --data arbiter >arbiter.log 2>&1 &
    pids+=($!)
    await "the arbiter answers" lockstep vms
    lockstep store --listen 127.0.0.1:7720 --data store --keep-free 10M >store.log 2>&1 &
    store=$!
    pids+=("$store")
    for host in a b c; do
        lockstep agent --host $host --data $host --keep-free 10M >"agent-$host.log" 2>&1 &
    done
    await "there are three hosts" has_hosts
}

has_hosts() { [ "$(lockstep hosts | grep -c '^[abc] ')" = 3 ]; }

# VM: whether it is protected in a later generation than at the last time. Its primary is then on `host`.
declare -A generations
is_protected_anew() {
    local state now
    read -r _ state now host _ <<<"$(lockstep vms | grep "^$1 ")"
    [ "$state" = protected ] && [ "$now" -gt "${generations[$1]:-0}" ] && generations[$1]=$now
}

# VM [HOST]: kills its replica on that host, or all.
kill_replicas() {
    local process victims=()
    for process in /proc/[0-9]*; do
        if [[ $(xargs -0 2>/dev/null <"$process/cmdline") == *" --name $1 "*"--host ${2:+$2 }"* ]]; then
            victims+=("${process#/proc/}")
        fi
    done
    kill -9 "${victims[@]}"
}
