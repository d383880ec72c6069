//! Tries a release's profiles, and stores them only if the board still reaches whoever can send its
//! next order. A profile that cannot join a network now, as one with next month's password, is a
//! *spare*: it is stored beside one that works.
//!
//! Invariants:
//! - Until the verdict, a profile is only in memory, and a timer of systemd is set to remove it.
//! - A stored profile is removed only after another of its medium has worked.

use crate::nmcli::{self, Connection};
use crate::profiles::{self, EXTENSION, VOLATILE_DIR};
use crate::program::run;
use crate::{arp, gateway, write_synced};
use skep_control::keyfile::{Keyfile, Medium, StoredProfile};
use skep_control::model::os::Profile;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Above the profiles of Imager and of `nmcli`, which have 0.
pub(crate) const PRIORITY: u32 = 50;
/// How long a board tries to reach the sender with a profile that is up.
const PROOF_TIMEOUT: Duration = Duration::from_secs(120);
/// When systemd undoes a profile without the agent, in seconds. It is later than the agent's own
/// verdict, and leaves the earlier profile time to be up within five minutes.
const UNDO_SECONDS: u64 = nmcli::ACTIVATION_SECONDS + PROOF_TIMEOUT.as_secs() + 60;
const UNDO_UNIT: &str = "skep-network-undo";
const TRIAL_PREFIX: &str = "on-trial-";

/// Waits until the board has reached whoever can send its next order, or until a deadline. Only what
/// happens after the call counts. Its error names whom the board has missed.
pub type Proof = Box<dyn Fn(Instant) -> Result<(), String> + Send>;

