#!/usr/bin/env bash
# The schedule of a VM outside of a project, on the only host of a cluster. `backups.rs` runs it.
set -euxo pipefail

# TEXT COMMAND…
refuses() {
    if "${@:2}" >said 2>&1; then false; else grep -F -- "$1" said || { cat said && false; }; fi
}
write() { lockstep exec db sh -c "echo $1 >/data/file"; }
has() { [ "$(lockstep exec db cat /data/file)" = "$1" ]; }
has_findings() { [ "$(lockstep cluster status --json | grep -c scheduled-backup-failed)" = "$1" ]; }

# In the cluster.
later=$(date -d '12 hours' +%R)
refuses 'needs a password' lockstep protect db --snapshots "$later" --snapshots-to /srv/share idle:1
lockstep protect db --backups 0 -m 272 -v data:/data --snapshots "$later" --snapshots-keep last=1 idle:1
lockstep snapshots take db
write first
kept=$(lockstep snapshots take db)
write second
[ "$(lockstep snapshots list | awk '/scheduled/ { print $1 }')" = "$kept" ]
[ "$(lockstep snapshots get db data /file)" = first ]
refuses 'no such file' lockstep snapshots get db data none
lockstep update db --rollback --with-data --snapshot "$kept"
has first

# A directory that is missing is a finding, and is not created.
lockstep exec db touch /tmp/same-boot
printf 'correct horse\r\n' >password
RESTIC_PASSWORD_FILE=password lockstep protect db --snapshots-to /srv/share
refuses 'there is no directory /srv/share' lockstep snapshots take db
has_findings 1

# SFTP.
mkdir -p ~/bin ~/.ssh /run/sshd
ln -s /usr/bin/ssh ~/bin
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
echo "localhost $(cat ~/.ssh/id_ed25519.pub)" >~/.ssh/known_hosts
/usr/sbin/sshd -f /dev/null -h ~/.ssh/id_ed25519 -o 'Subsystem sftp internal-sftp' -o 'UsePAM yes'
RESTIC_PASSWORD_FILE=password lockstep update db --snapshots-to sftp:localhost:/srv/nas
write third
lockstep snapshots take db
has_findings 0
lockstep exec db test -e /tmp/same-boot

# A repository that has vanished is not replaced by an empty one.
mv /srv/nas /srv/share
refuses 'has failed on a: restic' lockstep snapshots take db
[ ! -e /srv/nas ]
lockstep protect db --unset snapshots
has_findings 0

write fourth
export RESTIC_PASSWORD='correct horse'
refuses 'exists already' lockstep snapshots restore db --repo /srv/share
lockstep snapshots restore db --repo /srv/share --replace
has third
[ "$(lockstep volume list | grep -o 'data\.old[0-9a-f]*' | sort -u | wc -l)" = 2 ]
lockstep rm --force db
refuses 'has no schedule' lockstep snapshots take db
