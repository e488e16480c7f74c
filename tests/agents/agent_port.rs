//! Tests of the port at which an agent serves its files.

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::Path;

use lockstep_cluster::files;
use lockstep_cluster::files::{Directory, FilesError, Outgoing, Server};
use lockstep_image::roots::{RootId, Roots};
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
    let refused = files::put(&address, digest + 1, file_with(&image).into(), |_, _| ()).await;
    assert!(matches!(&refused, Err(FilesError::Refused(why)) if why.contains("digest")), "{refused:?}");
    assert_eq!(fs::read_dir(Directory::Images.path(data.path())).unwrap().count(), 0);
    for expected in [image.len() as u64, 0] {
        let mut sent = 0;
        files::put(&address, digest, file_with(&image).into(), |done, _| sent = done).await.unwrap();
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

const BLOCK: usize = 4096;

/// Blocks that differ from each other, and from those with other numbers.
fn blocks(numbers: Range<u32>) -> Vec<u8> {
    numbers.flat_map(|number| number.to_le_bytes().repeat(BLOCK / 4)).collect()
}

fn id_of(image: &[u8]) -> RootId {
    RootId { bytes: image.len() as u64, digest: xxh3_128(image) }
}

/// Counts the bytes of all attempts of a transfer.
fn counter(total: &mut usize) -> impl FnMut(u64, u64) {
    |done, all| *total += if done == all { all as usize } else { 0 }
}

/// Gives an image to the agent with this directory, and returns the bytes of the blocks that were sent.
async fn put(address: &str, data: &Path, image: &[u8]) -> usize {
    let (file, mut sent) = (tempfile::NamedTempFile::new().unwrap(), 0);
    fs::write(file.path(), image).unwrap();
    files::put_image(address, &Outgoing::new(file.path(), id_of(image)), counter(&mut sent)).await.unwrap();
    assert!(fs::read(Roots::at(Directory::Images.path(data)).path(id_of(image))).unwrap() == image);
    sent
}

#[tokio::test]
async fn only_the_blocks_that_no_image_of_the_receiver_has_are_transferred() {
    let (data, own) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (address, roots) = (serve(data.path()).await, Roots::at(own.path().into()));
    let (first, other) = (blocks(0..200), blocks(1000..1100));
    let moved = [blocks(500..501), blocks(100..200), blocks(501..503), blocks(1..100), b"end".into()].concat();
    let of_both = [blocks(1050..1100), blocks(7..8).repeat(3), blocks(0..50), b"end".into()].concat();
    for (image, new) in
        [(&first, first.len()), (&first, 0), (&other, other.len()), (&moved, 3 * BLOCK + 3), (&of_both, 0)]
    {
        assert_eq!(put(&address, data.path(), image).await, new);
        let mut fetched = 0;
        files::fetch_image(&address, id_of(image), &roots, counter(&mut fetched)).await.unwrap();
        assert!(fs::read(roots.path(id_of(image))).unwrap() == *image);
        // `fetch_image` leaves it to its caller to ask only for what is missing.
        assert!(fetched == new || *image == first, "{fetched} of {new} bytes");
    }
    let missing = files::fetch_image(&address, id_of(b"none"), &roots, |_, _| ()).await;
    assert!(matches!(missing, Err(FilesError::Missing)), "{missing:?}");

    fs::remove_file(roots.path(id_of(&first))).unwrap();
    drop(roots.begin().unwrap());
    assert_eq!(fs::read_dir(own.path().join(".blocks")).unwrap().count(), 3, "hashes go with their image");
}

#[tokio::test]
async fn a_block_that_does_not_have_its_hash_gives_no_wrong_image() {
    let (data, own) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (address, agents) = (serve(data.path()).await, Roots::at(Directory::Images.path(data.path())));
    let version = |number| [blocks(0..100), blocks(number..number + 1)].concat();
    let damage = |roots: &Roots, image: &[u8]| {
        File::options().write(true).open(roots.path(id_of(image))).unwrap().write_all(b"rot").unwrap();
    };
    put(&address, data.path(), &version(200)).await;
    let roots = Roots::at(own.path().into());
    files::fetch_image(&address, id_of(&version(200)), &roots, |_, _| ()).await.unwrap();
    [&agents, &roots].into_iter().for_each(|roots| damage(roots, &version(200)));

    let (next, mut fetched) = (version(201), 0);
    assert_eq!(put(&address, data.path(), &next).await, BLOCK + next.len(), "the whole image follows");
    files::fetch_image(&address, id_of(&next), &roots, counter(&mut fetched)).await.unwrap();
    assert!(fs::read(roots.path(id_of(&next))).unwrap() == next && fetched == BLOCK + next.len());
    assert_eq!(put(&address, data.path(), &version(202)).await, BLOCK, "the damage misleads only once");
    assert_eq!(put(&address, data.path(), &version(200)).await, BLOCK, "the damaged image is repaired");

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), version(203)).unwrap();
    let refused = files::put_image(&address, &Outgoing::new(file.path(), id_of(&version(204))), |_, _| ()).await;
    assert!(matches!(&refused, Err(FilesError::Refused(why)) if why.contains("digest")), "{refused:?}");
    assert!(!agents.path(id_of(&version(204))).exists());
}
