//! Decides whether figures level off.
//!
//! The first half of a run fills the caches. Then the minimum of the last quarter is compared with that of the third:
//! work under way raises single samples, but only a leak raises them all.

use std::collections::BTreeMap;

/// One count of one owner, such as the descriptors of a process.
pub struct Figure {
    pub owner: String,
    pub what: &'static str,
    pub value: u64,
    /// How much it may grow in a quarter. `None`: it follows the service's data, and is only shown.
    pub tolerance: Option<u64>,
    /// A part of the value that may grow: it follows the service's data, or has a limit.
    pub allowance: u64,
}

impl Figure {
    pub fn new(owner: &str, what: &'static str, value: u64, tolerance: Option<u64>) -> Self {
        Figure { owner: owner.into(), what, value, tolerance, allowance: 0 }
    }
}

/// The lowest figures of each quarter of a run.
#[derive(Default)]
pub struct Growth(BTreeMap<(String, &'static str), [Option<Figure>; 4]>);

impl Growth {
    /// Prints and notes the figures after one of so many rounds, which count from 0.
    pub fn note(&mut self, round: u64, rounds: u64, figures: Vec<Figure>) {
        for own in figures.chunk_by(|first, second| first.owner == second.owner) {
            let values = Vec::from_iter(own.iter().map(|figure| format!("{} {}", figure.value, figure.what)));
            println!("{}/{rounds} {}: {}", round + 1, own[0].owner, values.join(", "));
        }
        for figure in figures {
            let quarters = self.0.entry((figure.owner.clone(), figure.what)).or_default();
            let lowest = &mut quarters[(4 * round / rounds) as usize];
            if lowest.as_ref().is_none_or(|lowest| figure.value < lowest.value) {
                *lowest = Some(figure);
            }
        }
    }

    /// Prints the quarters of all that has lasted to the end, and returns the lines of what still grows.
    pub fn leaks(&self) -> Vec<String> {
        let (mut leaks, mut compared) = (Vec::new(), 0);
        for ((owner, what), quarters) in &self.0 {
            let [.., Some(before), Some(last)] = quarters else { continue };
            let values =
                quarters.each_ref().map(|lowest| lowest.as_ref().map_or("-".into(), |it| it.value.to_string()));
            let line = format!("{owner}: {} {what}", values.join(" → "));
            let allowed = last.allowance.saturating_sub(before.allowance);
            println!(
                "quarters of {line}{}",
                if allowed > 0 { format!(", of which {allowed} are allowed") } else { String::new() }
            );
            let explained = before.value + allowed;
            leaks.extend(last.tolerance.filter(|tolerance| last.value > explained + tolerance).map(|_| line));
            compared += 1;
        }
        assert!(compared > 0, "the run was too short to compare anything");
        leaks
    }
}

#[test]
fn a_leak_is_told_from_a_cache_and_from_peaks() {
    let mut growth = Growth::default();
    for round in 0..8 {
        let values = [("cache", 100 * round.min(4)), ("leak", 3 * round), ("peaks", 100 * round * (round % 2))];
        growth.note(round, 8, values.map(|(owner, value)| Figure::new(owner, "KiB", value, Some(5))).into());
    }
    assert_eq!(growth.leaks(), ["leak: 0 → 6 → 12 → 18 KiB"]);
}
