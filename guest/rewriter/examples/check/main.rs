//! Rewrites ELF files, and checks each patch against its original: `cargo run --release --example check PATH…`.
//! A directory stands for all files below it. Equal files are checked once.

mod checker;

use lockstep_rewriter::Error;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

#[derive(Default)]
struct Totals {
    hashes: BTreeSet<u64>,
    files: usize,
    patches: usize,
    faults: usize,
}

impl Totals {
    fn add(&mut self, path: &Path) -> io::Result<()> {
        if !path.is_dir() {
            return self.add_file(path);
        }
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_type().map(|kind| kind.is_dir() || kind.is_file())? {
                self.add(&entry.path())?;
            }
        }
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> io::Result<()> {
        let (mut open, mut file) = (File::open(path)?, Vec::new());
        (&mut open).take(18).read_to_end(&mut file)?;
        // Programs and libraries, but no object files.
        if !file.starts_with(b"\x7fELF") || !matches!(file.get(16..), Some([2 | 3, 0])) {
            return Ok(());
        }
        open.read_to_end(&mut file)?;
        let mut hasher = DefaultHasher::new();
        hasher.write(&file);
        if !self.hashes.insert(hasher.finish()) {
            return Ok(());
        }
        match checker::rewrite(&file) {
            Ok(Some(rewritten)) => {
                let faults = checker::check(&file, &rewritten);
                faults.iter().take(10).for_each(|fault| println!("{}: {fault}", path.display()));
                if let missed @ [first, ..] = &checker::places::missed(&file, &rewritten.patches)[..] {
                    println!(
                        "{}: {} instructions that must trap count as data, such as {first:#x}",
                        path.display(),
                        missed.len()
                    );
                }
                self.files += 1;
                self.patches += rewritten.patches.len();
                self.faults += faults.len();
            }
            Ok(None) | Err(Error::Format) => {}
            Err(error) => println!("{} is not rewritten: {error}", path.display()),
        }
        Ok(())
    }
}

fn main() -> ExitCode {
    let mut totals = Totals::default();
    for path in std::env::args_os().skip(1) {
        if let Err(error) = totals.add(Path::new(&path)) {
            eprintln!("check: {}: {error}", path.display());
            return ExitCode::from(2);
        }
    }
    let Totals { files, patches, faults, .. } = totals;
    println!("{files} programs and libraries, {patches} patches, {faults} wrong");
    ExitCode::from(u8::from(files == 0 || faults > 0))
}
