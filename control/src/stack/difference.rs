//! One difference between two specs of a service: who may read it, and its phrase.

use skep_model::ServiceSpec;
use std::fmt;

/// The hexadecimal digits of a digest that are shown.
const DIGEST_CHARS: usize = 12;
/// Begins the phrase for another number of replicas.
pub(super) const REPLICAS: &str = "replicas ";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Difference {
    /// A new service has no `from`.
    Image {
        from: Option<String>,
        to: String,
    },
    Replicas {
        from: u64,
        to: u64,
    },
    Entry {
        list: List,
        name: String,
        edit: Edit,
    },
    /// The value at this key of a Compose service differs.
    Setting {
        key: &'static str,
    },
}

/// A part of a spec whose entries have names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    Variables,
    Secrets,
    Configs,
    PackedFiles,
    Mounts,
    Labels,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    Added,
    Changed,
    /// A variable that had a value has none.
    Emptied,
    Removed,
}

/// A difference, for a client that plans a deploy without the leader.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Detail {
    /// The key of a Compose service.
    pub key: &'static str,
    /// The name of a variable, a secret, a config, a mount or a label.
    pub entry: Option<String>,
    /// The service has had no such entry.
    pub is_added: bool,
    /// The entry is emptied or removed.
    pub is_lost: bool,
    pub phrase: String,
}

impl List {
    fn key(self) -> &'static str {
        match self {
            Self::Variables => "environment",
            Self::Secrets => "secrets",
            Self::Configs => "configs",
            Self::PackedFiles => "files",
            Self::Mounts => "volumes",
            Self::Labels => "labels",
        }
    }
}

impl Difference {
    pub(super) fn detail(&self) -> Detail {
        let plain = |key| Detail {
            key,
            entry: None,
            is_added: false,
            is_lost: false,
            phrase: self.to_string(),
        };
        match self {
            Self::Image { .. } => plain("image"),
            Self::Replicas { .. } => plain("replicas"),
            Self::Setting { key } => plain(*key),
            Self::Entry { list, name, edit } => Detail {
                entry: Some(name.clone()),
                is_added: *edit == Edit::Added,
                is_lost: matches!(edit, Edit::Emptied | Edit::Removed),
                ..plain(list.key())
            },
        }
    }

    pub(super) fn of_creation(spec: &ServiceSpec) -> Self {
        Self::Image {
            from: None,
            to: spec.task_template.container_spec.image.clone(),
        }
    }

    fn without_private_name(self) -> Self {
        match self {
            Self::Entry { list, .. } if !matches!(list, List::Mounts | List::Labels) => {
                Self::Setting { key: list.key() }
            }
            _ => self,
        }
    }
}

/// Leaves out the names that only an admin may read in a spec.
pub(super) fn without_private_names(differences: Vec<Difference>) -> Vec<Difference> {
    let mut general: Vec<Difference> = differences
        .into_iter()
        .map(Difference::without_private_name)
        .collect();
    general.dedup();
    general
}

/// Returns the form in which the API has the differences.
pub(super) fn phrases(differences: &[Difference]) -> Vec<String> {
    differences.iter().map(ToString::to_string).collect()
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image { from: None, to } => write!(formatter, "image {}", shown_image(to)),
            Self::Image {
                from: Some(from),
                to,
            } => write!(
                formatter,
                "image {} -> {}",
                shown_image(from),
                shown_image(to)
            ),
            Self::Replicas { from, to } => write!(formatter, "{REPLICAS}{from} -> {to}"),
            Self::Entry { list, name, edit } => {
                let noun = match list {
                    List::Variables => "variable",
                    List::Secrets => "secret",
                    List::Configs => "config",
                    List::PackedFiles => "files",
                    List::Mounts => "mount",
                    List::Labels => "label",
                };
                let verb = match edit {
                    Edit::Added => "added",
                    Edit::Changed => "changed",
                    Edit::Emptied => "emptied",
                    Edit::Removed => "removed",
                };
                write!(formatter, "{noun} {name} {verb}")
            }
            Self::Setting { key } => write!(formatter, "{key} changed"),
        }
    }
}

fn shown_image(image: &str) -> String {
    match image.split_once("@sha256:") {
        Some((name, hex)) => format!("{name} ({})", hex.get(..DIGEST_CHARS).unwrap_or(hex)),
        None => image.to_owned(),
    }
}
