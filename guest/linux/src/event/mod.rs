//! Open files that report events, and waiting for many files.

pub mod epoll;
pub mod eventfd;
pub mod pidfd;
pub mod signalfd;
pub mod timerfd;
