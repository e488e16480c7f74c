//! A plan in the user's words. It names settings and files, but never shows a value that may be a secret.

use std::fmt;

use indicatif::HumanBytes;
use serde::Serialize;

use super::{
    Action, Before, Effect, Expected, InDocker, InMove, InRollback, OnProject, OnService, OnStorage, OnVm, Plan,
};
use crate::{listed, quoted};

/// So many of the project's changed files are named.
const MAX_FILES: usize = 20;

/// What a command changes. Waits and records that users do not see are left out.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Preview {
    /// The project's name.
    pub project: String,
    /// In an order in which they can happen. Empty: nothing changes.
    pub steps: Vec<Line>,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Line {
    /// A verb, such as `restart`.
    pub action: &'static str,
    /// What it is done to, such as `service`.
    #[serde(rename = "Type")]
    pub kind: &'static str,
    /// The name of that.
    pub name: String,
    /// Why, or how.
    pub details: Vec<String>,
}

impl fmt::Display for Preview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.steps.is_empty() {
            return writeln!(f, "{}: nothing changes", self.project);
        }
        // The names of files and labels may have anything in them.
        let plain = |text: &str| text.replace(char::is_control, "?");
        for Line { action, kind, name, details } in &self.steps {
            writeln!(f, "{action} {kind} {}", plain(name))?;
            details.iter().try_for_each(|detail| writeln!(f, "    {}", plain(detail)))?;
        }
        Ok(())
    }
}

impl Preview {
    /// Leaves out the steps that users do not notice.
    pub fn of(project: &str, plan: &Plan) -> Self {
        let mut preview = Preview { project: project.into(), steps: Vec::new() };
        for action in plan.actions() {
            match action {
                Action::Vm(vm, action) => preview.add_for_vm(vm, action),
                Action::Service(vm, service, action) => preview.add_for_service(vm, service, action),
                Action::Storage(action) => preview.add_for_storage(action),
                Action::Project(action) => preview.add_for_project(action),
                Action::Docker(action) => preview.add_for_docker(action),
                Action::Move(action) => preview.add_for_move(action),
                Action::Rollback(action) => preview.add_for_rollback(action),
            }
        }
        preview
    }

    fn add(&mut self, action: &'static str, kind: &'static str, name: &str, details: impl IntoIterator<Item = String>) {
        let line = Line { action, kind, name: name.into(), details: details.into_iter().collect() };
        if !self.steps.contains(&line) {
            self.steps.push(line);
        }
    }

    fn add_each(&mut self, action: &'static str, kind: &'static str, names: impl IntoIterator<Item: AsRef<str>>) {
        names.into_iter().for_each(|name| self.add(action, kind, name.as_ref(), None));
    }

    fn add_for_vm(&mut self, vm: &str, action: &OnVm) {
        let has = |services: &[String]| (!services.is_empty()).then(|| format!("with {}", listed(services)));
        match action {
            OnVm::SendImage => self.add("send", "image", vm, None),
            OnVm::RenewFiles { path } => self.add("update", "VM", vm, [format!("it gets a new copy of {path}")]),
            OnVm::ReleasePorts(ports) => {
                self.add("update", "VM", vm, ports.iter().map(|port| format!("another VM gets its port {port}")));
            }
            OnVm::Create { services, volumes } => {
                self.add_each("create", "volume", volumes);
                self.add("create", "VM", vm, has(services));
            }
            OnVm::Defer { changes } => {
                self.add("update", "VM", vm, explained(changes).chain(["what needs a boot waits for the next".into()]));
            }
            OnVm::Update { sole, changes, volumes, effect } => {
                self.add_each("create", "volume", volumes);
                match (sole, effect) {
                    (Some(service), Effect::Boot) => self.add("start", "service", service, explained(changes)),
                    (_, Effect::Reboot { why, .. }) => {
                        let (kind, name) = sole.as_ref().map_or(("VM", vm), |service| ("service", service));
                        self.add("restart", kind, name, explained(changes).chain([format!("the VM boots: {why}")]));
                    }
                    (_, Effect::InPlace(replacement)) => {
                        self.add("update", "VM", vm, explained(changes).chain(["it runs on".into()]));
                        self.add_each("remove", "service", &replacement.removed);
                    }
                    (_, Effect::Live | Effect::Boot) if changes.is_empty() => {}
                    (_, Effect::Boot) => self.add("update", "VM", vm, explained(changes)),
                    (_, Effect::Live) => self.add("update", "VM", vm, explained(changes).chain(["it runs on".into()])),
                }
            }
            OnVm::List { is_news: true } => {
                self.add("update", "listing", vm, ["the labels, ports and images that proxies and `ps` see".into()]);
            }
            OnVm::Stop { .. } => self.add("stop", "VM", vm, ["only a boot brings its new files".into()]),
            OnVm::Remove { services, why, .. } => {
                self.add("remove", "VM", vm, has(services).into_iter().chain(why.map(String::from)));
            }
            OnVm::Commit { .. } | OnVm::Keep | OnVm::Boot | OnVm::List { is_news: false } | OnVm::CheckPorts => {}
        }
    }

