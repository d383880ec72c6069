//! `start`, `stop`, `restart` and `kill`: change whether a project's services run. Of their settings,
//! only the content of mounted files changes with that.

use super::Compose;
use super::changes::{Stopped, restart_tasks, start_tasks_again};
use super::container::Container;
use super::leaderless::is_for_lack_of_leader;
use super::wait::{Settling, WaitOptions};
use crate::names::with_dependencies;
use skep_console::exit::{self, CliResult};
use skep_model::is_one_off;
use skep_types::service::Service;

pub struct KillOptions {
    /// A name or a number.
    pub signal: String,
    /// The services that the files no longer have get the signal too.
    pub includes_orphans: bool,
}

impl Compose<'_> {
    /// Starts the `named` services, or all, and those that they depend on.
    pub fn start(&self, named: &[String], options: WaitOptions) -> CliResult {
        let (scope, deployed) = self.open_to_change(named)?;
        if deployed.services.is_empty() {
            let project = &scope.name;
            return Err(format!(
                "project {project} has no container to start: run \"skep compose up -d\""
            )
            .into());
        }
        let mut named = scope.full_names();
        for absent in named.iter().filter(|name| deployed.service(name).is_none()) {
            exit::warn(&format!(
                "WARNING: service {absent} has no container to start: run \"skep compose up -d\""
            ));
        }
        named.extend(
            deployed
                .in_scope(&scope)
                .iter()
                .map(|service| service.spec.name.clone()),
        );
        // The files also know the dependencies of a service that is not deployed.
        let declared = scope
            .files
            .as_ref()
            .and_then(|files| files.loaded.specs(&scope.name).ok());
        let declared = declared.iter().flat_map(|specs| &specs.services);
        let specs = declared.chain(deployed.services.iter().map(|service| &service.spec));
        let wanted = with_dependencies(specs, &named);
        let services = deployed.services_named(&wanted);
        let mut stopped = services.clone();
        stopped.retain(|service| {
            service.spec.stopped_replicas().is_some() || deployed.has_exited(service)
        });
        let edits = self.send_edits(&scope, &deployed, &services, &stopped)?;
        for service in &services {
            let spec = &service.spec;
            if spec.mode.replicated.is_some()
                && spec.mode.replicas() == 0
                && spec.stopped_replicas().is_none()
            {
                exit::warn(&format!(
                    "WARNING: service {} is scaled to 0, and has no container to start: run \"skep compose up -d\"",
                    spec.name
                ));
            }
            if edits.concern(service) {
                self.update("Starting", service, |spec| {
                    start_tasks_again(spec);
                    edits.apply(spec);
                })?;
            } else {
                self.start_service(&deployed, service)?;
            }
        }

        let settling = Settling {
            project: &scope.name,
            services: &services,
            stopping: &[],
            options,
        };
        edits.confirm(self, &scope.name, settling.wait(self))?;
        self.warn_of_stale_secrets(&scope, &stopped);
        self.check_none_is_paused(&scope.name, &wanted)?;
        settling.wait_for_steps(self, None)
    }

    pub fn stop(&self, named: &[String], options: WaitOptions) -> CliResult<Stopped> {
        let (scope, deployed) = self.open_to_change(named)?;
        self.stop_services(&deployed, &deployed.in_scope(&scope), options)
    }

    /// Restarts the containers of services, with the settings that they have.
    pub fn restart(&self, named: &[String], options: WaitOptions) -> CliResult {
        self.restart_services(named, options, true)
    }

    /// Like [`Self::restart`], but leaves out the services that `depends_on` restarts with these.
    pub fn restart_alone(&self, named: &[String], options: WaitOptions) -> CliResult {
        self.restart_services(named, options, false)
    }

    fn restart_services(
        &self,
        named: &[String],
        options: WaitOptions,
        includes_dependants: bool,
    ) -> CliResult {
        let (scope, deployed) = match self.open_to_change(named) {
            Err(error) if is_for_lack_of_leader(&error) => {
                return self.restart_without_leader(named, options);
            }
            opened => opened?,
        };
        let mut services = deployed.in_scope(&scope);
        if includes_dependants {
            services = deployed.with_restarted_dependants(&services);
        }
        if services.is_empty() {
            exit::warn(&format!(
                "Project {} has no such container to restart.",
                scope.name
            ));
        }
        let edits = self.send_edits(&scope, &deployed, &services, &services)?;
        for service in &services {
            self.update("Restarting", service, |spec| {
                restart_tasks(spec);
                edits.apply(spec);
            })?;
        }
        let settling = Settling {
            project: &scope.name,
            services: &services,
            stopping: &deployed.containers(&services),
            options,
        };
        edits.confirm(self, &scope.name, settling.wait(self))?;
        self.warn_of_stale_secrets(&scope, &services);
        self.check_pre_stop(&scope.name, settling.stopping)
    }

    /// Signals the containers of services. As under Docker, they stay stopped after SIGKILL or SIGTERM.
    pub fn kill(&self, named: &[String], options: &KillOptions) -> CliResult<Stopped> {
        let (scope, deployed) = self.open_to_change(named)?;
        let services = deployed.services_where(|service| {
            let name = &service.spec.name;
            let is_orphan = options.includes_orphans && scope.is_orphan(name);
            !is_one_off(&service.spec.labels)
                && (scope.covers(name) || is_orphan)
                && !deployed
                    .containers_of(service)
                    .iter()
                    .all(Container::has_exited)
        });
        if services.is_empty() {
            self.say("no container to kill");
            return Ok(Stopped::default());
        }
        let signal = options.signal.to_uppercase();
        let is_sigkill = matches!(signal.trim_start_matches("SIG"), "9" | "KILL");
        let stops = is_sigkill || matches!(signal.trim_start_matches("SIG"), "15" | "TERM");
        let containers = deployed.containers(&services);
        // Without the stop, the node would start the next container at once.
        if stops {
            self.stop_before_signal(&services, &containers, is_sigkill)?;
        }
        if !self.is_dry_run {
            self.signal(&containers, &signal)?;
        }
        if stops {
            let settling = Settling {
                project: &scope.name,
                services: &services,
                stopping: &[],
                options: WaitOptions::default(),
            };
            settling.wait(self)?;
        }
        self.confirm_stops(&deployed, &services)
    }

    fn stop_before_signal(
        &self,
        services: &[&Service],
        containers: &[Container],
        is_sigkill: bool,
    ) -> CliResult {
        // A key that may not send the signal must not stop the service instead.
        if let Some(container) = containers.iter().find(|container| container.is_running()) {
            self.client.container_processes(container.id(), "")?;
        }
        // The stop's own signal could otherwise end a container in good order before SIGKILL arrives.
        let suspended = if is_sigkill && !self.is_dry_run {
            containers
        } else {
            &[]
        };
        let stopped = self
            .signal(suspended, "STOP")
            .and_then(|()| self.order_stops(services));
        if stopped.is_err() {
            // The first failure is the one to report.
            let _ = self.signal(suspended, "CONT");
        }
        stopped
    }
}
