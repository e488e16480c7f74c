//! Shortens lists, so that a report on many VMs fits one screen. JSON has them in full.

use std::mem::discriminant;

use super::finding::{Finding, Problem, Subject};
use super::survival::Harm;

/// A longer list is cut.
const MAX_NAMES: usize = 4;

/// `a, b, c and 22 more`.
pub fn names(names: &[&str]) -> String {
    match names.split_at(if names.len() > MAX_NAMES { MAX_NAMES - 1 } else { names.len() }) {
        (shown, []) => shown.join(", "),
        (shown, rest) => format!("{} and {} more", shown.join(", "), rest.len()),
    }
}

/// One clause for each kind in a sorted list.
pub fn harms(all: &[Harm]) -> String {
    let clause = |kind: &[Harm]| match (&kind[0], kind.len()) {
        (harm, 1) | (harm @ Harm::NoMajority, _) => harm.to_string(),
        (Harm::VmDown(_), count) => format!("{count} VMs are down"),
        (Harm::VmStalled(_), count) => format!("{count} VMs are stalled"),
        (Harm::NoCopy(_), count) => format!("{count} volumes have no copy"),
        (Harm::VolumeWaits(_), count) => format!("{count} volumes wait"),
        (Harm::VolumeFull(_), count) => format!("{count} volumes are full"),
        (Harm::NoQuorum(_), count) => format!("too few hosts can save the state of {count} VMs"),
    };
    Vec::from_iter(all.chunk_by(|one, other| discriminant(one) == discriminant(other)).map(clause)).join("; ")
}

/// What the next loss would stop: one line for each set of machines.
pub fn losses(findings: &[Finding]) -> Vec<String> {
    let mut all = std::collections::BTreeMap::<_, Vec<Harm>>::new();
    for finding in findings {
        if let Problem::LossNotSurvived { machines, harm } = &finding.problem {
            all.entry(machines).or_default().push(harm.clone());
        }
    }
    all.iter().map(|(machines, harm)| format!("if {} is lost now, {}", machines.join(" or "), harms(harm))).collect()
}

/// The findings with their texts. If several VMs or volumes have one kind of problem, only the first is spelled out.
pub(super) fn findings<'a>(all: &[&'a Finding]) -> Vec<(&'a Finding, String)> {
    let name = |finding: &'a Finding| match &finding.subject {
        Subject::Vm(name) | Subject::Volume(name) | Subject::Project(name) => Some(name.as_str()),
        Subject::Cluster | Subject::Machine(_) => None,
    };
    let kind = |finding: &Finding| (discriminant(&finding.subject), discriminant(&finding.problem), finding.severity());
    let line = |finding: &&'a Finding| {
        let alike = Vec::from_iter(all.iter().copied().filter(|other| kind(other) == kind(finding)));
        let mut others = Vec::from_iter(alike.iter().copied().filter_map(name));
        others.sort_unstable();
        others.dedup();
        if others.len() <= 2 {
            return Some((*finding, finding.to_string()));
        }
        others.retain(|other| Some(*other) != name(finding));
        let text = || format!("{finding}. Likewise {} (lockstep vms)", names(&others));
        std::ptr::eq(alike[0], *finding).then(|| (*finding, text()))
    };
    all.iter().filter_map(line).collect()
}
