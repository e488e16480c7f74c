//! What well-known images do, by words in their names.

use lockstep_compose::Service;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Plays, sorts, fetches, serves or backs up files that others use too.
    Library,
    /// Follows logs that others write.
    LogReader,
    /// Needs a TUN device or WireGuard.
    Vpn,
    /// Has a VPN's name, but is only its control plane or its web interface.
    VpnControl,
    /// Changes, enters or measures containers through Docker's socket.
    ContainerManager,
    /// Only lists containers through that socket.
    LabelReader,
    /// Finds containers by their variables.
    VariableReader,
    /// Measures or changes its host.
    HostTool,
    /// Runs containers of its own.
    Engine,
    /// Needs packet sockets.
    Sniffer,
    /// Talks to a database, but does not wait for it in requests.
    DatabaseTool,
    /// Passes the requests of clients on to other services.
    Proxy,
    /// Is slow on one processor.
    Heavy,
    /// Is slow on one processor, and needs several GiB.
    Large,
}

impl Role {
    /// Words in the last part of a repository. `OWNER/WORD` is for a word that says nothing without its owner.
    fn names(self) -> &'static str {
        match self {
            Role::Library => {
                "jellyfin plex pms-docker emby embyserver navidrome airsonic gonic audiobookshelf kavita komga calibre \
                 photoprism photoview stash sonarr radarr lidarr readarr whisparr bazarr mylar3 lazylibrarian \
                 unpackerr tdarr unmanic handbrake beets qbittorrent transmission deluge rtorrent rutorrent sabnzbd \
                 nzbget slskd aria2 jdownloader pyload metube pinchflat tubearchivist syncthing resilio-sync samba \
                 nfs-server filebrowser sftpgo minidlna duplicati duplicacy restic backrest kopia borgmatic rclone \
                 volume-backup resilio/sync"
            }
            Role::LogReader => "crowdsec promtail alloy filebeat fluent-bit fluentd vector goaccess",
            Role::Vpn => "wireguard wg-easy gluetun zerotier nordlynx netbird netclient softether ocserv strongswan",
            Role::VpnControl => "headscale dashboard management signal relay exporter",
            Role::ContainerManager => {
                "watchtower ouroboros portainer dockge yacht komodo periphery arcane dockhand dozzle autoheal deunhealth \
                 ofelia sablier lazytainer wud whats-up-docker diun dockcheck docker-gc cadvisor beszel-agent netdata \
                 glances telegraf promtail alloy logspout volume-backup runner act-runner woodpecker-agent wings \
                 all-in-one coolify portainer/agent"
            }
            Role::LabelReader => "traefik caddy-docker-proxy homepage homarr glance flame dashy uptime-kuma",
            Role::VariableReader => "acme-companion letsencrypt-nginx-proxy-companion docker-gen",
            Role::HostTool => {
                "node-exporter cadvisor netdata glances dashdot beszel-agent smartctl-exporter fail2ban \
                 firewall-bouncer keepalived zabbix-agent zabbix-agent2"
            }
            Role::Engine => "dind kasm dockurr/windows dockurr/macos qemux/qemu virtual-dsm",
            Role::Sniffer => "watchyourlan netalertx pi-alert pialert ntopng suricata zeek dhcpd",
            Role::DatabaseTool => "adminer pgadmin pgadmin4 phpmyadmin mongo-express redisinsight exporter backup",
            Role::Proxy => "traefik caddy nginx haproxy envoy swag npmplus zoraxy cloudflared pangolin newt",
            Role::Heavy => "whisper immich-machine-learning frigate elasticsearch opensearch minecraft-server",
            Role::Large => "ollama localai vllm llama-cpp comfyui stable-diffusion gitlab-ce gitlab-ee",
        }
    }
}

/// The names of databases, by the port on which they listen.
const DATABASES: [(u16, &str); 4] = [
    (5432, "postgres postgresql postgis pgvector pgvecto-rs timescaledb pgautoupgrade"),
    (3306, "mariadb mysql percona"),
    (27017, "mongo mongodb"),
    (6379, "redis valkey keydb"),
];

/// The words of a text, in lower case.
pub(super) fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_lowercase)
}

/// The name of a service's program.
pub(super) struct Program {
    /// The words of its repository's last part, each between two dashes.
    whole: String,
    /// The part before that. It decides nothing alone, because one owner publishes many programs.
    owner: String,
    /// What users call its folders: the repository's last part, or its owner if that says nothing.
    pub name: String,
}

impl Program {
    pub fn of(service: &Service) -> Self {
        // The default name of a built image begins with the project's, which says nothing about this service.
        Program::of_image(if service.build.is_some() { &service.name } else { &service.image })
    }

    pub fn of_image(image: &str) -> Self {
        let image = image.split('@').next().unwrap_or_default();
        let (owner, last) = image.rsplit_once('/').unwrap_or(("", image));
        let (name, tag) = last.split_once(':').unwrap_or((last, ""));
        let owner = owner.rsplit('/').next().filter(|owner| !owner.contains(['.', ':'])).unwrap_or_default();
        let all = words(name).chain(words(tag).filter(|word| word == "dind"));
        let name = if ["server", "core", "app"].contains(&name) && !owner.is_empty() { owner } else { name };
        Program {
            whole: format!("-{}-", Vec::from_iter(all).join("-")),
            owner: owner.to_lowercase(),
            name: name.to_lowercase(),
        }
    }

    pub fn has(&self, names: &str) -> bool {
        names.split(' ').any(|name| {
            let (owner, name) = name.split_once('/').unwrap_or((&self.owner, name));
            owner == self.owner && self.whole.contains(&format!("-{name}-"))
        })
    }

    pub fn is(&self, role: Role) -> bool {
        match role {
            Role::Vpn => (self.has(role.names()) || self.whole.contains("vpn")) && !self.is(Role::VpnControl),
            Role::VariableReader => self.has(role.names()) || self.whole == "-nginx-proxy-",
            _ => self.has(role.names()),
        }
    }

    /// The port on which it listens, if it is a database.
    pub fn database_port(&self) -> Option<u16> {
        let known = DATABASES.iter().find(|(_, names)| self.has(names));
        known.filter(|_| !self.is(Role::DatabaseTool)).map(|(port, _)| *port)
    }
}
