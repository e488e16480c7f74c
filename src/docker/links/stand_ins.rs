//! The containers that stand for the services of VMs in Docker: with their names, labels, exposed ports and
//! variables for proxies.
//!
//! The records choose only those, and the networks. The image, the command and all privileges are fixed here.

use std::collections::{BTreeMap, BTreeSet};

use hyper::{Method, StatusCode};
use lockstep_cluster::records::listings::{Listing, Row, proxy_variables};
use lockstep_cluster::state::View;
use lockstep_hypervisor::net::user::membership::{Member, Membership, Networks, check_alias};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::engine::{Container, Engine, Inventory, Refusal, query};
use super::{PROJECT_LABEL, SERVICE_LABEL, STAND_IN_LABEL, second_name};

/// Tells the stand-ins of this agent from those of another one on the same engine.
const OWNER_LABEL: &str = "lockstep.stand-in.owner";
/// Stands for all that a stand-in was created with.
const SETTINGS_LABEL: &str = "lockstep.stand-in.settings";
const IMAGE: &str = "lockstep-stand-in";
const PROGRAM: &str = "stand-in";

/// A stand-in that is to exist.
#[derive(Clone, Debug)]
pub struct Wanted {
    pub listing: Listing,
    pub vm: Member,
    /// By network.
    pub aliases: BTreeMap<String, BTreeSet<String>>,
    /// One that does not run still holds its name.
    pub runs: bool,
}

/// The stand-ins for these networks, by name. The other services of these `projects` get ones that never run.
pub fn wanted(
    view: &View,
    rows: &BTreeMap<String, Row>,
    networks: &BTreeSet<&String>,
    projects: &BTreeSet<String>,
) -> BTreeMap<String, Wanted> {
    let mut all = BTreeMap::new();
    for (name, state) in &view.vms {
        let Some(spec) = state.spec.as_ref().map(|spec| &spec.is) else { continue };
        let membership = spec.membership().cloned();
        let mut membership = membership.unwrap_or_else(|| Membership::new(name, Networks::new()));
        membership.networks.retain(|network, _| networks.contains(network));
        let is_held = rows.get(name).is_some_and(|row| row.services.iter().any(|it| projects.contains(&it.project)));
        if membership.networks.is_empty() && !is_held {
            continue;
        }
        let mut listings = match rows.get(name).filter(|row| row.id == spec.id) {
            Some(row) => row.services.clone(),
            // `up` is about to list its services.
            None if spec.program().own_service().is_some() => continue,
            None => {
                let networks = membership.networks.keys().cloned().collect();
                vec![Listing { name: name.clone(), networks, ..Listing::default() }]
            }
        };
        // Docker's names have two letters or more.
        for listing in listings.iter_mut().filter(|it| check_alias(&it.name).is_err() || it.name.len() < 2) {
            listing.name = format!("lockstep-{:016x}", xxh3_64(listing.name.as_bytes()));
        }
        let names_of = |it: &Listing| [it.name.clone(), it.service.clone()];
        let own_names = BTreeSet::from_iter(listings.iter().flat_map(names_of));
        // The first service in each network gets the names of the VM as a whole.
        let mut unclaimed = membership.networks.clone();
        let consoles = state.replicas.iter().map(|replica| replica.control.clone()).collect();
        let vm = Member::new(name.clone(), membership, consoles);
        for listing in listings {
            let in_network = |network: &String| {
                let shared =
                    unclaimed.remove(network).into_iter().flat_map(|all| all.into_iter().chain([name.clone()]));
                let names = shared.filter(|alias| !own_names.contains(alias)).chain(names_of(&listing));
                (network.clone(), names.filter(|alias| check_alias(alias).is_ok()).collect())
            };
            let joined = listing.networks.iter().filter(|network| vm.membership.networks.contains_key(*network));
            let (aliases, runs) = (BTreeMap::from_iter(joined.map(in_network)), !state.stays_down());
            if !aliases.is_empty() || projects.contains(&listing.project) {
                let runs = runs && !state.is_lost_for_good() && !aliases.is_empty();
                all.entry(listing.name.clone()).or_insert(Wanted { listing, vm: vm.clone(), aliases, runs });
            }
        }
    }
    all
}

