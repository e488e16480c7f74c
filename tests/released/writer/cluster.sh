#!/bin/sh
# Has `lockstep` run three clusters, kills all their processes at once, and copies their files to DIRECTORY. These do not
# depend on the processor. scripts/keep-release runs this as the first process of new mount, network, PID and UTS
# namespaces.
#
#   cluster.sh LOCKSTEP PROGRAM DIRECTORY
set -eu
[ $$ = 1 ] || { echo "cluster.sh: this needs namespaces of its own" >&2; exit 1; }
stored=$3
mount -t tmpfs tmpfs /run
mkdir /run/bin /run/layer /run/image /run/stored
cp "$1" /run/bin/lockstep
cp "$2" /run/layer/program
for directory in /etc/lockstep /var/lib/lockstep /home; do
    mkdir -p $directory
    mount -t tmpfs tmpfs $directory
done
export HOME=/home PATH="/run/bin:$PATH"
# The identities of directories name their computer.
hostname writer
[ ! -e /etc/machine-id ] || mount --bind /dev/null /etc/machine-id
ip link set lo up
ip link add eth0 up type bridge
ip address add 10.0.1.1/24 dev eth0

# waits COMMAND...: repeats it until it succeeds.
waits() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}

# One is set up by hand: an arbiter with the records of a VM, and two agents.
cd /run/stored
arbiter=zk://127.0.0.1:2181
lockstep arbiter --id 1 --peers 1=127.0.0.1:2888 --client 127.0.0.1:2181 --data arbiter >/dev/null 2>&1 &
waits lockstep hosts --arbiter $arbiter
for host in alpha beta; do
    lockstep agent --arbiter $arbiter --host $host --address 127.0.0.1 --capacity 256 --label rack=7 \
        --data /run/stored/agent-$host >/dev/null 2>&1 &
    waits sh -c "lockstep hosts --arbiter $arbiter | grep $host"
done
lockstep protect web --arbiter $arbiter --guest transcript --memory 16 --timeout 5000 --require rack=7 --restart \
    --primary alpha -- hz=50

# A registry for the others.
cd /run/image
echo 'from the pulled image' >../layer/greeting
echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >manifest.json
echo '{"version":"0.1","storage":{"inmemory":{}},"http":{"addr":"127.0.0.1:5000"}}' >registry.yml
docker-registry serve registry.yml >/dev/null 2>&1 &
# push NAME: makes an image of /run/layer.
push() {
    tar -c -f layer.tar -C ../layer .
    printf '{"os":"linux","architecture":"amd64","config":{"Cmd":["/program"]},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(sha256sum layer.tar | cut -c -64)" >config.json
    tar -c -f ../image.tar layer.tar config.json manifest.json
    waits skopeo --insecure-policy copy --dest-tls-verify=false docker-archive:../image.tar "docker://127.0.0.1:5000/$1"
}
push program:1
# With so large a program, Compose rewrites the image.
truncate -s 32M ../layer/program
push large:1
rm -rf /home/.[!.]*

# Compose makes the second one for a user of a lone machine, who also has a network of `run`.
mkdir /run/stored/user
cd /run/stored/user
cat >compose.yaml <<'END'
name: shop
services:
  db:
    image: 127.0.0.1:5000/program:1
    restart: always
    mem_limit: 272m
    stdin_open: true
    environment: {KEPT: secret}
    volumes: ["data:/data", "./greeting:/greeting:ro"]
    x-lockstep: {cpu: x86-64}
volumes:
  data: {x-lockstep: {size: 16M}}
END
echo 'from the project' >greeting
(
    HOME=$PWD
    lockstep compose up -d
    waits sh -c 'lockstep compose logs | grep booted'
    lockstep compose ps --format json >services.json
    lockstep network --local create home
    lockstep run --name solo --network home -m 272 127.0.0.1:5000/program:1 </dev/null
)

# Its second project has services that share a VM, because they share a directory of the host, which becomes a volume.
mkdir -p pod/data
cd pod
cat >compose.yaml <<'END'
name: pod
x-program: &program {image: "127.0.0.1:5000/program:1", restart: always, mem_limit: 272m, stdin_open: true}
services:
  writer:
    <<: *program
    volumes: ["./data:/data"]
    x-lockstep: {cpu: x86-64}
  reader:
    <<: *program
    volumes: ["./data:/shared:ro"]
    read_only: true
    shm_size: 1m
    ulimits: {nofile: 100}
    extra_hosts: ["given:192.0.2.1"]
END
echo 'from the directory' >data/marks
(
    HOME=/run/stored/user
    lockstep compose up -d
    waits sh -c 'lockstep compose logs writer | grep booted'
    waits sh -c 'lockstep compose logs reader | grep pulled'
    lockstep compose ps --format json >services.json
    lockstep compose backup /run/stored/pod-backup
)

# The third has a roster and one host, with a pulled image, a named volume, a network, and a VM's output.
cd /
lockstep cluster init --name a --address 10.0.1.1 >/run/init.log 2>&1 &
waits grep 'cluster join' /run/init.log
lockstep network create lan
lockstep protect db --backups 0 --restart always -m 272 --cpu x86-64 -v data:/data:size=16M -e KEPT=secret \
    --hostname kept -p 7000:7000 --network lan --network-alias sql 127.0.0.1:5000/program:1
waits sh -c 'lockstep logs db | grep booted'
lockstep logs --timestamps db >~/timestamps.txt

# Its project has an address on the LAN, a rewritten image, labels and a time to stop.
cd ~
cat >compose.yaml <<'END'
name: home
services:
  broker:
    image: 127.0.0.1:5000/large:1
    restart: always
    mem_limit: 272m
    stdin_open: true
    ports: ["1883:1883"]
    labels: {kept: label}
    stop_grace_period: 7s
    x-lockstep: {cpu: x86-64, backups: 0, address: "10.0.1.50,mac=02:00:00:00:00:50"}
END
lockstep compose up -d
waits sh -c 'lockstep compose logs | grep pulled'
lockstep compose ps --format json >services.json
lockstep network list --json >~/networks.json

cd /
kill -STOP -1
kill -KILL -1
wait
mkdir -p "$stored/cluster"
cp -a --sparse=always /run/stored/. "$stored"
cp -a --sparse=always --parents /etc/lockstep /var/lib/lockstep /home "$stored/cluster"
