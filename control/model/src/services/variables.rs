//! Which variables a project's files have read for which of their keys, and whether those were set.
//!
//! Invariant: a use has names, and no value.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VariableState {
    Set,
    Empty,
    /// It is not set, and the file says what holds then.
    Defaulted,
    Unset,
    /// The name is that of an optional env file, which does not exist.
    MissingFile,
}

impl VariableState {
    pub fn of(value: Option<&str>, if_unset: Self) -> Self {
        match value {
            None => if_unset,
            Some("") => Self::Empty,
            Some(_) => Self::Set,
        }
    }
}

/// Where the value of a variable goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UsePlace {
    /// `None` if it may reach any service.
    pub service: Option<String>,
    /// A key of a service or of its `deploy`, or a section such as `configs`.
    pub key: String,
    /// The name of a service's variable, or of a label or a config.
    pub entry: Option<String>,
}

impl UsePlace {
    pub fn in_environment(service: &str, entry: Option<&str>) -> Self {
        Self {
            service: Some(service.to_owned()),
            key: "environment".to_owned(),
            entry: entry.map(str::to_owned),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VariableUse {
    pub name: String,
    pub state: VariableState,
    pub place: UsePlace,
}

/// Whether each variable of a release had a value, by its name.
pub type HadValues = std::collections::BTreeMap<String, bool>;
