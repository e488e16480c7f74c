//! When a repository is created, and which credentials pass their trial.

use super::*;
use crate::repositories::access::{create_if_missing, try_credentials};
use crate::repositories::messages::Cause;

/// MinIO, behind a proxy that refuses downloads while the file `capped` exists, as providers do at a daily limit.
const S3: &str = r#"ip link set lo up
    MINIO_ROOT_USER=archivist MINIO_ROOT_PASSWORD=battery-staple MINIO_BROWSER=off MINIO_UPDATE=off HOME=$PWD \
        minio server --address 127.0.0.1:9000 s3 &>minio.log &
    echo 'daemon off; master_process off; pid nginx.pid; events {}
        http { access_log off; client_body_temp_path .; proxy_temp_path .; server { listen 127.0.0.1:80; location / {
            set $asked "$request_method $uri";
            if (-f '$PWD'/capped) { set $asked "capped $asked"; }
            if ($asked ~ "^capped (GET|HEAD) /backups/.") { return 403; }
            proxy_pass http://127.0.0.1:9000; proxy_set_header Host $http_host;
        } } }' >nginx.conf
    nginx -p "$PWD" -c nginx.conf -e stderr &>nginx.log &
    until curl -fs --noproxy '*' 127.0.0.1/minio/health/cluster; do kill -0 %1; kill -0 %2; sleep 0.1; done
    printf '%s\n' RESTIC_REPOSITORY=s3:http://127.0.0.1/backups AWS_ACCESS_KEY_ID=archivist \
        AWS_SECRET_ACCESS_KEY=battery-staple >>env"#;

pub fn a_repository_is_created_only_where_there_was_none(site: &Site) {
    assert!(!create_if_missing(&site.repository()).unwrap());
    try_credentials(&site.repository()).unwrap();
    site.shell("mount --bind -o ro repository repository");
    fails_with(try_credentials(&site.repository()), "read-only file system");
    site.shell("umount repository; echo RESTIC_PASSWORD=mistyped >>env");
    fails_with(create_if_missing(&site.repository()), "wrong password");
    site.shell("rm repository/config");
    fails_with(create_if_missing(&site.repository()), "has lost its file `config`");
}

pub fn s3_gets_a_missing_bucket_and_keeps_a_repository_that_it_cannot_read(site: &Site) {
    site.shell(S3);
    let missing = fails_with(layout::list(&site.repository()), "The specified bucket does not exist");
    assert_eq!(Cause::of(&missing), Cause::NoRepository);
    assert!(create_if_missing(&site.repository()).unwrap());

    site.shell("touch capped");
    fails_with(create_if_missing(&site.repository()), "unable to open config file");
    site.shell(r#"rm capped; [ "$(ls s3/backups/keys | wc -l)" = 1 ]; echo AWS_SECRET_ACCESS_KEY=mistyped >>env"#);
    fails_with(create_if_missing(&site.repository()), "signature");
}
