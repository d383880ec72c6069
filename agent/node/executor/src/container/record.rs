//! The stored data of a container, and its state machine. No I/O and no clock.
//!
//! The record is the container's configuration, written on create, rename and update, and when a
//! task takes the container over. The state is small and is written whenever it changes.
//!
//! ```text
//!             start            exit (no restart)
//!  Created ─────────► Running ─────────────────► Exited ──► Removing ──► gone
//!     ▲ │ failed       │   ▲ │ exit, restart       │ ▲  start │
//!     └─┘        pause ▼   │ └──────► Restarting ──┘ └────────┘
//!                    Paused                │
//!                          ▲ start again   │
//!                          └───────────────┘
//! ```

use serde::{Deserialize, Serialize};
use skep_backend::{ContainerStatus, MountPoint, ProjectNetworks};
use skep_base::error::{Error, Result};
use skep_control::worker::{LocalExit, RestartDecision, decide_restart};
use skep_model::{
    CONTAINER_NAME_LABEL, ContainerCreate, ContainerId, Hooks, HostRestartPolicy, PortConfig,
    TaskId, WallTime,
};
use skep_oci::task::is_one_off_container;
use std::path::PathBuf;

/// Exit code of a container whose exit was not observed, because the host went down.
pub(crate) const EXIT_UNOBSERVED: i64 = 255;

/// A container's stored configuration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) id: ContainerId,
    pub(crate) name: String,
    pub(crate) created: WallTime,
    /// The request with the image's configuration merged in.
    pub(crate) create: ContainerCreate,
    /// `sha256:…`.
    pub(crate) image_id: String,
    pub(crate) image_manifest: Option<String>,
    pub(crate) path: String,
    pub(crate) args: Vec<String>,
    pub(crate) platform: String,
    pub(crate) mounts: Vec<MountRecord>,
    /// The swarm task that the container runs. `None` for a standalone container.
    pub(crate) task: Option<TaskId>,
    /// Ports that the task publishes on this node (`mode=host`).
    pub(crate) host_ports: Vec<PortConfig>,
    /// The target paths of its secrets and configs, in the order of their numbered files.
    pub(crate) files: Vec<PathBuf>,
    /// Whether it may run only while a lease is valid. See [`skep_shim::Lease`].
    pub(crate) is_fenced: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fence_timing: Option<skep_model::FenceTiming>,
    /// The tasks that have had a lasting container, or are to take it over. It is removed with the
    /// last of them. Empty until a second task is prepared in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) holders: Vec<TaskId>,
    /// `task` has taken the container over, so the state may still be that of an earlier task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_taken_over: bool,
    /// Orders the containers that have one Compose name, by when a task last chose each.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) turn: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) networks: Option<ProjectNetworks>,
    /// See [`skep_model::data_terms::DataTerms::only_networks`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) only_networks: Option<std::collections::BTreeSet<skep_model::NetworkId>>,
    #[serde(skip_serializing_if = "Hooks::is_empty")]
    pub(crate) hooks: Hooks,
    /// The assignment of `task`, if it has hooks.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) hooks_of: String,
}

impl Record {
    /// Returns the name that Compose gives the container, if it is a task of a project.
    pub(crate) fn compose_name(&self) -> Option<&str> {
        self.task.as_ref()?;
        let name = self.create.config.labels.get(CONTAINER_NAME_LABEL);
        name.map(String::as_str)
    }

    /// Returns the name by which its owner knows the container.
    pub(crate) fn shown_name(&self) -> &str {
        self.compose_name().unwrap_or(&self.name)
    }

    /// Returns true for a project's container that its slot's next task may take over.
    pub(crate) fn is_lasting(&self) -> bool {
        self.compose_name().is_some() && !is_one_off_container(&self.create.config.labels)
    }

    /// Returns every task by which the container is found.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &TaskId> {
        let others = self.holders.iter();
        let others = others.filter(|holder| Some(*holder) != self.task.as_ref());
        self.task.iter().chain(others)
    }
}

/// A mount, resolved at create.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MountRecord {
    /// `bind`, `volume`, `tmpfs`.
    pub(crate) kind: String,
    /// The volume's name.
    pub(crate) name: String,
    pub(crate) source: String,
    pub(crate) destination: String,
    /// The options after the last colon of the `-v` form.
    pub(crate) mode: String,
    pub(crate) writable: bool,
    pub(crate) propagation: String,
    /// Whether the volume was created for this container only.
    pub(crate) anonymous: bool,
    /// Whether an empty volume is filled with the image's content.
    pub(crate) copy_up: bool,
    /// The path inside the volume to mount.
    pub(crate) subpath: String,
    /// Whether mounts below the source are excluded.
    pub(crate) non_recursive: bool,
    /// Mount options of a tmpfs.
    pub(crate) options: Vec<String>,
}

