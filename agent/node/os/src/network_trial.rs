//! Tries a release's profiles, and stores them only if the board still reaches whoever can send its
//! next order, and all else that it has reached. A profile that cannot join a network now, as one
//! with next month's password, is a *spare*: it is stored beside one that works.
//!
//! Invariants:
//! - Until the verdict, a profile is only in memory, and a timer of systemd is set to remove it.
//! - A stored profile is removed only after another of its medium has worked.

use crate::nmcli::{self, Connection};
use crate::profiles::{self, EXTENSION, VOLATILE_DIR};
use crate::program::run;
use crate::route_order::FirstRoute;
use crate::{Agent, arp, gateway, reach, survey, write_synced};
use skep_model::os::{Loss, Profile};
use skep_uplink::keyfile::{Keyfile, Medium, StoredProfile, break_ties};
use skep_uplink::{Reach, advice};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Above the profiles of Imager and of `nmcli`, which have 0.
pub(crate) const PRIORITY: i32 = 50;
/// How long a board tries to reach the sender with a profile that is up.
const PROOF_TIMEOUT: Duration = Duration::from_secs(120);
/// How much of that time the rest of the network gets, once the sender is reached.
const REACH_TIMEOUT: Duration = Duration::from_secs(30);
/// When systemd undoes a profile without the agent, in seconds. It is later than the agent's own
/// verdict, and leaves the earlier profile time to be up within five minutes.
const UNDO_SECONDS: u64 = nmcli::ACTIVATION_SECONDS + PROOF_TIMEOUT.as_secs() + 60;
const UNDO_UNIT: &str = "skep-network-undo";
const TRIAL_PREFIX: &str = "on-trial-";

/// Waits until the board has reached whoever can send its next order, or until a deadline. Only what
/// happens after the call counts. Its error names whom the board has missed.
pub type Proof = Box<dyn Fn(Instant) -> Result<(), String> + Send>;

/// Checks a board's profiles, and returns them with the preferred one of each medium first.
pub(crate) fn prepare(wanted: &[Profile]) -> Result<Vec<StoredProfile>, String> {
    let mut checked = Vec::new();
    for profile in wanted {
        let about = |reason| format!("{}: {reason}", profile.path());
        skep_uplink::keyfile::check_name(&profile.name).map_err(about)?;
        let keyfile = Keyfile::parse(&profile.text).map_err(about)?;
        let addresses = keyfile.static_addresses();
        let mut stored = keyfile.stored(&profile.name, PRIORITY);
        stored.is_own = !profile.board.is_empty();
        nmcli::verify_each_line(&stored.text, &profile.text).map_err(about)?;
        match profiles::find(&stored) {
            Some(earlier) => stored.adapter = earlier.adapter,
            None => check_addresses_are_free(&addresses).map_err(about)?,
        }
        checked.push(stored);
    }
    break_ties(&mut checked);
    if is_needed(&checked) {
        nmcli::devices().map_err(|reason| format!("profiles need NetworkManager: {reason}"))?;
    }
    Ok(checked)
}

/// Returns false if the board has exactly these profiles already.
pub(crate) fn is_needed(wanted: &[StoredProfile]) -> bool {
    let superseded = profiles::superseded(wanted);
    wanted.iter().any(|profile| {
        !profiles::is_current(profile) || superseded.iter().any(|old| old.medium == profile.medium)
    })
}

/// Returns a note for each of skep's profiles that the board has, although its release lacks it.
pub(crate) fn notes_of_leftovers(wanted: &[StoredProfile]) -> Vec<String> {
    let note = |old: StoredProfile| {
        let replacement = match old.medium {
            Medium::Ethernet => "a cable, such as one with method=auto for DHCP",
            Medium::Wifi => "Wi-Fi",
        };
        format!(
            "profile {} stays, although the release lacks it: to replace it, apply a profile that works for {replacement}",
            old.name
        )
    };
    profiles::superseded(wanted).into_iter().map(note).collect()
}