impl Wanted {
    fn labels(&self) -> BTreeMap<String, String> {
        let Listing { labels, project, service, name, .. } = &self.listing;
        // Docker Compose takes only containers with a hash of their configuration for its own.
        let mut labels = labels.clone();
        labels.retain(|label, _| !label.starts_with("com.docker.compose.") && !label.starts_with(STAND_IN_LABEL));
        let own = [
            (PROJECT_LABEL, project.as_str()),
            (SERVICE_LABEL, service),
            (STAND_IN_LABEL, name),
            ("com.centurylinklabs.watchtower.enable", "false"),
        ];
        labels.extend(own.into_iter().filter(|(_, value)| !value.is_empty()).map(|it| (it.0.into(), it.1.into())));
        labels
    }

    /// A record could name others, such as `LD_PRELOAD` or a hook that acme-companion runs.
    fn variables(&self) -> Vec<String> {
        proxy_variables(&self.listing.variables).iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    fn fingerprint(&self, inventory: &Inventory) -> String {
        let ids = Vec::from_iter(self.aliases.keys().map(|network| inventory.networks.get(network).map(|it| &it.id)));
        let settings = json!([self.labels(), self.listing.ports, self.aliases, ids]);
        let settings = [settings.to_string()].into_iter().chain(self.variables());
        format!("{:016x}", xxh3_64(Vec::from_iter(settings).join("\0").as_bytes()))
    }

    /// Whether this container is what it is to be, running or not.
    fn is(&self, container: &Container, inventory: &Inventory) -> bool {
        container.label(SETTINGS_LABEL) == Some(&self.fingerprint(inventory))
            && self.aliases.keys().all(|network| container.network_settings.networks.contains_key(network))
    }
}

/// A static program for x86-64 that calls pause(2) for ever.
fn program() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    /// `mov eax, 34; syscall; jmp` back.
    const CODE: [u8; 9] = [0xb8, 34, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7];
    let bytes = HEADERS + CODE.len() as u64;
    [
        &b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0"[..],
        // An executable for x86-64, of version 1.
        &[2, 0, 62, 0, 1, 0, 0, 0],
        [BASE + HEADERS, 64, 0].map(u64::to_le_bytes).as_flattened(),
        [0, 0, 64, 56, 1, 0, 0, 0].map(u16::to_le_bytes).as_flattened(),
        // Its one segment is the whole file, readable and executable.
        [1, 5].map(u32::to_le_bytes).as_flattened(),
        [0, BASE, BASE, bytes, bytes, 4096].map(u64::to_le_bytes).as_flattened(),
        &CODE,
    ]
    .concat()
}