impl MountRecord {
    pub(crate) fn snapshot(&self) -> MountPoint {
        MountPoint {
            kind: self.kind.clone(),
            name: self.name.clone(),
            source: match self.kind.as_str() {
                "tmpfs" => String::new(),
                _ => self.source.clone(),
            },
            destination: self.destination.clone(),
            driver: match self.kind.as_str() {
                "volume" => "local".into(),
                _ => String::new(),
            },
            mode: self.mode.clone(),
            writable: self.writable,
            propagation: self.propagation.clone(),
        }
    }
}

/// The serializable form of [`ContainerStatus`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    #[default]
    Created,
    Running,
    Paused,
    /// Exited, and will be started again after a delay.
    Restarting,
    Removing,
    Exited,
    Dead,
}

/// A container's runtime state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    pub(crate) status: Status,
    pub(crate) pid: u32,
    pub(crate) exit_code: i64,
    pub(crate) oom_killed: bool,
    pub(crate) error: String,
    pub(crate) started_at: WallTime,
    pub(crate) finished_at: WallTime,
    /// The number of restarts by the restart policy since a user last started the container.
    pub(crate) restart_count: u64,
    /// A user stopped the container. No restart policy restarts it, except `always` when the agent
    /// starts.
    pub(crate) stopped_by_user: bool,
    /// The agent stopped this run of a task because the agent or the host was shutting down. The
    /// task is not complete, regardless of its exit code.
    pub(crate) cut_off: bool,
    /// The task whose run this state describes, in a container that was taken over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) task: Option<TaskId>,
    /// The assignment for which the `post_start` hooks have run, unless a stop was ordered since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) post_start_of: Option<String>,
    /// Their error, if they have failed in this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) post_start_failure: Option<String>,
}

/// How a container's process ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Exit {
    pub(crate) code: i64,
    pub(crate) oom_killed: bool,
    pub(crate) at: WallTime,
    pub(crate) error: String,
}

