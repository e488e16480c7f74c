use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use lockstep_ext4::FileSystem;
use tempfile::TempDir;

use crate::attributes::Provenance;
use crate::drain::drain;
use crate::fill::Filler;
use crate::ids::IdMaps;
use crate::image::Image;
use crate::node::{Kind, Node};
use crate::pack::Packer;
use crate::read_only::Device;
use crate::stream::{Record, Writer};
use crate::unpack::unpack;
use crate::walk::{Layout, measure};

/// All that a copy must keep, by tools that are not ours.
const LIST: &str = r"find . -printf '%p %y %m %U %G %T@ %l ' \( -type d -o -printf '%s %n' \) -printf '\n' | sort
    find . -type f -exec md5sum {} + | sort";

struct Place(TempDir);

impl Place {
    fn with(script: &str) -> Self {
        let place = Place(tempfile::tempdir().unwrap());
        place.shell(script);
        place
    }

    #[track_caller]
    fn shell(&self, script: &str) -> String {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into()
    }

    fn layout(&self, name: &str) -> Layout<PathBuf> {
        Layout::whole(self.0.path().join(name))
    }

    /// Copies through a file system. `changes` are made after the drafts. Returns the bytes of the stream.
    fn copy(&self, from: &Layout<PathBuf>, changes: &str, to: &Layout<PathBuf>) -> usize {
        self.copy_as(&Provenance::Volume, from, changes, to).unwrap()
    }

    fn copy_as(
        &self,
        provenance: &Provenance,
        from: &Layout<PathBuf>,
        changes: &str,
        to: &Layout<PathBuf>,
    ) -> anyhow::Result<usize> {
        let (mut stream, mut back) = (Vec::new(), Vec::new());
        let mut packer = Packer::new(&mut stream);
        packer.drafts(from).unwrap();
        self.shell(changes);
        packer.tree(from).unwrap();
        let image = File::create_new(self.0.path().join("image")).unwrap();
        image.set_len(64 << 20).unwrap();
        let fill = |device: &mut Image<'_>| {
            let mut filler = Filler::format(device, &stream[..], 1 << 60)?;
            filler.drafts(&drop).and_then(|()| filler.tree(&drop))
        };
        Image::with(&image, fill).unwrap();
        self.shell("e2fsck -fn image; rm image");
        drain(&mut FileSystem::mount(Device::of_file(image).unwrap(), true).unwrap(), &mut back, &drop).unwrap();
        unpack(&back[..], to, provenance).map(|()| stream.len())
    }

    fn set_aside(&self, from: &str, to: &str) {
        let mut stream = Vec::new();
        Packer::exact(&mut stream).tree(&self.layout(from)).unwrap();
        unpack(&stream[..], &self.layout(to), &Provenance::Host).unwrap();
    }

    /// The owners, modes and access control lists of the files in a directory.
    fn rights(&self, name: &str) -> String {
        self.shell(&format!("cd {name}; find . ! -type l | sort | xargs getfacl --numeric"))
    }
}

