//! Measures what the encryption of the logging channel costs a protected guest: the loads of [`super`], with TLS and in
//! plain text.

use lockstep_testbed::site::{Site, Visit};
use lockstep_testbed::statistics::median;
use lockstep_transport::{Settings, configure, settings};

use super::{LOADS, Samples, measure};
use crate::Bench;
use crate::report::Row;
use crate::window::of;

pub const NAME: &str = "encryption";

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let with_keys = settings();
    anyhow::ensure!(!with_keys.insecure_plaintext, "this lockstep was built without TLS");
    let (samples, mut counts) = (bench.size(2, 4), None);
    let (mut plain, mut encrypted) = (Samples::default(), Samples::default());
    for sample in 1..=samples {
        bench.say(format!("{NAME}: {sample} of {samples}"));
        configure(Settings { keys: None, insecure_plaintext: true });
        let measured = measure(bench, &site, true, &mut counts, &mut plain);
        configure(with_keys.clone());
        measured?;
        measure(bench, &site, true, &mut counts, &mut encrypted)?;
    }
    let mut rows = bench.rows();
    for (load, (plain, encrypted)) in LOADS.iter().zip(plain.loads.iter().zip(&encrypted.loads)) {
        let (unit, divisor) = load.unit;
        let ratio = of(plain, |w| w.cpu_ns) / of(encrypted, |w| w.cpu_ns);
        let [plain, encrypted] = [plain, encrypted].map(|windows| of(windows, |w| w.rate) / divisor);
        let row = Row::new(NAME, format!("{}: TLS / plain text, by CPU time", load.what), ratio, "");
        rows.push(row.note(format!("{plain:.0} {unit} in plain text, {encrypted:.0} with TLS")));
    }
    let [plain, encrypted] = [plain, encrypted].map(|found| median(&found.round_trips_us));
    let row = Row::new(NAME, "latency of one client: TLS / plain text", encrypted / plain, "");
    rows.push(row.note(format!("{plain:.0} µs in plain text, {encrypted:.0} with TLS")));
    Ok(rows.into())
}
