//! What the leader tells the process that takes one step of an automatic update.

use serde::{Deserialize, Serialize};
use skep_model::updates::UpdateWork;

/// The client's hidden command. It reads an [`UpdateJob`] as one line, prints an `UpdateAnswer`, and
/// ends early if its standard input does.
pub const UPDATE_COMMAND: &str = "__update";

#[derive(Serialize, Deserialize)]
pub struct UpdateJob {
    /// The agent's own socket.
    pub socket: String,
    pub project: String,
    pub work: UpdateWork,
}
