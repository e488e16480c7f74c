//! Terminals, and the console: the standard streams of the first program.

pub mod console;
pub mod labelled;
pub mod line;
pub mod pty;
pub mod terminal;
