//! Deploys a project's services, starts those that the deploy leaves alone, and waits until all run.

use super::Compose;
use super::changes::{replace_tasks, start_tasks_again};
use super::container::Container;
use super::deployed::DeployedProject;
use super::forced::keep_chosen_and_stopped;
use super::restart_with::restarts_with;
use super::scale::{has_other_scale, scaled_away, stated_scales, warn_of_kept_definition};
use super::scope::full_names;
use super::wait::{Settling, WaitOptions};
use crate::project::{self, Target};
use crate::rollout::Screen;
use skep_bundle::follower::Follower;
use skep_console::Interrupt;
use skep_console::exit::{self, CliResult};
use skep_model::stack::ServiceAction;
use skep_project::Project;
use skep_project::build::BuildPolicy;
use skep_project::images::{ImagePolicy, PullPolicy};
use skep_types::service::Service;
use skep_types::task::Task;
use std::collections::BTreeSet;

pub const REMOVE_ORPHANS_VARIABLE: &str = "COMPOSE_REMOVE_ORPHANS";

/// Which services a verb deploys besides the named ones, and where their images come from.
#[derive(Clone, Default)]
pub struct CreateOptions {
    pub omits_dependencies: bool,
    /// It deploys only the services that the swarm lacks.
    pub keeps_existing: bool,
    pub orphans: Orphans,
    pub build: BuildPolicy,
    pub is_build_quiet: bool,
    /// It overrides each service's `pull_policy`.
    pub pull: Option<PullPolicy>,
}

/// What a deploy does with the services that the files no longer have.
#[derive(Clone, Copy, Default)]
pub enum Orphans {
    #[default]
    Keep,
    Remove,
    /// It removes them if the project's environment has [`REMOVE_ORPHANS_VARIABLE`].
    AsInEnvironment,
}

impl Orphans {
    pub(super) fn are_removed(self, files: &Project) -> bool {
        match self {
            Self::Keep => false,
            Self::Remove => true,
            Self::AsInEnvironment => files.environment.is_on(REMOVE_ORPHANS_VARIABLE),
        }
    }
}

/// Which services get new containers although they have not changed.
#[derive(Clone, Copy, Default)]
pub struct Recreate {
    /// The named services, or all if none is named.
    pub named: bool,
    pub dependencies: bool,
}

#[derive(Default)]
pub(super) struct ConvergeOptions<'a> {
    pub(super) named: &'a [String],
    pub(super) create: CreateOptions,
    pub(super) recreate: Recreate,
    pub(super) wait: WaitOptions,
    /// Ctrl-C or SIGTERM after the leader has accepted the deploy only ends the wait. Otherwise it ends
    /// this process, and the leader goes on and rolls back by itself.
    pub(super) takes_interrupt: bool,
    /// A container that fails is a result for the caller, and no reason for a rollback.
    pub(super) expects_failures: bool,
}

/// A deploy that the leader has accepted, and whose containers may not run yet.
pub(super) struct Started {
    pub(super) project: String,
    /// The full names of the named services and their dependencies.
    pub(super) services: BTreeSet<String>,
    /// Those of them that the swarm did not have.
    pub(super) created: BTreeSet<String>,
    /// The IDs of the tasks that had ended before the deploy, or that it replaces.
    pub(super) earlier_tasks: BTreeSet<String>,
    pub(super) interrupt: Interrupt,
    pub(super) wait: WaitOptions,
    /// The `services`, as the deploy has left them.
    pub(super) deployed: Vec<Service>,
    /// The containers that the deploy replaces.
    stopping: Vec<Container>,
    scaled_away: Vec<Container>,
    revision: Option<u64>,
    has_new_tasks: bool,
}

