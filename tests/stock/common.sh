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