    fn add_for_service(&mut self, vm: &str, service: &str, action: &OnService) {
        match action {
            OnService::Start(Before::Down) => self.add("start", "service", service, None),
            OnService::Start(Before::Interrupted) => {
                self.add("restart", "service", service, [format!("its VM `{vm}` boots")]);
            }
            OnService::Replace { before: Before::Running, .. } => {
                self.add("restart", "service", service, ["its new clients wait meanwhile".into()]);
            }
            OnService::Replace { starts, .. } => {
                self.add(if *starts { "start" } else { "update" }, "service", service, None)
            }
            OnService::Restart { why, .. } => self.add("restart", "service", service, why.clone()),
            OnService::Follow { leaders, is_expected: true, .. } => {
                let why = format!("if Docker starts {} anew, as its `depends_on` asks", quoted(leaders));
                self.add("restart", "service", service, [why]);
            }
            OnService::Stop { is_running: true, .. } => self.add("stop", "service", service, None),
            OnService::Start(Before::Running) | OnService::Follow { .. } | OnService::Stop { .. } => {}
        }
    }

    fn add_for_storage(&mut self, action: &OnStorage) {
        match action {
            OnStorage::Claim { renames } => {
                for (old, new) in renames {
                    match old {
                        Some(old) => self.add("rename", "volume", old, [format!("to {new}")]),
                        None => self.set_aside(new),
                    }
                }
            }
            OnStorage::Copy(copy) => {
                let source = format!("from {} ({})", copy.shown, HumanBytes(copy.bytes));
                self.add("copy", "volume", &copy.volume, [source]);
            }
            OnStorage::Merge(edits) => {
                self.add("update", "volume", &edits.volume, [format!("it gets {}", edits.files)])
            }
            OnStorage::Mirror(service) => {
                self.add(
                    "update",
                    "service",
                    service,
                    ["it gets the mounted files that differ from those of `watch`".into()],
                );
            }
            OnStorage::LiftLimits(volumes) => {
                volumes.iter().for_each(|name| self.add("update", "volume", name, ["it grows by itself".into()]));
            }
            OnStorage::Delete(volume) => self.add("delete", "volume", volume, ["with all its data".into()]),
            OnStorage::SetAside(volumes) => volumes.iter().for_each(|volume| self.set_aside(volume)),
            OnStorage::AwaitCopies => {}
        }
    }

    fn set_aside(&mut self, volume: &str) {
        self.add("rename", "volume", volume, ["its data are kept under another name".into()]);
    }

    fn add_for_project(&mut self, action: &OnProject) {
        let project = self.project.clone();
        match action {
            OnProject::CreateNetwork(name) => self.add("create", "network", name, None),
            OnProject::RemoveNetwork(name) => self.add("remove", "network", name, None),
            OnProject::Guard { is_expected: true, .. } => {
                self.add("snapshot", "project", &project, ["`rollback` returns to it".into()]);
            }
            OnProject::StoreFiles(changes) if !changes.is_empty() => {
                let more = changes.len().checked_sub(MAX_FILES + 1).map(|more| format!("and {} more", more + 1));
                self.add("store", "files", &project, changes.iter().take(MAX_FILES).cloned().chain(more));
            }
            OnProject::ForgetFiles => self.add("delete", "files", &project, ["the cluster's copy".into()]),
            OnProject::StoreSchedule => self.add("update", "schedule", &project, None),
            OnProject::RemoveSchedule => self.add("remove", "schedule", &project, ["its snapshots stay".into()]),
            OnProject::AwaitDependencies { .. }
            | OnProject::AwaitReady
            | OnProject::Guard { .. }
            | OnProject::EndUpdate { .. }
            | OnProject::EndRemoval { .. }
            | OnProject::RecordInterrupted(_)
            | OnProject::RecordStopTimeouts(_)
            | OnProject::StoreFiles(_)
            | OnProject::StoreNotices
            | OnProject::RecordLone(_)
            | OnProject::Forget => {}
        }
    }

