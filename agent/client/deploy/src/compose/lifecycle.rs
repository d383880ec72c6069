//! `start`, `stop`, `restart` and `kill`: change whether a project's services run. Of their settings,
//! only the content of mounted files, secrets and configs changes with that.

use super::Compose;
use super::container::{Container, ask_each};
use super::wait::WaitOptions;
use crate::names::with_dependencies;
use crate::project::check_before_start;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_model::project::{StopSignal, Verb};
use skep_model::{is_one_off, restarts_with, runs_once};
use skep_types::service::Service;
use skep_types::state::RunState;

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
            notices::warn(format!(
                "service {absent} has no container to start: run \"skep compose up -d\""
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
        stopped.retain(|service| service.spec.is_stopped() || deployed.has_exited(service));
        for Service { spec, .. } in &services {
            if spec.mode.replicated.is_some() && spec.mode.replicas() == 0 && !spec.is_stopped() {
                notices::warn(format!(
                    "service {} is scaled to 0, and has no container to start: run \"skep compose up -d\"",
                    spec.name
                ));
            }
        }
        self.check_before_start(&services)?;
        let mut request = self.request(&services, options);
        let edits = self.send_edits(&scope, &deployed, &services, &stopped)?;
        edits.add_to(&mut request, &scope, &stopped)?;
        let started = self.operate(&scope.name, Verb::Start, &request, options);
        edits.confirm(self, &scope.name, started)?;
        self.check_none_is_paused(&scope.name, &wanted)
    }

    /// Lets the `named` services, or all, start on the data that is there now, and waits until they have.
    pub fn accept_data(&self, named: &[String], options: WaitOptions) -> CliResult {
        if self.is_dry_run {
            return Err(Exit::failure(
                "accept-data has no dry run: \"skep status\" shows what the services wait for",
            ));
        }
        let (scope, deployed) = self.open_to_change(named)?;
        let mut services = deployed.in_scope(&scope);
        let mut has_waited = false;
        for service in &services {
            has_waited |= crate::service::accept_data(self.client, &service.spec.name)?;
        }
        if !has_waited {
            notices::note(format!("No such service of {} waits for data.", scope.name));
            return Ok(());
        }
        // What the owner has stopped stays stopped, and a step that has completed does not run again.
        services.retain(|service| {
            !service.spec.is_stopped()
                && !runs_once(&service.spec.labels, &service.spec.task_template)
        });
        if services.is_empty() {
            return Ok(());
        }
        self.operate_on(&scope.name, Verb::Start, &services, options)
    }

    /// Docker may have taken a service's data over while the service was stopped.
    fn check_before_start(&self, services: &[&Service]) -> CliResult {
        let context = self.computer.docker_context.as_deref();
        let mut stopped = services.iter().filter(|service| service.spec.is_stopped());
        stopped.try_for_each(|service| check_before_start(self.client, context, &service.spec))
    }

    pub fn stop(&self, named: &[String], options: WaitOptions) -> CliResult {
        let (scope, deployed) = self.open_to_change(named)?;
        let services = deployed.in_scope(&scope);
        if services.is_empty() {
            return Ok(());
        }
        self.operate_on(&scope.name, Verb::Stop, &services, options)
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
            Err(error) if error.lacks_leader => {
                return self.restart_without_leader(named, options);
            }
            opened => opened?,
        };
        let mut services = deployed.in_scope(&scope);
        // Each service follows those that it needs, so one pass finds the chains too.
        for service in deployed.services.iter().filter(|_| includes_dependants) {
            let spec = &service.spec;
            let follows = restarts_with(&spec.labels)
                .any(|name| services.iter().any(|other| other.spec.name == name));
            // What the owner has stopped stays stopped, unless it is named.
            if follows
                && !is_one_off(&spec.labels)
                && !spec.is_stopped()
                && !services.contains(&service)
            {
                services.push(service);
            }
        }
        if services.is_empty() {
            notices::note(format!(
                "Project {} has no such container to restart.",
                scope.name
            ));
            return Ok(());
        }
        self.check_before_start(&services)?;
        let mut request = self.request(&services, options);
        let edits = self.send_edits(&scope, &deployed, &services, &services)?;
        edits.add_to(&mut request, &scope, &services)?;
        let restarted = self.operate(&scope.name, Verb::Restart, &request, options);
        edits.confirm(self, &scope.name, restarted)
    }

    /// Signals the containers of services. As under Docker, they stay stopped after SIGKILL or SIGTERM.
    pub fn kill(&self, named: &[String], options: &KillOptions) -> CliResult {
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
            return Ok(());
        }
        let name = options.signal.to_uppercase();
        let signal = match name.trim_start_matches("SIG") {
            "9" | "KILL" => StopSignal::Kill,
            "15" | "TERM" => StopSignal::Term,
            // It changes nothing of the project, so it goes straight to the containers.
            _ => return self.signal(&deployed.containers(&services), &name),
        };
        let wait = WaitOptions::default();
        let mut request = self.request(&services, wait);
        request.order.stop.signal = Some(signal);
        self.operate(&scope.name, Verb::Kill, &request, wait)
    }

    fn signal(&self, containers: &[Container], signal: &str) -> CliResult {
        let failures = ask_each(containers, |container| {
            let name = &container.name;
            if container.state == RunState::Dead {
                return Some(format!("{name}: its board {} is down", container.hostname));
            }
            if !container.is_running() || self.is_dry_run {
                return None;
            }
            let error = self.client.kill_container(container.id(), signal).err()?;
            // It has just exited.
            (!matches!(error.status, Some(404 | 409))).then(|| format!("{name}: {error}"))
        });
        Exit::from_failures(failures.into_iter().flatten().collect())
    }
}
