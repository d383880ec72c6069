//! Secrets and configs: small files that the cluster stores for the tasks that reference them.

use crate::*;

/// Label that enables rotation of a secret or config if `true`. New content under the same name
/// then becomes a new version instead of being rejected.
pub const ROTATE_LABEL: &str = "skep.rotate";

/// Label on a superseded version. Its value is the original name.
pub const VERSION_LABEL: &str = "skep.version-of";

/// Name prefix of the hidden secrets: registry logins and records. It cannot collide with
/// user-created files, whose names begin with a letter or digit.
const HIDDEN_PREFIX: &str = ".login.";

/// Returns true if a secret or config with these labels can be rotated.
pub fn is_rotatable(labels: &Labels) -> bool {
    label_bool(labels, ROTATE_LABEL) == Some(true)
}

/// Secret or config. The two differ in whether the API returns their content.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum FileKind {
    /// Only the tasks that use it can read its content.
    #[default]
    Secret,
    /// Any API client can read its content.
    Config,
}

impl FileKind {
    /// Returns the name of the kind as used in Docker's messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns the exclusive size limit of the content in bytes, as in Swarm.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Secret => 500 << 10,
            Self::Config => 1000 << 10,
        }
    }
}

/// The spec of a secret or config. Only the labels can change.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSpec {
    pub name: String,
    pub labels: Labels,
    #[serde(with = "crate::serde_bytes")]
    pub data: Vec<u8>,
    /// `golang`: the content is a template that is rendered for each task. `catalog`: it is
    /// also rendered whenever the service catalogue changes.
    pub templating: Option<Driver>,
}

/// Omits the content, so that it never appears in logs or panic messages.
impl std::fmt::Debug for FileSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSpec")
            .field("name", &self.name)
            .field("labels", &self.labels)
            .field("bytes", &self.data.len())
            .field("templating", &self.templating)
            .finish()
    }
}

/// Registry credentials. Stored as a hidden secret.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin(pub Vec<u8>);

impl std::fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Login of {} bytes", self.0.len())
    }
}

/// A secret or a config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    pub id: FileId,
    pub meta: Meta,
    pub kind: FileKind,
    pub spec: FileSpec,
}

impl StoredFile {
    /// Creates the secret that holds a service's registry credentials. It has the service's id and
    /// a name that users cannot choose.
    pub fn login(service: &ServiceId, login: RegistryLogin) -> Self {
        Self::hidden(service.as_str().into(), login.0)
    }

    /// Creates a secret that managers of every version hide from their clients.
    pub fn hidden(id: FileId, data: Vec<u8>) -> Self {
        let spec = FileSpec {
            name: format!("{HIDDEN_PREFIX}{id}"),
            data,
            ..FileSpec::default()
        };
        Self {
            id,
            meta: Meta::default(),
            kind: FileKind::Secret,
            spec,
        }
    }

    /// Returns true for registry credentials and records, which users can neither list nor
    /// reference.
    pub fn is_login(&self) -> bool {
        self.spec.name.starts_with(HIDDEN_PREFIX)
    }
}

/// A common view of a container's secret and config references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileReference<'a> {
    pub kind: FileKind,
    pub id: &'a str,
    pub name: &'a str,
    /// Where to mount the file. `None` if it is not visible in the container.
    pub target: Option<&'a FileTarget>,
}

impl ContainerSpec {
    /// Returns the secrets and configs that the spec references.
    pub fn files(&self) -> impl Iterator<Item = FileReference<'_>> {
        let secrets = self.secrets.iter().map(|reference| FileReference {
            kind: FileKind::Secret,
            id: &reference.secret_id,
            name: &reference.secret_name,
            target: reference.file.as_ref(),
        });
        let configs = self.configs.iter().map(|reference| FileReference {
            kind: FileKind::Config,
            id: &reference.config_id,
            name: &reference.config_name,
            target: reference.file.as_ref(),
        });
        secrets.chain(configs)
    }
}
