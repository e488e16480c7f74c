//! What the steps do to the simulated world. A command can be killed before each of their writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use lockstep_compose::Project;
use lockstep_operations::volumes::staged_name;
use lockstep_spec::VmSpec;

use super::files::{self, Random, volume_of};
use super::world::{DockerContainer, ENGINE, World, members};
use crate::{
    Action, Effect, Executor, InDocker, InMove, InRollback, Move, OnProject, OnService, OnStorage, OnVm, Phase, Up,
    Wanted,
};

const KILLED: &str = "the command was killed";

/// One run of a command.
pub struct Run<'a> {
    pub world: RefCell<World>,
    pub project: &'a Project,
    pub up: Option<(&'a Wanted, &'a Up)>,
    /// How many writes it may still make.
    pub budget: Cell<usize>,
    /// Whether it was killed, or has had a fault.
    pub has_ended: Cell<bool>,
    /// Orders the steps that run side by side.
    pub random: RefCell<Random>,
    /// An injected bug: these steps do nothing.
    pub skips: fn(&Action) -> bool,
    /// The first violation, or refusal of a step.
    pub fault: RefCell<Option<String>>,
    /// The record of a move in, which may be ahead of the cluster's.
    pub record: RefCell<Option<Move>>,
}

impl Executor for Run<'_> {
    async fn execute(&self, action: &Action) -> anyhow::Result<()> {
        let pause = self.random.borrow_mut().below(3);
        for _ in 0..pause {
            tokio::task::yield_now().await;
        }
        let result = match action {
            _ if (self.skips)(action) => Ok(()),
            Action::Vm(vm, action) => self.on_vm(vm, action),
            Action::Service(vm, service, action) => self.on_service(vm, service, action),
            Action::Storage(action) => self.on_storage(action),
            Action::Project(action) => self.on_project(action),
            Action::Docker(action) => self.in_docker(action),
            Action::Move(action) => self.in_move(action),
            Action::Rollback(action) => self.in_rollback(action),
        };
        if let (Err(error), false) = (result, self.has_ended.get()) {
            self.fault.replace(Some(format!("{action:?}: {error:#}")));
            self.has_ended.set(true);
        }
        // No later write happens, so the other steps need not fail one by one.
        Ok(())
    }
}

