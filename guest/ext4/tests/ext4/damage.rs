//! Tests that damaged file systems cause named errors, but no panics or endless loops.

use lockstep_ext4::{Device, Error, FileSystem, FileType, New, Node, ROOT, RenameMode};
use lockstep_kernels::random::Random;
use seeds::seeds;

use crate::support::{Disk, File, make, mount};

/// Accesses everything in the file system. Continues with the next part after an error.
fn use_everything<D: Device>(fs: &mut FileSystem<D>) {
    let mut directories = vec![ROOT];
    let mut seen = 0;
    while let Some(directory) = directories.pop() {
        let mut cookie = 0;
        while let Ok(entries) = fs.read_directory(directory, cookie) {
            let Some(last) = entries.last() else { break };
            assert!(last.cookie > cookie, "reading a directory does not get on");
            cookie = last.cookie;
            for entry in entries.into_iter().filter(|entry| entry.name != b"." && entry.name != b"..") {
                seen += 1;
                if seen > 2000 {
                    return;
                }
                let _ = fs.lookup(directory, &entry.name);
                match fs.attributes(entry.inode).map(|attributes| attributes.file_type) {
                    Ok(FileType::Directory) => directories.push(entry.inode),
                    Ok(FileType::Symlink) => drop(fs.read_link(entry.inode)),
                    Ok(FileType::Regular) => {
                        let _ = fs.read(entry.inode, 0, &mut vec![0; 100_000]);
                        let _ = fs.write(entry.inode, 3000, &[1; 9000]);
                        let _ = fs.allocate(entry.inode, 50_000, 9000);
                        let _ = fs.punch_hole(entry.inode, 2000, 5000);
                        let _ = fs.truncate(entry.inode, 2500);
                    }
                    _ => (),
                }
                let _ = fs.rename(
                    (directory, &entry.name),
                    (ROOT, format!("moved {seen}").as_bytes()),
                    RenameMode::Replace,
                );
                if let Ok(removed) = fs.unlink(directory, &entry.name)
                    && removed.last
                {
                    let _ = fs.release(removed.inode);
                }
            }
        }
        let new = New { node: Node::Regular, permissions: 0, uid: 0, gid: 0 };
        for number in 0..20 {
            let _ = fs.create(directory, format!("{number:0>200}").as_bytes(), &new);
        }
    }
    let _ = fs.commit();
}

/// An image with all kinds of structures. It was not unmounted, so the journal is in use.
fn image(options: &[&str]) -> Vec<u8> {
    let disk = Disk::new(make(6 << 10, options));
    let mut fs = mount(&disk);
    let new = New { node: Node::Regular, permissions: 0, uid: 0, gid: 0 };
    for number in 0..60 {
        let file = fs.create(ROOT, format!("{number:0>100}").as_bytes(), &new).unwrap();
        (0..8).for_each(|part| fs.write(file, part * 9000, &[5; 1000]).unwrap());
        if number == 30 {
            fs.unmount().unwrap();
            fs = mount(&disk);
        }
    }
    let directory = fs.create(ROOT, b"directory", &New { node: Node::Directory, ..new }).unwrap();
    fs.create(directory, b"link", &New { node: Node::Symlink(&[b'x'; 100]), ..new }).unwrap();
    let open = fs.unlink(ROOT, format!("{:0>100}", 40).as_bytes()).unwrap();
    assert!(open.last);
    fs.commit().unwrap();
    disk.image()
}

#[test]
fn flipped_bits_and_foreign_bytes_end_in_named_errors() {
    // Without checksums, more of the damage reaches the code after the checks.
    let images = [image(&["-b", "1024"]), image(&["-b", "1024", "-O", "^metadata_csum"])];
    for seed in seeds!(300, "LOCKSTEP_ROUNDS") {
        let mut random = Random::new(seed);
        let mut damaged = random.pick(&images).clone();
        // Damage only blocks with contents, because most of the disk is empty.
        let blocks: Vec<usize> = (0..damaged.len())
            .step_by(1024)
            .filter(|&at| damaged[at..at + 1024].iter().any(|&byte| byte != 0 && byte != 5))
            .collect();
        for _ in 0..1 + random.below(6) {
            let at = *random.pick(&blocks) + random.below(1024) as usize;
            match random.below(4) {
                0 => damaged[at] = random.below(256) as u8,
                1 => damaged[at] = 0xff,
                2 => damaged[at & !3..][..4].copy_from_slice(&(random.below(8000) as u32).to_le_bytes()),
                _ => damaged[at] ^= 1 << random.below(8),
            }
        }
        for read_only in [true, false] {
            if let Ok(mut fs) = FileSystem::mount(Disk::new(damaged.clone()), read_only) {
                use_everything(&mut fs);
            }
        }
    }
}

#[test]
fn a_file_system_that_cannot_be_mounted_says_why() {
    let whole = make(6 << 10, &["-b", "1024"]);
    let error = |image: Vec<u8>| FileSystem::mount(Disk::new(image), false).map(drop).unwrap_err();
    assert_eq!(error(vec![0; 1 << 20]), Error::NotExt4);
    assert_eq!(error(vec![]), Error::NotExt4);
    assert_eq!(error(whole[..4 << 20].to_vec()).errno(), 117);
    for (options, feature) in [
        (&["-O", "bigalloc"][..], "bigalloc"),
        (&["-O", "inline_data"], "inline_data"),
        (&["-O", "^has_journal"], "no journal"),
        (&["-O", "casefold"], "casefold"),
        (&["-O", "quota"], "quota"),
    ] {
        let error = error(make(16 << 10, options)).to_string();
        assert!(error.contains(feature) && error.contains('`'), "{error}");
    }
    // If `debugfs` has marked a file system as damaged, it must not be mounted for writing.
    let file = File::new(&whole);
    file.run("debugfs", &["-w", "-R", "ssv state 2"]);
    assert!(error(file.image()).to_string().contains("e2fsck"));
}