    fn add_for_docker(&mut self, action: &InDocker) {
        fn those(services: &[(String, Before)], state: Before) -> impl Iterator<Item = &String> {
            services.iter().filter(move |(_, before)| *before == state).map(|(service, _)| service)
        }
        match action {
            InDocker::Create { new, .. } => self.add_each("create", "container", new),
            InDocker::Link { new, .. } => self.add_each("link", "network", new),
            InDocker::Up { services, .. } => {
                for (service, expected) in services {
                    match expected {
                        Expected::Nothing => {}
                        Expected::Start => self.add("start", "container", service, None),
                        Expected::Restart(why) => self.add("restart", "container", service, [why.clone()]),
                    }
                }
            }
            InDocker::Start(services) => self.add_each("start", "container", those(services, Before::Down)),
            InDocker::Restart { services, .. } => self.add_each("restart", "container", services),
            InDocker::Stop { services, .. } => self.add_each("stop", "container", those(services, Before::Running)),
            InDocker::Remove { services, .. } | InDocker::RemoveOrphans { services, .. } => {
                self.add_each("remove", "container", services);
            }
            InDocker::Clear { present, volumes, .. } => {
                self.add_each("remove", "container", present);
                for volume in volumes.iter().flatten() {
                    self.add("delete", "volume", volume, ["in Docker, with all its data".into()]);
                }
            }
            InDocker::Record(_)
            | InDocker::Forget(_)
            | InDocker::RemoveNetworks
            | InDocker::AwaitAnnounced(_)
            | InDocker::AwaitStandIns
            | InDocker::ClaimNames => {}
        }
    }

    fn add_for_rollback(&mut self, action: &InRollback) {
        let project = self.project.clone();
        match action {
            InRollback::Copy { snapshot, volumes } => {
                self.add("restore", "project", &project, [format!("from the snapshot {snapshot}")]);
                for volume in volumes {
                    self.add("restore", "volume", volume, ["its newer data are kept under another name".into()]);
                }
            }
            InRollback::Replace { changes, removed, before, after, has_files } => {
                self.add_each("restore", "files", has_files.then_some(&project));
                self.add_each("stop", "service", before.iter().filter(|it| !after.contains_key(*it)));
                self.add_each("remove", "VM", removed);
                for (vm, changes) in changes.iter().filter(|(_, changes)| !changes.is_empty()) {
                    self.add("update", "VM", vm, explained(changes));
                }
                for (service, image) in after {
                    let action = if before.contains(service) { "restart" } else { "start" };
                    self.add(action, "service", service, [format!("with the image {image}")]);
                }
            }
            InRollback::Boot | InRollback::AwaitHealth => {}
        }
    }

    fn add_for_move(&mut self, action: &InMove) {
        match action {
            InMove::Link(new) => self.add_each("link", "network", new),
            InMove::Draft(volumes) => {
                for (volume, (place, bytes)) in volumes {
                    self.add("copy", "volume", volume, [format!("from {place} ({})", HumanBytes(*bytes))]);
                }
            }
            InMove::StopContainers(services) => {
                for service in services {
                    self.add("stop", "container", service, ["what it has written meanwhile is copied too".into()]);
                }
            }
            InMove::Commit { replaced } => replaced.iter().for_each(|volume| self.set_aside(volume)),
            InMove::Resume { record, .. } => {
                self.add_each("start", "container", record.containers.iter().map(|it| &it.service))
            }
            InMove::DiscardCopies(volumes) => {
                for volume in volumes {
                    self.add("delete", "volume", volume, ["an unfinished move has copied it from Docker".into()]);
                }
            }
            InMove::Prepare(images) => {
                images.iter().for_each(|name| self.add("send", "image", name, ["to Docker".into()]))
            }
            InMove::CopyOut { volumes, .. } => {
                for (volume, place) in volumes {
                    self.add("copy", "volume", volume, [format!("to {place}, whose older data are copied aside")]);
                }
            }
            InMove::Abandon(record) => {
                self.add("abandon", "move", &record.engine, [format!("of {}", quoted(&record.services))])
            }
            InMove::Record(_)
            | InMove::Remove(_)
            | InMove::Begin { .. }
            | InMove::Enter(_)
            | InMove::Complete
            | InMove::Settle
            | InMove::CopyAside { .. }
            | InMove::Release(_)
            | InMove::Forget => {}
        }
    }
}

/// The differences between two specifications, without those that only repeat others in the terms of VMs.
fn explained(changes: &[String]) -> impl Iterator<Item = String> {
    let has = |setting: &str| changes.iter().any(|line| line.contains(setting));
    let (has_volume, has_image) = (has("volume: "), has("image: "));
    changes.iter().filter_map(move |line| match line.split_once(": ") {
        Some(("disk", _)) if has_volume => None,
        Some(("root" | "image files", _)) if has_image => None,
        Some(("compose-service", _)) => None,
        Some(("image files", _)) => Some("the files of an image or a mount have changed".into()),
        Some(("memory mib", sizes)) => Some(format!("memory: {sizes} MiB")),
        Some(("net", _)) => Some("its networks or its names in them have changed".into()),
        Some(_) | None => Some(line.clone()),
    })
}
