//! How much memory is in use, and the files of `/proc` that say so.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write;
use core::ops::Range;

use super::{Area, Backing, Memory, fallible, heap, pages, user};
use crate::arch::context;
use crate::errno::Answer;
use crate::memory::frames::{self, PAGE};
use crate::memory::heap::Class;

const KIB_PER_PAGE: u64 = PAGE / 1024;
const EVERYWHERE: Range<u64> = 0..u64::MAX;

/// A line as in `/proc/meminfo`.
fn line(name: &str, kib: u64) -> String {
    alloc::format!("{name}:{kib:0$} kB\n", 23 - name.len())
}

/// Such lines, from names and numbers of pages.
fn lines(values: &[(&str, u64)]) -> String {
    values.iter().map(|(name, pages)| line(name, pages * KIB_PER_PAGE)).collect()
}

/// `/proc/meminfo`
pub fn meminfo() -> String {
    let ((free, total), (stored, in_ram), dirty) = (frames::usage(), pages::cached(), pages::dirty());
    let anonymous = frames::used().saturating_sub(stored + in_ram + heap::pages() + frames::tables());
    let (reclaimable, stacks) = (heap::bytes(Class::Reclaimable) / 1024, context::stack_bytes() / 1024);
    let unreclaimable = heap::bytes(Class::Unreclaimable) / 1024 - stacks;
    let mut text = lines(&[
        ("MemTotal", total),
        ("MemFree", free),
        ("MemAvailable", free + stored),
        ("Buffers", 0),
        ("Cached", stored + in_ram),
        ("SwapCached", 0),
        ("Active", anonymous + in_ram),
        ("Inactive", stored),
        ("Active(anon)", anonymous + in_ram),
        ("Inactive(anon)", 0),
        ("Active(file)", 0),
        ("Inactive(file)", stored),
        ("SwapTotal", 0),
        ("SwapFree", 0),
        ("Dirty", dirty),
        ("Writeback", 0),
        ("AnonPages", anonymous),
        ("Shmem", in_ram),
    ]);
    text += &line("Slab", reclaimable + unreclaimable);
    text += &line("SReclaimable", reclaimable);
    text += &line("SUnreclaim", unreclaimable);
    text += &line("KernelStack", stacks);
    text + &lines(&[("PageTables", frames::tables()), ("CommitLimit", total), ("Committed_AS", anonymous + in_ram)])
}

/// The resident pages of an area.
#[derive(Clone, Copy, Default)]
struct Resident {
    all: u64,
    /// Those that are not a file's or shared memory.
    anonymous: u64,
    /// Those that somebody else uses too.
    shared: u64,
    /// Those that are both.
    shared_anonymous: u64,
    locked: u64,
    /// The sum of each page's bytes divided by its number of users.
    proportional_bytes: u64,
    /// Pages of the root image, which take none of the guest's memory.
    never_freed: u64,
}

impl Memory {
    /// The bytes of all areas.
    pub fn virtual_bytes(&self) -> u64 {
        self.bytes_in(&EVERYWHERE, |_| true)
    }

    /// The number of resident pages, and the most that there were.
    pub fn resident(&self) -> (u64, u64) {
        self.map.resident()
    }

    /// The addresses of the pages in this range that were accessed.
    pub fn mapped_pages(&self, range: Range<u64>) -> Vec<u64> {
        let mut pages = Vec::new();
        self.map.each(range, |at, _| pages.push(at));
        pages
    }

    /// About how many frames would be free without it.
    pub fn weight(&self) -> u64 {
        self.resident().0 + self.map.tables() + (self.areas.len() * 2 * size_of::<Area>()) as u64 / PAGE
    }

    /// Whether the contents of the page at this address are in memory.
    pub fn is_in_core(&self, address: u64) -> bool {
        self.area_at(address).is_some_and(|(start, area)| match &area.backing {
            _ if self.map.get(address).is_some() => true,
            Backing::Pages(pages, first) => pages.is_in_memory(first + (address - start) / PAGE),
            Backing::Zero => false,
        })
    }

    fn count(&self, start: u64, area: &Area, sum: &mut Resident) {
        self.map.each(start..area.end, |at, mapping| {
            if mapping.is_resident() {
                let is_cached = matches!(&area.backing, Backing::Pages(pages, first)
                    if pages.has_frame(first + (at - start) / PAGE, mapping.frame));
                let users = match mapping.frame.users() {
                    u32::MAX => 1,
                    users => (users - u32::from(is_cached)).max(1),
                };
                sum.all += 1;
                sum.anonymous += u64::from(!is_cached);
                sum.shared += u64::from(users > 1);
                sum.shared_anonymous += u64::from(users > 1 && !is_cached);
                sum.locked += u64::from(area.traits.locked);
                sum.proportional_bytes += PAGE / u64::from(users);
                sum.never_freed += u64::from(mapping.frame.users() == u32::MAX);
            }
        });
    }

    fn count_all(&self) -> Resident {
        let mut sum = Resident::default();
        self.areas().for_each(|(start, area)| self.count(start, area, &mut sum));
        sum
    }

    fn pages_where(&self, count: impl Fn(&Area) -> bool) -> u64 {
        self.bytes_in(&EVERYWHERE, count) / PAGE
    }

