//! Moves a link that reaches nobody to another profile, and back when the preferred one works again.
//! NetworkManager does neither: a static address never fails, and after one refused password it
//! waits for a user to type another.
//!
//! Invariant: a cable leaves its profile only for one whose router has just responded, or for a
//! preferred static one. So a board keeps its address while the router is only off, or if the LAN
//! has none.

use super::survey::{Candidate, Link, STAND_IN_PRIORITY, Survey};
use crate::keyfile::{Addressing, Medium};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// How long a link may reach nobody, as while its router restarts, and how long a profile that has
/// not helped is left alone. Both must leave time to be back within five minutes.
const PATIENCE_MS: u64 = 120_000;
/// The time between two looks while something is amiss. NetworkManager gets as long for an idle
/// link, and so does a profile that has just come up.
const LOOK_MS: u64 = 30_000;
/// The time between two scans for a preferred Wi-Fi. A scan stalls the radio.
const SCAN_MS: u64 = 240_000;
/// The time between two looks otherwise, and between two tries of a radio that the board does not need.
const IDLE_MS: u64 = 600_000;
/// A return that has failed has interrupted a link that worked, so each next one waits four times
/// as long, up to this.
const RETURN_DELAY_MS_MAX: u64 = 24 * 3_600_000;

/// Asks a link's network, and leaves its profile up.
pub trait Probe {
    /// Returns whether another device has this address.
    fn is_taken(&mut self, device: &str, address: Ipv4Addr) -> bool;
    /// Returns whether `gateway` responds to a board that has `address`.
    fn responds(&mut self, device: &str, address: Ipv4Addr, gateway: Ipv4Addr) -> bool;
    /// Returns the router that a DHCP server offers, if that router responds.
    fn offered_router(&mut self, device: &str) -> Option<Ipv4Addr>;
    fn has_ipv6_router(&mut self, device: &str) -> bool;
    /// Returns whether the network of a Wi-Fi profile is in range.
    fn sees(&mut self, device: &str, uuid: &str) -> bool;
}

/// A profile to bring up.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    pub link: Link,
    pub profile: Candidate,
}

/// What a board remembers of its links. It starts empty at each boot.
#[derive(Default)]
pub struct Fallback {
    links: BTreeMap<String, History>,
}

#[derive(Default)]
struct History {
    /// Since when no gateway has responded.
    silent_since_ms: Option<u64>,
    /// The profile that was up before the tries of this silence.
    left: Option<String>,
    /// When each profile was last tried in this silence.
    tried_ms: BTreeMap<String, u64>,
    /// The returns to a preferred profile after which that has not worked yet.
    returns: BTreeMap<String, Return>,
    /// The time of the last step.
    stepped_ms: Option<u64>,
    /// The last look has found no way back to a preferred profile of skep's, which has this name.
    missed: Option<String>,
}

struct Return {
    at_ms: u64,
    delay_ms: u64,
}

/// One link during one look.
struct Look<'a> {
    now_ms: u64,
    survey: &'a Survey,
    link: &'a Link,
    current: Option<&'a Candidate>,
    candidates: Vec<Candidate>,
}

impl Fallback {
    /// Returns what to do now. `now_ms` is monotonic.
    pub fn decide(&mut self, now_ms: u64, survey: &Survey, probe: &mut dyn Probe) -> Option<Step> {
        self.links
            .retain(|device, _| survey.links.iter().any(|link| link.device == *device));
        for link in &survey.links {
            self.links
                .entry(link.device.clone())
                .or_default()
                .observe(now_ms, survey, link);
        }
        looks(now_ms, survey).find_map(|look| {
            let history = self.links.get_mut(&look.link.device)?;
            let profile = history.choose(&look, probe)?.clone();
            history.stepped_ms = Some(now_ms);
            let link = look.link.clone();
            Some(Step { link, profile })
        })
    }

