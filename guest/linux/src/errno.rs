//! The errors of system calls.

use linux_raw_sys::errno;

/// An error number of Linux.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub u32);

/// The result of a system call.
pub type Answer<T = u64> = Result<T, Errno>;

macro_rules! numbers {
    ($($name:ident)*) => {
        $(#[allow(missing_docs, reason = "Linux's names")] pub const $name: Errno = Errno(errno::$name);)*
        /// The name of an error.
        pub fn name(error: Errno) -> &'static str {
            match error.0 {
                $(errno::$name => stringify!($name),)*
                _ => "E?",
            }
        }
    };
}

numbers! {
    EALREADY ECONNABORTED EHOSTUNREACH EPROTO EPROTOTYPE ETOOMANYREFS EDOM EPFNOSUPPORT
    EPERM ENOENT ESRCH EINTR EIO ENXIO E2BIG ENOEXEC EBADF ECHILD EAGAIN ENOMEM EACCES EFAULT EEXIST EXDEV ENODEV
    ENOTDIR EISDIR EINVAL EMFILE ENOTTY EFBIG ENOSPC ESPIPE EROFS EPIPE ERANGE ENAMETOOLONG ENOSYS ENODATA ENOTEMPTY
    EBUSY ELOOP EOVERFLOW ENOTSOCK EDESTADDRREQ EPROTONOSUPPORT EOPNOTSUPP EAFNOSUPPORT EADDRINUSE EADDRNOTAVAIL
    ENETUNREACH ECONNRESET ENOBUFS EMSGSIZE ENOPROTOOPT ESOCKTNOSUPPORT EISCONN ENOTCONN ETIMEDOUT ECONNREFUSED
    EINPROGRESS ECANCELED
    ENFILE ETXTBSY ENOLCK ESTALE EDEADLK EIDRM ENOMSG
}

/// A signal has interrupted the call. It is restarted if the signal has no handler, or if the handler allows it
/// (`SA_RESTART`). Programs never see this error.
pub const RESTART: Errno = Errno(512);

/// A part of a file is only on the disk. The caller [loads](crate::memory::pages::Pages::prepare) it and tries again.
/// Programs never see this error.
pub const ABSENT: Errno = Errno(513);

/// Like [`RESTART`], but the call is restarted after any handler.
pub const RESTART_ALWAYS: Errno = Errno(516);

/// Converts the error of calls that are never restarted after a signal.
pub fn not_restarted<T>(answer: Answer<T>) -> Answer<T> {
    answer.map_err(|error| if error == RESTART { EINTR } else { error })
}