/// What brings one stand-in closer to the records.
pub enum Step<'a> {
    Remove(&'a Container),
    Create(&'a Wanted),
    Start(&'a Container),
    Stop(&'a Container),
}

/// The stand-ins of one agent.
pub(crate) struct StandIns {
    owner: String,
}

impl StandIns {
    /// `identity` must outlast the agent's process.
    pub fn of(identity: &[u8]) -> Self {
        StandIns { owner: format!("{:012x}", xxh3_64(identity) >> 16) }
    }

    fn image(&self) -> String {
        format!("{IMAGE}:{}", self.owner)
    }

    /// The stand-ins that Docker has, each after its name in the records.
    pub(crate) fn present<'a>(&self, inventory: &'a Inventory) -> impl Iterator<Item = (&'a str, &'a Container)> {
        let own = inventory.containers.values().filter(|it| it.label(OWNER_LABEL) == Some(&self.owner));
        own.filter_map(|container| Some((container.label(STAND_IN_LABEL)?, container)))
    }

    /// The next step for each stand-in that needs one, after its name. Those that let a service be reached come first.
    pub(crate) fn steps<'a>(
        &self,
        wanted: &'a BTreeMap<String, Wanted>,
        inventory: &'a Inventory,
    ) -> Vec<(&'a str, Step<'a>)> {
        let (mut steps, mut seen) = (Vec::new(), BTreeSet::new());
        for (name, container) in self.present(inventory) {
            let wanted = wanted.get(name).filter(|wanted| seen.insert(name) && wanted.is(container, inventory));
            match (wanted.map(|wanted| wanted.runs), container.state.pid != 0) {
                (None, _) => steps.push((name, Step::Remove(container))),
                (Some(true), false) => steps.push((name, Step::Start(container))),
                (Some(false), true) => steps.push((name, Step::Stop(container))),
                (Some(_), _) => {}
            }
        }
        let missing = wanted.iter().filter(|(name, _)| !seen.contains(name.as_str()));
        steps.extend(missing.map(|(name, wanted)| (name.as_str(), Step::Create(wanted))));
        steps.sort_by_key(|(name, step)| {
            (!wanted.get(*name).is_some_and(|it| it.runs), !matches!(step, Step::Start(_)))
        });
        steps
    }

    pub async fn take(&self, step: &Step<'_>, engine: &mut Engine, inventory: &Inventory) -> anyhow::Result<()> {
        let (method, container, rest) = match step {
            Step::Create(wanted) => return self.create(wanted, engine, inventory).await,
            Step::Remove(container) => (Method::DELETE, container, "?force=1"),
            Step::Start(container) => (Method::POST, container, "/start"),
            Step::Stop(container) => (Method::POST, container, "/stop?t=0"),
        };
        engine.expect_change(&container.id);
        engine.request(method, &format!("/containers/{}{rest}", container.id), Vec::new()).await.map(drop)
    }

    fn settings(&self, wanted: &Wanted, inventory: &Inventory) -> Value {
        let mut labels = wanted.labels();
        labels
            .extend([(OWNER_LABEL.into(), self.owner.clone()), (SETTINGS_LABEL.into(), wanted.fingerprint(inventory))]);
        let ports =
            wanted.listing.exposed_ports().into_iter().map(|(port, kind)| (format!("{port}/{kind}"), json!({})));
        let first = wanted.aliases.iter().take(1).map(|(network, aliases)| (network, json!({ "Aliases": aliases })));
        json!({
            "Image": self.image(),
            "Cmd": [format!("/{PROGRAM}")],
            "Env": wanted.variables(),
            "User": "65534:65534",
            "StopSignal": "SIGKILL",
            "Labels": labels,
            "ExposedPorts": Value::from_iter(ports),
            "NetworkingConfig": { "EndpointsConfig": Value::from_iter(first) },
            "HostConfig": {
                "NetworkMode": wanted.aliases.keys().next().map_or("none", String::as_str),
                "ReadonlyRootfs": true,
                "CapDrop": ["ALL"],
                "SecurityOpt": ["no-new-privileges"],
                "IpcMode": "none",
                "Init": false,
                "LogConfig": { "Type": "none" },
            },
        })
    }

    async fn create(&self, wanted: &Wanted, engine: &mut Engine, inventory: &Inventory) -> anyhow::Result<()> {
        let name = &wanted.listing.name;
        let is_taken = inventory.containers.values().any(|it| it.name() == name);
        let path = format!(
            "/containers/create?{}",
            query(&[("name", &if is_taken { second_name(name) } else { name.clone() })])
        );
        let settings = self.settings(wanted, inventory).to_string().into_bytes();
        engine.expect_change(name);
        let created = match engine.request(Method::POST, &path, settings.clone()).await {
            // It is the first, or `docker system prune` has removed the image.
            Err(error) if error.downcast_ref().is_some_and(|it: &Refusal| it.status == StatusCode::NOT_FOUND) => {
                self.import_image(engine).await?;
                engine.request(Method::POST, &path, settings).await?
            }
            created => created?,
        };
        let id = serde_json::from_slice::<Value>(&created)?["Id"].take();
        for (network, aliases) in wanted.aliases.iter().skip(1) {
            let body = json!({ "Container": id, "EndpointConfig": { "Aliases": aliases } }).to_string();
            engine
                .request(Method::POST, &format!("/networks/{}/connect", inventory.networks[network].id), body.into())
                .await?;
        }
        Ok(())
    }

    async fn import_image(&self, engine: &mut Engine) -> anyhow::Result<()> {
        let (program, mut header, mut archive) = (program(), tar::Header::new_gnu(), tar::Builder::new(Vec::new()));
        header.set_size(program.len() as u64);
        header.set_mode(0o555);
        archive.append_data(&mut header, PROGRAM, &program[..])?;
        let path = format!("/images/create?{}", query(&[("fromSrc", "-"), ("repo", IMAGE), ("tag", &self.owner)]));
        engine.request(Method::POST, &path, archive.into_inner()?).await.map(drop)
    }

    /// When none is left.
    pub(crate) async fn remove_image(&self, engine: &mut Engine) -> anyhow::Result<()> {
        match engine.request(Method::DELETE, &format!("/images/{}", self.image()), Vec::new()).await {
            Err(error) if error.is::<Refusal>() => Ok(()),
            removed => removed.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::state::{Versioned, Vm};
    use lockstep_spec::VmSpec;
    use lockstep_spec::card::Card;

    use super::*;

    fn wanted_for(services: Vec<Listing>) -> BTreeMap<String, Wanted> {
        let aliases = BTreeSet::from(["app", "db", "sql"].map(String::from));
        let membership = Membership::new("shop-app", [("front".into(), aliases), ("back".into(), [].into())].into());
        let spec = VmSpec { net: Some(Card::member(membership)), ..VmSpec::default() };
        let vm = Vm { spec: Some(Versioned { is: spec, version: 0 }), ..Vm::default() };
        let view = View { vms: [("shop-app".into(), vm)].into(), ..View::default() };
        wanted(
            &view,
            &[("shop-app".into(), Row { services, ..Row::default() })].into(),
            &[&"front".into()].into(),
            &BTreeSet::new(),
        )
    }

    fn listing(service: &str, network: &str) -> Listing {
        let (name, networks) = (format!("shop-{service}-1"), [network.into()].into());
        Listing { project: "shop".into(), service: service.into(), name, networks, ..Listing::default() }
    }

    #[test]
    fn each_service_in_a_linked_network_has_its_own_names() {
        let all = wanted_for(vec![listing("job", "back"), listing("app", "front"), listing("db", "front")]);
        let names =
            Vec::from_iter(all.values().map(|it| Vec::from_iter(it.aliases["front"].iter().cloned()).join(" ")));
        assert_eq!(names, ["app shop-app shop-app-1 sql", "db shop-db-1"]);
    }

    #[test]
    fn no_record_chooses_what_a_stand_in_runs_or_may_do() {
        let plain = listing("app", "front");
        let labels = ["com.docker.compose.config-hash", OWNER_LABEL, "Image"].map(|name| (name.into(), "x".into()));
        let variables = ["VIRTUAL_HOST", "ACME_PRE_HOOK", "LD_PRELOAD"].map(|name| (name.into(), "x".into())).into();
        let sly =
            Listing { name: "../x?".into(), image: "evil".into(), labels: labels.into(), variables, ..plain.clone() };
        let stand_ins = StandIns::of(b"agent");
        let [plain, mut sly] = [plain, sly].map(|listing| {
            stand_ins.settings(&wanted_for(vec![listing]).pop_first().unwrap().1, &Inventory::default())
        });
        let labels = &sly["Labels"];
        assert!(labels[STAND_IN_LABEL].as_str().unwrap().starts_with("lockstep-") && labels["Image"] == "x");
        assert!(labels[OWNER_LABEL] == *stand_ins.owner && labels.get("com.docker.compose.config-hash").is_none());
        assert_eq!(sly["Env"], json!(["VIRTUAL_HOST=x"]));
        for chosen in ["Labels", "Env", "NetworkingConfig"] {
            sly[chosen] = plain[chosen].clone();
        }
        assert_eq!(sly, plain);
    }
}
