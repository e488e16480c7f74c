//! Lets `docker compose run` say that a service has moved to lockstep.
//!
//! That command creates a container of its own, so nothing that is done to the service's container stops it. But Docker
//! Compose warns of each container of its project whose service the files lack, and prints its name. A notice is such a
//! container. It has no files, and never runs.

use std::collections::BTreeSet;

use lockstep_image::tree::Tree;

use super::{Engine, PROJECT_LABEL, SERVICE_LABEL};

/// Marks a notice, with its service.
pub(super) const LABEL: &str = "lockstep.notice";
const IMAGE: &str = "lockstep-notice:latest";
/// Without it, `docker compose ls` shows no files for the project.
const FILES_LABEL: &str = "com.docker.compose.project.config_files";

impl Engine {
    /// The IDs of a project's notices, each with its service.
    fn notices(&self, project: &str) -> anyhow::Result<Vec<(String, String)>> {
        let filters = [format!("--filter=label={PROJECT_LABEL}={project}"), format!("--filter=label={LABEL}")];
        let all = self.all_containers(&filters.each_ref().map(String::as_str))?;
        Ok(all.into_iter().filter_map(|mut it| Some((it.id, it.config.labels.remove(LABEL)?))).collect())
    }

    /// Gives each of these services a notice, unless it has one.
    pub fn post_notices(&self, project: &str, services: &BTreeSet<String>) -> anyhow::Result<()> {
        let (posted, containers) = (self.notices(project)?, self.containers_of(project)?);
        let files = containers.iter().find_map(|it| it.config.labels.get(FILES_LABEL)).map_or("", String::as_str);
        for service in services.iter().filter(|service| posted.iter().all(|it| it.1 != **service)) {
            if self.answer(&["images", "--quiet", IMAGE])?.is_empty() {
                self.load(IMAGE, &Tree::default(), &serde_json::json!({ "Cmd": ["/none"] }))?;
            }
            let options = [
                format!("--name={project}-{service}-HAS-MOVED-TO-LOCKSTEP--its-data-in-Docker-are-OLD"),
                format!("--label={LABEL}={service}"),
                format!("--label={PROJECT_LABEL}={project}"),
                format!("--label={SERVICE_LABEL}={service}.moved-to-lockstep"),
                format!("--label={FILES_LABEL}={files}"),
                // Docker Compose sees only containers that have this label.
                "--label=com.docker.compose.config-hash=none".into(),
            ];
            let options = options.iter().map(String::as_str);
            self.order(&Vec::from_iter(["create", "--network=none"].into_iter().chain(options).chain([IMAGE])))?;
        }
        Ok(())
    }

    /// Removes the notices of these services.
    pub fn remove_notices(&self, project: &str, services: &BTreeSet<String>) -> anyhow::Result<()> {
        for (id, _) in self.notices(project)?.iter().filter(|(_, service)| services.contains(service)) {
            self.order(&["rm", id])?;
        }
        // This fails while other notices have the image, and if there is none.
        let _ = self.order(&["rmi", IMAGE]);
        Ok(())
    }
}
