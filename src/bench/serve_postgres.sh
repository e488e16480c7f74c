# Starts PostgreSQL with an empty database that accepts all connections from its network. $1: directory of PostgreSQL's
# programs, $2: a new directory for the database.
set -e
mkdir "$2"
chown postgres "$2"
# On SIGQUIT, the server cleans up and ends at once.
as="setpriv --reuid postgres --regid postgres --clear-groups --pdeathsig QUIT"
cd /
$as "$1/initdb" -D "$2" -A trust
echo "host all all all trust" >>"$2/pg_hba.conf"
exec $as "$1/postgres" -D "$2" -k "$2" -h 0.0.0.0
