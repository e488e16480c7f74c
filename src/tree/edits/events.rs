//! Waits for changes of the host's files. Without inotify, or beyond its limits, only the regular scans find them.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags as Flags, InitFlags, Inotify, WatchDescriptor};

/// A file that its writer keeps open counts as complete after this time without a write.
const WRITER_TIMEOUT: Duration = Duration::from_secs(5);

/// The default one watches nothing.
#[derive(Default)]
pub(super) struct Events {
    inotify: Option<Inotify>,
    directories: BTreeMap<WatchDescriptor, PathBuf>,
    /// The files that are open for writing, each with the time of its last write.
    written: BTreeMap<PathBuf, Instant>,
    has_news: bool,
}

impl Events {
    pub fn new() -> Self {
        Events { inotify: Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).ok(), ..Events::default() }
    }

    /// Watches a directory, unless it does already.
    pub fn watch(&mut self, directory: &Path) {
        let names = Flags::IN_CREATE | Flags::IN_DELETE | Flags::IN_MOVE;
        let flags = names | Flags::IN_MODIFY | Flags::IN_ATTRIB | Flags::IN_CLOSE_WRITE | Flags::IN_ONLYDIR;
        let watch = self.inotify.as_ref().and_then(|inotify| inotify.add_watch(directory, flags).ok());
        self.directories.extend(watch.map(|watch| (watch, directory.into())));
    }

    fn read(&mut self) {
        let Some(inotify) = &self.inotify else { return };
        // A busy writer must not keep this from returning.
        for event in (0..1024).map_while(|_| inotify.read_events().ok()).flatten() {
            self.has_news = true;
            if event.mask.contains(Flags::IN_IGNORED) {
                self.directories.remove(&event.wd);
            }
            let Some((directory, name)) = self.directories.get(&event.wd).zip(event.name) else { continue };
            let path = directory.join(name);
            // A new hard link is never closed.
            let is_begun = event.mask == Flags::IN_CREATE && path.symlink_metadata().is_ok_and(|it| it.len() == 0);
            if is_begun || event.mask.contains(Flags::IN_MODIFY) {
                self.written.insert(path, Instant::now());
            } else if !event.mask.contains(Flags::IN_ATTRIB) {
                self.written.remove(&path);
            }
        }
        self.written.retain(|_, at| at.elapsed() < WRITER_TIMEOUT);
    }

    pub fn is_being_written(&mut self, path: &Path) -> bool {
        self.read();
        self.written.contains_key(path)
    }

    /// Waits for an event, at most for this time. Returns whether there was one since the last call.
    pub fn wait(&mut self, timeout: Duration) -> bool {
        if !self.has_news {
            let mut all = Vec::from_iter(self.inotify.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)));
            let _ = poll(&mut all, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX));
        }
        self.read();
        std::mem::take(&mut self.has_news)
    }
}
