//! Reads the board's adapters and profiles, and asks their networks what another profile would find.

use crate::gateway::{self, ATTEMPTS};
use crate::nmcli::{self, Connection, Device};
use crate::program::run;
use crate::{profiles, wire};
use skep_uplink::keyfile::{Keyfile, Medium, StoredProfile};
use skep_uplink::{Candidate, Link, Probe, Survey};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};

/// The kernel's `addr_assign_type` of an adapter that has another address at each boot.
const RANDOM_ADDRESS: &str = "1";

/// Leaves [`Survey::has_company`] to the caller.
pub(crate) fn take() -> Result<Survey, String> {
    let connections = nmcli::connections()?;
    let stored = profiles::stored();
    let mut survey = Survey::default();
    for device in nmcli::devices()? {
        let mut adapter = String::new();
        if device.medium == Medium::Ethernet && device.is_managed() {
            adapter = permanent_address(&device.name)?;
            survey.adapters.push(adapter.clone());
        }
        // `nmcli device disconnect` turns autoconnect off, and that is the owner's choice.
        if device.is_usable() && device.autoconnects {
            survey.links.push(link(device, adapter, &connections));
        }
    }
    survey
        .links
        .sort_by(|one, other| one.device.cmp(&other.device));
    let automatic = connections
        .iter()
        .filter(|connection| connection.autoconnects);
    survey.profiles = automatic
        .filter_map(|connection| candidate(connection, &stored))
        .collect();
    Ok(survey)
}

/// A profile may have replaced the address that the adapter shows.
fn permanent_address(device: &str) -> Result<String, String> {
    if wire::attribute(device, "addr_assign_type").is_ok_and(|kind| kind == RANDOM_ADDRESS) {
        return Ok(String::new());
    }
    let line = run("ip", ["-oneline", "link", "show", "dev", device])?;
    let after = |word| line.split_once(word)?.1.split([' ', '\\', '\n']).next();
    Ok(after(" permaddr ")
        .or_else(|| after("link/ether "))
        .unwrap_or("")
        .to_owned())
}

fn link(device: Device, adapter: String, connections: &[Connection]) -> Link {
    let active = connections
        .iter()
        .find(|connection| connection.device == device.name);
    let route = gateway::of_device(&device.name).filter(|_| active.is_some());
    Link {
        medium: device.medium,
        adapter,
        profile: active
            .map(|connection| connection.uuid.clone())
            .unwrap_or_default(),
        is_connecting: active.is_none() && !device.is_disconnected(),
        gateway: route.as_ref().map(|route| route.gateway),
        works: route.is_some_and(|route| route.responds(ATTEMPTS)),
        available: device.available,
        device: device.name,
    }
}

fn candidate(connection: &Connection, stored: &[StoredProfile]) -> Option<Candidate> {
    let keyfile = Keyfile::read(&std::fs::read_to_string(&connection.file).ok()?).ok()?;
    let own = stored
        .iter()
        .find(|profile| profile.uuid == connection.uuid);
    Some(Candidate {
        uuid: connection.uuid.clone(),
        name: own
            .map_or(keyfile.value("connection", "id"), |own| &own.name)
            .to_owned(),
        medium: connection.medium,
        priority: own.map_or(keyfile.priority(), |own| own.priority),
        addressing: keyfile.addressing(),
        ssid: keyfile.value("wifi", "ssid").to_owned(),
        is_skeps: own.is_some(),
        needs_adapter: own.is_some_and(|own| own.needs_adapter),
        adapter: own.map(|own| own.adapter.clone()).unwrap_or_default(),
    })
}

/// Returns the cable for a profile that has no adapter on this board. `None` leaves the choice to
/// NetworkManager.
pub(crate) fn cable_for(profile: &StoredProfile) -> Result<Option<Link>, String> {
    if !profile.needs_adapter {
        return Ok(None);
    }
    let survey = take()?;
    let has_adapter = !profile.adapter.is_empty() && survey.adapters.contains(&profile.adapter);
    let link = survey.cable_for(&profile.name, profile.addressing);
    Ok(link.filter(|_| !has_adapter).cloned())
}

/// The questions of one look. What cannot be asked is no reason to change a profile.
#[derive(Default)]
pub(crate) struct Prober {
    routers: BTreeMap<String, Option<Ipv4Addr>>,
}

impl Probe for Prober {
    fn is_taken(&mut self, device: &str, address: Ipv4Addr) -> bool {
        // The board's second interface would respond for an address of its first.
        let is_own = UdpSocket::bind((address, 0)).is_ok();
        !is_own && wire::ask(device, Ipv4Addr::UNSPECIFIED, address, ATTEMPTS).unwrap_or(true)
    }

    fn responds(&mut self, device: &str, address: Ipv4Addr, gateway: Ipv4Addr) -> bool {
        wire::ask(device, address, gateway, ATTEMPTS).unwrap_or(false)
    }

    fn offered_router(&mut self, device: &str) -> Option<Ipv4Addr> {
        if let Some(known) = self.routers.get(device) {
            return *known;
        }
        let offer = wire::offer(device).ok().flatten();
        let offer = offer.filter(|offer| self.responds(device, offer.address, offer.router));
        let router = offer.map(|offer| offer.router);
        self.routers.insert(device.to_owned(), router);
        router
    }

    fn has_ipv6_router(&mut self, device: &str) -> bool {
        let mut routes = gateway::routes().into_iter();
        routes.any(|route| {
            route.device == device && route.gateway.is_ipv6() && route.responds(ATTEMPTS)
        })
    }

    fn sees(&mut self, device: &str, uuid: &str) -> bool {
        // NetworkManager scans for this list unless it has just done so.
        let _ = run("nmcli", ["device", "wifi", "list", "ifname", device]);
        let mut devices = nmcli::devices().unwrap_or_default().into_iter();
        devices.any(|own| own.name == device && own.available.iter().any(|other| other == uuid))
    }
}
