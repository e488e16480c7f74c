//! Runs every target on its inputs in `tests/fuzz/corpus`, and each input also cut short and with changed bytes. These few
//! changes show that the target is built and can be reached; `scripts/fuzz` searches on.

use std::path::Path;

use lockstep_fuzz::TARGETS;

#[test]
fn no_known_input_does_harm() {
    for (name, target) in TARGETS {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
        let inputs = std::fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
        let mut count = 0;
        for input in inputs {
            let path = input.expect("an entry").path();
            let bytes = std::fs::read(&path).expect("an input");
            // If this test hangs or is killed, the last line names the input.
            println!("{}", path.display());
            target(&bytes);
            target(&bytes[..bytes.len() / 2]);
            for at in (0..8).map(|part| part * bytes.len() / 8) {
                let mut changed = bytes.clone();
                changed.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 0x81);
                target(&changed);
            }
            count += 1;
        }
        assert!(count > 0, "{name} has no input");
    }
}
