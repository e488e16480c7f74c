//! Whether a service's VM is large enough.

use indicatif::HumanBytes;
use lockstep_compose::{Project, Service};

use super::super::settings::memory_mib;
use super::finding::{Advice, Finding, Kind};
use super::programs::{Program, Role};
use crate::names::group_of;

/// What a [`Role::Large`] program is taken to need.
const LARGE_BYTES: u64 = 4 << 30;

pub(super) fn reserved_bytes(service: &Service) -> u64 {
    memory_mib(service, &mut Vec::new()).saturating_mul(1 << 20)
}

/// The largest heap that its variables ask for, as in `MEMORY=4G` or `-Xmx512m`.
fn declared_bytes(service: &Service) -> Option<u64> {
    let bytes = |text: &str| {
        let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        let shift = [("m", 20), ("g", 30)].into_iter().find(|(name, _)| unit.eq_ignore_ascii_case(name))?.1;
        Some(u64::from(number.parse::<u16>().ok()?) << shift)
    };
    let whole = ["MEMORY", "MAX_MEMORY"].into_iter().filter_map(|name| service.environment.get(name));
    let words = service.environment.values().flat_map(|value| value.split_whitespace());
    whole.map(String::as_str).chain(words.filter_map(|word| word.strip_prefix("-Xmx"))).filter_map(bytes).max()
}

/// `used`: its memory in Docker.
pub(super) fn findings(project: &Project, service: &Service, used: Option<u64>) -> Vec<Finding> {
    let (mut findings, program, reserved) = (Vec::new(), Program::of(service), reserved_bytes(service));
    let likely = declared_bytes(service).or(program.is(Role::Large).then_some(LARGE_BYTES));
    // With a limit, its owner has thought about that.
    let needed = used.or(likely.filter(|_| service.memory_bytes.is_none()));
    if let Some(needed) = needed.filter(|needed| *needed > reserved) {
        let more = if used.is_some() { "uses more memory in Docker" } else { "needs more memory" };
        let reason = format!("it {more} than the {} that it would get", HumanBytes(reserved));
        // The guest's kernel and its page cache need some too.
        let mib = needed.saturating_add(needed / 2).div_ceil(256 << 20) * 256;
        let advice = Advice::write("Add", format!("mem_limit: {mib}m"));
        let finding = match group_of(project, &service.name) {
            Some(_) => {
                let reason = format!("{reason}, so it will be killed unless the others in its VM have enough to spare");
                Finding::caveat(Kind::Memory, reason, advice)
            }
            None => Finding::refusal(Kind::Memory, reason, advice),
        };
        findings.push(Finding { is_guess: used.is_none(), ..finding });
    }
    if program.is(Role::Heavy) || program.is(Role::Large) {
        let reason = "it needs much processor time, so it will be slower on the one core that a VM has";
        findings.push(Finding::caveat(Kind::Processor, reason, Advice::leave("If it needs more,")).guessed());
    }
    findings
}
