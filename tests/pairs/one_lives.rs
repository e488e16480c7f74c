//! Tests that at most one of the two hosts runs the guest. If they lose each other but reach the arbiter, exactly one
//! continues, and the other stops and reports why. While the arbiter is unreachable, both wait and release no output,
//! however long that takes.

use std::fs;

use support::load::{Job, Load, kills};
use support::pair::Pair;
use support::{Random, eventually, seed};

/// Waits until one host runs the guest and the other has stopped. Returns the survivor. Checks all the time that there
/// are never two.
#[track_caller]
fn one_lives(pair: &mut Pair) -> usize {
    let survivor = eventually("one lives and the other has stopped", || {
        let states = [0, 1].map(|side| pair.status(side).map_or("gone".into(), |status| status.state.to_string()));
        let lives = |state: &str| matches!(state, "unprotected");
        assert!(!(lives(&states[0]) && lives(&states[1])), "both live: {states:?}");
        let gone = [pair.side(0).has_ended(), pair.side(1).has_ended()];
        assert!(gone != [true, true], "nobody lives");
        (0..2).find(|&side| lives(&states[side]) && gone[1 - side])
    });
    let loser = pair.side_mut(1 - survivor);
    assert_eq!(loser.ends().unwrap().code(), Some(1));
    let said = loser.said();
    let winner = ["first", "second"][survivor];
    let reason = format!("stopped: lost generation 2 at the arbiter: host {winner} ");
    assert!(said.iter().any(|line| line.contains(&reason)), "{said:?}");
    let register = pair.register();
    assert!(register.contains("generation 2\n") && register.contains(&format!("host-name {winner}\n")), "{register}");
    survivor
}

#[test]
fn separated_from_each_other_exactly_one_lives() {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut survivors = [0; 2];
    for round in 0..kills(5) {
        let mut pair = Pair::start(&Job::Typing.setup());
        let witnesses = [pair.witness(0).attached(), pair.witness(1)];
        let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
        load.work_for(std::time::Duration::from_micros(random.below(100_000)), &mut random);
        if round % 2 == 0 {
            pair.relay().cut();
        } else {
            pair.relay().freeze(true);
        }
        let survivor = one_lives(&mut pair);
        survivors[survivor] += 1;
        println!("seed {seed} round {round}: host {survivor} lives");
        let all = load.finish(&mut random);
        for witness in &witnesses {
            assert!(all.output.starts_with(&witness.seen().output), "a host showed what never happened");
        }
    }
    println!("the primary lived {} times, the standby {}", survivors[0], survivors[1]);
}

/// Ways to make the arbiter unusable.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Away,
    /// The directory exists but is empty, because its storage is not mounted or the files were deleted.
    Empty,
    Damaged,
}

impl Trouble {
    fn set(self, pair: &Pair, on: bool) {
        let path = |name: &str| pair.vm.directory.path().join(name);
        let (from, to) = match self {
            Trouble::Empty if on => {
                fs::rename(path("arbiter"), path("elsewhere")).expect("a directory can be renamed");
                return fs::create_dir(path("arbiter")).expect("an empty one in its place");
            }
            Trouble::Empty => {
                fs::remove_dir(path("arbiter")).expect("nobody has written there");
                (path("arbiter"), path("elsewhere"))
            }
            Trouble::Away => (path("arbiter"), path("elsewhere")),
            Trouble::Damaged => (pair.register_file(), path("kept")),
        };
        match (self, on) {
            (Trouble::Away | Trouble::Empty, true) => fs::rename(from, to).expect("a directory can be renamed"),
            (Trouble::Away | Trouble::Empty, false) => fs::rename(to, from).expect("and back"),
            (Trouble::Damaged, true) => {
                fs::copy(&from, to).expect("a file can be copied");
                fs::write(&from, "generation 7").expect("and written");
            }
            // Restore it in one step, because a partly restored register counts as damaged.
            (Trouble::Damaged, false) => fs::rename(to, from).expect("and put back"),
        }
    }
}

#[test]
fn without_an_arbiter_both_wait_and_release_nothing() {
    let mut random = Random::new(seed());
    for trouble in [Trouble::Away, Trouble::Empty, Trouble::Damaged] {
        let mut pair = Pair::start(&Job::Typing.setup());
        let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
        load.work_for(std::time::Duration::from_millis(50), &mut random);
        trouble.set(&pair, true);
        pair.relay().cut();
        pair.waits_for(0, "asking");
        pair.waits_for(1, "asking");
        let released = pair.says(0, "what it has released", |status| Some(status.console.released_bytes));
        // The guest continues to run, and both hosts repeat their claims.
        load.work_for(std::time::Duration::from_millis(50), &mut random);
        let produced = pair.says(0, "what it has produced", |status| Some(status.console.produced_bytes));
        pair.says(0, "more", |status| (status.console.produced_bytes > produced + 200).then_some(()));
        for side in pair.sides() {
            side.hears("that it has no answer, and asks again", |line| {
                line.contains("no answer; asking again").then_some(())
            })
            .unwrap();
        }
        for side in 0..2 {
            let status = pair.status(side).expect("it waits");
            assert_eq!(status.state.as_str(), "asking", "{trouble:?}");
            assert_eq!(status.generation, 1);
        }
        let status = pair.status(0).expect("it waits");
        assert_eq!(status.console.released_bytes, released, "released while waiting for the arbiter");
        assert!(load.console.seen().output.len() as u64 <= released);
        assert!(load.console.seen().attached.iter().all(|attachment| attachment.generation == 1));
        trouble.set(&pair, false);
        one_lives(&mut pair);
        load.finish(&mut random);
    }
}
