//! Watches the board's links for as long as the agent runs, and takes the steps that
//! [`skep_uplink::Fallback`] decides.
//!
//! Invariant: while every link works on its preferred profile, a look costs one ARP request for each
//! gateway, and runs no program.

use crate::gateway::{self, ATTEMPTS};
use crate::profiles::{self, EXTENSION, VOLATILE_DIR};
use crate::survey::{self, Prober};
use crate::{arp, name_of, nmcli, paths_in, wifi, wire, write_synced};
use skep_model::Millis;
use skep_uplink::keyfile::{Medium, StoredProfile, break_ties};
use skep_uplink::{Fallback, STAND_IN_PRIORITY, Step, Survey};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time between two calls of [`Watcher::look`].
pub const INTERVAL: Duration = Duration::from_secs(15);
/// The most neighbours that a board without a gateway asks in one look.
const NEIGHBOURS_MAX: usize = 3;

pub struct Watcher {
    dir: PathBuf,
    fallback: Fallback,
    /// What [`glance`] has returned last.
    seen: Vec<String>,
    next_survey_ms: u64,
    warnings: Vec<String>,
}

/// Returns whether the system has NetworkManager. It does not block.
pub fn is_possible() -> bool {
    Path::new("/run/NetworkManager").exists()
}

fn now_ms() -> u64 {
    let Millis(now_ms) = skep_base::clock::monotonic();
    now_ms
}

/// Returns something that changes when a carrier or a gateway comes or goes.
fn glance() -> Vec<String> {
    let mut interfaces = paths_in("/sys/class/net");
    interfaces.retain(|interface| interface.join("device").exists());
    let describe = |device: String| {
        let state = wire::attribute(&device, "operstate").unwrap_or_default();
        let route = gateway::of_device(&device);
        let gateway = route.map(|route| (route.gateway, route.responds(ATTEMPTS)));
        format!("{device} {state} {gateway:?}")
    };
    interfaces
        .iter()
        .map(|path| describe(name_of(path)))
        .collect()
}

/// Returns whether a device with which the board has spoken, such as a laptop, is still there.
fn has_neighbour(survey: &Survey) -> bool {
    let neighbours = survey.links.iter().flat_map(|link| {
        let addresses = arp::neighbours(&link.device).into_iter();
        addresses.map(|address| (&link.device, address))
    });
    neighbours.take(NEIGHBOURS_MAX).any(|(device, address)| {
        wire::ask(device, gateway::own_address(device, address), address, 1).unwrap_or(false)
    })
}

impl Watcher {
    /// `dir` is the directory of this crate's files.
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            fallback: Fallback::default(),
            seen: Vec::new(),
            next_survey_ms: 0,
            warnings: Vec::new(),
        }
    }

    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// `has_fleet` says whether another board of the fleet responds.
    pub fn look(&mut self, has_fleet: &dyn Fn() -> bool) {
        let _lock = profiles::lock();
        let seen = glance();
        // A tick that is a little early must not put a survey off until the next one.
        let is_due = now_ms() + INTERVAL.as_millis() as u64 / 2 >= self.next_survey_ms;
        if seen == self.seen && !is_due {
            return;
        }
        self.seen = seen;
        self.next_survey_ms = now_ms() + 4 * INTERVAL.as_millis() as u64;
        if let Err(reason) = self.act(has_fleet()) {
            log::debug!("watching the network: {reason}");
        }
    }

    fn act(&mut self, has_fleet: bool) -> Result<(), String> {
        let now_ms = now_ms();
        let mut survey = survey::take()?;
        let is_without_router = survey.links.iter().all(|link| link.gateway.is_none());
        survey.has_company = has_fleet || is_without_router && has_neighbour(&survey);
        // A card that is full or read-only must not keep the board from its other profiles.
        match settle_files(&self.dir, &survey) {
            Ok(true) => {
                nmcli::reload()?;
                self.next_survey_ms = 0;
                return Ok(());
            }
            Ok(false) => {}
            Err(reason) => log::debug!("watching the network: {reason}"),
        }
        let Some(step) = self
            .fallback
            .decide(now_ms, &survey, &mut Prober::default())
        else {
            self.warnings = self.fallback.warnings(now_ms, &survey);
            self.next_survey_ms = now_ms + self.fallback.rest_ms(&survey);
            return Ok(());
        };
        let device = &step.link.device;
        let name = &step.profile.name;
        match take(&step) {
            Ok(()) => log::warn!("this board has moved {device} to the network profile {name}"),
            // A radio out of range would fill the log.
            Err(reason) => {
                log::debug!("the network profile {name} does not connect on {device}: {reason}")
            }
        }
        self.next_survey_ms = 0;
        Ok(())
    }
}

/// Gives each stored profile its place and its adapter, also one that has had no trial or that an
/// earlier version has stored. Returns whether NetworkManager has a changed file to read.
fn settle_files(dir: &Path, survey: &Survey) -> Result<bool, String> {
    let mut radios = survey
        .links
        .iter()
        .filter(|link| link.medium == Medium::Wifi)
        .peekable();
    if radios.peek().is_some() {
        let active = radios.find(|link| !link.profile.is_empty());
        // With a cable, a missing profile may be one that the owner has deleted.
        let may_restore = active.is_none() && !survey.has_gateway();
        if wifi::keep_or_restore(dir, may_restore)? {
            return Ok(true);
        }
    }
    let before = profiles::stored();
    let mut after = before.clone();
    break_ties(&mut after);
    for link in survey.proven_links() {
        if let Some(profile) = after
            .iter_mut()
            .find(|profile| profile.uuid == link.profile)
        {
            profile.adapter.clone_from(&link.adapter);
        }
    }
    after.retain(|profile| !before.contains(profile));
    after.iter().try_for_each(profiles::store)?;
    Ok(!after.is_empty())
}

fn take(step: &Step) -> Result<(), String> {
    let Step { link, profile } = step;
    if profile.uuid.is_empty() {
        return nmcli::activate(&make_stand_in(&link.device)?, Some(&link.device));
    }
    let mut stored = profiles::stored().into_iter();
    if let Some(own) = stored.find(|own| own.uuid == profile.uuid && !own.adapter.is_empty()) {
        // The card keeps the old adapter until the profile has worked on this one.
        if own.adapter == link.adapter {
            profiles::remove_moved(&own);
        } else {
            let adapter = link.adapter.clone();
            let moved = StoredProfile { adapter, ..own };
            write_synced(&profiles::moved_path(&moved), moved.file_text().as_bytes())?;
        }
        nmcli::reload()?;
    }
    nmcli::activate(&profile.uuid, Some(&link.device))
}

/// Makes a DHCP profile that lasts until the next boot, and returns its UUID.
fn make_stand_in(device: &str) -> Result<String, String> {
    let path = Path::new(VOLATILE_DIR).join(format!("dhcp-by-skep-{device}{EXTENSION}"));
    let text = format!(
        "[connection]\nid=DHCP on {device}\ntype=ethernet\ninterface-name={device}\nautoconnect-priority={STAND_IN_PRIORITY}\n"
    );
    write_synced(&path, text.as_bytes())?;
    nmcli::reload()?;
    let made = nmcli::connections()?
        .into_iter()
        .find(|connection| connection.file == path);
    Ok(made.ok_or("NetworkManager has not read it")?.uuid)
}
