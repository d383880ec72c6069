//! A board's adapters and profiles at one time, and which of them belong together.
//!
//! Invariant: a profile that has worked on an adapter goes to another only while the board lacks
//! that one, as after its card has moved to a new board.

use crate::keyfile::{Addressing, Medium};
use std::cmp::Reverse;
use std::net::IpAddr;

/// That of NetworkManager's automatic DHCP profile, and of the one that skep makes in its place.
pub const STAND_IN_PRIORITY: i32 = -999;

/// A profile that NetworkManager may use by itself, whoever has made it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Empty for the DHCP profile that the agent has yet to make.
    pub uuid: String,
    pub name: String,
    pub medium: Medium,
    pub priority: i32,
    pub addressing: Addressing,
    pub ssid: String,
    pub is_skeps: bool,
    /// See [`crate::keyfile::StoredProfile`] for these two.
    pub needs_adapter: bool,
    pub adapter: String,
}

impl Candidate {
    /// NetworkManager makes its own DHCP profile only for a cable that has no other profile.
    pub(super) fn stand_in() -> Self {
        Self {
            uuid: String::new(),
            name: "DHCP".to_owned(),
            medium: Medium::Ethernet,
            priority: STAND_IN_PRIORITY,
            addressing: Addressing::Dhcp,
            ssid: String::new(),
            is_skeps: false,
            needs_adapter: false,
            adapter: String::new(),
        }
    }
}

/// A cable with a carrier, or a radio that is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub device: String,
    pub medium: Medium,
    /// Its permanent MAC address. Empty if it has none.
    pub adapter: String,
    /// The UUID of the profile that is up. Empty while none is.
    pub profile: String,
    /// NetworkManager is trying a profile.
    pub is_connecting: bool,
    /// The UUIDs of the profiles that NetworkManager would take for it now.
    pub available: Vec<String>,
    /// That of IPv4, or else that of IPv6. A new router's IPv6 must not hide a dead IPv4.
    pub gateway: Option<IpAddr>,
    /// That gateway responds.
    pub works: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Survey {
    pub links: Vec<Link>,
    /// The MAC addresses of all wired adapters, also of those without a carrier.
    pub adapters: Vec<String>,
    pub profiles: Vec<Candidate>,
    /// The board reaches its fleet, or its owner has just reached it.
    pub has_company: bool,
}

impl Survey {
    pub fn has_gateway(&self) -> bool {
        self.links.iter().any(|link| link.works)
    }

    pub(super) fn profile_of(&self, link: &Link) -> Option<&Candidate> {
        self.profiles
            .iter()
            .find(|profile| profile.uuid == link.profile)
    }

    pub(super) fn link_of(&self, profile: &Candidate) -> Option<&Link> {
        let mut links = self.links.iter();
        links.find(|link| !link.profile.is_empty() && link.profile == profile.uuid)
    }

    pub(super) fn has_lost_adapter(&self, profile: &Candidate) -> bool {
        !profile.adapter.is_empty() && !self.adapters.contains(&profile.adapter)
    }

    fn is_homeless(&self, profile: &Candidate) -> bool {
        profile.needs_adapter && (profile.adapter.is_empty() || self.has_lost_adapter(profile))
    }

    /// Returns the profiles that `link` may use, the preferred one first.
    pub(super) fn candidates(&self, link: &Link) -> Vec<Candidate> {
        let belongs = |profile: &Candidate| match profile.medium {
            // NetworkManager's list lacks a network that its last scan has missed.
            Medium::Wifi => true,
            Medium::Ethernet if profile.needs_adapter => {
                self.is_homeless(profile) || profile.adapter == link.adapter
            }
            Medium::Ethernet => link.available.contains(&profile.uuid),
        };
        let mut candidates = self.profiles.clone();
        candidates.retain(|profile| {
            let other = self
                .link_of(profile)
                .filter(|other| other.device != link.device);
            profile.medium == link.medium
                && profile.addressing != Addressing::Other
                && belongs(profile)
                && !other.is_some_and(|other| other.works)
        });
        let has_dhcp = candidates
            .iter()
            .any(|profile| profile.addressing == Addressing::Dhcp);
        if link.medium == Medium::Ethernet && !has_dhcp {
            candidates.push(Candidate::stand_in());
        }
        candidates.sort_by_cached_key(|profile| {
            (
                Reverse(profile.priority),
                profile.name.clone(),
                profile.uuid.clone(),
            )
        });
        candidates
    }

    /// Returns the links whose profiles have no adapter on this board, and have now proved this one.
    pub fn proven_links(&self) -> Vec<&Link> {
        let cables = self
            .links
            .iter()
            .filter(|link| link.medium == Medium::Ethernet);
        let has_one_cable = cables.clone().count() == 1;
        let is_proven = |link: &&Link| {
            // Without a gateway, only a board that has no other link can tell which one is used.
            let is_used =
                link.gateway.is_none() && self.has_company && has_one_cable && !self.has_gateway();
            let profile = self.profile_of(link);
            (link.works || is_used)
                && !link.adapter.is_empty()
                && profile.is_some_and(|profile| self.is_homeless(profile))
        };
        cables.filter(is_proven).collect()
    }

    /// Returns the cable on which to try a new profile that names no interface. NetworkManager would
    /// take one that is idle, such as a camera's.
    pub fn cable_for(&self, name: &str, addressing: Addressing) -> Option<&Link> {
        let cables = self
            .links
            .iter()
            .filter(|link| link.medium == Medium::Ethernet);
        cables.min_by_key(|link| {
            let mut skeps = self
                .profiles
                .iter()
                .filter(|own| own.is_skeps && own.adapter == link.adapter);
            let is_its_lan = match (addressing, link.gateway) {
                (Addressing::Static { address, .. }, Some(IpAddr::V4(gateway))) => {
                    address.contains(&gateway)
                }
                _ => false,
            };
            let wants_gateway = !matches!(addressing, Addressing::Static { gateway: None, .. });
            (
                !is_its_lan,
                !skeps.clone().any(|own| own.name == name),
                link.works != wants_gateway,
                skeps.next().is_none(),
                link.device.clone(),
            )
        })
    }
}
