//! A *lasting container* is that of a Compose project's slot. It keeps its ID and its files until its
//! definition changes: each task of the slot *takes it over* from the one before.
//!
//! Every other task has a container of its own, as in Swarm.

use super::revision_diff::{Difference, compare, is_same_task};
use crate::*;

/// A node adds it to a task that takes a container over. The value is that container's ID.
pub const TAKES_OVER_LABEL: &str = "skep.takes-over";
/// The leader adds it to the assignment of a project's job, each run of which starts afresh.
pub const JOB_RUN_LABEL: &str = "skep.job-run";

/// The leader adds it to a revision that is no rollback and changes the container. Its tasks leave an
/// earlier container of the same definition alone, because the files in that are stale.
pub const NEW_CONTAINER_LABEL: &str = "skep.new-container";

/// The containers that a slot keeps, whatever the history limit: its current one, and the one to which
/// a rollback returns.
pub const LASTING_CONTAINERS_MAX: usize = 2;

/// `ForceUpdate` counts restarts in units of this, and forced updates below it. Every client and
/// every deploy already keeps that field, and an older node takes a restart for a forced update.
pub const RESTART_UNIT: u64 = 1 << 32;
/// It counts starts in units of this.
const START_UNIT: u64 = 1 << 48;

fn is_lasting(labels: &Labels) -> bool {
    is_compose(labels) && !is_one_off(labels) && !labels.contains_key(JOB_RUN_LABEL)
}

impl ContainerSpec {
    /// Leaves only the names of its secrets and configs.
    fn forget_file_versions(&mut self) {
        for secret in &mut self.secrets {
            secret.secret_id.clear();
        }
        for config in &mut self.configs {
            config.config_id.clear();
        }
    }
}

impl TaskSpec {
    /// Has the tasks replaced. Unlike a forced update, that keeps lasting containers.
    pub fn restart(&mut self) {
        self.force_update = self.force_update.wrapping_add(RESTART_UNIT);
    }

    /// Like [`Self::restart`], but the new tasks also wait for a step that has failed.
    pub fn start_again(&mut self) {
        self.force_update = self.force_update.wrapping_add(START_UNIT);
    }
}

impl Service {
    pub fn has_lasting_containers(&self) -> bool {
        is_lasting(&self.spec.labels) && !self.spec.mode.is_job()
    }

    /// Returns true if the latest change of the spec only starts or restarts the containers.
    pub fn is_only_restarted(&self) -> bool {
        let Some(mut before) = self.previous_spec.clone() else {
            return false;
        };
        let mut task = self.spec.task_template.clone();
        // A restart brings the edits of mounted files along.
        for container in [
            &mut task.container_spec,
            &mut before.task_template.container_spec,
        ] {
            container.forget_project_content();
            container.forget_file_versions();
        }
        let count = std::mem::replace(&mut before.task_template.force_update, task.force_update);
        before.start();
        self.has_lasting_containers()
            && count != task.force_update
            && count % RESTART_UNIT == task.force_update % RESTART_UNIT
            && before.labels == self.spec.labels
            && before.endpoint_spec == self.spec.endpoint_spec
            && is_same_task(&before.task_template, &task)
    }
}

impl Revision {
    /// Returns true if a task of this revision may take over the container of a task of `older`.
    pub fn keeps_containers_of(&self, older: &Self) -> bool {
        // Only a start or a restart gives a container edited secrets. A deploy makes a new one.
        let has_new_run = self.task.force_update != older.task.force_update;
        let definition = |revision: &Self| {
            let mut revision = revision.clone();
            revision.task.force_update %= RESTART_UNIT;
            // As with a bind mount, each start mounts the files that the project has by then.
            revision.task.container_spec.forget_project_content();
            if has_new_run {
                revision.task.container_spec.forget_file_versions();
            }
            revision
        };
        is_lasting(&self.service_labels)
            && self.job.is_none()
            && !matches!(
                compare(&definition(older), &definition(self)),
                Difference::All
            )
    }

