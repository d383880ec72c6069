//! Bodies of the `/exec` routes and of `POST /containers/{id}/exec`.

use crate::go_json::is_default;
use serde::{Deserialize, Serialize};
use skep_model::Argv;

/// The body of `POST /containers/{id}/exec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecCreateRequest {
    pub attach_stderr: bool,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub cmd: Argv,
    /// Rows and columns, or empty.
    #[serde(skip_serializing_if = "is_default")]
    pub console_size: Vec<u16>,
    /// Docker's client sends this, but only [`ExecStartRequest::detach`] has an effect.
    #[serde(skip_deserializing)]
    pub detach: bool,
    pub detach_keys: String,
    pub env: Vec<String>,
    pub privileged: bool,
    pub tty: bool,
    pub user: String,
    pub working_dir: String,
}

/// The body of `POST /exec/{id}/start`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecStartRequest {
    /// Rows and columns, or empty.
    #[serde(skip_serializing_if = "is_default")]
    pub console_size: Vec<u16>,
    pub detach: bool,
    pub tty: bool,
}

/// The response to `GET /exec/{id}/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecInspect {
    pub can_remove: bool,
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    pub detach_keys: String,
    /// `None` until the process has exited.
    pub exit_code: Option<i64>,
    #[serde(rename = "ID")]
    pub id: String,
    pub open_stderr: bool,
    pub open_stdin: bool,
    pub open_stdout: bool,
    pub pid: i64,
    pub process_config: ExecProcess,
    pub running: bool,
}

/// The command that an exec runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecProcess {
    pub arguments: Vec<String>,
    pub entrypoint: String,
    pub privileged: bool,
    pub tty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
}
