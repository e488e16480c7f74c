#!/bin/sh
# Builds hosts from namespaces, for the demo, the benchmarks and all tests. HOST is the file of a network namespace.
#
# In the namespace between the hosts:
#   switch NAME [ADDRESS [MAC]]             makes a switch
#   plug HOST DEVICE SWITCH PORT [ADDRESS]  connects a new device of a host to it; without an address, that stays down
#   router                                  lets this namespace forward packets
#   route HOST DEVICE PORT NETWORK          gives a host the address NETWORK.1, with only the router beside it
# In a host's own mount and UTS namespaces:
#   host NAME LAYERS DIRECTORY…             names it, and keeps its changes to these directories below LAYERS
set -eu

# HOST DEVICE ADDRESS
address() {
    nsenter --net="$1" ip -batch - <<END
address add $3/24 dev $2
link set $2 up
END
}

switch() {
    ip link add "$1" up ${3:+address "$3"} type bridge mcast_snooping 0
    [ -z "${2:-}" ] || ip address add "$2/24" dev "$1"
}

plug() {
    ip link add name "$4" up master "$3" type veth peer name "$2" netns "$1"
    [ -z "${5:-}" ] || address "$1" "$2" "$5"
}

router() {
    echo 1 >/proc/sys/net/ipv4/ip_forward
    # A dead host is silent: no message of the router gives it away.
    ip route add blackhole default
}

route() {
    ip link add name "$3" up type veth peer name "$2" netns "$1"
    ip address add "$4.254/24" dev "$3"
    address "$1" "$2" "$4.1"
    nsenter --net="$1" ip route add default via "$4.254"
}

host() {
    echo "$1" >/proc/sys/kernel/hostname
    ip link set lo up
    layers=$2
    shift 2
    for directory; do
        layer=$layers$directory
        mkdir -p "$layer/upper" "$layer/work"
        mount -t overlay overlay -o "lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work" "$directory"
    done
}

case $1 in
switch | plug | router | route | host) "$@" ;;
*) exit 2 ;;
esac