    /// Returns true if this revision replaces the tasks of `older` only to restart their containers.
    pub fn restarts_containers_of(&self, older: &Self) -> bool {
        self.task.force_update != older.task.force_update && self.keeps_containers_of(older)
    }

    /// Returns true if the owner has ordered the restart of the containers that `older` has.
    pub fn has_restart_since(&self, older: &Self) -> bool {
        let restarts = |revision: &Self| revision.task.force_update % START_UNIT / RESTART_UNIT;
        restarts(self) != restarts(older) && self.keeps_containers_of(older)
    }
}

impl NodeAssignment {
    pub fn has_lasting_container(&self) -> bool {
        is_lasting(&self.service_labels)
    }

    /// Like [`Revision::keeps_containers_of`], for two assignments of one slot.
    pub fn keeps_container_of(&self, older: &Self) -> bool {
        let revision = |assigned: &Self| Revision {
            service_labels: assigned.service_labels.clone(),
            task: assigned.task.clone(),
            ports: assigned.ports.clone(),
            ..Revision::default()
        };
        if self.id == older.id {
            self.has_lasting_container()
        } else {
            revision(self).keeps_containers_of(&revision(older))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_lasts_until_its_definition_changes() {
        fn label(revision: &mut Revision, key: &str, value: &str) {
            revision.service_labels.insert(key.into(), value.into());
        }
        let mut older = Revision::default();
        label(&mut older, COMPOSE_LABEL, "true");
        type Edit = fn(&mut Revision);
        let cases: [(&str, Edit, bool); 13] = [
            ("nothing", |_| {}, true),
            ("a restart", |new| new.task.restart(), true),
            ("a stop", |new| label(new, STOPPED_LABEL, "1"), true),
            ("a first expose", |new| label(new, EXPOSE_LABEL, "80"), true),
            ("a first hook", |new| label(new, HOOKS_LABEL, "{}"), true),
            (
                "the placement",
                |new| new.task.placement = Some(Placement::default()),
                true,
            ),
            ("a forced update", |new| new.task.force_update += 1, false),
            (
                "a variable",
                |new| new.task.container_spec.env.push("A=b".into()),
                false,
            ),
            ("a port", |new| new.ports.push(PortConfig::default()), false),
            (
                "a cpuset",
                |new| label(new, CONTAINER_OPTIONS_LABEL, r#"{"cpuset": "0"}"#),
                false,
            ),
            ("a device", |new| label(new, DEVICES_LABEL, "/dev/x"), false),
            (
                "to a one-off",
                |new| label(new, ONE_OFF_LABEL, "web"),
                false,
            ),
            ("to a Swarm stack", |new| new.service_labels.clear(), false),
        ];
        for (change, edit, is_kept) in cases {
            let mut new = older.clone();
            edit(&mut new);
            assert_eq!(new.keeps_containers_of(&older), is_kept, "{change}");
        }
    }

    #[test]
    fn the_path_of_mounted_files_is_part_of_the_definition_and_their_content_is_not() {
        let revision = |options: &str| {
            let mount = format!(
                r#"{{"Type": "volume", "VolumeOptions":
                {{"DriverConfig": {{"Name": "{PROJECT_DRIVER}", "Options": {{{options}}}}}}}}}"#
            );
            let mut revision = Revision::default();
            let labels = &mut revision.service_labels;
            labels.insert(COMPOSE_LABEL.into(), "true".into());
            let mounts = &mut revision.task.container_spec.mounts;
            mounts.push(serde_json::from_str(&mount).unwrap());
            revision
        };
        let older = revision(r#""path": "conf", "image": "one", "immutable": "true""#);
        for (options, is_kept) in [
            (
                r#""path": "conf", "image": "two", "immutable": "true""#,
                true,
            ),
            (r#""path": "conf""#, true),
            (
                r#""path": "etc", "image": "one", "immutable": "true""#,
                false,
            ),
        ] {
            let new = revision(options);
            assert_eq!(new.keeps_containers_of(&older), is_kept, "{options}");
        }
    }
}
