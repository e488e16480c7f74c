<?php
foreach (['HOST', 'USER', 'PASSWORD', 'NAME'] as $setting) {
    define("DB_$setting", getenv("WORDPRESS_DB_$setting"));
}
define('WP_CONTENT_DIR', '/var/www/html/wp-content');
define('WPMU_PLUGIN_DIR', '/usr/share/plugins');
define('WP_DEFAULT_THEME', 'twentytwentyone');
// It asks no other server for anything.
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
