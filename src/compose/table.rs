//! Every key of a Compose file, and what happens to it. `docs/reference/compose.md` has the same table.

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Support {
    /// A reader takes it. The text is for the manual.
    Supported,
    /// The text says why it has no effect.
    Warning,
    /// These values change nothing, and give a warning. Others are refused with the text.
    Only(&'static [&'static str]),
    /// The text says what to write instead.
    Refused,
}

pub(crate) struct Row {
    keys: &'static str,
    pub verdict: Support,
    pub text: &'static str,
}

impl Row {
    pub fn keys(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.keys.split_whitespace()
    }
}

const fn supported(keys: &'static str, text: &'static str) -> Row {
    Row { keys, verdict: Support::Supported, text }
}

/// Keys whose own keys have rows, so the manual needs none for them.
const fn section(keys: &'static str) -> Row {
    supported(keys, "")
}

const fn warning(keys: &'static str, text: &'static str) -> Row {
    Row { keys, verdict: Support::Warning, text }
}

const fn only(keys: &'static str, values: &'static [&'static str], text: &'static str) -> Row {
    Row { keys, verdict: Support::Only(values), text }
}

const fn refused(keys: &'static str, text: &'static str) -> Row {
    Row { keys, verdict: Support::Refused, text }
}

const ONE_VCPU: &str = "a VM has one unlimited vCPU";
const NO_DEVICES: &str = "a VM has no host devices";
const NO_ADDRESSES: &str = "addresses are automatic; use names";
const NOT_SHARED: &str = "nothing is shared with the host";
const NO_MODELS: &str = "write a service with an `image`";

/// The rows of each place. A place is the keys that lead to a mapping, or to a list of them; `*` is any name.
#[rustfmt::skip]
pub(crate) const TABLE: &[(&[&str], &[Row])] = &[
    (&[""], &[
        supported("name", "the project's name"),
        supported("services", "each has a VM, or shares one"),
        supported("networks volumes secrets configs", "those that enabled services use"),
        supported("include", "adds other projects; the including file is merged over them"),
        supported("x-lockstep", "defaults for all services"),
        warning("version", "it is obsolete"),
        refused("models", NO_MODELS),
    ]),
    (&["include"], &[
        supported("path project_directory env_file", "as in Docker"),
    ]),
    (&["services.*"], &[
        supported("image", "`PROJECT-SERVICE` if there is only `build`"),
        supported("pull_policy", "`missing`, `if_not_present`, `always`, `never` or `build`"),
        supported(
            "user working_dir hostname stdin_open stop_signal stop_grace_period read_only shm_size ulimits volumes_from \
             build command entrypoint environment env_file healthcheck depends_on restart networks profiles extends",
            "as in Docker",
        ),
        supported("container_name", "the VM's name"),
        supported("ports", "TCP and UDP, also ranges of equal length"),
        supported("expose", "only documents: a network's services reach all ports"),
        supported("volumes", "see [mounts](#mounts)"),
        supported("tmpfs", "its options give a warning"),
        supported("secrets configs", "read-only files in the image"),
        supported("links", "a dependency, and an alias in the shared networks"),
        supported("mem_limit", "the VM's memory"),
        supported("oom_score_adj", "ranks the services of a shared VM when its memory runs out"),
        supported("network_mode", "`none`, `service:NAME`, [`host`](../guide/lan.md), or `bridge`, which is the network `PROJECT_bridge`"),
        supported("dns dns_search extra_hosts", "as in Docker, without loopback servers. `host-gateway` is whichever host runs the service"),
        supported("mac_address", "that of its [address on the LAN](../guide/lan.md)"),
        supported("labels", "a proxy reads them through [`docker.sock`](#dockersock)"),
        supported("sysctls", "those that the guest has; a refusal lists them"),
        supported("develop", "see [`watch`](projects.md#edits). Only that command checks it"),
        supported("scale", "1, or 0 to remove the service"),
        section("deploy x-lockstep"),
        warning("init", "the guest's kernel reaps orphans itself"),
        warning("cap_add privileged", "root has all privileges in the VM, none on the host"),
        warning("cap_drop security_opt", "the VM isolates the service"),
        warning("tty", "it only keeps the input open"),
        warning("logging attach", "lockstep keeps each VM's output itself"),
        warning("pids_limit", "only the VM's memory sets this limit"),
        warning(
            "cpus cpu_count cpu_percent cpu_shares cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpuset",
            ONE_VCPU,
        ),
        warning("mem_reservation mem_swappiness memswap_limit", "a VM has fixed memory, and no swap"),
        warning("oom_kill_disable", "the guest kills its largest process"),
        warning("blkio_config cgroup cgroup_parent isolation storage_opt userns_mode", "a VM is not a container"),
        warning("annotations label_file", "only `labels` are kept"),
        only("platform", &["linux/amd64", "linux/x86_64"], "use an image for x86-64 Linux"),
        only("runtime", &["runc"], "every service runs in a VM; remove it"),
        only("ipc", &["private", "shareable"], "each VM has its own kernel; communicate over the network"),
        refused("pid uts", "each VM has its own kernel; remove it, or run both programs in one service"),
        refused("devices device_cgroup_rules gpus", NO_DEVICES),
        refused("group_add", "write `user: USER:GROUP`, or add the user to the group in the image"),
        refused("dns_opt", "remove it, or set `RES_OPTIONS` in `environment`"),
        refused("external_links", "write the address or DNS name, or give a service `aliases`"),
        refused("domainname", "write the whole name in `hostname`"),
        refused("pre_start post_start pre_stop", "run it in the `entrypoint`, or as a service in `depends_on`"),
        refused("use_api_socket credential_spec", "a VM has no Docker engine"),
        refused("models provider", NO_MODELS),
    ]),
    (&["services.*.build"], &[
        supported("context dockerfile target args", "a local context; `config` warns if it is missing"),
        warning("cache_from cache_to", "the builder uses its own cache"),
        refused("dockerfile_inline", "write it to a file, and name that in `dockerfile`"),
        refused(
            "additional_contexts entitlements extra_hosts isolation labels network no_cache no_cache_filter platforms \
             privileged provenance pull sbom secrets shm_size ssh tags ulimits",
            "build the image yourself",
        ),
    ]),
    (&["services.*.extends"], &[supported("service file", "as in Docker")]),
    (&["services.*.env_file"], &[supported("path required format", "the only `format` is `raw`")]),
    (&["services.*.ports"], &[
        supported("target published host_ip protocol", "without `published`, any free port"),
        supported("mode", "`ingress` and `host` are the same"),
        warning("name app_protocol", "it only documents"),
    ]),
    (&["services.*.volumes"], &[
        supported("type", "`volume`, `bind` or `tmpfs`"),
        supported("source target read_only", "as in Docker"),
        section("volume bind"),
        warning("consistency", NOT_SHARED),
        warning("tmpfs", "only the VM's memory limits it"),
        refused("image", "copy the files into the service's image"),
    ]),
    (&["services.*.volumes.bind"], &[
        supported("create_host_path", "`false` refuses a missing path"),
        warning("propagation recursive selinux", NOT_SHARED),
    ]),
    (&["services.*.volumes.volume"], &[
        supported("subpath", "a directory in the volume"),
        only("nocopy", &["false"], "mount the volume where the image has no files"),
        warning("labels", "they are not kept"),
    ]),
    (&["services.*.secrets", "services.*.configs"], &[
        supported("source target uid gid mode", "as in Docker"),
    ]),
    (&["services.*.healthcheck"], &[
        supported("test interval timeout retries start_period start_interval disable", "as in Docker"),
    ]),
    (&["services.*.depends_on.*"], &[
        supported("condition", "`service_started`, `service_healthy` or `service_completed_successfully`"),
        supported("required restart", "as in Docker Compose"),
    ]),
    (&["services.*.networks.*"], &[
        supported("aliases", "as in Docker"),
        warning("priority gw_priority interface_name", "a VM has one network card"),
        supported("ipv4_address mac_address", "only in a `macvlan` network"),
        refused("ipv6_address link_local_ips driver_opts", NO_ADDRESSES),
    ]),
    (&["services.*.deploy"], &[
        supported("replicas", "1, or 0 to remove the service"),
        section("resources restart_policy"),
        only("mode", &["replicated"], "a service is one VM; remove it"),
        warning("endpoint_mode labels rollback_config update_config", "it is for Docker Swarm"),
        refused("placement", "write `require` or `avoid` in `x-lockstep`"),
    ]),
    (&["services.*.deploy.restart_policy"], &[
        supported("condition max_attempts", "they override `restart`"),
        warning("delay window", "it is for Docker Swarm"),
    ]),
    (&["services.*.deploy.resources"], &[section("limits reservations")]),
    (&["services.*.deploy.resources.limits"], &[
        supported("memory", "the same as `mem_limit`"),
        warning("cpus", ONE_VCPU),
        warning("pids", "only the VM's memory sets this limit"),
    ]),
    (&["services.*.deploy.resources.reservations"], &[
        warning("memory", "`mem_limit` fixes a VM's memory"),
        warning("cpus", ONE_VCPU),
        refused("devices generic_resources", NO_DEVICES),
    ]),
    (&["x-lockstep", "services.*.x-lockstep"], &[
        supported("engine", "`lockstep`, or `docker` to [leave the service in Docker](../guide/beside-docker.md)"),
        supported("backups", "0 or 1"),
        supported("log_quorum", "`W/N`, such as `2/3`: storage nodes keep the VM's log; or `none`"),
        supported("timeout", "the silence that makes a host suspect, such as `500ms`"),
        supported("cpu", "the guest's instruction sets, such as `x86-64-v2`"),
        supported("verify_outputs", "`true`: even an equal standby [verifies outputs](processors.md#verified-pairs)"),
        supported("avoid", "services whose hosts it must not share"),
        supported("vm", "services with the same value share a VM"),
        supported("require", "labels that its hosts must have: a mapping, or a list of `KEY=VALUE`"),
    ]),
    (&["services.*.x-lockstep"], &[
        supported("address", "an [address on the LAN](../guide/lan.md), or `dhcp`"),
        supported("docker_socket", "what [its socket](#dockersock) shows: `networks` or `all`"),
    ]),
    (&["x-lockstep"], &[supported("snapshots", "the project's [scheduled backups](../guide/backups.md)")]),
    (&["x-lockstep.snapshots"], &[
        supported("at every", "times of day, such as `03:00,15:00`; or an interval, such as `6h`"),
        supported("timezone", "such as `Europe/Paris`; by default that of the computer that creates the schedule"),
        supported("keep", "counts for `last`, `hourly`, `daily`, `weekly`, `monthly` and `yearly`"),
        supported("to env_file", "a restic repository, and a file with its credentials"),
    ]),
    (&["networks.*", "volumes.*"], &[
        supported("name", "the real name; by default `PROJECT_KEY`"),
        supported("external", "it must exist already, and outlives the project"),
        warning("labels", "they are not kept"),
    ]),
    (&["networks.*.external", "volumes.*.external"], &[supported("name", "the old place of `name`")]),
    (&["networks.*"], &[
        supported("driver", "`macvlan`; `bridge` and `overlay` change nothing"),
        supported("driver_opts", "the `parent` of a `macvlan` network"),
        supported("ipam", "the `subnet` and `gateway` of a `macvlan` network; in others it gives a warning"),
        supported("internal", "without another network, a service has no way out and no `ports`"),
        only("enable_ipv4", &["true"], NO_ADDRESSES),
        only("enable_ipv6", &["false"], NO_ADDRESSES),
        warning("attachable", "it is for Docker Swarm"),
    ]),
    (&["volumes.*"], &[
        section("x-lockstep"),
        only("driver", &["local"], "remove it for a new, empty volume; leave a service that needs the plugin in Docker"),
        refused("driver_opts", "leave a service that needs a network share in Docker; a VM gets only a copy of a directory"),
    ]),
    (&["volumes.*.x-lockstep"], &[
        supported("size", "the volume's size, such as `10G`; without it, it grows by itself"),
        supported("from", "a directory that fills a new volume; after that it may go"),
    ]),
    (&["secrets.*", "configs.*"], &[
        supported("file environment", "where the contents come from"),
        warning("name labels", "it is only a file in the image"),
        only("external", &["false"], "write `file` or `environment`"),
        refused("driver driver_opts template_driver", "write `file` or `environment`"),
    ]),
    (&["configs.*"], &[supported("content", "the contents themselves")]),
];