impl Run<'_> {
    fn write(&self, change: impl FnOnce(&mut World) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.has_ended.set(self.has_ended.get() || self.budget.get() == 0);
        ensure!(!self.has_ended.get(), KILLED);
        self.budget.set(self.budget.get() - 1);
        let mut world = self.world.borrow_mut();
        change(&mut world)?;
        world.serve()
    }

    /// A write that cannot be refused.
    fn change<T>(&self, change: impl FnOnce(&mut World) -> T) -> anyhow::Result<()> {
        self.write(|world| {
            change(world);
            Ok(())
        })
    }

    fn write_settings(&self, vm: &str) -> anyhow::Result<()> {
        let wanted =
            self.up.context("only `up` has settings")?.0.vms.iter().find(|it| it.name == vm).context("not wanted")?;
        self.write(|world| {
            let old = world.spec(vm).ok();
            let spec = files::spec(world, self.project, vm, &wanted.services);
            world.specify(vm, old.map_or_else(|| spec.clone(), |old| old.until_boot_of(&spec)))
        })
    }

    fn boot_if_down(&self, vm: &str) -> anyhow::Result<()> {
        self.write(|world| if world.is_down(vm) { world.boot(vm) } else { world.await_failover(vm) })
    }

    fn on_vm(&self, vm: &str, action: &OnVm) -> anyhow::Result<()> {
        match action {
            OnVm::ReleasePorts(ports) => self.change(|world| {
                let spec = world.view.vms.get_mut(vm).and_then(|vm| vm.spec.as_mut());
                spec.map(|spec| spec.is.publish.retain(|own| !ports.contains(own)))
            }),
            OnVm::Create { .. } | OnVm::Defer { .. } => self.write_settings(vm),
            OnVm::Update { effect: Effect::InPlace(replacement), .. } => {
                self.write_settings(vm)?;
                replacement.removed.iter().try_for_each(|service| {
                    self.change(|world| {
                        world.running.entry(vm.into()).or_default().remove(service);
                        world.versions.entry(vm.into()).or_default().remove(service)
                    })
                })
            }
            OnVm::Commit { .. } => self.write(|world| world.specify(vm, world.spec(vm)?.booted())),
            OnVm::Update { .. } => {
                self.write_settings(vm)?;
                if self.world.borrow().spec(vm)?.next_boot.is_some() {
                    self.write(|world| world.mark(vm, Vec::clear))?;
                    let is_pod = members(&self.world.borrow().spec(vm)?).len() > 1;
                    self.change(|world| is_pod.then(|| world.running.remove(vm)))?;
                    self.change(|world| world.stop(vm))?;
                }
                self.boot_if_down(vm)
            }
            OnVm::Keep | OnVm::Boot => self.boot_if_down(vm),
            OnVm::List { .. } => self.change(|world| world.listed.insert(vm.into())),
            OnVm::Stop { .. } => self.change(|world| world.stop(vm)),
            OnVm::Remove { .. } => {
                self.change(|world| world.stop(vm))?;
                self.change(|world| world.stop_timeouts.remove(vm))?;
                self.change(|world| (world.view.vms.remove(vm), world.listed.remove(vm)))
            }
            OnVm::SendImage | OnVm::RenewFiles { .. } | OnVm::CheckPorts => Ok(()),
        }
    }

    fn start(&self, vm: &str, service: &str) -> anyhow::Result<()> {
        self.boot_if_down(vm)?;
        self.write(|world| world.mark(vm, |started| started.push(service.into())))?;
        self.write(|world| {
            ensure!(members(&world.spec(vm)?).iter().any(|member| member == service), "`{vm}` lacks `{service}`");
            world.running.entry(vm.into()).or_default().insert(service.into());
            Ok(())
        })
    }

    /// A VM of one service ends with it, and so does a pod with its last one if that `is_final`.
    fn stop(&self, vm: &str, service: &str, is_final: bool) -> anyhow::Result<()> {
        if members(&self.world.borrow().spec(vm)?).len() == 1 {
            return self.change(|world| world.stop(vm));
        }
        self.change(|world| world.running.get_mut(vm).map(|running| running.remove(service)))?;
        self.change(|world| (is_final && world.running.get(vm).is_none_or(BTreeSet::is_empty)).then(|| world.stop(vm)))
    }

    fn on_service(&self, vm: &str, service: &str, action: &OnService) -> anyhow::Result<()> {
        match action {
            OnService::Start(_) | OnService::Follow { .. } => self.start(vm, service),
            OnService::Replace { starts, .. } => {
                self.write(|world| {
                    ensure!(!world.is_down(vm), "`{vm}` takes no orders");
                    let version = world.spec(vm)?.at_next_boot().versions()[service].clone();
                    world.versions.entry(vm.into()).or_default().insert(service.into(), version);
                    Ok(())
                })?;
                if *starts { self.start(vm, service) } else { Ok(()) }
            }
            OnService::Restart { .. } if self.world.borrow().restarts_in_place(vm) => self.start(vm, service),
            OnService::Restart { .. } => self.stop(vm, service, false).and_then(|()| self.start(vm, service)),
            OnService::Stop { .. } => {
                self.write(|world| world.mark(vm, |started| started.retain(|other| other != service)))?;
                self.stop(vm, service, true)
            }
        }
    }

    fn on_storage(&self, action: &OnStorage) -> anyhow::Result<()> {
        match action {
            OnStorage::Delete(volume) => self.write(|world| {
                // Only `down --volumes` deletes a service's own volume, and its user gives the data up.
                world.acknowledged.retain(|service, _| volume_of(service) != *volume);
                world.in_docker.remove(volume);
                world.delete_volume(volume)
            }),
            OnStorage::SetAside(volumes) => self.write(|world| volumes.iter().try_for_each(|it| world.set_aside(it))),
            OnStorage::Claim { .. }
            | OnStorage::Copy(_)
            | OnStorage::Merge(_)
            | OnStorage::Mirror(_)
            | OnStorage::LiftLimits(_)
            | OnStorage::AwaitCopies => Ok(()),
        }
    }

    fn on_project(&self, action: &OnProject) -> anyhow::Result<()> {
        match action {
            OnProject::CreateNetwork(name) => self.change(|world| world.networks.insert(name.clone())),
            OnProject::RemoveNetwork(name) => self.write(|world| {
                ensure!(world.view.vms.is_empty() && world.networks.remove(name), "the network is in use");
                Ok(())
            }),
            OnProject::AwaitDependencies { service, among } => self.write(|world| {
                let runs = |other: &String| {
                    world.running.values().any(|running| running.contains(other))
                        || world.containers.get(other).is_some_and(|container| container.is_running)
                };
                ensure!(among.iter().all(runs), "`{service}` would wait for ever");
                Ok(())
            }),
            OnProject::RecordInterrupted(services) => self.change(|world| world.interrupted.clone_from(services)),
            _ => Ok(()),
        }
    }

    fn for_each_container<'s>(
        &self,
        services: impl IntoIterator<Item = &'s String>,
        change: impl Fn(&String, &mut DockerContainer) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut services = services.into_iter();
        services.try_for_each(|service| {
            self.write(|world| change(service, world.containers.entry(service.clone()).or_default()))
        })
    }

    fn change_containers<'s>(
        &self,
        services: impl IntoIterator<Item = &'s String>,
        change: impl Fn(&String, &mut DockerContainer),
    ) -> anyhow::Result<()> {
        self.for_each_container(services, |service, container| {
            change(service, container);
            Ok(())
        })
    }

    fn run_container(&self, service: &String, container: &mut DockerContainer) -> anyhow::Result<()> {
        ensure!(!container.is_barred, "Docker refuses to start `{service}`");
        container.is_running = true;
        Ok(())
    }

    fn in_docker(&self, action: &InDocker) -> anyhow::Result<()> {
        let image = |service: &String| self.project.whole().services[service].image.clone();
        match action {
            InDocker::Record(services) => {
                self.change(|world| world.recorded.extend(services.iter().map(|it| (it.clone(), ENGINE.into()))))
            }
            InDocker::Forget(services) => self.change(|world| world.recorded.retain(|it, _| !services.contains(it))),
            InDocker::Create { new, .. } => self.change_containers(new, |service, it| it.image = image(service)),
            InDocker::Up { services, .. } => {
                self.for_each_container(services.iter().map(|it| &it.0), |service, container| {
                    let options = self.up.context("only `up` has options")?.1;
                    if !options.keeps_containers() {
                        container.image = image(service);
                    }
                    self.run_container(service, container)
                })
            }
            InDocker::Start(services) => {
                self.for_each_container(services.iter().map(|it| &it.0), |it, own| self.run_container(it, own))
            }
            InDocker::Restart { services, .. } => {
                self.for_each_container(services, |it, own| self.run_container(it, own))
            }
            InDocker::Stop { services, .. } => {
                self.change_containers(services.iter().map(|it| &it.0), |_, it| it.is_running = false)
            }
            InDocker::Remove { services, .. } | InDocker::RemoveOrphans { services, .. } => {
                self.change(|world| world.containers.retain(|service, _| !services.contains(service)))
            }
            InDocker::Clear { services, volumes, .. } => self.change(|world| {
                world.containers.retain(|service, _| !services.contains(service));
                for volume in volumes.iter().flatten() {
                    let Some(writes) = world.in_docker.remove(volume) else { continue };
                    world.acknowledged.retain(|service, all| volume_of(service) != *volume || *all != writes);
                }
            }),
            _ => Ok(()),
        }
    }

    fn in_rollback(&self, action: &InRollback) -> anyhow::Result<()> {
        let (saved, data) = self.world.borrow().snapshot.clone().context("there is no snapshot")?;
        match action {
            InRollback::Copy { volumes, .. } => volumes.iter().try_for_each(|volume| {
                self.change(|world| world.delete_volume(&staged_name(volume)).ok())?;
                self.write(|world| world.create_volume(&staged_name(volume), data[volume].clone()).map(drop))
            }),
            InRollback::Replace { removed, .. } => {
                let present = Vec::from_iter(self.world.borrow().view.vms.keys().cloned());
                present.iter().try_for_each(|vm| self.change(|world| world.stop(vm)))?;
                self.write(|world| {
                    for (volume, (service, writes)) in &data {
                        world.set_aside(volume)?;
                        world.catalogue.rename(&staged_name(volume), volume)?;
                        world.acknowledged.insert(service.clone(), *writes);
                    }
                    Ok(())
                })?;
                removed.iter().try_for_each(|vm| self.change(|world| world.view.vms.remove(vm)))?;
                for (vm, (spec, _)) in &saved.vms {
                    self.change(|world| world.install(vm, VmSpec { next_boot: None, ..spec.clone() }))?;
                }
                Ok(())
            }
            InRollback::Boot => {
                saved.vms.iter().filter(|(_, (_, has_run))| *has_run).try_for_each(|(vm, (spec, _))| {
                    self.boot_if_down(vm)?;
                    spec.program().started.iter().try_for_each(|service| self.start(vm, service))
                })
            }
            InRollback::AwaitHealth => Ok(()),
        }
    }

    fn record(&self) -> anyhow::Result<Move> {
        self.record.borrow().clone().context("the move has not begun")
    }

    fn write_record(&self, record: Move) -> anyhow::Result<()> {
        self.record.replace(Some(record.clone()));
        self.change(|world| world.record = Some(record))
    }

    fn in_move(&self, action: &InMove) -> anyhow::Result<()> {
        let staged = |volume: &String| format!("{volume}.moving");
        let parked = |record: &Move| Vec::from_iter(record.containers.iter().map(|it| it.service.clone()));
        let restore = |record: &Move, resumes: bool| {
            record.containers.iter().try_for_each(|parked| {
                let was_running = serde_json::to_value(parked)?["was_running"] == true;
                self.change(|world| {
                    let container = world.containers.get_mut(&parked.service)?;
                    (container.is_barred, container.is_running) =
                        (false, container.is_running || resumes && was_running);
                    Some(())
                })
            })
        };
        match action {
            InMove::Record(record) | InMove::Begin { record, .. } | InMove::CopyAside { record, .. } => {
                self.write_record(record.clone())
            }
            InMove::Remove(record) => self.change(|world| world.record = record.others.as_deref().cloned()),
            InMove::Enter(phase) => self.write_record(Move { phase: *phase, ..self.record()? }),
            InMove::Draft(volumes) => volumes.keys().try_for_each(|volume| {
                self.write(|world| {
                    let data = (volume["shop_".len()..].into(), world.in_docker[volume]);
                    let number = world.create_volume(&staged(volume), data)?;
                    self.record
                        .borrow_mut()
                        .iter_mut()
                        .for_each(|it| _ = it.volumes.insert(volume.clone(), Some(number)));
                    Ok(())
                })
            }),
            InMove::StopContainers(services) => self.change_containers(services, |_, it| it.is_running = false),
            InMove::Complete => {
                for volume in self.record()?.volumes.keys() {
                    self.write(|world| {
                        let number = world.catalogue.volume(&staged(volume))?.number;
                        world.in_store.entry(number).or_default().1 = world.in_docker[volume];
                        Ok(())
                    })?;
                }
                self.change_containers(&parked(&self.record()?), |_, it| it.is_barred = true)
            }
            InMove::Commit { .. } => self.write(|world| {
                for volume in self.record()?.volumes.keys() {
                    world.set_aside(volume)?;
                    world.catalogue.rename(&staged(volume), volume)?;
                }
                Ok(())
            }),
            InMove::Settle => {
                let Some(record) = self.world.borrow().record.clone().filter(|it| it.phase == Phase::Starting) else {
                    return Ok(());
                };
                self.change(|world| world.recorded.retain(|service, _| !record.services.contains(service)))?;
                self.write_record(Move { phase: Phase::Moved, ..record.joined() })
            }
            InMove::Resume { record, .. } => restore(record, true),
            InMove::Release(record) => restore(record, record.phase == Phase::Left { resumes: true }),
            InMove::DiscardCopies(volumes) => {
                volumes.iter().try_for_each(|it| self.write(|world| world.delete_volume(it)))
            }
            InMove::CopyOut { volumes, vms } => volumes.keys().try_for_each(|volume| {
                self.write(|world| {
                    ensure!(vms.iter().all(|vm| world.is_down(vm)), "something has started a service");
                    let writes = world.in_store[&world.catalogue.volume(volume)?.number].1;
                    world.in_docker.insert(volume.clone(), writes);
                    Ok(())
                })
            }),
            InMove::Forget => {
                let Some(record) = self.world.borrow().record.clone() else { return Ok(()) };
                restore(&record.joined(), false)?;
                self.change(|world| world.record = None)
            }
            InMove::Link(_) | InMove::Prepare(_) => Ok(()),
            InMove::Abandon(_) => bail!("the engine is never lost"),
        }
    }
}
