//! What a guest may reach through the gateway. That is on its command line, which the guest cannot change, and which
//! every host that takes it over has.

use std::net::IpAddr;

/// The settings `internal=1`, `forward_dns=ADDRESS` and `docker_socket=PATH`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outside {
    /// It reaches only its neighbours.
    pub is_closed: bool,
    /// It reaches the Docker API, even then.
    pub has_docker_socket: bool,
    /// The name servers that get its questions. Empty: those of the host.
    pub name_servers: Vec<IpAddr>,
}

impl Outside {
    pub fn of(command_line: &str) -> Self {
        let settings = || command_line.split(' ').take_while(|word| *word != "--");
        Outside {
            is_closed: settings().any(|word| word == "internal=1"),
            has_docker_socket: settings().any(|word| word.starts_with("docker_socket=")),
            name_servers: settings().filter_map(|word| word.strip_prefix("forward_dns=")?.parse().ok()).collect(),
        }
    }
}
