//! Opens the devices of a launch on this host.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::ports;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::process::raise_descriptor_limit;
use lockstep_operations::volumes::growth::growing;
use lockstep_spec::address::Address;
use lockstep_spec::disk::Disk;
use lockstep_spec::launch::Launch;
use lockstep_spec::mounts::NamedVolume;

use crate::cli::args::own_cluster::volume_arbiter;

/// The disk of a launch.
pub fn disk_of(launch: &Launch) -> Option<&DiskSpec> {
    launch.disk.as_ref().map(Disk::spec)
}

/// Opens a disk's image. `arbiter` knows the storage nodes, if it is one of their volumes. `None`: the arbiter in
/// LOCKSTEP_ARBITER does.
pub fn open_disk(
    disk: Option<&DiskSpec>,
    mounts: &[NamedVolume],
    owner: Owner,
    arbiter: Option<&ArbiterUri>,
) -> anyhow::Result<Option<Arc<DiskPort>>> {
    let Some(mut disk) = disk.cloned() else { return Ok(None) };
    disk.arbiter = volume_arbiter(&disk, arbiter)?;
    let open = || {
        let growing = growing(&disk, owner, mounts)?;
        anyhow::Ok(DiskPort::open(&disk, owner, &|name| growing.contains(name))?)
    };
    open().map(Some).context("no disk for the guest (--disk)")
}

/// Opens the link of a network card, the published ports, and the capture `pcap` if it is requested.
pub fn open_link(
    net: &NetSpec,
    published: &[Ports],
    address: Option<&Address>,
    pcap: Option<&Path>,
) -> anyhow::Result<Arc<Port>> {
    raise_descriptor_limit();
    let mut listeners = Vec::new();
    for ports in published {
        let open = ports::open(ports, address)?;
        open.iter().filter(|_| !ports.is_fixed()).for_each(|listener| note!("{listener}"));
        listeners.extend(open);
    }
    let port = Port::open(&net.backend).context("cannot connect the network card (--net)")?;
    if let Some(file) = pcap {
        port.capture(file).context("cannot capture packets (--pcap)")?;
    }
    port.publish(listeners);
    Ok(port)
}

/// The same for the card of a launch, whose guest has its Ethernet address already.
pub fn open_port(launch: &Launch, pcap: Option<&Path>) -> anyhow::Result<Option<Arc<Port>>> {
    let Some(net) = launch.net()? else { return Ok(None) };
    let port = open_link(&net, &launch.ports, launch.options.vm.address.as_ref(), pcap)?;
    launch.open_lan()?.into_iter().for_each(|lan| port.attach(lan));
    Ok(Some(port))
}

/// The same for the VM `vm`, which boots.
pub fn open_port_of(vm: &str, launch: &Launch, pcap: Option<&Path>) -> anyhow::Result<Option<Arc<Port>>> {
    let port = open_port(launch, pcap)?;
    if let (Some(net), Some(port)) = (launch.net()?, &port) {
        port.set_mac(net.card(vm).mac);
    }
    Ok(port)
}
