//! `down` and `rm`: remove a project's services.

use super::Compose;
use super::changes::Stopped;
use super::container::{Container, ask_each, has_process, service_key};
use super::converge::Orphans;
use super::deployed::DeployedProject;
use super::image_removal::{self, ImageKinds};
use super::scope::Scope;
use super::volumes::{self, VolumeKinds};
use super::wait::{Reasons, StopTimeout};
use crate::adoption::name_adopted;
use crate::names::full_name;
use crate::stack::{ObjectKind, list_objects};
use crate::swarm;
use skep_client::Answer as _;
use skep_client::RequestResult;
use skep_client::filters::Filters;
use skep_client::wait::Wait;
use skep_console::exit::{self, CliResult};
use skep_model::is_one_off;
use skep_project::Project;
use skep_types::service::Service;
use skep_types::state::RunState;
use std::time::Duration;

/// How long a node may take to remove the containers that have stopped, and so free what they use.
const RELEASE_TIME: Duration = Duration::from_secs(30);
/// How long a verb waits for stopped containers to leave the lists of their nodes.
const DISAPPEARANCE_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct DownOptions {
    /// It also removes the services that the files no longer have, and running one-offs.
    pub removes_orphans: bool,
    /// It also removes the named and anonymous volumes, on every node.
    pub removes_volumes: bool,
    /// It also removes these images, on every node.
    pub removes_images: Option<ImageKinds>,
    pub stop_timeout_seconds: Option<i64>,
}

#[derive(Default)]
pub struct RemoveOptions {
    /// It also removes the services that run.
    pub stops: bool,
    pub removes_anonymous_volumes: bool,
}

