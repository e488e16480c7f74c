<?php
// Counts the requests in Redis. WordPress and its libraries connect again without a word, so the header X-Connections
// names the client's connection, and the two that this process of Apache keeps open.
$cache = new Redis();
$cache->pconnect('cache');
$cache->incr('requests');
$db = new mysqli('p:' . DB_HOST, DB_USER, DB_PASSWORD, DB_NAME);
header("X-Connections: {$_SERVER['REMOTE_PORT']} {$db->thread_id} {$cache->rawCommand('CLIENT', 'ID')}");
unset($cache, $db);

// Comments appear at once, however many there are, and send no mail.
add_filter('comment_feed_limits', '__return_empty_string');
add_filter('comment_flood_filter', '__return_false', 99);
add_filter('pre_comment_approved', fn () => 1);
add_filter('pre_wp_mail', '__return_true');
