#!/bin/sh
# Has `lockstep` run four clusters, kills all their processes at once, and copies their files to DIRECTORY. These do not
# depend on the processor. scripts/keep-release runs this as the first process of new mount, network, PID and UTS
# namespaces.
#
#   cluster.sh LOCKSTEP PROGRAM DIRECTORY
set -eu
[ $$ = 1 ] || { echo "cluster.sh: this needs namespaces of its own" >&2; exit 1; }
stored=$3
project=$(realpath "$(dirname "$0")/../../..")
# A volume grows only on a disk that has the room.
mount -t tmpfs -o size=100g tmpfs /run
mkdir /run/bin /run/layer /run/image /run/stored
cp "$1" /run/bin/lockstep
cp "$2" /run/layer/program
cp "$project/target/conda/bin/docker-compose" /run/bin
gcc -shared -fPIC -o /run/ahead.so "$(dirname "$0")/ahead.c"
cp "$project"/target/docker/bin/* "$project/tests/support/computers/engine" /run/bin
for directory in /etc/lockstep /var/lib/lockstep /home /srv /mnt; do
    mkdir -p $directory
    mount -t tmpfs tmpfs $directory
done
export HOME=/home PATH="/run/bin:$PATH"
# The identities of directories name their computer.
hostname writer
[ ! -e /etc/machine-id ] || mount --bind /dev/null /etc/machine-id
# The records of processes name its boot.
echo 00000000-0000-4000-8000-000000000000 >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
ip link set lo up
ip link add eth0 up type bridge
ip address add 10.0.1.1/24 dev eth0
ip route add default via 10.0.1.254

# waits COMMAND...: repeats it until it succeeds.
waits() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}

# A storage node has a volume, and an image of its disk from before the last writes. Their mark takes a minute.
mkdir -p /run/stored/marked/catalogue
cd /run/stored/marked
(
    export LOCKSTEP_ARBITER="$PWD/catalogue"
    lockstep store --id 1 --listen 127.0.0.1:7724 --nbd 127.0.0.1:0 --data node --snapshot-every 0 >/dev/null 2>&1 &
    waits lockstep volume create data --size 1M --chain 1
    write() { lockstep run --memory 16 --disk chain://data --guest disk -- "$1" size=65536 operations=30 </dev/null; }
    write seed=4
    kill -STOP $!
    cp -a --sparse=always node older-node
    kill -CONT $!
    write seed=5
)

# One cluster is set up by hand: an arbiter with the records of a VM, and two agents.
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
echo 'from the newer image' >../layer/greeting
push program:2
echo 'from the pulled image' >../layer/greeting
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
    lockstep run -d --name ended -m 272 127.0.0.1:5000/program:1
    waits sh -c 'lockstep logs ended | grep pulled'
    lockstep stop ended
    waits sh -c 'lockstep ps -a | grep "ended.*[Ee]xited"'
    lockstep inspect ended >ended.json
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

# The third is that of another such user. Its project has moved in from Docker, so its network is linked. A volume grows.
engine start
mkdir -p /run/stored/mover
cd /run/stored/mover
cat >compose.yaml <<'END'
name: moved
services:
  app:
    image: 127.0.0.1:5000/program:1
    restart: always
    mem_limit: 272m
    stdin_open: true
    stop_grace_period: 0s
    volumes: ["data:/data"]
    x-lockstep: {cpu: x86-64}
volumes:
  data:
END
(
    HOME=$PWD
    docker-compose up -d
    waits sh -c 'docker-compose logs | grep booted'
    lockstep compose up -d --from-docker
    waits sh -c 'lockstep compose logs | grep -c booted | grep -x 2'
    sed -i 's,"data:/data",&\, "large:/large",' compose.yaml
    echo '  large:' >>compose.yaml
    lockstep compose up -d
    waits sh -c 'lockstep compose logs | grep grown'
    waits sh -c 'docker ps | grep lockstep-stand-in'
    lockstep compose ps --format json >services.json
)

# The fourth has a roster and one host, with a pulled image, a named volume, a network, and a VM's output.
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

# Another project has a backup in a repository of restic, and then an update.
mkdir ~/notes /srv/restic
cd ~/notes
cat >compose.yaml <<'END'
name: notes
services:
  app:
    image: 127.0.0.1:5000/program:1
    restart: always
    mem_limit: 272m
    stdin_open: true
    volumes: ["data:/data"]
    x-lockstep: {cpu: x86-64, backups: 0}
volumes:
  data: {x-lockstep: {size: 16M}}
END
lockstep compose up -d
waits sh -c 'lockstep compose logs | grep booted'
echo RESTIC_PASSWORD=kept >/srv/restic.env
cat >>compose.yaml <<'END'
x-lockstep:
  snapshots: {every: 6h, timezone: UTC, keep: {last: 9, weekly: 2}, to: /srv/restic, env_file: /srv/restic.env}
END
lockstep compose up -d
waits sh -c 'lockstep snapshots list notes 2>&1 | grep -A 9 "next is due" | grep ^backup-'
sed -i s/program:1/program:2/ compose.yaml
# The snapshot before an update expires a week after the time of this command.
LD_PRELOAD=/run/ahead.so lockstep compose up -d
waits sh -c 'lockstep compose logs | grep newer'
waits sh -c 'lockstep compose logs | grep -c booted | grep -x 3'

# The VM's schedule keeps its snapshots in the cluster.
cd ~
lockstep protect db --snapshots 03:00,15:30 --snapshots-timezone Europe/Paris --snapshots-keep last=8,monthly=3
lockstep snapshots take db

# The repository also gets the raw disk of a VM, which is gone afterwards.
echo 'from the raw disk' >/run/raw.img
truncate -s 1M /run/raw.img
lockstep volume import raw /run/raw.img
lockstep protect gone --backups 0 --restart always --guest idle --memory 16 --disk chain://raw \
    --snapshots 03:00 --snapshots-timezone UTC --snapshots-to /srv/restic --snapshots-env-file /srv/restic.env
lockstep snapshots take gone

# The receiver of notifications fails after their test, so the news of that VM's loss stays in the queue.
python3 -c '
import http.server
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(204)
        self.end_headers()
    do_POST = do_GET
http.server.HTTPServer(("127.0.0.1", 8080), Receiver).serve_forever()' 2>/dev/null &
receiver=$!
waits lockstep cluster notify http://127.0.0.1:8080/secret --ping http://127.0.0.1:8080/secret --interval 1s
kill $receiver
kill -KILL "$(lockstep inspect gone | sed -n 's/^ *"pid": \([0-9]*\),$/\1/p')"
waits grep -rq 'VM gone: all its replicas were lost' /var/lib/lockstep
lockstep rm -f gone
lockstep snapshots list --json >snapshots.json

# All marks have reached their arbiters after this time.
sleep 65
ls /run/stored/marked/catalogue/store/marks.*

cd /
kill -STOP -1
kill -KILL -1
wait
engine remove writer
rm -rf /home/.cache/restic
mkdir -p "$stored/cluster"
cp -a --sparse=always /run/stored/. "$stored"
cp -a --sparse=always --parents /etc/lockstep /var/lib/lockstep /home /srv "$stored/cluster"