    /// Returns how long the next look can wait, unless a carrier or a gateway comes or goes.
    pub fn rest_ms(&self, survey: &Survey) -> u64 {
        let rests = looks(0, survey).map(|look| {
            let history = self.links.get(&look.link.device);
            let has_preferred = history.is_some_and(|own| own.preferred(&look).next().is_some());
            let has_skeps = look.candidates.iter().any(|profile| profile.is_skeps);
            let is_dead = !look.link.works && look.link.gateway.is_some();
            match look.link.medium {
                _ if is_dead || !survey.has_gateway() => LOOK_MS,
                Medium::Ethernet if has_preferred || look.current.is_none() && has_skeps => LOOK_MS,
                Medium::Wifi if has_preferred => SCAN_MS,
                _ => IDLE_MS,
            }
        });
        rests.min().unwrap_or(IDLE_MS)
    }

    /// Returns what is wrong after [`Self::decide`], and what to do.
    pub fn warnings(&self, now_ms: u64, survey: &Survey) -> Vec<String> {
        let warnings = looks(now_ms, survey).filter_map(|look| {
            let device = &look.link.device;
            let history = self.links.get(device)?;
            let current = &look.current?.name;
            if let Some(gateway) = look.link.gateway
                && history.silence_ms(now_ms) >= PATIENCE_MS
            {
                return Some(format!(
                    "the gateway {gateway} of profile {current} on {device} does not respond: check the router, or correct the profile with \"skep os apply\""
                ));
            }
            let missed = history.missed.as_ref()?;
            Some(format!(
                "{device} has fallen back to profile {current}, because {missed} does not fit its network now: check the router, or correct {missed} with \"skep os apply\""
            ))
        });
        warnings.collect()
    }
}

/// Leaves out each link whose owner uses it for something else, such as a bridge or a hotspot.
fn looks(now_ms: u64, survey: &Survey) -> impl Iterator<Item = Look<'_>> {
    survey.links.iter().filter_map(move |link| {
        let current = survey.profile_of(link);
        let is_uplink = current.is_some_and(|profile| profile.addressing != Addressing::Other);
        (link.profile.is_empty() || is_uplink).then(|| Look {
            now_ms,
            survey,
            link,
            current,
            candidates: survey.candidates(link),
        })
    })
}

impl Look<'_> {
    fn reaches_somebody(&self) -> bool {
        self.survey.has_company || self.survey.has_gateway()
    }

    /// Returns whether a probe of this link asks the network that `profile` would join.
    fn shares_network(&self, profile: &Candidate) -> bool {
        self.link.medium == Medium::Ethernet
            || self.current.is_some_and(|own| own.ssid == profile.ssid)
    }

    /// Returns whether `profile` would work, as far as that can be told without trying it.
    fn promises(&self, profile: &Candidate, probe: &mut dyn Probe) -> bool {
        let device = &self.link.device;
        if !self.shares_network(profile) {
            return probe.sees(device, &profile.uuid);
        }
        match profile.addressing {
            Addressing::Dhcp => probe.offered_router(device).is_some(),
            Addressing::Static { address, gateway } => {
                // The question to the gateway would misdirect the traffic of a device with that address.
                !probe.is_taken(device, address.addr())
                    && match gateway {
                        Some(gateway) => probe.responds(device, address.addr(), gateway),
                        None => probe
                            .offered_router(device)
                            .is_some_and(|router| address.contains(&router)),
                    }
            }
            Addressing::Ipv6Only => probe.has_ipv6_router(device),
            Addressing::Other => false,
        }
    }
}

impl History {
    fn observe(&mut self, now_ms: u64, survey: &Survey, link: &Link) {
        let exists =
            |uuid: &String| uuid.is_empty() || survey.profiles.iter().any(|own| own.uuid == *uuid);
        self.tried_ms.retain(|uuid, _| exists(uuid));
        self.returns.retain(|uuid, _| exists(uuid));
        // A profile that names no gateway can do no more than be up.
        if link.works || link.gateway.is_none() {
            self.returns.remove(&link.profile);
        }
        if link.works {
            self.silent_since_ms = None;
            self.left = None;
            self.tried_ms.clear();
        } else {
            self.silent_since_ms.get_or_insert(now_ms);
        }
    }

