//! Recording and replay of machines in this process, `lockstep` as a child process, and load on the host.

pub mod disk;
pub mod image;
pub mod load;
pub mod machine;
pub mod moving;
pub mod process;
pub mod script;
