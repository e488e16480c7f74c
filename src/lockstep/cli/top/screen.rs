//! The contents of `lockstep top`, and what its keys do. This module does not use the terminal.

use std::cmp::Ordering;
use std::sync::Arc;

use lockstep_cluster::state::replica_status::{Figures, lag, status_of};
use lockstep_cluster::state::{View, Vm};
use lockstep_health::{Assessment, Observation, assess};
use lockstep_hypervisor::status::Status;
use ratatui::crossterm::event::{KeyCode, KeyModifiers};
use ratatui::widgets::TableState;

use crate::cli::tables::cluster::{Room, runs_on, standbys};

/// The columns by which the VMs can be sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column {
    /// The VM's name.
    Name,
    /// Its state, the worst first.
    Condition,
    /// Its generation.
    Generation,
    /// The host that runs it.
    Host,
    /// The host of its standby.
    Standby,
    /// How far its standby is behind.
    Lag,
    /// Outputs that are held.
    Held,
    /// Log bytes per second.
    Log,
}

/// All columns, in their order on the screen.
pub const COLUMNS: [Column; 8] = [
    Column::Name,
    Column::Condition,
    Column::Generation,
    Column::Host,
    Column::Standby,
    Column::Lag,
    Column::Held,
    Column::Log,
];

/// Which table the keys control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    /// The table of VMs.
    Vms,
    /// The table of hosts.
    Hosts,
}

/// What to do after a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Draw the screen.
    Draw,
    /// Quit.
    Quit,
}

/// The contents of the screen.
pub struct Screen {
    /// The address of the ensemble.
    pub location: String,
    /// The last known state of the cluster.
    pub view: Option<Arc<View>>,
    /// Why that state may be out of date.
    pub trouble: Option<String>,
    /// What the processes have said last, with the newest view.
    pub seen: Observation,
    /// The assessment of that.
    pub health: Assessment,
    /// The column by which the VMs are sorted, and whether the order is reversed.
    pub sort: (Column, bool),
    /// Which table the keys control.
    pub focus: Focus,
    /// The selected VM. It is stored by name, so that it stays selected when its row moves.
    selected_vm: Option<String>,
    selected_host: Option<String>,
    /// How far the tables are scrolled.
    pub states: [TableState; 2],
}

impl Screen {
    /// An empty screen.
    pub fn new(location: String) -> Self {
        Screen {
            location,
            view: None,
            trouble: None,
            seen: Observation::default(),
            health: Assessment::default(),
            sort: (Column::Name, false),
            focus: Focus::Vms,
            selected_vm: None,
            selected_host: None,
            states: [TableState::new(), TableState::new()],
        }
    }

    /// The ensemble has reported a new state, or an error.
    pub fn on_view(&mut self, view: Result<Arc<View>, String>) {
        match view {
            Ok(view) => (self.view, self.trouble) = (Some(view), None),
            // The last known state stays on the screen.
            Err(why) => self.trouble = Some(why),
        }
        self.assess();
    }

    /// The processes have answered.
    pub fn on_observation(&mut self, seen: Observation) {
        self.seen = seen;
        self.assess();
    }

    /// Changes of roles are shown at once, so the view may be newer than the answers.
    fn assess(&mut self) {
        self.seen.view = self.view.clone().unwrap_or_default();
        self.health = assess(&self.seen);
    }

    /// Handles a key.
    pub fn on_key(&mut self, code: KeyCode, modifiers: KeyModifiers) -> Request {
        match code {
            KeyCode::Char('c' | 'd') if modifiers.contains(KeyModifiers::CONTROL) => return Request::Quit,
            KeyCode::Char('q') | KeyCode::Esc => return Request::Quit,
            KeyCode::Up | KeyCode::Char('k') => self.step(|at, _| at.saturating_sub(1)),
            KeyCode::Down | KeyCode::Char('j') => self.step(|at, last| (at + 1).min(last)),
            KeyCode::PageUp => self.step(|at, _| at.saturating_sub(10)),
            KeyCode::PageDown => self.step(|at, last| (at + 10).min(last)),
            KeyCode::Home | KeyCode::Char('g') => self.step(|_, _| 0),
            KeyCode::End | KeyCode::Char('G') => self.step(|_, last| last),
            KeyCode::Tab | KeyCode::BackTab => {
                self.focus = match self.focus {
                    Focus::Vms => Focus::Hosts,
                    Focus::Hosts => Focus::Vms,
                };
            }
            KeyCode::Char('s') => self.sort_by(1),
            KeyCode::Char('S') => self.sort_by(COLUMNS.len() - 1),
            KeyCode::Char('r') => self.sort.1 = !self.sort.1,
            _ => {}
        }
        Request::Draw
    }

    fn sort_by(&mut self, further: usize) {
        let at = COLUMNS.iter().position(|column| *column == self.sort.0).unwrap_or(0);
        self.sort.0 = COLUMNS[(at + further) % COLUMNS.len()];
    }

