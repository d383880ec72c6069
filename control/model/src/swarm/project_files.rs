//! The files from which a project was last deployed. The fleet keeps them, so that each backup has them.
//!
//! Invariant: they have passwords, so no route returns them apart from that of a backup.

use crate::NodeId;
use crate::origin::ProjectServices;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most files of one project, and the sum of their sizes. Every manager holds them in memory.
pub const FILES_MAX: usize = 128;
pub const FILE_BYTES_MAX: usize = 512 << 10;

/// Each path is relative to the project's directory, has slashes, and may begin with `..`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProjectFiles {
    /// Where the project was on the computer that deployed it.
    pub directory: OwnedDirectory,
    /// That computer, if it is a board of the fleet.
    pub board: Option<NodeId>,
    /// The Compose files, the env files, and the files of secrets and configs.
    pub files: BTreeMap<String, KeptFile>,
    /// The files that the project needs, and that this computer did not have.
    pub unread: BTreeSet<String>,
    /// The other inputs that are not among `files`, as the owner would name them.
    pub left_out: BTreeSet<String>,
    /// The paths in the project that its services mount read-only, and that no label excludes.
    pub mounted: BTreeSet<String>,
    /// The arguments of skep that deploy these files in the project's directory.
    pub command: Vec<String>,
    /// The services that the project had then. The leader sets them.
    #[serde(skip_serializing_if = "ProjectServices::is_empty")]
    pub services: ProjectServices,
    /// The project's revisions that were deployed from these files. The leader sets them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub revisions: BTreeSet<u64>,
    /// The files of the revisions that a rollback may return to. Only the leader's record has any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Self>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OwnedDirectory {
    pub path: String,
    pub uid: u32,
    pub gid: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeptFile {
    base64: String,
}

/// Omits the content, which may have passwords.
impl std::fmt::Debug for KeptFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeptFile")
    }
}

impl KeptFile {
    pub fn new(bytes: &[u8]) -> Self {
        Self {
            base64: STANDARD.encode(bytes),
        }
    }

    /// Returns `None` if it is malformed.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        STANDARD.decode(&self.base64).ok()
    }
}

impl ProjectFiles {
    /// Returns the sum of the files' sizes.
    pub fn bytes(&self) -> usize {
        let contents = self.files.values().filter_map(KeptFile::bytes);
        contents.map(|content| content.len()).sum()
    }

    /// Returns what the project has on its board apart from its data, and that no service mounts now.
    /// A project that a laptop has deployed has nothing there.
    pub fn paths_on_board(&self, is_deployed: bool) -> Vec<String> {
        if self.board.is_none() {
            return Vec::new();
        }
        let mounted = self.mounted.iter().filter(|_| !is_deployed);
        let paths = self.files.keys().chain(mounted);
        paths.filter_map(|path| self.absolute(path)).collect()
    }

    /// Returns where one of its paths was on the computer that deployed it. Returns `None` for a
    /// path that is malformed, or leads above the root.
    pub fn absolute(&self, relative: &str) -> Option<String> {
        let mut path = self.directory.path.trim_end_matches('/');
        let mut rest = relative;
        while let Some(below) = rest.strip_prefix("../") {
            let (above, _) = path.rsplit_once('/')?;
            path = above;
            rest = below;
        }
        if relative.is_empty() {
            return Some(path.to_owned());
        }
        let is_plain = |name: &str| !["", ".", ".."].contains(&name);
        rest.split('/')
            .all(is_plain)
            .then(|| format!("{path}/{rest}"))
    }
}
