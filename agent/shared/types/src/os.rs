//! The routes and bodies for the boards' own systems: `os ls`, `os apply` and `node shell`.

use serde::{Deserialize, Serialize};
use skep_model::os::{OsInventory, OsRelease};

/// `GET` returns a [`BoardSystem`] for each node.
pub const BOARDS_PATH: &str = "/skep/v1/os";
/// `POST` takes an [`OsUpload`]. `GET` returns an [`UpgradeStatus`](crate::upgrade::UpgradeStatus),
/// and with `remote=1` shows a lone board that its admin still reaches it.
pub const UPDATE_PATH: &str = "/skep/v1/os/update";
/// `POST` to this, a slash and its digest stores the archive of a release's packages.
pub const ARCHIVES_PATH: &str = "/skep/v1/upgrade/archives";
/// `POST` takes a [`ShellRequest`], and upgrades the connection to [`ShellFrame`]s.
pub const SHELL_PATH: &str = "/skep/v1/shell";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BoardSystem {
    #[serde(rename = "ID")]
    pub id: String,
    pub hostname: String,
    pub inventory: Option<OsInventory>,
    /// Why there is no inventory.
    pub error: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OsUpload {
    pub release: OsRelease,
    /// The secrets of the release's bundle, if the leader must decrypt its profiles.
    pub encrypted_profiles: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ShellRequest {
    /// Empty for a login shell.
    pub command: Vec<String>,
    pub terminal: Option<TerminalSize>,
    /// The value of `TERM`.
    pub term: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// A message of a shell's connection. It has the header of Docker's frames: its type, three zero
/// bytes, and its length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShellFrame {
    /// An empty one ends the input.
    Stdin(Vec<u8>),
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Resize(TerminalSize),
    Exit(u8),
}

impl ShellFrame {
    pub const HEADER_BYTES: usize = 8;
    /// The most bytes after a header.
    pub const BODY_BYTES_MAX: usize = 64 << 10;

    pub fn encode(self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Stdin(bytes) => (0, bytes),
            Self::Stdout(bytes) => (1, bytes),
            Self::Stderr(bytes) => (2, bytes),
            Self::Resize(size) => (4, [size.rows, size.columns].map(u16::to_be_bytes).concat()),
            Self::Exit(code) => (5, vec![code]),
        };
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        [&[kind, 0, 0, 0][..], &length.to_be_bytes(), &body].concat()
    }

    /// Returns the length that a header states, unless that is too large.
    pub fn body_bytes(header: [u8; Self::HEADER_BYTES]) -> Option<usize> {
        let [_, _, _, _, length @ ..] = header;
        let length = usize::try_from(u32::from_be_bytes(length)).ok()?;
        (length <= Self::BODY_BYTES_MAX).then_some(length)
    }

    pub fn decode(header: [u8; Self::HEADER_BYTES], body: Vec<u8>) -> Option<Self> {
        match (header[0], &body[..]) {
            (0, _) => Some(Self::Stdin(body)),
            (1, _) => Some(Self::Stdout(body)),
            (2, _) => Some(Self::Stderr(body)),
            (4, &[rows_high, rows_low, columns_high, columns_low]) => {
                Some(Self::Resize(TerminalSize {
                    rows: u16::from_be_bytes([rows_high, rows_low]),
                    columns: u16::from_be_bytes([columns_high, columns_low]),
                }))
            }
            (5, &[code]) => Some(Self::Exit(code)),
            _ => None,
        }
    }
}
