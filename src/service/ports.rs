//! Which of a VM's published ports are those of one service.

use lockstep_cluster::records::listings::Row;
use lockstep_compose::Project;
use lockstep_spec::VmSpec;

/// The ports that a service publishes, as `--publish` takes them. `spec` and `row` are its VM's.
///
/// No two services of a VM publish the same port of the guest. The listing that `up` has written says whose a port is.
/// One of release 0.8 also has the ports that are only exposed, so there the files know better.
pub fn own_ports(project: &Project, service: &str, spec: &VmSpec, row: Option<&Row>) -> Vec<String> {
    let listing =
        row.filter(|row| row.id == spec.id).and_then(|row| row.services.iter().find(|it| it.service == service));
    let declared = project.services.get(service).filter(|_| listing.is_none_or(|it| it.published.is_none()));
    let is_own = |port: u16, protocol: &str| match (declared, listing) {
        _ if spec.program().containers.len() < 2 => true,
        (Some(declared), _) => declared.ports.iter().any(|it| it.target == port && it.is_udp == (protocol == "udp")),
        (None, listing) => listing.is_none_or(|listing| listing.publishes(port, protocol)),
    };
    let own =
        spec.publish.iter().filter(|it| it.pairs().any(|(protocol, _, port)| is_own(port, &protocol.to_string())));
    own.map(ToString::to_string).collect()
}