impl State {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.status, Status::Running | Status::Paused)
    }

    /// Checks that the container can be started.
    pub(crate) fn check_start(&self) -> Result<()> {
        match self.status {
            Status::Running => Err(Error::not_modified("container is running")),
            Status::Paused => Err(Error::conflict(
                "cannot start a paused container, try unpause instead",
            )),
            Status::Removing | Status::Dead => Err(Error::conflict(
                "container is marked for removal and cannot be started",
            )),
            Status::Created | Status::Restarting | Status::Exited => Ok(()),
        }
    }

    pub(crate) fn set_running(&mut self, pid: u32, at: WallTime) {
        *self = Self {
            status: Status::Running,
            pid,
            started_at: at,
            finished_at: self.finished_at,
            restart_count: self.restart_count,
            post_start_of: self.post_start_of.take(),
            ..Self::default()
        };
    }

    /// Records a failed start. As in Docker, a container that never ran stays in the created state.
    pub(crate) fn set_start_failed(&mut self, code: i64, error: &str) {
        // A restart that was due stays due, and a prune would delete a container that counted as exited.
        if !matches!(self.status, Status::Created | Status::Restarting) {
            self.status = Status::Exited;
        }
        self.pid = 0;
        self.exit_code = code;
        error.clone_into(&mut self.error);
    }

    pub(crate) fn set_exited(&mut self, exit: &Exit) {
        if self.status != Status::Removing {
            self.status = Status::Exited;
        }
        self.pid = 0;
        self.exit_code = exit.code;
        self.oom_killed = exit.oom_killed;
        exit.error.clone_into(&mut self.error);
        self.finished_at = exit.at;
    }

    /// Records an exit whose status is unknown.
    pub(crate) fn set_lost(&mut self, at: WallTime) {
        self.set_exited(&Exit {
            code: EXIT_UNOBSERVED,
            at,
            ..Exit::default()
        });
    }

    /// Returns whether a standalone container's restart policy restarts it after this exit. The
    /// engine decides when.
    pub(crate) fn will_restart(&self, policy: &HostRestartPolicy) -> bool {
        let decision = decide_restart(LocalExit {
            policy,
            code: self.exit_code,
            by_user: self.stopped_by_user,
            at_boot: false,
            restarts: u32::try_from(self.restart_count).unwrap_or(u32::MAX),
            pause_ms: 0,
            up_ms: 0,
        });
        decision != RestartDecision::Leave
    }

    pub(crate) fn check_kill(&self, id: &str) -> Result<()> {
        if self.is_running() {
            Ok(())
        } else {
            Err(Error::conflict(format!("container {id} is not running")))
        }
    }

    pub(crate) fn pause(&mut self, id: &str) -> Result<()> {
        match self.status {
            Status::Running => {
                self.status = Status::Paused;
                Ok(())
            }
            Status::Paused => Err(Error::conflict(format!("container {id} is already paused"))),
            Status::Restarting => Err(Error::conflict(format!(
                "container {id} is restarting, wait until the container is running"
            ))),
            _ => Err(Error::conflict(format!("container {id} is not running"))),
        }
    }

    pub(crate) fn unpause(&mut self, id: &str) -> Result<()> {
        match self.status {
            Status::Paused => {
                self.status = Status::Running;
                Ok(())
            }
            _ => Err(Error::conflict(format!("container {id} is not paused"))),
        }
    }

    /// Checks that an exec can run in the container.
    pub(crate) fn check_exec(&self, id: &str) -> Result<()> {
        match self.status {
            Status::Running => Ok(()),
            Status::Paused => Err(Error::conflict(format!(
                "container {id} is paused, unpause the container before exec"
            ))),
            Status::Restarting => Err(Error::conflict(format!(
                "container {id} is restarting, wait until the container is running"
            ))),
            _ => Err(Error::conflict(format!("container {id} is not running"))),
        }
    }

    /// Marks the container for removal. `name` has no leading slash.
    pub(crate) fn set_removing(&mut self, name: &str, force: bool) -> Result<()> {
        let conflict = |what: &str| {
            Err(Error::conflict(format!(
                "cannot remove container \"/{name}\": container is {what}"
            )))
        };
        match self.status {
            Status::Removing => {
                return Err(Error::conflict(format!(
                    "removal of container {name} is already in progress"
                )));
            }
            Status::Paused if !force => return conflict("paused and must be unpaused first"),
            Status::Running if !force => {
                return conflict("running: stop the container before removing or force remove");
            }
            Status::Restarting if !force => {
                return conflict("restarting: stop the container before removing or force remove");
            }
            _ => {}
        }
        self.status = Status::Removing;
        Ok(())
    }

    pub(crate) fn snapshot_status(&self) -> ContainerStatus {
        match self.status {
            Status::Created => ContainerStatus::Created,
            Status::Running => ContainerStatus::Running,
            Status::Paused => ContainerStatus::Paused,
            Status::Restarting => ContainerStatus::Restarting,
            Status::Removing => ContainerStatus::Removing,
            Status::Exited => ContainerStatus::Exited,
            Status::Dead => ContainerStatus::Dead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_base::error::Kind;

    fn running() -> State {
        let mut state = State::default();
        state.set_running(7, WallTime(1));
        state
    }

    #[test]
    fn state_transitions_from_created_to_removed() {
        let mut state = State::default();
        state.check_start().expect("created ones start");
        state.set_running(7, WallTime(1));
        assert_eq!(
            state.check_start().expect_err("runs").kind,
            Kind::NotModified
        );
        state.pause("id").expect("pauses");
        assert!(state.pause("id").is_err() && state.check_exec("id").is_err());
        state.unpause("id").expect("goes on");
        state.set_exited(&Exit {
            code: 3,
            at: WallTime(2),
            ..Exit::default()
        });
        assert_eq!(
            (state.status, state.pid, state.exit_code),
            (Status::Exited, 0, 3)
        );
        state.set_running(8, WallTime(3));
        assert_eq!((state.exit_code, state.finished_at), (0, WallTime(2)));
        assert!(state.set_removing("n", false).is_err());
        state.set_removing("n", true).expect("forced");
        state.set_exited(&Exit::default());
        assert_eq!(state.status, Status::Removing);
        assert!(state.check_start().is_err());
        assert_eq!(
            state.set_removing("n", true).expect_err("once").kind,
            Kind::Conflict
        );
    }

    #[test]
    fn a_failed_start_keeps_the_status() {
        for status in [Status::Created, Status::Exited, Status::Restarting] {
            let mut state = State {
                status,
                ..State::default()
            };
            state.set_start_failed(126, "permission denied");
            assert_eq!((state.status, state.exit_code), (status, 126));
        }
    }

    #[test]
    fn refusals_are_dockers() {
        let message = running()
            .set_removing("web", false)
            .expect_err("runs")
            .message;
        assert_eq!(
            message,
            "cannot remove container \"/web\": container is running: stop the container before removing or force remove"
        );
        let message = State::default()
            .check_kill("1f")
            .expect_err("does not run")
            .message;
        assert_eq!(message, "container 1f is not running");
        assert_eq!(
            State::default()
                .check_exec("1f")
                .expect_err("does not run")
                .message,
            "container 1f is not running"
        );
    }

    #[test]
    fn a_container_running_at_a_reboot_exits_with_255() {
        let mut state = running();
        state.set_lost(WallTime(9));
        assert_eq!(
            (state.status, state.exit_code),
            (Status::Exited, EXIT_UNOBSERVED)
        );
    }

    #[test]
    fn cut_off_persists_until_the_next_start() {
        let mut state = running();
        state.cut_off = true;
        state.set_exited(&Exit::default());
        assert!(state.cut_off && state.exit_code == 0);
        state.set_running(8, WallTime(3));
        assert!(!state.cut_off);
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<Record>("container-record");
        skep_compat::json::<State>("container-state");
    }

    /// The container log omits every field that has its default value, so the
    /// defaults are part of the format.
    #[test]
    fn record_defaults_are_unchanged() {
        skep_compat::value("container-record-defaults", &Record::default());
    }
}