/// Checks a board's profiles. Returns none if the board has exactly these already.
pub(crate) fn prepare(wanted: &[Profile]) -> Result<Vec<StoredProfile>, String> {
    let mut checked = Vec::new();
    for profile in wanted {
        let about = |reason| format!("{}: {reason}", profile.path());
        skep_control::keyfile::check_name(&profile.name).map_err(about)?;
        let keyfile = Keyfile::parse(&profile.text).map_err(about)?;
        let addresses = keyfile.static_addresses();
        let stored = keyfile.stored(&profile.name, PRIORITY);
        nmcli::verify_each_line(&stored.text).map_err(about)?;
        if !profiles::is_stored(&stored) {
            check_addresses_are_free(&addresses).map_err(about)?;
        }
        checked.push(stored);
    }
    let is_current = |profile: &StoredProfile| {
        profiles::is_stored(profile) && profiles::superseded(&checked, profile.medium).is_empty()
    };
    if checked.iter().all(is_current) {
        return Ok(Vec::new());
    }
    nmcli::devices().map_err(|reason| format!("profiles need NetworkManager: {reason}"))?;
    Ok(checked)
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

/// Returns a note for each spare. After an error, the board has the profiles that it had before,
/// unless the error states otherwise.
pub(crate) fn apply(wanted: &[StoredProfile], proof: Option<Proof>) -> Result<Vec<String>, String> {
    let _lock = profiles::lock();
    let earlier = nmcli::active_connections()?;
    let mut trial = Trial {
        had_gateway: gateway::any_responds(),
        earlier,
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
    /// The connections that were up before it.
    earlier: Vec<Connection>,
    /// `None` if the next order can only come on a stick or from the board itself.
    proof: Option<Proof>,
    /// A gateway responded before the trial.
    had_gateway: bool,
    working: Vec<&'a StoredProfile>,
    notes: Vec<String>,
}

impl<'a> Trial<'a> {
    fn try_medium(&mut self, wanted: &'a [StoredProfile], medium: Medium) -> Result<(), String> {
        let own = wanted.iter().filter(|profile| profile.medium == medium);
        let (stored, new): (Vec<_>, Vec<_>) = own.partition(|profile| profiles::is_stored(profile));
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
        let is_up =
            |profile: &&StoredProfile| self.earlier.iter().any(|up| up.uuid == profile.uuid);
        let (up, idle): (Vec<_>, Vec<_>) = stored.into_iter().partition(is_up);
        self.working.extend(up);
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
        let working = self.working.iter().copied();
        let preferred = working
            .filter(|profile| profile.medium == medium)
            .max_by_key(|profile| profile.priority);
        // A spare looks like a mistyped password, so some profile must work now.
        let preferred = preferred.ok_or_else(|| refusals.join("; "))?;
        // The board ends on the profile of its next boot, and not on the last one that it has tried.
        if !is_active(&preferred.uuid)?
            && let Some(reason) = self.try_profile(preferred)?
        {
            return Err(format!("profile {}: {reason}", preferred.name));
        }
        Ok(())
    }

    fn last_working(&self, medium: Medium) -> Option<&StoredProfile> {
        let mut working = self.working.iter().copied();
        working.rfind(|profile| profile.medium == medium)
    }

    /// Returns why the profile cannot join a network, or `None` if it has passed.
    ///
    /// # Errors
    /// It has joined one, and would strand the board there.
    fn try_profile(&mut self, profile: &'a StoredProfile) -> Result<Option<String>, String> {
        log::info!("trying the network profile {}", profile.name);
        self.start_timer()?;
        write_synced(&trial_path(profile), profile.text.as_bytes())?;
        nmcli::reload()?;
        if let Err(reason) = nmcli::activate(&profile.uuid) {
            log::warn!(
                "the network profile {} does not connect: {reason}",
                profile.name
            );
            let _ = std::fs::remove_file(trial_path(profile));
            nmcli::reload()?;
            self.reconnect(profile.medium)?;
            return Ok(Some(reason));
        }
        self.prove(profile)
            .map_err(|reason| format!("with profile {}, {reason}", profile.name))?;
        self.working.push(profile);
        Ok(None)
    }

    fn prove(&self, profile: &StoredProfile) -> Result<(), String> {
        let deadline = Instant::now() + PROOF_TIMEOUT;
        let device = || -> Result<String, String> {
            let mut active = nmcli::active_connections()?.into_iter();
            let own = active.find(|connection| connection.uuid == profile.uuid);
            Ok(own.ok_or("the connection did not stay up")?.device)
        };
        let own_gateway = gateway::of_device(&device()?);
        if let Some(address) = own_gateway.filter(|address| !gateway::responds(*address)) {
            return Err(format!("the gateway {address} does not respond"));
        }
        if let Some(proof) = &self.proof {
            proof(deadline)?;
        }
        // Without a sender, nothing but the gateway shows that the board is still on its network.
        let may_lose_gateway = self.proof.is_some()
            && Keyfile::parse(&profile.text)?.value("ipv4", "never-default") == "true";
        if self.had_gateway
            && own_gateway.is_none()
            && !may_lose_gateway
            && !gateway::any_responds()
        {
            return Err("the board has no gateway any more (name one in [ipv4])".to_owned());
        }
        // The board may have reached the sender only because it has fallen back.
        device().map(drop)
    }

    /// Brings up what the medium had before a profile that did not connect.
    fn reconnect(&self, medium: Medium) -> Result<(), String> {
        match self.last_working(medium) {
            Some(profile) => activate_unless_up(&profile.uuid),
            None => {
                let mut own = self
                    .earlier
                    .iter()
                    .filter(|earlier| earlier.medium == medium);
                own.try_for_each(|earlier| activate_unless_up(&earlier.uuid))
            }
        }
    }

    /// Returns the shell commands that remove all profiles on trial, and bring the earlier ones up.
    fn undo_script(&self) -> String {
        let mut script = format!("rm -f {VOLATILE_DIR}/{TRIAL_PREFIX}*; nmcli connection reload");
        for Connection { uuid, .. } in &self.earlier {
            script += &format!(
                "; nmcli -g UUID connection show --active | grep -qx {uuid} || nmcli connection up uuid {uuid}"
            );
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
        let is_kept =
            |profile: &&StoredProfile| profiles::is_stored(profile) || trial_path(profile).exists();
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
        self.working
            .iter()
            .copied()
            .chain(wanted)
            .try_for_each(profiles::store)?;
        let active = nmcli::active_connections()?;
        let media: BTreeSet<_> = self.working.iter().map(|profile| profile.medium).collect();
        for path in media
            .into_iter()
            .flat_map(|medium| profiles::superseded(wanted, medium))
        {
            // One that is up on a second interface may be what has reached the sender.
            if active.iter().all(|connection| connection.file != path) {
                profiles::remove(&path)?;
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

fn activate_unless_up(uuid: &str) -> Result<(), String> {
    if is_active(uuid)? {
        return Ok(());
    }
    nmcli::activate(uuid)
}

fn spare_note(profile: &StoredProfile, reason: &str) -> String {
    format!(
        "profile {} is stored as a spare, and has not worked yet: {reason}",
        profile.name
    )
}
