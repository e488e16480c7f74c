#!/bin/sh
# Like the entry point of the image `wordpress`: it fills an empty volume, and runs Apache.
set -eu
if [ ! -e /var/www/html/wp-content ]; then
    mkdir /var/www/html/wp-content
    ln -s /var/lib/wordpress/wp-content/themes /var/www/html/wp-content/
    chown app /var/www/html/wp-content
fi
cat >/tmp/php.ini <<END
zend_extension = opcache
extension = ctype
extension = mysqlnd
extension = mysqli
extension = igbinary
extension = redis
display_errors = off
log_errors = on
END
modules=/usr/lib/apache2/modules
{
    for module in mpm_prefork authz_core alias dir mime; do echo "LoadModule ${module}_module $modules/mod_$module.so"; done
    echo LoadModule php_module "$modules"/libphp*
    cat <<END
PHPIniDir /tmp
ServerName web
Listen 80
User app
Group app
PidFile /tmp/apache.pid
DefaultRuntimeDir /tmp
ErrorLog /dev/stderr
TypesConfig /etc/mime.types
AddHandler application/x-httpd-php .php
DocumentRoot /usr/share/wordpress
Alias /wp-content /var/www/html/wp-content
DirectoryIndex index.php
MaxKeepAliveRequests 0
KeepAliveTimeout 3600
END
} >/tmp/apache.conf
exec apache2 -f /tmp/apache.conf -D FOREGROUND