#[test]
fn a_copy_has_what_has_changed_after_its_drafts() {
    let place = Place::with(
        "mkdir -p back/grown back/stale/deep from/old/deep; echo >back/old; ln -s /nowhere back/new; cd from
         for name in same edited zeroed punched shrunk grown emptied gone old/deep/file; do seq 150000 >$name; done
         ln same old/twin; ln -s ../same old/link; mkfifo pipe; echo x >set-id; chmod 6751 set-id; : >empty
         truncate -s 1G holes; echo end >>holes; echo x >\"$(printf 'not\\377\\ntext')\"; touch -d @-5.25 same",
    );
    let (from, back) = (place.layout("from"), place.layout("back"));
    rustix::fs::setxattr(from.root.join("same"), "user.tag", b"a\0b", rustix::fs::XattrFlags::empty()).unwrap();
    let usage = measure(&from).unwrap();
    assert!(usage.files == 18 && usage.bytes > 1 << 30 && usage.stored_bytes < 9 << 20, "{usage:?}");
    let bytes = place.copy(
        &from,
        "cd from; cp -p edited ../times; printf x | dd of=edited bs=1 seek=300000 conv=notrunc; touch -r ../times edited
         dd if=/dev/zero of=zeroed bs=5000 seek=3 count=3 conv=notrunc; fallocate -p -o 100000 -l 600000 punched
         truncate -s 300001 shrunk; echo more >>grown; truncate -s 0 emptied; truncate -s 1M emptied
         rm gone; echo fresh >fresh; mv old new",
        &back,
    );
    assert!(bytes < usage.stored_bytes as usize + (2 << 20), "only what differs is sent again: {bytes}");
    let without_holes = |name| place.shell(&format!("cd {name}; tail -c 4 holes; mv holes ..; touch -d @1 .; {LIST}"));
    assert_eq!(without_holes("from"), without_holes("back"));
    assert!(place.shell("stat -c %b holes").trim().parse::<u32>().unwrap() < 100);
    assert_eq!(lockstep_image::extended::of_host(&back.root.join("same")).unwrap()[&b"user.tag"[..]], b"a\0b");
}

/// Reading the zeros would take hours.
#[test]
fn holes_are_not_read() {
    let place = Place::with(
        "mkdir from back; cd from
         for n in 1 2 3 4; do echo first >$n; truncate -s 1T $n; echo last >>$n; truncate -s 2T $n; done",
    );
    place.copy(&place.layout("from"), "", &place.layout("back"));
    let found = place.shell("cd back; head -c 6 4; dd if=4 bs=1 skip=1T count=5; stat -c %s 4");
    assert_eq!(found, format!("first\nlast\n{}\n", 2u64 << 40));
}

#[test]
fn grafts_are_elsewhere_and_what_is_left_out_stays() {
    let place = Place::with(
        "mkdir -p from/db from/own graft back/own back/db back-graft
         echo row >graft/table; echo hidden >from/db/hidden; echo theirs >from/own/a; echo ours >back/own/b
         echo old >from/compose.yaml; echo edited >back/compose.yaml; echo stale >back-graft/stale",
    );
    let (mut from, mut back) = (place.layout("from"), place.layout("back"));
    from.grafts.insert("db".into(), place.layout("graft").root);
    back.grafts.insert("db".into(), place.layout("back-graft").root);
    from.left_out.insert("own".into());
    back.left_out.extend(["own".into(), "compose.yaml".into()]);
    place.copy(&from, "", &back);
    let files = place.shell("grep -r . back back-graft | LC_ALL=C sort");
    assert_eq!(files, "back-graft/table:row\nback/compose.yaml:edited\nback/own/b:ours\n");

    from.grafts.insert("missing".into(), place.layout("graft").root);
    assert!(measure(&from).unwrap_err().to_string().contains("lacks the directory ./missing"));
}

#[test]
fn a_damaged_volume_writes_nothing_outside_of_its_directory() {
    let node = |name: &str, kind| {
        let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let (link, accessed_ns, modified_ns, extended) = Default::default();
        let name = name.into();
        Record::Node(Node { name, kind, link, permissions: 0o700, uid, gid, accessed_ns, modified_ns, extended })
    };
    for names in [&["../outside"][..], &[".."], &["/outside"], &[""], &["twice", "twice"]] {
        let (place, mut stream) = (Place::with("mkdir back"), Vec::new());
        let mut writer = Writer::new(&mut stream);
        let entries = names.iter().map(|name| node(name, Kind::Symlink(b"..".into())));
        for record in [node("", Kind::Directory)].into_iter().chain(entries).chain([Record::Close]) {
            writer.record(record).unwrap();
        }
        drop(writer);
        let error = unpack(&stream[..], &place.layout("back"), &Provenance::Volume).unwrap_err();
        assert!(error.to_string().contains("the volume is damaged"), "{names:?}: {error:#}");
        assert_eq!(place.shell("ls"), "back\n");
    }
}

