//! The files of a provisioning directory, which `fleet init` writes and the agent reads.

use std::ops::RangeInclusive;

/// The settings. They hold no secret.
pub const SETTINGS_FILE: &str = "skep.toml";
/// The worker token.
pub const TOKEN_FILE: &str = "join-token";
/// The CA's certificate followed by its key. The node that has this file founds the swarm.
pub const FOUNDER_FILE: &str = "founder.pem";
/// The CA's certificate, which is public. A manager's agent keeps it up to date.
pub const CA_FILE: &str = "swarm-ca.crt";
/// The passphrase of the bundles' secrets.
pub const PASSPHRASE_FILE: &str = "bundle-passphrase";
/// Makes the swarm a site. `sites add` writes it, and a manager erases it once the swarm has it.
pub const SITE_FILE: &str = "site.json";
/// Marks the directory of a card image for all sites, into which each site's files are copied.
pub const SITE_CARD_FILE: &str = "copy-a-site-here.txt";
/// A file of `swarm backup`. A member that has it restores the swarm if no manager answers.
pub const BACKUP_FILE: &str = "swarm.backup";
/// The passphrase of that backup.
pub const BACKUP_PASSPHRASE_FILE: &str = "backup-passphrase";

/// The address pool of a fleet's overlays. Docker's starts with subnets that many routers use.
pub const FLEET_POOL: &str = "10.216.0.0/13";

/// The number of managers that a fleet has unless its settings name another.
pub const MANAGERS_DEFAULT: i64 = 3;
/// The allowed numbers of managers. More than seven slow every write and add little safety.
pub const MANAGERS: RangeInclusive<i64> = 1..=7;

/// The key material of a new fleet.
pub struct FleetKeys {
    /// The content of [`FOUNDER_FILE`].
    pub founder_pem: String,
    /// The public part of that.
    pub certificate_pem: String,
    pub worker_token: String,
}

/// Checks the lifetime of a join token, which is a duration such as `720h`.
pub fn check_token_lifetime(text: &str) -> Result<(), String> {
    match skep_units::parse_duration(text) {
        Ok(skep_model::SECOND..) => Ok(()),
        _ => Err(format!(
            "{text:?} is not a duration of at least a second, such as \"720h\" or \"90m\""
        )),
    }
}
