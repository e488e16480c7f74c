# Tests a database in memory with several sessions for $2 seconds, and its recovery. $1: PostgreSQL programs.
set -e
export PATH=$1:$PATH PGUSER=postgres PGDATABASE=postgres
mkdir /tmp/pg
chown postgres /tmp/pg
as="setpriv --reuid postgres --regid postgres --clear-groups"
$as initdb -D /tmp/pg -A trust >/tmp/log
serve() {
    $as postgres -D /tmp/pg -k /tmp -h 127.0.0.1 >>/tmp/log 2>&1 &
    until psql -h /tmp -c 'select 1' >/dev/null 2>&1; do sleep 0.05; done
}
ask() { psql -h 127.0.0.1 -Atc "$1"; }
serve
pgbench -h /tmp -qi >>/tmp/log 2>&1
pgbench -h /tmp -c 8 -T "$2" | grep -E 'processed|failed|tps'
# On a busy host, that time may be over before the first transaction.
pgbench -h /tmp -c 8 -n -t 2 | grep 'processed: 16/16'
sums="select sum(abalance) from pgbench_accounts union all select sum(delta) from pgbench_history"
ask "$sums" >/tmp/before
# The server has not written its data yet, so it has to recover.
kill -QUIT $!
wait $! || true
serve
ask "$sums" | cmp - /tmp/before
[ "$(uniq /tmp/before | wc -l)" = 1 ]
kill $!
wait
echo done