/// `data` has files with and without access control lists, in a directory that gives new files one.
const WITH_ACLS: &str =
    "mkdir -p data/inner; cd data; touch plain secret inner/plain; chmod 640 plain; chmod 600 secret
    mkfifo -m 600 pipe; setfacl -m u:1234:rw secret pipe; setfacl -m g:77:rx,d:g:77:r . inner; cd ..";

#[test]
fn a_copy_that_is_set_aside_has_exactly_the_rights_of_its_original() {
    let place = Place::with(&format!("{WITH_ACLS}; setfacl -k data; setfacl -m d:u:4321:rwx .; mkdir aside"));
    let (name, flags) = ("user.overlay.opaque", rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(place.layout("data/inner").root, name, b"y", flags).unwrap();
    place.set_aside("data", "aside");
    assert_eq!(place.rights("aside"), place.rights("data"));
    assert_eq!(rustix::fs::getxattr(place.layout("aside/inner").root, name, &mut [0u8; 8]), Ok(1));
}

#[test]
fn a_group_gains_no_rights_where_access_control_lists_cannot_be_kept() {
    let place = Place::with(&format!("{WITH_ACLS}; mkdir aside"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            place.shell("mount --make-rprivate /; mount -t ramfs none aside");
            place.set_aside("data", "aside");
            assert_eq!(place.shell("stat -c %a data/secret aside/secret aside/plain"), "660\n600\n640\n");
        });
    });
}

#[test]
fn files_that_return_from_a_volume_keep_their_access_control_lists() {
    let place = Place::with(&format!("{WITH_ACLS}; cp -a data guest"));
    let (before, data) = (place.rights("data"), place.layout("data"));
    place.copy(&place.layout("guest"), "echo new >guest/secret", &data);
    assert_eq!(place.rights("data"), before);

    // As in Docker, a new file inherits a list, and a new mode changes the mask.
    place.copy(&place.layout("guest"), "touch guest/new; chmod 644 guest/new; chmod 640 guest/secret", &data);
    let lists = place.shell("getfacl --numeric --omit-header --no-effective data/new data/secret | xargs");
    let secret = "user::rw- user:1234:rw- group::--- mask::r-- other::---\n";
    assert!(lists.contains("group:77:r--") && lists.ends_with(secret), "{lists}");
}

#[test]
fn remapped_files_get_their_owners_back_and_no_privileges_on_the_host() {
    let place = Place::with(
        "mkdir -p guest/new data; touch data/mine data/given data/root guest/mine guest/given guest/root guest/ping
         chown 200000:200000 data; chown 1000:200005 data/mine; chown 1000:1000 data/given; cd guest
         chown 65534:5 mine; chown 7:8 given; chown 65534:65534 root new; chmod 644 *; chmod 6755 root; chmod 755 . new",
    );
    let (guest, data) = (place.layout("guest"), place.layout("data"));
    // CAP_NET_RAW, in revision 2.
    let capability = [0x0200_0001u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    rustix::fs::setxattr(guest.root.join("ping"), "security.capability", &capability, rustix::fs::XattrFlags::empty())
        .unwrap();
    let map = || "0 200000 65536\n".parse().unwrap();
    let remapped = Provenance::RemappedVolume(IdMaps { users: map(), groups: map() });
    place.copy_as(&remapped, &guest, "", &data).unwrap();
    assert_eq!(
        place.shell("cd data; stat -c '%n %u:%g %a' . given mine new root"),
        ". 200000:200000 755\ngiven 200007:200008 644\nmine 1000:200005 644\nnew 265534:265534 755\nroot 0:0 755\n"
    );
    let confined = [0x0300_0001u32, 1 << 13, 0, 0, 0, 200_000].map(u32::to_le_bytes).concat();
    assert_eq!(
        lockstep_image::extended::of_host(&data.root.join("ping")).unwrap()[&b"security.capability"[..]],
        confined
    );

    for (change, why) in
        [("mknod guest/null c 1 3", "is a device"), ("rm guest/null; chown 70000 guest/mine", "ID 70000")]
    {
        let error = place.copy_as(&remapped, &guest, change, &data).unwrap_err();
        assert!(format!("{error:#}").contains(why), "{error:#}");
    }
}