impl Compose<'_> {
    pub(super) fn deploy_options(
        &self,
        files: &Project,
        project: &str,
        named: &[String],
        create: &CreateOptions,
    ) -> project::Options {
        let mut images = ImagePolicy {
            build: create.build,
            pull: create.pull,
            is_dry_run: self.is_dry_run,
            ..ImagePolicy::default()
        };
        if create.is_build_quiet {
            images.build_options.push("--quiet".to_owned());
        }
        project::Options {
            has_dependencies: !create.omits_dependencies,
            only_creates: create.keeps_existing,
            removes_orphans: create.orphans.are_removed(files),
            images,
            computer: self.computer.clone(),
            ..project::Options::new(full_names(project, named))
        }
    }

    pub(super) fn converge(
        &self,
        files: Project,
        target: Target,
        options: &ConvergeOptions<'_>,
    ) -> CliResult {
        self.wait_until_running(&self.start_deploy(files, target, options)?)
    }

    /// Does all of [`Self::converge`] but the wait.
    pub(super) fn start_deploy(
        &self,
        files: Project,
        mut target: Target,
        options: &ConvergeOptions<'_>,
    ) -> CliResult<Started> {
        let name = target.stack.clone();
        let deploy = project::Options {
            rolls_back: !options.expects_failures,
            ..self.deploy_options(&files, &name, options.named, &options.create)
        };
        let recreates = |service: &str| {
            if deploy.services.is_empty() || deploy.services.contains(service) {
                options.recreate.named
            } else {
                options.recreate.dependencies
            }
        };
        let before = DeployedProject::read(self.client, &name)?;
        self.free_ports_of_one_offs(&before)?;
        self.deal_with_exited_one_offs(&files, &before, options.create.orphans)?;
        let scales = stated_scales(&files, &name);
        let mut screen = Screen::for_compose(self.client, self.is_quiet);
        let restarted = before
            .services_where(|service| recreates(&service.spec.name) || before.has_exited(service));
        screen.expect_restarts(
            restarted
                .iter()
                .map(|service| service.spec.name.clone())
                .collect(),
        );
        let mut forced = before.services_where(|service| recreates(&service.spec.name));
        keep_chosen_and_stopped(&mut forced, &files, &name, options)?;
        let send = || project::run(files, &mut target, &deploy, &mut screen);
        let outcome = self.with_new_containers(&name, &forced, send)?;
        let interrupt = if options.takes_interrupt {
            Interrupt::install_with_sigterm()?
        } else {
            Interrupt::install(true)?
        };

        // The leader starts the tasks of these services. This client must start those of the others.
        let changes = outcome
            .accepted
            .iter()
            .flat_map(|accepted| &accepted.changes);
        let fresh: BTreeSet<&String> = changes
            .clone()
            .filter(|change| !matches!(change.action, ServiceAction::Keep | ServiceAction::Update))
            .map(|change| &change.service)
            .collect();
        let after = DeployedProject::read(self.client, &name)?;
        let services = after.services_named(&outcome.selected);
        let is_recreated = |name: &str| {
            let mut changes = changes.clone();
            before.service(name).is_some()
                && (recreates(name)
                    || changes.any(|change| {
                        change.service == name && change.action == ServiceAction::Recreate
                    }))
        };
        for service in services
            .iter()
            .filter(|service| !fresh.contains(&service.spec.name))
        {
            let scale = scales.get(&service.spec.name).filter(|replicas| {
                options.create.keeps_existing && has_other_scale(&service.spec, **replicas)
            });
            if recreates(&service.spec.name) {
                self.update("Recreating", service, replace_tasks)?;
            } else if let Some(replicas) = scale {
                warn_of_kept_definition(service, *replicas);
                self.scale_service(service, *replicas)?;
            } else if restarts_with(&service.spec).any(|dependency| is_recreated(&dependency)) {
                self.update("Restarting", service, start_tasks_again)?;
            } else if !self.is_dry_run || after.has_exited(service) {
                // The leader's plan has the stopped services, but not a step that is to run again.
                self.start_service(&after, service)?;
            }
        }
        if self.is_dry_run {
            exit::warn("This was a dry run, so nothing was changed.");
        }

        let replaced = before.services_where(|service| {
            fresh.contains(&service.spec.name) || recreates(&service.spec.name)
        });
        let mut created = outcome.selected.clone();
        created.retain(|service| before.service(service).is_none());
        Ok(Started {
            project: name,
            created,
            earlier_tasks: earlier_tasks(&before, &replaced),
            scaled_away: scaled_away(&before, &outcome.selected, &scales),
            interrupt,
            wait: options.wait,
            deployed: services.into_iter().cloned().collect(),
            stopping: before.containers(&replaced),
            revision: outcome
                .accepted
                .as_ref()
                .and_then(|accepted| accepted.revision),
            has_new_tasks: !fresh.is_empty(),
            services: outcome.selected,
        })
    }

    /// Waits until the containers of a deploy run, or until its interrupt.
    pub(super) fn wait_until_running(&self, started: &Started) -> CliResult {
        if self.is_dry_run {
            return Ok(());
        }
        let settling = Settling {
            project: &started.project,
            services: &started.deployed.iter().collect::<Vec<_>>(),
            stopping: &started.stopping,
            options: started.wait,
        };
        let interrupt = &started.interrupt;
        let waited = match started.revision {
            Some(revision) => {
                self.wait_for_revision(revision, started.has_new_tasks, settling, interrupt)
            }
            None => settling.wait_unless(self, interrupt),
        };
        let waited = waited
            .and_then(|()| self.check_none_is_paused(&started.project, &started.services))
            .and_then(|()| settling.wait_for_steps(self, Some(interrupt)));
        // The new containers run, so a hook of one that they have replaced fails no deploy.
        if let Err(error) = self.check_pre_stop(&started.project, &started.stopping) {
            exit::warn(&format!("WARNING: {}", error.message));
        }
        match waited {
            Err(error) if !interrupt.is_pressed() => Err(error),
            Err(_) => Ok(()),
            Ok(()) => {
                self.await_removal(&started.scaled_away);
                Ok(())
            }
        }
    }

    fn wait_for_revision(
        &self,
        revision: u64,
        has_new_tasks: bool,
        mut settling: Settling<'_>,
        interrupt: &Interrupt,
    ) -> CliResult {
        let Settling {
            project,
            services,
            options,
            ..
        } = settling;
        // Only this client knows of a stop timeout, and the leader's verdict still follows.
        if options.stop_timeout_seconds.is_some() {
            settling.wait_unless(self, interrupt)?;
        }
        let names = services.iter().map(|service| service.spec.name.clone());
        let mut follower = Follower::new(project, revision, names.collect(), false);
        if !options.until_healthy {
            follower = follower.until_started();
        }
        let mut screen = Screen::for_compose(self.client, self.is_quiet);
        screen.set_deadline(options.deadline());
        screen.follow_with(project, follower, interrupt)?;
        // The verdict does not wait for the containers that were scaled away.
        settling.stopping = &[];
        settling.wait_unless(self, interrupt).map_err(|mut error| {
            if has_new_tasks && !error.message.is_empty() {
                error.message += &format!(
                    "\nThe leader rolls a failed release back, if there is an earlier one: see \"skep compose history -p {project}\"."
                );
            }
            error
        })
    }
}

/// Returns the IDs of the tasks that have ended, or whose services are `replaced`.
fn earlier_tasks(before: &DeployedProject, replaced: &[&Service]) -> BTreeSet<String> {
    let is_replaced = |task: &Task| replaced.iter().any(|service| service.id == task.service_id);
    let tasks = before.tasks.iter();
    tasks
        .filter(|task| task.status.state.is_terminal() || is_replaced(task))
        .map(|task| task.id.clone())
        .collect()
}