impl Compose<'_> {
    /// Removes the `named` services, or all. The networks, secrets and configs go with the last one.
    pub fn down(&self, named: &[String], options: &DownOptions) -> CliResult<Stopped> {
        let (mut scope, deployed) = self.open_to_change(named)?;
        // A node that is in no swarm has never had the project.
        if deployed.nodes.is_empty() {
            return Ok(Stopped::default());
        }
        let own = deployed.in_scope(&scope);
        let services = deployed.services_where(|service| {
            own.contains(&service)
                || options.removes_orphans && scope.is_orphan(&service.spec.name)
                || is_own_one_off(&scope, service) && !runs(&deployed, service)
        });
        let mut volumes = Vec::new();
        if options.removes_volumes {
            volumes = volumes::find(
                self.client,
                &mut scope,
                &services,
                VolumeKinds::AnonymousAndNamed,
            )?;
        }
        self.remove_services(&deployed, &services, options.stop_timeout_seconds)?;
        let left = deployed.services_where(|service| !services.contains(&service));
        if left.is_empty() {
            self.remove_other_objects(&scope.name)?;
        } else if named.is_empty() {
            warn_of_left_services(&scope, &left);
        }
        if volumes.is_empty() {
            name_adopted(self.client, &services);
        }
        volumes::remove(self, &volumes, &services)?;
        if let Some(kinds) = options.removes_images {
            let images = image_removal::find(&scope, &services, kinds);
            image_removal::remove(self, &deployed, &images, &services)?;
        }
        self.confirm_stops(&deployed, &services)
    }

    /// Removes services that are stopped or have exited, if `confirm` accepts their full names.
    pub fn remove(
        &self,
        named: &[String],
        options: &RemoveOptions,
        confirm: impl FnOnce(&[&str]) -> CliResult,
    ) -> CliResult<Stopped> {
        let (mut scope, deployed) = self.open_to_change(named)?;
        let own = deployed.in_scope(&scope);
        let services = deployed.services_where(|service| {
            let is_stopped = !runs(&deployed, service);
            own.contains(&service) && (is_stopped || options.stops)
                || is_own_one_off(&scope, service) && is_stopped
        });
        if services.is_empty() {
            self.say("No stopped containers");
            return Ok(Stopped::default());
        }
        let names: Vec<&str> = services
            .iter()
            .map(|service| service.spec.name.as_str())
            .collect();
        confirm(&names)?;
        let mut volumes = Vec::new();
        if options.removes_anonymous_volumes {
            volumes = volumes::find(self.client, &mut scope, &services, VolumeKinds::Anonymous)?;
        }
        self.remove_services(&deployed, &services, None)?;
        volumes::remove(self, &volumes, &services)?;
        self.confirm_stops(&deployed, &services)
    }

    /// Removes services, each before those that it needs, and waits until their containers have stopped.
    fn remove_services(
        &self,
        deployed: &DeployedProject,
        services: &[&Service],
        stop_timeout_seconds: Option<i64>,
    ) -> CliResult {
        self.stop_before_removal(deployed, services, stop_timeout_seconds)?;
        for service in services.iter().rev() {
            self.remove_object(ObjectKind::Service, &service.spec.name, || {
                self.client.remove_service(&service.id)
            })?;
        }
        if self.is_dry_run {
            return Ok(());
        }
        let containers = deployed.containers(services);
        let mut stop_timeout = StopTimeout::start(stop_timeout_seconds, &containers);
        let mut reasons = Reasons::new(self);
        Wait::begin().until_done(|_| {
            let count = self.count_running(&deployed.name, services)?;
            if count == 0 {
                return Ok(Some(()));
            }
            reasons.show(
                &deployed.name,
                &format!("waiting for {count} of its containers to stop"),
            );
            stop_timeout.enforce(self, &containers);
            Ok(None)
        })?;
        self.await_removal(&containers);
        Ok(())
    }

    /// Gives the nodes a moment to remove containers that have stopped, so that a script's next command
    /// no longer finds them.
    pub(super) fn await_removal(&self, containers: &[Container]) {
        let mut left = containers.to_vec();
        left.retain(|container| container.state != RunState::Dead && !container.id().is_empty());
        // No look fails: a node that does not answer is not waited for.
        let _ = Wait::begin().until_done(|wait| {
            let mut are_listed = ask_each(&left, |container| {
                let node = self.client.on_node(Some(&container.task.node_id));
                node.inspect_container(container.id())
                    .if_answered()
                    .is_some()
            })
            .into_iter();
            left.retain(|_| are_listed.next() == Some(true));
            Ok((left.is_empty() || wait.elapsed() >= DISAPPEARANCE_TIME).then_some(()))
        });
    }

    /// Removes the one-offs that have exited, or warns of them. Compose counts them as orphans.
    pub(super) fn deal_with_exited_one_offs(
        &self,
        files: &Project,
        deployed: &DeployedProject,
        orphans: Orphans,
    ) -> CliResult {
        let mut exited = deployed.services_where(|service| {
            is_one_off(&service.spec.labels) && deployed.has_exited(service)
        });
        // One whose container the user has removed has nothing to show, and would keep its name taken.
        let is_gone = |container: &Container| {
            let node = self.client.on_node(Some(&container.task.node_id));
            node.inspect_container(container.id())
                .is_err_and(|error| error.is_not_found())
        };
        let removes_all = orphans.are_removed(files);
        let mut are_removed = ask_each(&exited, |service| {
            removes_all || deployed.containers_of(service).iter().all(is_gone)
        })
        .into_iter();
        let removed: Vec<&Service> = exited
            .extract_if(.., |_| are_removed.next() == Some(true))
            .collect();
        if !removed.is_empty() {
            self.remove_services(deployed, &removed, None)?;
        }
        if !exited.is_empty() && !files.environment.is_on("COMPOSE_IGNORE_ORPHANS") {
            let containers = deployed.containers(&exited);
            let names: Vec<&str> = containers
                .iter()
                .map(|container| &*container.name)
                .collect();
            exit::warn(&format!(
                "WARNING: earlier runs have left {}: --remove-orphans removes that",
                names.join(", ")
            ));
        }
        Ok(())
    }

    /// Counts the running tasks of `services` on the nodes that are up. No other node can report a stop.
    fn count_running(&self, project: &str, services: &[&Service]) -> CliResult<usize> {
        let mut tasks = self.client.tasks(&Filters::of_stack(project))?;
        tasks.retain(|task| {
            has_process(task) && services.iter().any(|service| service.id == task.service_id)
        });
        if !tasks.is_empty() {
            let nodes = swarm::nodes(self.client)?;
            tasks.retain(|task| {
                nodes
                    .iter()
                    .any(|node| node.is_ready() && node.id.as_str() == task.node_id)
            });
        }
        Ok(tasks.len())
    }

    /// Calls `remove` until no container uses the volume or image of that `name` any more.
    pub(super) fn remove_when_free(
        &self,
        name: &str,
        remove: impl Fn() -> RequestResult<()>,
    ) -> CliResult {
        let mut reasons = Reasons::new(self);
        Wait::begin().until_done(|wait| match remove() {
            Err(error) if error.status == Some(409) && wait.elapsed() < RELEASE_TIME => {
                reasons.show(name, "waiting for its board to remove the containers");
                Ok(None)
            }
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(Some(())),
        })
    }

    fn remove_other_objects(&self, project: &str) -> CliResult {
        for kind in [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network] {
            for object in list_objects(self.client, project, kind)? {
                // As in Compose, what another project still uses stays.
                if let Err(error) =
                    self.remove_object(kind, &object.name, || object.remove(self.client))
                {
                    exit::warn(&format!("WARNING: {}", error.message));
                }
            }
        }
        Ok(())
    }

    fn remove_object(
        &self,
        kind: ObjectKind,
        name: &str,
        remove: impl FnOnce() -> RequestResult<()>,
    ) -> CliResult {
        let noun = kind.noun();
        self.say(&format!("Removing {noun} {name}"));
        if self.is_dry_run {
            return Ok(());
        }
        match remove() {
            Err(error) if !error.is_not_found() => {
                Err(format!("failed to remove {noun} {name}: {error}").into())
            }
            _ => Ok(()),
        }
    }
}

fn runs(deployed: &DeployedProject, service: &Service) -> bool {
    let mut containers = deployed.containers_of(service).into_iter();
    let is_idle = |state| {
        state == RunState::Exited || is_one_off(&service.spec.labels) && state == RunState::Created
    };
    service.spec.stopped_replicas().is_none()
        && containers.any(|container| !is_idle(container.state))
}

/// Returns true if a service is a one-off of one that the verb is about.
fn is_own_one_off(scope: &Scope, service: &Service) -> bool {
    is_one_off(&service.spec.labels)
        && (scope.named.is_empty()
            || scope.covers(&full_name(&scope.name, service_key(&service.spec))))
}

fn warn_of_left_services(scope: &Scope, left: &[&Service]) {
    for service in left {
        let name = &service.spec.name;
        let remedy = if scope.is_orphan(name) {
            "--remove-orphans"
        } else {
            "skep compose --profile \"*\" down"
        };
        exit::warn(&format!(
            "WARNING: the project still has {name}: {remedy} removes it"
        ));
    }
}
