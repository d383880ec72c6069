//! Brings a board back that has lost its Wi-Fi.
//!
//! After one refused password, as when the router is still booting, NetworkManager waits for a user
//! to type another. And a power cut can empty the file from which netplan makes Imager's profile. So
//! the agent tries every profile again, and keeps a copy of the one that works.

use crate::nmcli::{self, Connection};
use crate::profiles::{self, VOLATILE_DIR};
use crate::{gateway, paths_in, write_synced};
use skep_control::keyfile::Medium;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time between two calls of [`Watcher::is_due`].
pub const INTERVAL: Duration = Duration::from_secs(15);
/// The looks between two attempts. NetworkManager gets the time of the first for itself.
const LOOKS_WHILE_OFFLINE: u32 = 2;
/// The same for a board that has a cable, and may not want its Wi-Fi.
const LOOKS_WHILE_ONLINE: u32 = 40;
const COPY_FILE: &str = "wifi.nmconnection";
const RESTORED_FILE: &str = "kept-by-skep.nmconnection";

pub struct Watcher {
    copy: PathBuf,
    is_connected: bool,
    /// The looks since the last attempt.
    looks: u32,
}

fn radios() -> Vec<PathBuf> {
    let mut interfaces = paths_in("/sys/class/net");
    interfaces.retain(|interface| interface.join("wireless").exists());
    interfaces
}

impl Watcher {
    pub fn new(dir: &Path) -> Self {
        Self {
            copy: dir.join(COPY_FILE),
            is_connected: false,
            looks: 0,
        }
    }

    /// Returns whether [`Self::act`] has work. It reads only sysfs and procfs, and so does not block.
    pub fn is_due(&mut self) -> bool {
        let radios = radios();
        let is_up = |radio: &PathBuf| {
            fs::read_to_string(radio.join("operstate")).is_ok_and(|state| state.trim() == "up")
        };
        let was_connected = std::mem::replace(&mut self.is_connected, radios.iter().any(is_up));
        if self.is_connected || radios.is_empty() {
            self.looks = 0;
            return self.is_connected && !was_connected;
        }
        self.looks += 1;
        self.looks >= LOOKS_WHILE_ONLINE
            || self.looks >= LOOKS_WHILE_OFFLINE && !gateway::has_default_route()
    }

    pub fn act(&mut self) {
        let _lock = profiles::lock();
        self.looks = 0;
        let result = if self.is_connected {
            self.keep_active()
        } else {
            self.reconnect()
        };
        if let Err(reason) = result {
            log::debug!("Wi-Fi: {reason}");
        }
    }

    fn keep_active(&mut self) -> Result<(), String> {
        let all = wifi_profiles()?;
        match all.iter().find(|profile| !profile.device.is_empty()) {
            Some(active) => self.keep(active),
            None => {
                // The radio is up before DHCP has ended, so the next look tries again.
                self.is_connected = all.is_empty();
                Ok(())
            }
        }
    }

    fn keep(&self, profile: &Connection) -> Result<(), String> {
        let bytes = fs::read(&profile.file).unwrap_or_default();
        if bytes.is_empty() || fs::read(&self.copy).is_ok_and(|kept| kept == bytes) {
            return Ok(());
        }
        write_synced(&self.copy, &bytes)
    }

    fn reconnect(&self) -> Result<(), String> {
        let is_idle = |device: &nmcli::Device| {
            // `nmcli device disconnect` turns autoconnect off, and that is the owner's choice.
            device.medium == Medium::Wifi
                && device.state == "disconnected"
                && nmcli::device_property(&device.name, "GENERAL.AUTOCONNECT").as_deref()
                    == Ok("yes")
        };
        if !nmcli::devices()?.iter().any(is_idle) {
            return Ok(());
        }
        let known = wifi_profiles()?;
        if let Some(first) = known.first().filter(|_| !self.copy.exists()) {
            self.keep(first)?;
        }
        // With a cable, a missing profile may be one that the owner has deleted.
        if !gateway::has_default_route() {
            self.restore_copy(&known)?;
        }
        for profile in wifi_profiles()?
            .iter()
            .filter(|profile| profile.autoconnects)
        {
            if nmcli::activate(&profile.uuid).is_ok() {
                log::info!(
                    "this board is back on Wi-Fi, with {}",
                    profile.file.display()
                );
                break;
            }
        }
        Ok(())
    }

    fn restore_copy(&self, known: &[Connection]) -> Result<(), String> {
        let Ok(kept) = fs::read(&self.copy) else {
            return Ok(());
        };
        if known
            .iter()
            .any(|profile| fs::read(&profile.file).is_ok_and(|own| own == kept))
        {
            return Ok(());
        }
        // It must not hide a changed profile that has the same UUID.
        let text = String::from_utf8_lossy(&kept);
        let lines: Vec<_> = text
            .lines()
            .filter(|line| !line.starts_with("uuid="))
            .collect();
        let path = Path::new(VOLATILE_DIR).join(RESTORED_FILE);
        if !path.exists() {
            log::warn!("the Wi-Fi profile that last worked is gone, so this board uses its copy");
        }
        write_synced(&path, (lines.join("\n") + "\n").as_bytes())?;
        nmcli::reload()
    }
}

fn wifi_profiles() -> Result<Vec<Connection>, String> {
    let mut all = nmcli::connections()?;
    all.retain(|connection| connection.medium == Medium::Wifi);
    Ok(all)
}
