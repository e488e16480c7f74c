//! The options of `lockstep protect` for the network card and the published ports.

use std::net::Ipv4Addr;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::agent::plug::ROUTER;
use lockstep_cluster::spec::{Card, LinkKind, Spec};
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_hypervisor::net::user::publish::Ports;

use super::ProtectArgs;
use crate::cli::args::publish::PublishArgs;
use crate::guest;

/// Parses the `--net` option.
fn card(text: &str) -> anyhow::Result<Card> {
    let is_link = |setting: &&str| *setting == "user" || setting.starts_with("tap=") || setting.starts_with("routed=");
    let (links, settings): (Vec<&str>, Vec<&str>) = text.split(',').partition(is_link);
    let mut card = Card { tap: None, settings: settings.join(",") };
    match links[..] {
        [] => {}
        ["user"] => card.tap = Card::user().tap,
        [link] if link != "tap=" && link.starts_with("tap=") => card.tap = Some(link["tap=".len()..].into()),
        [link] if link.starts_with("routed=") => {
            let address = link["routed=".len()..].parse::<Ipv4Addr>().ok();
            let address = address.filter(|ip| !matches!(ip.octets(), [0 | 127 | 224.., ..] | [169, 254, ..]));
            let address = address.context("routed= needs the IPv4 address of a machine (like 10.50.0.5)")?;
            let has_address = settings.iter().any(|setting| setting.starts_with("ip=") || setting.starts_with("gw="));
            ensure!(!has_address, "routed= is the guest's address: omit ip= and gw=");
            let addresses = format!("ip={address}/32,gw={ROUTER}");
            card = Card { settings: [&[addresses.as_str()][..], &settings].concat().join(","), ..Card::user() };
        }
        _ => bail!("at most one of `user`, tap=NAME and routed=IP is possible"),
    }
    ensure!(!as_booted(&card, links == ["user"])?.is_member(), "use --network NAME to join a network");
    Ok(card)
}

/// The settings as the host that boots the guest will read them.
fn as_booted(card: &Card, is_user: bool) -> anyhow::Result<NetSpec> {
    let link = if is_user { "user" } else { "tap=x" };
    Ok(if card.settings.is_empty() { link.into() } else { format!("{link},{}", card.settings) }.parse()?)
}

impl ProtectArgs {
    /// Applies `--net`, `--network` and `--publish`. A container image has a network by default.
    pub(super) fn change_network(&self, spec: &mut Spec) -> anyhow::Result<()> {
        if let Some(net) = &self.net {
            spec.net = Some(card(net).context("--net")?);
        }
        let networks = self.image.networks.networks()?;
        if !networks.is_empty() {
            spec.net = Some(Card::member(&Membership::new(&self.vm, networks)));
        } else if self.image.networks.is_bridge() {
            spec.net = spec.net.take().filter(|card| card.membership().is_none()).or(Some(Card::user()));
        }
        if self.image.is_offline() {
            ensure!(self.publish.is_empty(), "--publish needs a network: omit `--network none`");
            spec.net = None;
        } else if self.image.image.is_some() {
            spec.net.get_or_insert_with(Card::user);
        }
        for (index, ports) in self.publish.iter().enumerate() {
            ensure!(
                ports.is_fixed(),
                "--publish {ports}: all hosts open the same port, so name it, as in --publish {}",
                ports.with_same_numbers()
            );
            let twice = self.publish[..index].iter().any(|other| other.collides_with(ports));
            ensure!(!twice, "--publish {ports}: this port is given twice");
        }
        if !self.publish.is_empty() {
            spec.publish = self.publish.iter().map(Ports::to_string).collect();
            spec.net.get_or_insert_with(Card::user);
        }
        let Some(card) = &spec.net else {
            ensure!(spec.publish.is_empty(), "published ports need a network card: remove them with --unset publish");
            return Ok(());
        };
        // Their network stack knows no router outside of its own network.
        let is_built_in =
            spec.guest.as_ref().is_some_and(|guest| guest.root.is_none() && guest::find(&guest.name).is_some());
        ensure!(!is_built_in || !matches!(card.link(), LinkKind::Routed(_)), "a routed address is for a Linux program");
        let is_linux = spec.guest.as_ref().is_some_and(|guest| guest.root.is_some());
        ensure!(is_linux || card.membership().is_none(), "--network is for a Linux program that the agents boot");
        PublishArgs { publish: spec.ports().collect() }.check(Some(&as_booted(card, card.link() == LinkKind::User)?))
    }
}
