#!/bin/sh
# Like the entry point of the image `mariadb`: it makes a database and its user in an empty volume.
set -eu
set -- --user=app --datadir=/var/lib/mysql --skip-name-resolve --innodb-buffer-pool-size=32M --innodb-log-file-size=8M
mkdir -p /run/mysqld
chown app /run/mysqld /var/lib/mysql
[ -d /var/lib/mysql/mysql ] || mariadb-install-db --no-defaults --basedir=/usr --skip-test-db "$@"
cat >/tmp/init.sql <<END
CREATE DATABASE IF NOT EXISTS $MARIADB_DATABASE;
GRANT ALL ON $MARIADB_DATABASE.* TO $MARIADB_USER IDENTIFIED BY '$MARIADB_PASSWORD';
END
exec mariadbd --no-defaults --init-file=/tmp/init.sql "$@"