    fn silence_ms(&self, now_ms: u64) -> u64 {
        self.silent_since_ms
            .map_or(0, |since| now_ms.saturating_sub(since))
    }

    fn choose<'a>(&mut self, look: &'a Look<'_>, probe: &mut dyn Probe) -> Option<&'a Candidate> {
        let is_settling = self.stepped_ms.is_some_and(|at| look.now_ms < at + LOOK_MS);
        self.missed = None;
        match look.current {
            None => self.connect(look, probe),
            Some(_) if is_settling => None,
            Some(current) => self
                .go_back(look, probe)
                .or_else(|| self.leave(look, current, probe)),
        }
    }

    /// Returns the profiles that are preferred to the one that is up.
    fn preferred<'a>(&self, look: &'a Look<'_>) -> impl Iterator<Item = &'a Candidate> + use<'a> {
        let has_stepped = self.stepped_ms.is_some();
        let current = look.current.cloned();
        look.candidates.iter().filter(move |profile| {
            current.as_ref().is_some_and(|current| {
                // Between two profiles that are not skep's, the choice may have been the owner's.
                let is_due =
                    profile.is_skeps || has_stepped || current.priority <= STAND_IN_PRIORITY;
                // Of two passwords for one network, the one that is not up is wrong.
                let is_other_password = profile.medium == Medium::Wifi
                    && current.is_skeps
                    && profile.ssid == current.ssid
                    && profile.addressing == current.addressing;
                profile.priority > current.priority && is_due && !is_other_password
            })
        })
    }

    fn go_back<'a>(&mut self, look: &'a Look<'_>, probe: &mut dyn Probe) -> Option<&'a Candidate> {
        for profile in self.preferred(look) {
            let earlier = self.returns.get(&profile.uuid);
            let is_due = earlier.is_none_or(|last| look.now_ms >= last.at_ms + last.delay_ms);
            // Another Wi-Fi is only a guess, which a link that is silent makes in `leave`.
            let may_try = look.link.works || look.shares_network(profile);
            if is_due && may_try && look.promises(profile, probe) {
                let delay_ms =
                    earlier.map_or(SCAN_MS, |last| (4 * last.delay_ms).min(RETURN_DELAY_MS_MAX));
                let at_ms = look.now_ms;
                self.returns
                    .insert(profile.uuid.clone(), Return { at_ms, delay_ms });
                self.left.get_or_insert_with(|| look.link.profile.clone());
                // A return that fails gives way at once to the profile that it has interrupted.
                self.silent_since_ms = Some(at_ms.saturating_sub(PATIENCE_MS));
                self.missed = None;
                return Some(profile);
            }
            if profile.is_skeps
                && look.shares_network(profile)
                && !look.survey.has_lost_adapter(profile)
            {
                self.missed.get_or_insert_with(|| profile.name.clone());
            }
        }
        None
    }

    /// Finds a profile for a link that has none.
    fn connect<'a>(&mut self, look: &'a Look<'_>, probe: &mut dyn Probe) -> Option<&'a Candidate> {
        let link = look.link;
        let wait_ms = match link.medium {
            // A board that has a cable may not want its Wi-Fi.
            Medium::Wifi if look.survey.has_gateway() => IDLE_MS,
            _ if link.is_connecting => PATIENCE_MS,
            _ => LOOK_MS,
        };
        if self.silence_ms(look.now_ms) < wait_ms {
            return None;
        }
        if link.medium == Medium::Wifi {
            return self.try_next(look, wait_ms, |_| true);
        }
        // Its owner may have left a second adapter without a profile on purpose.
        let is_wanted = |profile: &Candidate| !profile.uuid.is_empty() || !look.reaches_somebody();
        self.try_next(look, PATIENCE_MS, |profile| {
            is_wanted(profile) && look.promises(profile, probe)
        })
        .or_else(|| self.rest(look))
    }

    /// Finds another profile for a link that reaches nobody with `current`.
    fn leave<'a>(
        &mut self,
        look: &'a Look<'_>,
        current: &Candidate,
        probe: &mut dyn Probe,
    ) -> Option<&'a Candidate> {
        let has_dead_gateway = look.link.gateway.is_some();
        // Another link's gateway does not excuse a dead one, since it may be that of a modem.
        let is_content = look.survey.has_company || !has_dead_gateway && look.survey.has_gateway();
        if self.silence_ms(look.now_ms) < PATIENCE_MS || is_content {
            return None;
        }
        // A profile that names no gateway is right for as long as the LAN has its subnet.
        if !has_dead_gateway
            && current.addressing != Addressing::Dhcp
            && look.promises(current, probe)
        {
            return None;
        }
        let next = self.try_next(look, PATIENCE_MS, |profile| {
            // Behind a switch, a lease outlasts the router that has given it.
            let is_change = profile.uuid != current.uuid
                || has_dead_gateway && current.addressing == Addressing::Dhcp;
            let may_try = look.shares_network(profile) || !look.survey.has_gateway();
            is_change && may_try && look.promises(profile, probe)
        });
        if next.is_some() {
            self.left.get_or_insert_with(|| current.uuid.clone());
        }
        next.or_else(|| self.rest(look))
    }

    /// Returns the fitting profile that has waited longest, so that none keeps another from its turn.
    fn try_next<'a>(
        &mut self,
        look: &'a Look<'_>,
        delay_ms: u64,
        mut fits: impl FnMut(&Candidate) -> bool,
    ) -> Option<&'a Candidate> {
        let tried_ms = |profile: &Candidate| self.tried_ms.get(&profile.uuid).copied();
        let is_out_of_range = |profile: &Candidate| {
            profile.medium == Medium::Wifi && !look.link.available.contains(&profile.uuid)
        };
        let mut due: Vec<_> = look.candidates.iter().collect();
        due.retain(|profile| tried_ms(profile).is_none_or(|at| look.now_ms >= at + delay_ms));
        // After a return that has failed, the profile that it has interrupted is the best guess.
        let is_interrupted = |profile: &Candidate| self.left.as_ref() == Some(&profile.uuid);
        due.sort_by_key(|profile| {
            (
                tried_ms(profile),
                !is_interrupted(profile),
                is_out_of_range(profile),
            )
        });
        let next = due.into_iter().find(|profile| fits(profile))?;
        self.tried_ms.insert(next.uuid.clone(), look.now_ms);
        Some(next)
    }

    /// Returns the profile on which a link waits while nothing works: the preferred static one, at
    /// which a laptop finds the board without a router, or the Wi-Fi that it has left.
    fn rest<'a>(&mut self, look: &'a Look<'_>) -> Option<&'a Candidate> {
        let link = look.link;
        let is_home = |profile: &&Candidate| {
            let is_its_own = profile.needs_adapter
                && !link.adapter.is_empty()
                && profile.adapter == link.adapter;
            let is_free = look.survey.link_of(profile).is_none() && !look.reaches_somebody();
            profile.medium == Medium::Ethernet
                && matches!(profile.addressing, Addressing::Static { .. })
                && look
                    .current
                    .is_none_or(|current| profile.priority > current.priority)
                && (is_its_own || is_free)
        };
        if self.stepped_ms.is_some_and(|at| look.now_ms < at + LOOK_MS) {
            return None;
        }
        let left = self
            .left
            .take()
            .filter(|uuid| *uuid != link.profile && link.medium == Medium::Wifi);
        let mut candidates = look.candidates.iter();
        let home = candidates.clone().find(is_home);
        home.or_else(|| candidates.find(|profile| Some(&profile.uuid) == left.as_ref()))
    }
}