    /// The memory that it takes. A page with several users counts in part.
    pub fn charged_bytes(&self) -> u64 {
        let sum = self.count_all();
        sum.proportional_bytes - sum.never_freed * PAGE
    }

    /// `/proc/PID/statm`
    pub fn statm(&self) -> String {
        let Resident { all, anonymous, .. } = self.count_all();
        let code = self.pages_where(|area| area.protection.execute);
        let data = self.pages_where(|area| area.is_data() || area.traits.grows_down);
        alloc::format!("{} {all} {} {code} 0 {data} 0\n", self.virtual_bytes() / PAGE, all - anonymous)
    }

    /// The lines of `/proc/PID/status` about memory.
    pub fn status(&self) -> String {
        let Resident { all, anonymous, .. } = self.count_all();
        let values = [
            ("VmSize", self.virtual_bytes() / PAGE),
            ("VmLck", self.pages_where(|area| area.traits.locked)),
            ("VmHWM", self.resident().1),
            ("VmRSS", all),
            ("RssAnon", anonymous),
            ("RssFile", all - anonymous),
            ("RssShmem", 0),
            ("VmData", self.pages_where(Area::is_data)),
            ("VmStk", self.pages_where(|area| area.traits.grows_down)),
            ("VmExe", self.pages_where(|area| area.protection.execute)),
            ("VmPTE", self.map.tables()),
            ("VmSwap", 0),
        ];
        values.iter().map(|(name, pages)| alloc::format!("{name}:\t{:8} kB\n", pages * KIB_PER_PAGE)).collect()
    }

    /// `/proc/PID/maps`, or `smaps` if `sizes`.
    pub fn maps(&self, sizes: bool) -> Answer<Vec<u8>> {
        fallible::bytes(self.areas().map(|(start, area)| {
            let mut text = area.line(start);
            if sizes {
                let mut sum = Resident::default();
                self.count(start, area, &mut sum);
                let size = lines(&[("Size", (area.end - start) / PAGE), ("KernelPageSize", 1), ("MMUPageSize", 1)]);
                text.extend([size, sum.lines(), area.flags()].concat().bytes());
            }
            text
        }))
    }

    /// `/proc/PID/smaps_rollup`
    pub fn rollup(&self) -> String {
        let start = self.areas().next().map_or(0, |(start, _)| start);
        let end = self.areas().last().map_or(0, |(_, area)| area.end);
        let range = alloc::format!("{start:08x}-{end:08x} ---p 00000000 00:00 0 ");
        alloc::format!("{range:72} [rollup]\n{}", self.count_all().lines())
    }
}

impl Resident {
    /// Pages of files count as clean, and anonymous ones as dirty.
    fn lines(&self) -> String {
        let (shared_dirty, shared_clean) = (self.shared_anonymous, self.shared - self.shared_anonymous);
        lines(&[
            ("Rss", self.all),
            ("Pss", self.proportional_bytes.div_ceil(PAGE)),
            ("Shared_Clean", shared_clean),
            ("Shared_Dirty", shared_dirty),
            ("Private_Clean", self.all - self.anonymous - shared_clean),
            ("Private_Dirty", self.anonymous - shared_dirty),
            ("Referenced", self.all),
            ("Anonymous", self.anonymous),
            ("AnonHugePages", 0),
            ("Swap", 0),
            ("SwapPss", 0),
            ("Locked", self.locked),
        ])
    }
}

impl Area {
    /// Its line in `/proc/PID/maps`.
    fn line(&self, start: u64) -> Vec<u8> {
        let letter = |is_on, letter| if is_on { letter } else { '-' };
        let p = self.protection;
        let (read, write, execute) = (letter(p.read, 'r'), letter(p.write, 'w'), letter(p.execute, 'x'));
        let (sharing, offset) = (if self.shared { 's' } else { 'p' }, self.file_offset());
        let (device, inode) = self.file.as_ref().map_or((0, 0), |file| file.identity());
        let mut line = alloc::format!("{start:08x}-{:08x} {read}{write}{execute}{sharing} ", self.end);
        let _ = write!(line, "{offset:08x} 00:{device:02x} {inode} ");
        let line = if self.name.is_empty() { line } else { alloc::format!("{line:72} ") };
        [line.as_bytes(), &user::escaped(&self.name, b"\n"), b"\n"].concat()
    }

    /// Its last line in `/proc/PID/smaps`.
    fn flags(&self) -> String {
        let (p, t) = (self.protection, self.traits);
        let flags = [
            (p.read, "rd "),
            (p.write, "wr "),
            (p.execute, "ex "),
            (self.shared && self.may_write, "sh "),
            (true, "mr "),
            (self.may_write, "mw "),
            (true, "me "),
            (self.shared, "ms "),
            (t.grows_down, "gd "),
            (t.locked, "lo "),
            (t.sealed, "sl "),
            (t.not_dumped, "dd "),
            (t.not_inherited, "dc "),
            (t.wiped_in_child, "wf "),
        ];
        ["VmFlags: "].into_iter().chain(flags.iter().filter(|flag| flag.0).map(|flag| flag.1)).chain(["\n"]).collect()
    }
}
