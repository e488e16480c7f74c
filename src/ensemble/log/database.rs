//! The log's database on a disk that may be sick. After an I/O error redb refuses all work, so it is opened anew.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use redb::{Database, DatabaseError};
use tokio::sync::oneshot;

use super::store::StoreError;
use crate::disk::{Health, RETRY};

/// The most bytes of the database that are cached. The newest entries are in memory anyway. By default, redb takes up to
/// 1 GiB.
pub(crate) const CACHE_BYTES: usize = 8 << 20;

/// Where the database is. Simulations have their own.
pub trait Medium: Send + Sync {
    /// Opens the database again after an error.
    fn reopen(&self) -> Result<Database, DatabaseError>;

    /// Is awaited before each write. A simulated disk hangs here.
    fn answers(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }
}

/// The database in a file.
pub(crate) struct InFile(pub PathBuf);

impl Medium for InFile {
    fn reopen(&self) -> Result<Database, DatabaseError> {
        drop_cache(&self.0)?;
        Database::builder().set_cache_size(CACHE_BYTES).open(&self.0)
    }
}

/// After a failed flush, Linux keeps pages in its cache that the disk lacks. No later commit may build on them, in this
/// process or in the next one.
pub(crate) fn drop_cache(path: &Path) -> std::io::Result<()> {
    let file = File::open(path)?;
    file.sync_data()?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

type Job = Box<dyn FnOnce() + Send>;

/// The database of a running member.
pub(super) struct Guarded {
    /// `None` after an error.
    open: Mutex<Option<Arc<Database>>>,
    /// `None`: an error is final.
    medium: Option<Arc<dyn Medium>>,
    /// The thread that writes. Simulations have none, because it would depend on real time.
    thread: Option<mpsc::Sender<Job>>,
    pub health: Arc<Health>,
}

impl Guarded {
    pub fn new(database: Database, medium: Option<Arc<dyn Medium>>, threaded: bool) -> std::io::Result<Arc<Self>> {
        let (jobs, inbox) = mpsc::channel::<Job>();
        if threaded {
            std::thread::Builder::new().name("log".into()).spawn(move || inbox.into_iter().for_each(|job| job()))?;
        }
        let open = Mutex::new(Some(Arc::new(database)));
        Ok(Arc::new(Guarded { open, medium, thread: threaded.then_some(jobs), health: Arc::default() }))
    }

    fn open(&self) -> MutexGuard<'_, Option<Arc<Database>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `read` on the caller's thread if the database is open, and otherwise as soon as it can be opened.
    pub async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl Fn(&Database) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let open = self.open().clone();
        match open.map(|database| read(&database)) {
            Some(result) if !result.as_ref().is_err_and(|error| self.may_pass(error)) => result,
            Some(_) | None => self.persist(read).await,
        }
    }

    /// Repeats `work` until the disk lets it succeed. A commit that has failed may have taken effect.
    pub async fn persist<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Database) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let (writing, work) = (self.health.begin(), Arc::new(work));
        loop {
            if let Some(medium) = &self.medium {
                medium.answers().await;
            }
            let (this, work, (done, result)) = (self.clone(), work.clone(), oneshot::channel());
            let job = move || drop(done.send(this.attempt(&*work)));
            match &self.thread {
                Some(thread) => thread.send(Box::new(job)).map_err(|_| StoreError::Thread)?,
                None => job(),
            }
            match result.await.map_err(|_| StoreError::Thread)? {
                Err(error) if self.may_pass(&error) => writing.failed(&error),
                result => return result,
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    fn attempt<T>(&self, work: &impl Fn(&Database) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let open = self.open().clone();
        let database = match (open, &self.medium) {
            (Some(database), _) => database,
            (None, Some(medium)) => Arc::new(medium.reopen().map_err(redb::Error::from)?),
            (None, None) => return Err(redb::Error::PreviousIo.into()),
        };
        let result = work(&database);
        *self.open() = result.is_ok().then(|| database.clone());
        result
    }

    /// Whether an error is the disk's, and says nothing about the data. (A reader may still hold the database that has
    /// failed.)
    fn may_pass(&self, error: &StoreError) -> bool {
        use redb::Error::{DatabaseAlreadyOpen, Io, PreviousIo};
        self.medium.is_some()
            && match error {
                StoreError::Database(Io(error)) => crate::disk::is_sick(error),
                error => matches!(error, StoreError::Database(PreviousIo | DatabaseAlreadyOpen)),
            }
    }
}
