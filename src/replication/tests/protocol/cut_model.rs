//! Checks the rules for a cut machine log (`host/machine_log/cut.rs`) with every order of events: no restore contradicts
//! an output. Unlike the other models, this one states its rules itself.
//!
//! A backup has taken over without the log's last output. Up to three restores follow. Earlier hosts may live on: the
//! nodes refuse their entries, but take their snapshots. A restore may miss a snapshot that no write quorum has.

use stateright::{Checker, Model, Property};

const HOSTS: usize = 4;
const CONSISTENT: &str = "no output contradicted";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    Nothing,
    /// Outputs leave without a new snapshot.
    NoSnapshot,
    /// They leave as soon as it is stored.
    NoEntryAfterSnapshot,
    /// A restore that meets a cut goes on from there like any other.
    RestoreIgnoresCut,
    /// A restore relies on a snapshot that the next one may miss.
    RestoreTrustsSnapshot,
    /// The last outputs of a guest leave before its log has ended.
    EndUnnoted,
}

/// The outputs of a guest, each as the number of the host that made it.
type History = Vec<usize>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    Output(usize),
    Cut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Wait {
    Snapshot,
    Entry,
    Nothing,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Snapshot {
    entry: usize,
    is_stable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Host {
    history: History,
    wait: Wait,
    snapshot: Option<Snapshot>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    log: Vec<Entry>,
    /// The last one writes the log. The first is the lost primary, as it was at its snapshot.
    hosts: Vec<Host>,
    has_ended: bool,
    seen: History,
    is_contradicted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// One node has the writer's snapshot.
    BeginSnapshot,
    /// A write quorum has that of this host.
    FinishSnapshot(usize),
    /// A further entry of the writer becomes durable.
    Append,
    End,
    Release(usize),
    /// A new host starts from the snapshot of this one.
    Restore(usize),
}

impl State {
    /// A new writer goes on with this history, and makes an output.
    fn go_live(&mut self, mut history: History, waits: bool) {
        history.push(self.hosts.len());
        self.log.push(Entry::Output(self.hosts.len()));
        self.hosts.push(Host { history, wait: if waits { Wait::Snapshot } else { Wait::Nothing }, snapshot: None });
    }

    fn restore(&mut self, bug: InjectedBug, from: usize) -> Option<()> {
        let safe = self.hosts.iter().flat_map(|host| &host.snapshot).rfind(|snapshot| snapshot.is_stable)?.entry;
        let first = self.hosts[from].snapshot.as_ref().filter(|snapshot| snapshot.entry >= safe)?.entry;
        let replayed =
            self.log[first..].iter().map_while(|entry| if let Entry::Output(host) = entry { Some(host) } else { None });
        let history = self.hosts[from].history.iter().chain(replayed).copied().collect();
        let meets_cut = self.log[first..].contains(&Entry::Cut) && bug != InjectedBug::RestoreIgnoresCut;
        let follows_cut = self.log[safe..first].contains(&Entry::Cut) && bug != InjectedBug::RestoreTrustsSnapshot;
        self.log.extend(meets_cut.then_some(Entry::Cut));
        self.go_live(history, meets_cut || follows_cut);
        Some(())
    }
}

impl Model for InjectedBug {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let primary =
            Host { history: Vec::new(), wait: Wait::Nothing, snapshot: Some(Snapshot { entry: 0, is_stable: true }) };
        let log = vec![Entry::Output(0), Entry::Output(0), Entry::Cut];
        let mut state = State { log, hosts: vec![primary], has_ended: false, seen: vec![0], is_contradicted: false };
        state.go_live(vec![0], *self != InjectedBug::NoSnapshot);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::BeginSnapshot, Action::Append, Action::End]);
        for host in 0..state.hosts.len() {
            actions.extend([Action::FinishSnapshot(host), Action::Release(host)]);
            actions.extend((state.hosts.len() <= HOSTS && !state.has_ended).then_some(Action::Restore(host)));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let writer = state.hosts.last_mut()?;
        match action {
            Action::BeginSnapshot => {
                _ = writer.snapshot.get_or_insert(Snapshot { entry: state.log.len(), is_stable: false })
            }
            Action::FinishSnapshot(host) => {
                let host = &mut state.hosts[host];
                host.snapshot.as_mut()?.is_stable = true;
                if host.wait == Wait::Snapshot {
                    host.wait = if *self == InjectedBug::NoEntryAfterSnapshot { Wait::Nothing } else { Wait::Entry };
                }
            }
            Action::Append => writer.wait = (writer.wait == Wait::Entry).then_some(Wait::Nothing)?,
            Action::End => (writer.wait, state.has_ended) = (Wait::Nothing, *self != InjectedBug::EndUnnoted),
            Action::Release(host) => {
                let history = &Some(&state.hosts[host]).filter(|host| host.wait == Wait::Nothing)?.history;
                state.is_contradicted |= history.iter().zip(&state.seen).any(|(now, before)| now != before);
                state.seen.extend(history.iter().skip(last.seen.len()));
            }
            Action::Restore(from) => state.restore(*self, from)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(CONSISTENT, |_, state: &State| !state.is_contradicted),
            Property::sometimes("a restore continues the backup", |_, state: &State| state.seen == [0, 1, 2]),
            Property::sometimes("a restore continues the old tail", |_, state: &State| state.seen == [0, 0, 2]),
        ]
    }
}

#[test]
fn no_restore_contradicts_a_host_that_has_cut_the_log() {
    InjectedBug::Nothing.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_of_the_cut_is_needed() {
    use InjectedBug::{EndUnnoted, NoEntryAfterSnapshot, NoSnapshot, RestoreIgnoresCut, RestoreTrustsSnapshot};
    for bug in [NoSnapshot, NoEntryAfterSnapshot, RestoreIgnoresCut, RestoreTrustsSnapshot, EndUnnoted] {
        assert!(bug.checker().spawn_bfs().join().discovery(CONSISTENT).is_some(), "{bug:?}");
    }
}
