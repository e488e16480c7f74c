//! Refuses a copy of directories that cannot fit, before it fills a disk. A host that does not answer counts as
//! having room.

use anyhow::{Context, ensure};
use indicatif::HumanBytes;
use lockstep_cluster::files::space;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_image::cache;
use lockstep_operations::volumes;
use lockstep_operations::volumes::COPIES;
use lockstep_store::catalogue::Catalogue;
use lockstep_store::space::usage::{FileSystemUsage, bytes_below};
use lockstep_store::space::{FileSystem, Kind};
use lockstep_tree::contents::Contents;

use super::Stack;

/// The hosts are not asked for less, since one that has just died would delay the command.
const MIN_BYTES: u64 = 1 << 20;
const REMEDY: &str = "Make room (lockstep df), or mount less";

/// The bytes that new data of this kind can take. A stored image counts, because it may be the very one.
fn room(disk: &FileSystemUsage, kind: Kind) -> u64 {
    let rows = disk.usage.iter();
    rows.map(|row| if [kind, row.kind] == [Kind::Images; 2] { row.used_bytes } else { row.reclaimable_bytes })
        .fold(disk.free_bytes, u64::saturating_add)
}

fn lack(place: &str, needed: u64, room: u64) -> String {
    format!("{place} needs at least {}, and has {}", HumanBytes(needed), HumanBytes(room))
}

fn host_of(address: &str) -> Option<&str> {
    Some(address.rsplit_once(':')?.0)
}

impl Stack<'_> {
    /// The file system of each host that has this kind of data.
    async fn disks(&self, kind: Kind) -> anyhow::Result<Vec<(String, FileSystemUsage)>> {
        let hosts = space::of_hosts(&*self.managed.view()?).await.into_iter();
        let has_kind = |disk: &FileSystemUsage| disk.usage.iter().any(|row| row.kind == kind);
        Ok(hosts.filter_map(|(host, disks)| Some((host, disks.ok()?.into_iter().find(has_kind)?))).collect())
    }

    /// For images with so many bytes of the host's files.
    pub(super) async fn check_room_for_images(&self, bytes: u64) -> anyhow::Result<()> {
        if bytes < MIN_BYTES {
            return Ok(());
        }
        let cache = cache::directory().context("there is no home directory")?;
        let here = FileSystem::of(&cache)?.free + bytes_below(&cache);
        ensure!(bytes <= here, "{}. {REMEDY}", lack(&cache.display().to_string(), bytes, here));
        let disks = self.disks(Kind::Images).await?;
        let best = disks.iter().map(|(_, disk)| room(disk, Kind::Images)).max().unwrap_or(u64::MAX);
        let is_certain = disks.len() == self.managed.view()?.hosts.len();
        ensure!(bytes <= best || !is_certain, "{}. {REMEDY}", lack("even the emptiest host", bytes, best));
        Ok(())
    }

    /// For volumes with these contents. Returns the storage nodes to avoid.
    pub(super) async fn check_room_for_volumes(
        &self,
        catalogue: &Catalogue,
        copies: Vec<Contents>,
    ) -> anyhow::Result<Vec<u64>> {
        let sizes = Vec::from_iter(copies.iter().map(|it| it.stored_bytes));
        if let Ok(avoided) = self.check_sizes(catalogue, &sizes).await {
            return Ok(avoided);
        }
        note!("room is short: reading the files, because their zeros need none");
        // So much is refused anyway, and the rest of a large library need not be read.
        let maximum = FileSystem::of(&volumes::data_directory("compose")?)?.free.saturating_mul(2).max(MIN_BYTES);
        let count = move |it: &Contents| it.data_bytes(it.stored_bytes.min(maximum));
        let sizes = on_a_thread(move || Ok(copies.iter().map(count).collect::<std::io::Result<Vec<u64>>>()?)).await?;
        self.check_sizes(catalogue, &sizes).await
    }

    /// Checks the room for volumes of these sizes, each of which is first made on this computer.
    async fn check_sizes(&self, catalogue: &Catalogue, sizes: &[u64]) -> anyhow::Result<Vec<u64>> {
        self.check_bytes(catalogue, sizes.iter().sum(), sizes.iter().copied().max().unwrap_or(0)).await
    }

    /// Checks the room for so many bytes that go straight to the storage nodes.
    pub(super) async fn check_room_in_store(&self, catalogue: &Catalogue, bytes: u64) -> anyhow::Result<Vec<u64>> {
        self.check_bytes(catalogue, bytes, 0).await
    }

    /// `largest`: the size of the largest temporary copy.
    async fn check_bytes(&self, catalogue: &Catalogue, sum: u64, largest: u64) -> anyhow::Result<Vec<u64>> {
        if sum < MIN_BYTES {
            return Ok(Vec::new());
        }
        let scratch = volumes::data_directory("compose")?;
        let here = FileSystem::of(&scratch)?;
        // The storage node of a lone machine is in that directory, and its agent does not report it.
        let with_copy = sum.max(2 * largest);
        if self.lone.is_some() {
            let place = format!("{}{}", if largest > 0 { "with a temporary copy, " } else { "" }, scratch.display());
            ensure!(with_copy <= here.free, "{}. {REMEDY}", lack(&place, with_copy, here.free));
            return Ok(Vec::new());
        }
        let place = format!("the temporary copy in {}", scratch.display());
        ensure!(largest <= here.free, "{}. {REMEDY}", lack(&place, largest, here.free));

        let (view, own_name) = (self.managed.view()?, nix::unistd::gethostname()?);
        let (mut lacks, mut avoided) = (Vec::new(), Vec::new());
        for (host, disk) in self.disks(Kind::Volumes).await? {
            let is_here = own_name == host.as_str() && disk.size_bytes == here.size;
            let needed = if is_here { with_copy } else { sum };
            if needed > room(&disk, Kind::Volumes) {
                let place =
                    if is_here && largest > 0 { "with the temporary copy, this computer" } else { host.as_str() };
                lacks.push(lack(place, needed, room(&disk, Kind::Volumes)));
                let agent = view.hosts.get(&host).and_then(|it| host_of(it.record.as_ref()?.control.as_ref()?));
                avoided.extend(catalogue.nodes.iter().filter(|(_, it)| host_of(&it.address) == agent).map(|it| *it.0));
            }
        }
        ensure!(lacks.len() <= catalogue.nodes.len().saturating_sub(COPIES), "{}. {REMEDY}", lacks.join("; "));
        Ok(avoided)
    }
}