    /// The names in the table that the keys control, in order.
    fn names(&self) -> Vec<String> {
        match (self.focus, &self.view) {
            (_, None) => Vec::new(),
            (Focus::Vms, Some(_)) => self.vms().into_iter().map(|(name, _)| name.to_owned()).collect(),
            (Focus::Hosts, Some(view)) => view.hosts.keys().cloned().collect(),
        }
    }

    fn step(&mut self, to: impl Fn(usize, usize) -> usize) {
        let names = self.names();
        let Some(last) = names.len().checked_sub(1) else { return };
        let selected = match self.focus {
            Focus::Vms => &mut self.selected_vm,
            Focus::Hosts => &mut self.selected_host,
        };
        // At first, the first row is selected.
        let at = selected.as_ref().and_then(|selected| names.iter().position(|name| name == selected)).unwrap_or(0);
        *selected = Some(names[to(at, last)].clone());
    }

    /// The selected VM, or the first one.
    pub fn selected_vm(&self) -> Option<(String, Vm)> {
        let vms = self.vms();
        let found = vms.iter().find(|(name, _)| Some(*name) == self.selected_vm.as_deref()).or(vms.first());
        found.map(|(name, vm)| ((*name).to_owned(), (*vm).clone()))
    }

    /// The selected host, or the first one.
    pub fn selected_host(&self) -> Option<String> {
        let hosts = &self.view.as_ref()?.hosts;
        let selected = self.selected_host.clone().filter(|name| hosts.contains_key(name));
        selected.or_else(|| hosts.keys().next().cloned())
    }

    /// The status from the host that runs a VM.
    pub fn status<'a>(&'a self, vm: &Vm) -> Option<&'a Status> {
        status_of(&self.seen.figures, vm.runner()?)
    }

    /// The VMs, sorted.
    pub fn vms(&self) -> Vec<(&str, &Vm)> {
        let Some(view) = &self.view else { return Vec::new() };
        let mut vms: Vec<(&str, &Vm)> = view.vms.iter().map(|(name, vm)| (name.as_str(), vm)).collect();
        let (column, reverse) = self.sort;
        // VMs without a figure come last in both directions.
        let of_figures = |figure: &dyn Fn(&Vm) -> Option<u64>, one: &Vm, other: &Vm| match (figure(one), figure(other))
        {
            (Some(one), Some(other)) if reverse => other.cmp(&one),
            (Some(one), Some(other)) => one.cmp(&other),
            (one, other) => other.is_some().cmp(&one.is_some()),
        };
        let shown = |of: &dyn Fn(&Vm, &Figures, Room) -> String, vm: &Vm| of(vm, &self.seen.figures, Room::Narrow);
        let turned = |order: Ordering| if reverse { order.reverse() } else { order };
        vms.sort_by(|(one_name, one), (other_name, other)| {
            let order = match column {
                Column::Name => turned(one_name.cmp(other_name)),
                Column::Condition => turned(self.health.vms[*one_name].state.cmp(&self.health.vms[*other_name].state)),
                Column::Generation => turned(one.generation().cmp(&other.generation())),
                Column::Host => turned(shown(&runs_on, one).cmp(&shown(&runs_on, other))),
                Column::Standby => turned(shown(&standbys, one).cmp(&shown(&standbys, other))),
                Column::Lag => of_figures(&|vm| lag(vm, &self.seen.figures), one, other),
                Column::Held => of_figures(&|vm| Some(self.status(vm)?.outputs_held), one, other),
                Column::Log => of_figures(&|vm| Some(self.status(vm)?.log_bytes_per_s), one, other),
            };
            order.then_with(|| one_name.cmp(other_name))
        });
        vms
    }
}

#[cfg(test)]
pub(super) mod tests {
    use lockstep_arbiter::Claim;
    use lockstep_cluster::records::{Host, Replica};
    use lockstep_cluster::state::HostView;
    use lockstep_hypervisor::status::Role;
    use lockstep_replication::phase::Phase;
    use lockstep_spec::document::VERSION;

    use super::*;

