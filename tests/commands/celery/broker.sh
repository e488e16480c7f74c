#!/bin/sh
# Like the entry point of the image `rabbitmq`.
set -eu
chown app /var/lib/rabbitmq
mkdir -p /etc/rabbitmq
echo 'loopback_users = none' >/etc/rabbitmq/rabbitmq.conf
export HOME=/var/lib/rabbitmq RABBITMQ_LOGS=- RABBITMQ_LOG_BASE=/tmp LANG=C.UTF-8
exec su -p app -c "exec /usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin/rabbitmq-server"
