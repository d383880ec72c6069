//! This node's own Unix socket. A stick's process has no other way to the agent.

use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_provision::flags::Flags;
use std::path::PathBuf;

const SCHEME: &str = "unix://";

/// The agent stores this for the process of a stick.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct OwnSocket {
    host: String,
    /// Has the passphrase of the bundles' secrets.
    pub(super) passphrase_file: Option<PathBuf>,
}

impl OwnSocket {
    /// Returns `None` if the agent serves no Unix socket.
    pub(crate) fn new(flags: &Flags) -> Option<Self> {
        let mut hosts = flags.api_hosts().into_iter();
        Some(Self {
            host: hosts.find(|host| host.starts_with(SCHEME))?,
            passphrase_file: flags.bundle_passphrase_file.clone(),
        })
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) fn path(&self) -> &str {
        self.host.trim_prefix(SCHEME)
    }

    /// Its calls block.
    pub(crate) fn client(&self) -> Client {
        Client::in_agent(self.path())
    }
}
