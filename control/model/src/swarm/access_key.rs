//! The keys with which clients reach a swarm's managers, and their roles.

use serde::{Deserialize, Serialize};

/// What a key may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads the state, without tokens, secrets, commands and environment variables.
    #[default]
    Reader,
    /// Also reads logs, scales and restarts services, and drains and reboots nodes.
    Operator,
    /// Everything, which amounts to root on every node.
    Admin,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let all = [Self::Reader, Self::Operator, Self::Admin];
        all.into_iter().find(|role| role.as_str() == text)
    }
}

/// What the swarm knows of a client's key. It is a record under its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessKey {
    /// The digest of the public key. It is computed like a node's ID.
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub role: Role,
}

impl AccessKey {
    pub fn new(id: &str, name: &str, role: Role) -> Self {
        Self {
            id: id.to_owned(),
            name: name.to_owned(),
            role,
        }
    }

    pub fn is_valid_id(id: &str) -> bool {
        let is_digit = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
        id.len() == crate::ID_LEN && id.bytes().all(is_digit)
    }
}

/// Checks the name of a key or a fleet, which is also used in headers and file names.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.len() <= 64 && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "invalid name {name:?}: use up to 64 letters, digits and \"-_.@\", and start with a letter \
         or a digit"
    ))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessRequest {
    Create(AccessKey),
    /// The last admin key is removed only with `force`.
    Remove {
        name: String,
        force: bool,
    },
}

/// The cross-signed certificates of past CA rotations, in PEM and oldest first. They lead a client
/// that was away from the CA that it knows to the current one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaLineage {
    pub crosses: Vec<String>,
}