    /// A cluster of five VMs, and the answers of their hosts.
    pub fn cluster() -> (View, Figures) {
        let replica = |host: &str, role, state, generation, port| Replica {
            version: VERSION,
            host: host.into(),
            role,
            state,
            generation,
            control: format!("{host}:{port}"),
            memory_mib: Some(64),
            cpu: "kind".into(),
            ..Replica::default()
        };
        let vm = |generation, replicas: &[Replica]| {
            let register = Claim { generation, host: 1, host_name: "alpha".into(), shared_with: None, control: None };
            Vm { register: Some(register), replicas: replicas.to_vec(), ..Vm::default() }
        };
        let primary = |port| replica("alpha", Role::Primary, Phase::Protected, 1, port);
        let standby = |port| replica("beta", Role::Backup, Phase::Following, 1, port);
        let mut view = View::default();
        view.vms.insert("web".into(), vm(1, &[primary(1), standby(1)]));
        view.vms.insert("db".into(), vm(1, &[primary(2), standby(2)]));
        view.vms.insert("alone".into(), vm(3, &[replica("beta", Role::Unprotected, Phase::Unprotected, 3, 3)]));
        view.vms.insert("gone".into(), vm(7, &[]));
        view.vms.insert("new".into(), vm(1, &[replica("alpha", Role::Waiting, Phase::Waiting, 1, 4)]));
        let agent = Host { version: VERSION, name: "gamma".into(), capacity_mib: 4096, ..Host::default() };
        view.hosts.insert("gamma".into(), HostView { record: Some(agent), ..HostView::default() });
        view.put_together();
        let answer = |lag: Option<u64>, log| {
            let role = if lag.is_some() { Role::Primary } else { Role::Unprotected };
            Status { role, execution_lag_ns: lag, log_bytes_per_s: log, outputs_held: 2, ..Status::default() }
        };
        let mut figures = Figures::new();
        figures.insert("alpha:1".into(), Ok(Box::new(answer(Some(2_000_000), 10))));
        figures.insert("beta:1".into(), Err("it does not answer".into()));
        figures.insert("alpha:2".into(), Ok(Box::new(answer(Some(500), 2_500_000))));
        figures.insert("beta:3".into(), Ok(Box::new(answer(None, 20))));
        (view, figures)
    }

    pub fn screen() -> Screen {
        let (view, figures) = cluster();
        let mut screen = Screen::new("zk://a:2181/lockstep".into());
        screen.on_view(Ok(Arc::new(view)));
        let mut seen = Observation::default();
        seen.figures = figures;
        screen.on_observation(seen);
        screen
    }

    fn press(screen: &mut Screen, keys: &str) -> Request {
        let mut wish = Request::Draw;
        for key in keys.chars() {
            let code = match key {
                '\t' => KeyCode::Tab,
                key => KeyCode::Char(key),
            };
            wish = screen.on_key(code, KeyModifiers::NONE);
        }
        wish
    }

    fn order(screen: &Screen) -> String {
        screen.vms().iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn vms_are_sorted_by_any_column() {
        let mut screen = screen();
        let mut orders = Vec::new();
        for _ in COLUMNS {
            let before = order(&screen);
            press(&mut screen, "r");
            orders.push((before, order(&screen)));
            press(&mut screen, "rs");
        }
        let expected = [
            ("alone db gone new web", "web new gone db alone"),
            ("gone new alone web db", "db web alone new gone"),
            ("db new web alone gone", "gone alone db new web"),
            ("new gone db web alone", "alone db web gone new"),
            ("alone gone new db web", "web db alone gone new"),
            // VMs without a figure come last in both directions.
            ("db web alone gone new", "web db alone gone new"),
            ("alone db web gone new", "alone db web gone new"),
            ("web alone db gone new", "db alone web gone new"),
        ];
        for ((found, expected), column) in orders.iter().zip(expected).zip(COLUMNS) {
            assert_eq!((found.0.as_str(), found.1.as_str()), expected, "{column:?}");
        }
        assert_eq!(screen.sort, (Column::Name, false), "around once");
        press(&mut screen, "S");
        assert_eq!(screen.sort.0, Column::Log);
    }

    #[test]
    fn what_is_selected_stays_so_wherever_it_moves() {
        let mut screen = screen();
        let vm = |screen: &Screen| screen.selected_vm().unwrap().0;
        assert_eq!(vm(&screen), "alone");
        press(&mut screen, "jj");
        assert_eq!(vm(&screen), "gone");
        press(&mut screen, "sk");
        assert_eq!(vm(&screen), "gone", "it is the first by condition");
        press(&mut screen, "G");
        assert_eq!(vm(&screen), "db");
        press(&mut screen, "j");
        assert_eq!(vm(&screen), "db", "there is nothing below");
        // The selected VM is removed.
        let (mut view, _) = cluster();
        view.vms.remove("db");
        screen.on_view(Ok(Arc::new(view)));
        assert_eq!(vm(&screen), "gone");
        press(&mut screen, "\tj");
        assert_eq!((screen.selected_host().unwrap().as_str(), vm(&screen).as_str()), ("beta", "gone"));
        press(&mut Screen::new(String::new()), "jkgG\tj");
    }

    #[test]
    fn it_ends_when_it_is_told_to() {
        let mut screen = screen();
        assert_eq!(press(&mut screen, "x"), Request::Draw);
        assert_eq!(press(&mut screen, "q"), Request::Quit);
        assert_eq!(screen.on_key(KeyCode::Esc, KeyModifiers::NONE), Request::Quit);
        assert_eq!(screen.on_key(KeyCode::Char('c'), KeyModifiers::CONTROL), Request::Quit);
        assert_eq!(screen.on_key(KeyCode::Char('c'), KeyModifiers::NONE), Request::Draw);
    }
}
