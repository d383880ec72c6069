//! The verbs of `docker compose`, with the fleet as the one machine. Each is a method of [`Compose`].
//!
//! A project is a stack. A service's *key* is its name in the files, such as `web`, and its *full name*
//! is the swarm's name for it, `PROJECT_web`. Callers name services by their keys.
//!
//! | what the verbs share | module |
//! |---|---|
//! | which project and services a verb is about | `scope` |
//! | what the project runs, and which task is the container of a slot | `deployed`, `container` |
//! | how the leader is asked for a change, and followed | `changes` |
//! | what a wait for single containers shows | `wait` |
//! | how the files are deployed | `converge` |
//! | whether a container has exited, and with which code | `exits` |
//! | where a node's copy of mounted files differs from a bind mount | `copies` |
//! | how edits reach that copy, and how a one-off's files come back | `edits`, `fetch` |
//!
//! The other modules have the verbs.

mod abort;
mod await_exit;
mod changes;
mod config;
mod config_model;
mod container;
mod converge;
mod copies;
mod create;
mod deployed;
mod down;
mod edits;
mod events;
mod exits;
mod fetch;
mod image_removal;
mod images;
mod last_release;
mod leaderless;
mod lifecycle;
mod list;
mod one_off;
mod pause;
mod run;
mod run_mounts;
mod scale;
mod scope;
mod snapshot;
mod stale_images;
#[cfg(all(test, unix))]
mod tests;
mod up;
mod volumes;
mod wait;
mod watch;

pub use crate::project::Recreate;
pub use abort::AbortOptions;
pub use config::{Config, ConfigOptions};
pub use container::{Container, container_name};
pub use converge::{CreateOptions, Orphans, REMOVE_ORPHANS_VARIABLE};
pub use down::{DownOptions, RemoveOptions};
pub use events::{ContainerEvent, EventsOptions};
pub use exits::{ContainerExit, ReportExit};
pub use image_removal::ImageKinds;
pub use images::{BuildOptions, PullOptions};
pub use lifecycle::KillOptions;
pub use list::{ContainerList, Image, ProjectSummary, PsOptions, Selected};
pub use one_off::Overrides;
pub use run::RunOptions;
pub use scale::Scale;
pub use scope::ProjectOptions;
pub use up::{AttachEnd, AttachOptions, Attached, UpOptions};
pub use wait::WaitOptions;
pub use watch::{Exec, WatchOptions};

use crate::sources::ComputerOptions;
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_console::notices;

/// A project, the fleet that runs it, and the settings that apply to every verb.
pub struct Compose<'a> {
    pub client: &'a Client,
    pub project: ProjectOptions,
    pub computer: ComputerOptions,
    /// A verb prints what it would change, and changes nothing. The caller must refuse this for
    /// `build`, `pull`, `run` and `watch`.
    pub is_dry_run: bool,
    /// A verb prints no progress.
    pub is_quiet: bool,
}

impl Compose<'_> {
    /// Gives a line of progress.
    fn say(&self, line: &str) {
        if !self.is_quiet {
            notices::progress(line);
        }
    }

    /// Names the target of a verb that changes a project.
    pub fn announce(&self, project: &str) {
        let mode = if self.is_dry_run {
            ", as a dry run"
        } else {
            ""
        };
        self.say(&format!(
            "Project {project} on {}{mode}",
            self.client.host()
        ));
    }
}

/// Returns the ID of a running container of a project's service.
pub(crate) fn running_container(
    client: &Client,
    project: &str,
    key: &str,
) -> CliResult<Option<String>> {
    let containers = deployed::DeployedProject::read(client, project)?.running_containers(key);
    Ok(containers
        .first()
        .map(|container| container.id().to_owned()))
}