/// Refuses a static address that another device has. The trial could pass with such an address,
/// because the sender reaches whichever of the two devices has last responded to ARP.
fn check_addresses_are_free(addresses: &[String]) -> Result<(), String> {
    for address in addresses.iter().filter_map(|text| text.parse().ok()) {
        arp::forget(address);
        if let Some(mac) = arp::resolve(address, arp::ATTEMPTS_PER_RESOLUTION) {
            return Err(format!(
                "another device ({mac}) already has the address {address}: choose a free one, \
                 outside the range that the router's DHCP server gives out"
            ));
        }
    }
    Ok(())
}

/// Returns a note for each spare and each changed address. After an error, the board has the
/// profiles that it had before, unless the error states otherwise.
pub(crate) fn apply(
    wanted: &[StoredProfile],
    agent: &dyn Agent,
    proof: Option<Proof>,
    accepted: &BTreeSet<Loss>,
) -> Result<Vec<String>, String> {
    let _lock = profiles::lock();
    let devices = nmcli::devices()?;
    let mut trial = Trial {
        agent,
        // The proof shows the fleet, and sooner than gossip does at a new address.
        before: Reach {
            has_fleet: false,
            ..reach::before_change(agent)
        },
        accepted,
        earlier: nmcli::active_connections()?,
        first_route: FirstRoute::find(),
        proof,
        working: Vec::new(),
        notes: Vec::new(),
    };
    let media: BTreeSet<_> = wanted.iter().map(|profile| profile.medium).collect();
    let tried = media
        .into_iter()
        .try_for_each(|medium| trial.try_medium(wanted, medium));
    if let Err(reason) = tried.and_then(|()| trial.stop_timer()) {
        return Err(match trial.undo() {
            Ok(()) => format!("{reason}, so the board has returned to its earlier profiles"),
            Err(other) => format!(
                "{reason}; the new profiles are gone, but the earlier one is not up: {other}"
            ),
        });
    }
    let stored = trial.store(wanted);
    stored
        .map_err(|reason| format!("the profiles work, but may be gone after a reboot: {reason}"))?;
    for new in nmcli::devices().unwrap_or_default() {
        let old = devices
            .iter()
            .find(|old| old.name == new.name && old.address != new.address);
        if let Some(old) = old.filter(|old| !old.address.is_empty() && !new.address.is_empty()) {
            trial.notes.push(format!(
                "the address of {} has changed from {} to {}",
                new.name, old.address, new.address
            ));
        }
    }
    Ok(trial.notes)
}

/// Undoes now what a trial has left whose agent has ended.
pub(crate) fn undo_abandoned() {
    let _lock = profiles::lock();
    // After a reboot, the unit is gone with the profiles.
    let _ = run("systemctl", ["start", &format!("{UNDO_UNIT}.service")]);
    disarm();
}

fn disarm() {
    let _ = run("systemctl", ["stop", &format!("{UNDO_UNIT}.timer")]);
    let _ = run("systemctl", ["reset-failed", &format!("{UNDO_UNIT}.*")]);
}

fn trial_path(profile: &StoredProfile) -> PathBuf {
    Path::new(VOLATILE_DIR).join(format!("{TRIAL_PREFIX}{}{EXTENSION}", profile.uuid))
}

struct Trial<'a> {
    agent: &'a dyn Agent,
    before: Reach,
    accepted: &'a BTreeSet<Loss>,
    /// The connections that were up before it.
    earlier: Vec<Connection>,
    first_route: Option<FirstRoute>,
    /// `None` if the next order can only come on a stick or from the board itself.
    proof: Option<Proof>,
    working: Vec<Working>,
    notes: Vec<String>,
}

/// A profile that has passed, with the adapter on which it has.
#[derive(Clone)]
struct Working {
    profile: StoredProfile,
    device: String,
}

