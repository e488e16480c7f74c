//! Tests of the port at which an agent serves its files.

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::Path;

use lockstep_cluster::files;
use lockstep_cluster::files::{Directory, FilesError, Server};
use xxhash_rust::xxh3::xxh3_128;

async fn serve(data: &Path) -> String {
    let server = Server::bind(Ipv4Addr::LOCALHOST.into(), Some(0), data).await.unwrap();
    let address = server.address().unwrap().to_string();
    tokio::spawn(server.serve());
    address
}

async fn fetch(address: &str, directory: &Directory, name: &str, from: u64) -> Result<Vec<u8>, FilesError> {
    let (mut out, mut bytes) = (tempfile::tempfile()?, Vec::new());
    files::fetch(address, (directory.clone(), name), from, &out, |_, _| ()).await?;
    out.rewind()?;
    out.read_to_end(&mut bytes)?;
    Ok(bytes)
}

async fn names(address: &str, directory: &Directory) -> Vec<String> {
    files::list(address, directory.clone()).await.unwrap().into_iter().map(|file| file.name).collect()
}

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file.rewind().unwrap();
    file
}

#[tokio::test]
async fn an_image_is_stored_only_under_its_digest_and_comes_back() {
    let data = tempfile::tempdir().unwrap();
    let address = serve(data.path()).await;
    let image: Vec<u8> = (0..700_001_u32).map(|at| (at % 251) as u8).collect();
    let digest = xxh3_128(&image);
    let refused = files::put(&address, digest + 1, file_with(&image), |_, _| ()).await;
    assert!(matches!(&refused, Err(FilesError::Refused(why)) if why.contains("digest")), "{refused:?}");
    assert_eq!(fs::read_dir(Directory::Images.path(data.path())).unwrap().count(), 0);
    for expected in [image.len() as u64, 0] {
        let mut sent = 0;
        files::put(&address, digest, file_with(&image), |done, _| sent = done).await.unwrap();
        assert_eq!(sent, expected, "an image is sent once");
    }
    let name = files::image_name(digest);
    assert_eq!(names(&address, &Directory::Images).await, std::slice::from_ref(&name));
    for from in [0, 699_000, 800_000] {
        let fetched = fetch(&address, &Directory::Images, &name, from as u64).await.unwrap();
        assert!(fetched == image[image.len().min(from)..], "from {from}");
    }
}

#[tokio::test]
async fn only_the_plain_files_of_a_directory_are_served() {
    let data = tempfile::tempdir().unwrap();
    let address = serve(data.path()).await;
    let (logs, recordings) = (Directory::Logs("..".into()), Directory::Recordings("..".into()));
    assert_eq!(names(&address, &logs).await, [""; 0]);
    let (path, other) = (logs.path(data.path()), data.path().join("other"));
    fs::create_dir_all(&path).unwrap();
    for file in [&other, &path.join("plain"), &path.join(".unfinished")] {
        fs::write(file, "text").unwrap();
    }
    symlink(&other, path.join("link")).unwrap();
    symlink(data.path(), recordings.path(data.path())).unwrap();
    nix::unistd::mkfifo(&path.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert_eq!(names(&address, &logs).await, ["plain"]);
    assert_eq!(fetch(&address, &logs, "plain", 0).await.unwrap(), b"text");
    assert!(matches!(fetch(&address, &logs, "none", 0).await, Err(FilesError::Missing)));
    for name in ["../../other", other.to_str().unwrap(), "link", "pipe", ".unfinished", "..", ""] {
        let fetched = fetch(&address, &logs, name, 0).await;
        assert!(matches!(fetched, Err(FilesError::Refused(_) | FilesError::Missing)), "{name}: {fetched:?}");
    }
    assert!(matches!(fetch(&address, &recordings, "other", 0).await, Err(FilesError::Refused(_))));
    assert!(matches!(files::list(&address, recordings).await, Err(FilesError::Refused(_))));
}
