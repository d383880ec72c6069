//! An *OS release* is what `os apply` gives to the boards' own systems: NetworkManager profiles,
//! Debian packages, and lines for `config.txt`. An *OS update* is the rollout of one.
//!
//! These types are JSON, in the cluster state and between nodes, so a new field needs a default.
//! Profiles hold passwords, so no type prints them.

use crate::stack::ReleaseNumber;
use crate::*;
use std::collections::BTreeSet;

/// One file in NetworkManager's keyfile format.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Profile {
    /// The hostname of the only board that gets it. Empty if all do.
    pub board: String,
    /// The file's name, without `.nmconnection`.
    pub name: String,
    pub text: String,
}

impl std::fmt::Debug for Profile {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Profile({})", self.path())
    }
}

impl Profile {
    /// Returns its path in the release's directory.
    pub fn path(&self) -> String {
        let separator = if self.board.is_empty() { "" } else { "/" };
        format!(
            "network/{}{separator}{}.nmconnection",
            self.board, self.name
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsRelease {
    /// The name of its directory or its bundle.
    pub name: String,
    /// A tar archive of Debian packages.
    pub packages: Option<ReleaseArchive>,
    pub profiles: Vec<Profile>,
    /// The lines of skep's block in `config.txt`. `None` leaves the block as it is.
    pub config_txt: Option<String>,
    /// The owner has given `--no-fallback`, so the kernel, the firmware and `config.txt` may change.
    pub changes_boot_files: bool,
    /// What the owner has named in `--accept-loss`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_losses: BTreeSet<Loss>,
    /// A client has sent it over the network, and may be the only one who can send the next.
    pub is_from_network: bool,
    /// The number of its bundle, if that came on a stick or through a directory.
    pub number: ReleaseNumber,
}

/// What a change may take from a board if its owner accepts that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Loss {
    Gateway,
    Servers,
    Names,
    /// Of a later version.
    #[serde(other)]
    Other,
}

impl Loss {
    pub const ALL: [Self; 3] = [Self::Gateway, Self::Servers, Self::Names];

    /// Returns its word in `--accept-loss`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Servers => "servers",
            Self::Names => "names",
            Self::Other => "other",
        }
    }
}

/// A release without one of these leaves that as it is on each board.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OsPart {
    Profiles,
    Packages,
    ConfigTxt,
}

impl std::fmt::Display for OsPart {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Profiles => "profiles",
            Self::Packages => "packages",
            Self::ConfigTxt => "config.txt",
        })
    }
}

impl OsRelease {
    pub fn parts(&self) -> BTreeSet<OsPart> {
        let parts = [
            self.profiles.first().map(|_| OsPart::Profiles),
            self.packages.as_ref().map(|_| OsPart::Packages),
            self.config_txt.as_ref().map(|_| OsPart::ConfigTxt),
        ];
        parts.into_iter().flatten().collect()
    }

    /// Returns the release with only the profiles that one board gets. A board's own profile replaces
    /// a common one of the same name.
    #[must_use]
    pub fn for_board(&self, hostname: &str) -> Self {
        let is_own = |profile: &Profile| profile.board.eq_ignore_ascii_case(hostname);
        let is_replaced = |common: &Profile| {
            let mut all = self.profiles.iter();
            all.any(|profile| is_own(profile) && profile.name == common.name)
        };
        let mut release = self.clone();
        release
            .profiles
            .retain(|profile| is_own(profile) || profile.board.is_empty() && !is_replaced(profile));
        release
    }

    /// Returns whether a board may reboot for it.
    pub fn may_reboot(&self) -> bool {
        self.packages.is_some() || self.config_txt.is_some()
    }
}

/// The swarm's latest OS update, as the cluster state holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsUpdate {
    /// The boards' progress, in the form that an upgrade of the agents has.
    pub rollout: Upgrade,
    pub release: OsRelease,
    /// Those of the boards that responded when it began.
    pub models: BTreeMap<NodeId, String>,
    /// The services and volumes that have not worked since it began. No board's turn waits for them.
    pub excused: BTreeSet<String>,
    /// The highest [`OsRelease::number`] so far.
    pub highest_number: ReleaseNumber,
    /// For each part, the last earlier release that has given it to any board.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub missed: BTreeMap<OsPart, MissedRelease>,
}

/// A release that another has replaced, and the boards that it had not reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MissedRelease {
    pub name: String,
    pub boards: BTreeSet<NodeId>,
}

impl OsUpdate {
    /// Returns [`Self::missed`] for the update that replaces this one.
    pub fn missed_afterwards(&self) -> BTreeMap<OsPart, MissedRelease> {
        let mut left = self.rollout.nodes.clone();
        left.retain(|_, progress| *progress != UpgradeProgress::Upgraded);
        let mut missed = self.missed.clone();
        // A release that no board has taken has left none behind.
        if left.len() < self.rollout.nodes.len() {
            for part in self.release.parts() {
                let release = MissedRelease {
                    name: self.release.name.clone(),
                    boards: left.keys().cloned().collect(),
                };
                missed.insert(part, release);
            }
        }
        missed
    }

    /// Returns a note for each part that a board has missed, and that this update does not bring.
    pub fn notes_of_missed(&self, board: &NodeId) -> Vec<String> {
        let own_parts = self.release.parts();
        self.missed
            .iter()
            .filter(|(part, missed)| !own_parts.contains(part) && missed.boards.contains(board))
            .map(|(part, missed)| {
                format!(
                    "it has missed the {part} of {}: apply that again",
                    missed.name
                )
            })
            .collect()
    }
}

/// What the leader sends a board whose turn it is. The leader repeats it until the turn is over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsOrder {
    /// See [`Upgrade::id`].
    pub id: String,
    pub release: OsRelease,
    /// Whether the board may change its system, once it has checked the release.
    pub may_begin: bool,
}

/// What a board runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsInventory {
    pub model: String,
    pub system: String,
    pub kernel: String,
    /// When the board last completed a release with packages, in Unix seconds by the board's clock.
    pub patched_at: Option<i64>,
    /// The name of the last OS release that the board has completed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub release: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reboot_due: bool,
    /// What the board has left out of that release, or has stored without a trial.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}