impl Trial<'_> {
    fn try_medium(&mut self, wanted: &[StoredProfile], medium: Medium) -> Result<(), String> {
        let own = wanted.iter().filter(|profile| profile.medium == medium);
        let (stored, new): (Vec<_>, Vec<_>) =
            own.partition(|profile| profiles::find(profile).is_some());
        let devices = nmcli::devices()?;
        if !devices
            .iter()
            .any(|device| device.medium == medium && device.is_usable())
        {
            let reason = match medium {
                Medium::Ethernet => "the board has no cable",
                Medium::Wifi => "the board has no Wi-Fi, or no country is set for it",
            };
            let notes = new.iter().map(|profile| spare_note(profile, reason));
            self.notes.extend(notes);
            return Ok(());
        }
        let mut idle = Vec::new();
        for profile in stored {
            match self.earlier.iter().find(|up| up.uuid == profile.uuid) {
                Some(up) => self.working.push(Working {
                    profile: profile.clone(),
                    device: up.device.clone(),
                }),
                None => idle.push(profile),
            }
        }
        let mut refusals = Vec::new();
        for profile in new {
            if let Some(reason) = self.try_profile(profile)? {
                self.notes.push(spare_note(profile, &reason));
                refusals.push(format!("profile {}: {reason}", profile.name));
            }
        }
        for profile in idle {
            if self.last_working(medium).is_none()
                && let Some(reason) = self.try_profile(profile)?
            {
                refusals.push(format!("profile {}: {reason}", profile.name));
            }
        }
        // A spare looks like a mistyped password, so some profile must work now.
        if self.last_working(medium).is_none() {
            return Err(refusals.join("; "));
        }
        let mut working = self.working.clone();
        working.retain(|own| own.profile.medium == medium);
        working.sort_by_key(|own| own.profile.priority);
        let preferred: BTreeMap<_, _> = working
            .into_iter()
            .map(|own| (own.device, own.profile))
            .collect();
        // Each interface ends on the profile of its next boot, and not on the last that it has tried.
        for profile in preferred.values() {
            if !is_active(&profile.uuid)?
                && let Some(reason) = self.try_profile(profile)?
            {
                return Err(format!("profile {}: {reason}", profile.name));
            }
        }
        Ok(())
    }

    fn last_working(&self, medium: Medium) -> Option<&Working> {
        self.working
            .iter()
            .rfind(|own| own.profile.medium == medium)
    }

    /// Returns why the profile cannot join a network, or `None` if it has passed.
    ///
    /// # Errors
    /// It has joined one, and would strand the board there.
    fn try_profile(&mut self, profile: &StoredProfile) -> Result<Option<String>, String> {
        log::info!("trying the network profile {}", profile.name);
        let mut profile = profile.clone();
        let cable = survey::cable_for(&profile)?;
        if let Some(link) = &cable {
            profile.adapter.clone_from(&link.adapter);
        }
        self.start_timer()?;
        profiles::remove_moved(&profile);
        write_synced(&trial_path(&profile), profile.file_text().as_bytes())?;
        nmcli::reload()?;
        if let Err(reason) = nmcli::activate(
            &profile.uuid,
            cable.as_ref().map(|link| link.device.as_str()),
        ) {
            log::warn!(
                "the network profile {} does not connect: {reason}",
                profile.name
            );
            let _ = std::fs::remove_file(trial_path(&profile));
            nmcli::reload()?;
            self.reconnect(profile.medium)?;
            return Ok(Some(reason));
        }
        let device = self
            .prove(&profile)
            .map_err(|reason| format!("with profile {}, {reason}", profile.name))?;
        self.working.retain(|own| own.profile.uuid != profile.uuid);
        self.working.push(Working { profile, device });
        Ok(None)
    }

    /// Returns the interface on which the profile has passed.
    fn prove(&self, profile: &StoredProfile) -> Result<String, String> {
        let deadline = Instant::now() + PROOF_TIMEOUT;
        let mut accepted = self.accepted.clone();
        // A gateway that is missing shows at once, and the proof would wait for minutes.
        if accepted.insert(Loss::Gateway) {
            gateway::check(&nmcli::device_of(&profile.uuid)?)
                .map_err(|reason| format!("{reason} ({})", advice(&accepted)))?;
            // Without a sender, nothing but the gateway shows that the board is still on its network.
            if self.proof.is_none() || !Keyfile::read(&profile.text)?.is_never_default() {
                accepted.remove(&Loss::Gateway);
            }
        }
        if let Some(proof) = &self.proof {
            proof(deadline)?;
        }
        reach::check(
            self.agent,
            &self.before,
            &accepted,
            deadline.min(Instant::now() + REACH_TIMEOUT),
        )?;
        // The board may have reached all that only because it has fallen back.
        nmcli::device_of(&profile.uuid)
    }

    /// Brings up what the medium had before a profile that did not connect.
    fn reconnect(&self, medium: Medium) -> Result<(), String> {
        match self.last_working(medium) {
            Some(own) => activate_unless_up(&own.profile.uuid, &own.device),
            None => {
                let mut own = self
                    .earlier
                    .iter()
                    .filter(|earlier| earlier.medium == medium);
                own.try_for_each(|earlier| activate_unless_up(&earlier.uuid, &earlier.device))
            }
        }
    }

    /// Returns the shell commands that remove all profiles on trial, and bring the earlier ones up.
    fn undo_script(&self) -> String {
        let mut script = format!("rm -f {VOLATILE_DIR}/{TRIAL_PREFIX}*; nmcli connection reload");
        for Connection { uuid, device, .. } in &self.earlier {
            script += &format!(
                "; nmcli -g UUID connection show --active | grep -qx {uuid} || nmcli connection up uuid {uuid} ifname '{device}'"
            );
            if let Some(route) = &self.first_route {
                script += &format!(" && {}", route.restore_command(uuid));
            }
        }
        script
    }

    fn start_timer(&self) -> Result<(), String> {
        // systemd moves the end of a timer that is restarted, so no instant is without one.
        if run("systemctl", ["restart", &format!("{UNDO_UNIT}.timer")]).is_ok() {
            return Ok(());
        }
        disarm();
        let delay = format!("--on-active={UNDO_SECONDS}");
        let options = [
            "--collect",
            "--unit",
            UNDO_UNIT,
            &delay,
            "--timer-property=AccuracySec=1",
        ];
        let script = self.undo_script();
        let command = ["--service-type=oneshot", "sh", "-c", &script];
        let started = run("systemd-run", options.into_iter().chain(command));
        started
            .map(drop)
            .map_err(|reason| format!("no timer can undo a profile: {reason}"))
    }

    fn stop_timer(&self) -> Result<(), String> {
        disarm();
        let is_kept = |own: &Working| {
            profiles::find(&own.profile).is_some() || trial_path(&own.profile).exists()
        };
        if self.working.iter().all(is_kept) {
            Ok(())
        } else {
            Err("the trial of the profiles took too long".to_owned())
        }
    }

    fn undo(&self) -> Result<(), String> {
        let undone = run("sh", ["-c", &self.undo_script()]);
        disarm();
        undone.map(drop)
    }

    fn store(&self, wanted: &[StoredProfile]) -> Result<(), String> {
        // A power cut between two of these must not leave a spare without a profile that works.
        let working = self.working.iter().map(|own| &own.profile);
        let others = wanted
            .iter()
            .filter(|profile| working.clone().all(|own| own.uuid != profile.uuid));
        working
            .clone()
            .chain(others)
            .try_for_each(profiles::store)?;
        let active = nmcli::active_connections()?;
        for old in profiles::superseded(wanted) {
            // One that is up on a second interface may be what has reached the sender.
            if self.last_working(old.medium).is_some()
                && active.iter().all(|connection| connection.uuid != old.uuid)
            {
                profiles::remove(&old)?;
            }
        }
        for profile in wanted {
            let _ = std::fs::remove_file(trial_path(profile));
        }
        nmcli::reload()
    }
}

fn is_active(uuid: &str) -> Result<bool, String> {
    let active = nmcli::active_connections()?;
    Ok(active.iter().any(|connection| connection.uuid == uuid))
}

fn activate_unless_up(uuid: &str, device: &str) -> Result<(), String> {
    if is_active(uuid)? {
        return Ok(());
    }
    nmcli::activate(uuid, Some(device))
}

fn spare_note(profile: &StoredProfile, reason: &str) -> String {
    format!(
        "profile {} is stored as a spare, and has not worked yet: {reason}",
        profile.name
    )
}
