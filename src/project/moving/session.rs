//! What a move in either direction begins with.

use std::fs::File;

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_compose::Project;
use lockstep_docker::client::{Engine, Info};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_operations::volumes::data_directory;

use super::courier::{Couriers, Dismissal};

pub struct Session {
    pub engine: Engine,
    pub info: Info,
    pub couriers: Couriers,
    _dismissal: Dismissal,
    _lock: File,
}

impl Session {
    pub fn open(project: &Project) -> anyhow::Result<Self> {
        ensure!(!project.services.is_empty(), "a move needs the project's files, and a service that is enabled");
        let (engine, directory) = (Engine::find()?, data_directory("compose")?);
        create_private_directory(&directory)?;
        let lock = File::create(directory.join(format!("move-{}.lock", project.name)))?;
        lock.try_lock().ok().with_context(|| format!("another command is moving `{}`", project.name))?;
        let info = engine.info()?;
        let (couriers, _dismissal) = Couriers::new(&engine, &info, &project.name)?;
        Ok(Session { engine, info, couriers, _dismissal, _lock: lock })
    }

    /// Talks to the engine while the runtime goes on.
    pub async fn ask<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Engine, &Couriers) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (engine, couriers) = (self.engine.clone(), self.couriers.clone());
        on_a_thread(move || work(&engine, &couriers)).await
    }
}
