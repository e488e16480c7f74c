//! Prints what the rewriter finds in ELF files, and what it leaves out: `cargo run --example survey FILE…`.

use lockstep_rewriter::{Error, Targets, rewrite};

fn main() -> std::io::Result<()> {
    let [count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch] = [0x1000; 8];
    let targets = Targets { count, limit, doorbell, ticks, seen_ticks, syscall, preempt, scratch };
    for name in std::env::args().skip(1) {
        match rewrite(&std::fs::read(&name)?, &targets) {
            Ok(Some(rewritten)) => println!("{name}: {:?}", rewritten.statistics),
            Ok(None) => println!("{name}: no code"),
            Err(Error::Format) => {}
            Err(error) => println!("{name}: {error}"),
        }
    }
    Ok(())
}
