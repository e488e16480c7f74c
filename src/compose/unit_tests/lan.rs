//! The keys that give a service an address on the LAN.

use super::*;

const HOME: &str = "
name: home
x-any: &any {image: x}
services:
  broker: {!!merge <<: *any, ports: ['1883:1883'], x-lockstep: {address: 10.0.0.5, log_quorum: none}}
  proxy: {<<: *any, x-lockstep: {address: 10.0.0.5, docker_socket: all}, volumes: ['/var/run/docker.sock:/s'], labels: [a=$$b]}
  dns: {<<: *any, networks: {lan: {ipv4_address: 10.0.0.6}}, mac_address: 02-00-00-00-00-0A, ports: ['53:53']}
  hub: {<<: *any, network_mode: host, extra_hosts: {outside: host-gateway}}
  plain: *any
networks:
  default: {ipam: {config: [subnet: 172.20.0.0/16]}, driver_opts: {}}
  lan: {driver: macvlan, driver_opts: {parent: eth1}, ipam: {config: [{subnet: 10.0.0.0/24}]}}
";

#[test]
fn each_key_gives_its_address_and_its_open_ports() {
    let project = compose(HOME).unwrap();
    let seen = |name: &str| {
        let service = &project.services[name];
        (service.address.as_ref().map(ToString::to_string), service.opens_all_ports, service.ports.len())
    };
    assert_eq!(seen("broker"), (Some("10.0.0.5".into()), false, 1));
    assert_eq!(seen("dns"), (Some("10.0.0.6/24,parent=eth1,gw=10.0.0.1,mac=02:00:00:00:00:0a".into()), true, 0));
    assert_eq!(seen("hub"), (Some("dhcp".into()), true, 0));
    assert_eq!(seen("plain"), (None, false, 0));
    assert_eq!(Vec::from_iter(project.groups.iter().map(|group| &group.services)), [&["broker", "proxy"]]);
    let again = compose(&project.to_yaml()).unwrap();
    assert_eq!((again.services, again.networks), (project.services, project.networks));
}

#[test]
fn a_macvlan_network_is_checked() {
    assert_refused(compose(&HOME.replace("10.0.0.6", "10.0.1.6")), "10.0.1.6 is in no `subnet`");
    assert_refused(compose(&HOME.replace("10.0.0.6", "10.0.0.1")), "is the gateway's address");
    assert_refused(compose(&HOME.replace("parent: eth1", "")), "needs its `parent`");
}

#[test]
fn a_port_of_an_address_leads_to_one_service() {
    let file = HOME.replace("labels:", "ports: ['10.0.0.5:1883:80'], labels:");
    assert_refused(compose(&file), "port 1883 of its address leads elsewhere");
}
