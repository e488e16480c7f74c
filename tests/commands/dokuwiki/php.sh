#!/bin/sh
# Like the entry point of the image `dokuwiki`: it completes the data directory, and runs PHP.
set -eu
cd /var/lib/dokuwiki/data
mkdir -p attic cache index locks log media media_attic media_meta meta pages tmp
chown -R app .
cat >/etc/dokuwiki/local.php <<'END'
<?php
$conf['savedir'] = '/var/lib/dokuwiki/data';
$conf['useacl'] = $conf['updatecheck'] = $conf['dnslookups'] = 0;
END
cat >/tmp/fpm.conf <<END
error_log = /dev/stderr
[www]
user = app
listen = 0.0.0.0:9000
pm = static
pm.max_children = 2
END
exec php-fpm -F -n -y /tmp/fpm.conf -d zend_extension=opcache -d extension=ctype -d extension=xml \
    -d display_errors=off -d log_errors=on -d session.save_path=/tmp
