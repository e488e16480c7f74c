//! Open files that report events, and waiting for many files.

pub mod epoll;
pub mod eventfd;
pub mod inotify;
pub mod lease;
pub mod pidfd;
pub mod poll;
pub mod sigio;
pub mod signalfd;
pub mod timerfd;
