//! Gives the swarm the services of a backup, with their networks, secrets and configs.

use super::Restored;
use super::external::{External, file_spec, id_of};
use super::sources::Missing;
use skep_client::filters::Filters;
use skep_client::wait::Wait;
use skep_client::{Client, RequestError, RequestResult};
use skep_console::Interrupt;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;
use skep_control::state::{Application, leave_later_data, uses_saved};
use skep_deploy::rollout::Screen;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::{PLAN_BYTES_MAX, RestorePlan};
use skep_model::labels::SCHEDULE_LABEL;
use skep_model::project::Goal;
use skep_model::stack::StackReport;
use skep_model::{FileKind, FileSpec, Labels, NetworkSpec, STACK_LABEL, ServiceSpec};
use skep_registry::Login;
use skep_types::backup::{READ_ONLY_LABEL, RESTORE_SOURCE};
use skep_types::service::Service;
use skep_types::stack::Deploy;
use skep_types::state::TaskState;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long, and at which interval, the restore waits for tasks to start.
const TASK_TIMEOUT: Duration = Duration::from_secs(300);
const TASK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Applications<'a> {
    client: &'a Client,
    file: &'a str,
    restored: Vec<Application>,
    /// The swarm's services before the restore.
    running: Vec<Service>,
    held_back: Vec<HeldBack>,
    external: External<'a>,
}

/// A service of the backup that is not started.
struct HeldBack {
    stack: String,
    service: String,
    problem: String,
}

pub(super) fn stack_of(labels: &Labels) -> &str {
    labels.get(STACK_LABEL).map_or("", String::as_str)
}

impl<'a> Applications<'a> {
    pub(super) fn new(
        client: &'a Client,
        mut restored: Vec<Application>,
        running: Vec<Service>,
        file: &'a str,
    ) -> Self {
        for spec in restored
            .iter_mut()
            .flat_map(|application| &mut application.services)
        {
            if let Some(later) = running
                .iter()
                .find(|service| service.spec.name == spec.name)
            {
                let now = &later.spec.task_template.container_spec.mounts;
                leave_later_data(spec, |then| {
                    now.iter()
                        .any(|now| now.target == then.target && now.source != then.source)
                });
            }
        }
        Self {
            client,
            file,
            restored,
            running,
            held_back: Vec::new(),
            external: External::new(client),
        }
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.restored
            .iter()
            .flat_map(|application| &application.services)
    }

    /// Returns true if the restore replaces or removes this service.
    fn replaces(&self, service: &Service) -> bool {
        let stack = stack_of(&service.spec.labels);
        self.specs().any(|spec| {
            spec.name == service.spec.name || !stack.is_empty() && stack_of(&spec.labels) == stack
        })
    }

    /// Takes out the data of other stacks that still use it. A stack's restore must not rewind theirs.
    pub(super) fn leave_others_data(&self, volumes: &mut BTreeMap<usize, SavedVolume>) {
        volumes.retain(|_, saved| {
            let owner = stack_of(&saved.labels);
            let is_restored = self.restored.iter().any(|application| application.stack == owner);
            let mut owners = self.running.iter().map(|service| &service.spec);
            let is_used = owners.any(|spec| stack_of(&spec.labels) == owner && uses_saved(spec, saved));
            let is_left = !owner.is_empty() && !is_restored && is_used;
            if is_left {
                notices::warn(format!(
                    "{} stays as it is, because it belongs to project {owner}: to replace it, restore that project",
                    saved.title()
                ));
            }
            !is_left
        });
    }

    /// Restores these services as stopped ones. They may not run where their data goes, and would
    /// start without it on any node that comes later.
    pub(super) fn hold_back(&mut self, stranded: BTreeMap<String, String>) {
        let all = self.restored.iter_mut();
        for spec in all.flat_map(|application| &mut application.services) {
            let Some(host) = stranded.get(&spec.name) else {
                continue;
            };
            let is_wanted = !spec.is_stopped();
            spec.stop();
            let problem = format!(
                "service {} stays stopped, because its constraints exclude {host}, which gets its data: join a \
                 board that meets them and restore again with --force, or change them and deploy",
                spec.name
            );
            if is_wanted && spec.is_stopped() {
                notices::warn(&problem);
                self.held_back.push(HeldBack {
                    stack: stack_of(&spec.labels).to_owned(),
                    service: spec.name.clone(),
                    problem,
                });
            }
        }
    }

    /// Keeps a service from starting without the source of a mount. The leader would have an empty
    /// directory created in its place.
    pub(super) fn hold_back_without(&mut self, missing: &Missing) {
        let Missing {
            service,
            source,
            remedy,
        } = missing;
        let exists = self
            .running
            .iter()
            .any(|running| running.spec.name == *service);
        for Application {
            stack, services, ..
        } in &mut self.restored
        {
            let Some(place) = services.iter().position(|spec| spec.name == *service) else {
                continue;
            };
            services[place].stop();
            // A job or a global service has no stopped form. One that exists has lacked the source before.
            if services[place].mode.replicated.is_none() && !exists {
                services.remove(place);
            }
            let problem = format!(
                "service {service} is not started, because {source} is not in the backup, and was found on no board: {remedy}"
            );
            self.held_back.push(HeldBack {
                stack: stack.clone(),
                service: service.clone(),
                problem: printable(&problem).to_string(),
            });
        }
        self.restored
            .retain(|application| !application.services.is_empty());
    }

    /// Names the stacks that get only a part of their data from the backup, which is one instant.
    pub(super) fn warn_of_two_instants(&self, kept: &[&SavedVolume], sent: &[&SavedVolume]) {
        for application in &self.restored {
            let titles = |all: &[&SavedVolume]| {
                let written = all
                    .iter()
                    .filter(|saved| !saved.labels.contains_key(READ_ONLY_LABEL));
                let own = written.filter(|saved| application.owns(saved));
                own.map(|saved| saved.title())
                    .collect::<Vec<_>>()
                    .join(", ")
            };
            let kept = titles(kept);
            let sent = titles(sent);
            if !kept.is_empty() && !sent.is_empty() {
                notices::warn(format!(
                    "{sent} will be as in the backup, and may not fit {kept}: if they must be \
                     of one moment, restore again with --force"
                ));
            }
        }
    }

    /// Returns true if the swarm has every image already, so that the backup's would only move tags.
    pub(super) fn has_images(&self) -> CliResult<bool> {
        let known = self.client.backup_images()?;
        let mut images = self
            .specs()
            .flat_map(|spec| spec.task_template.container_spec.images());
        Ok(images.all(|image| {
            known
                .iter()
                .any(|copies| copies.image == image && !copies.nodes.is_empty())
        }))
    }

    pub(super) fn refuse_existing(&self) -> CliResult {
        let replaced = self.running.iter().filter(|service| self.replaces(service));
        let names: Vec<&str> = replaced.map(|service| service.spec.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Exit::failure(format!(
            "nothing was restored, because the fleet has the services {}\n\
             Run the command again with one of these:\n  \
             --force --keep-files  replaces the services, and keeps the files that are there\n  \
             --force               replaces their files too, and keeps them under another name",
            names.join(", ")
        )))
    }

    /// Creates the objects that belong to no stack, and has the leader check each stack's deploy.
    pub(super) fn rehearse(&mut self, is_forced: bool) -> CliResult {
        self.drop_taken_subnets()?;
        for number in 0..self.restored.len() {
            self.external.create(&self.restored[number])?;
            if self.restored[number].stack.is_empty() {
                continue;
            }
            let mut checked = self.check_deploy(&self.restored[number]);
            // Only the leader knows where a removed or renamed service has had its data since.
            if checked.as_ref().is_err_and(is_refusal) && is_forced {
                for spec in &mut self.restored[number].services {
                    leave_later_data(spec, |mount| !mount.read_only);
                }
                checked = self.check_deploy(&self.restored[number]);
            }
            checked.map_err(|error| { let stack = &self.restored[number].stack;
if !is_refusal(&error) { return format!("nothing was restored, because the check of project {stack} has failed: {error}"); }
                let hint = if is_forced {
                    ""
                } else {
                    "; to replace data that it has, use --force"
                };
                format!(
                    "nothing was restored, because the fleet refuses project {stack}: {error}{hint}"
                )
            })?;
        }
        for spec in self.specs().filter(|spec| spec.mode.is_job()) {
            let is_known = self
                .running
                .iter()
                .any(|service| service.spec.name == spec.name);
            if !is_known && !spec.labels.contains_key(SCHEDULE_LABEL) {
                notices::warn(format!(
                    "job {} runs again, on the restored data, as after a first deploy",
                    spec.name
                ));
            }
        }
        Ok(())
    }

    /// Lets the leader choose the subnets if other networks have taken any of the backup's. All
    /// give way, because the leader could otherwise choose one that the next network wants.
    fn drop_taken_subnets(&mut self) -> CliResult {
        let present = self.client.networks(&Filters::none())?;
        let is_taken = |spec: &NetworkSpec| {
            let others = present.iter().filter(|network| network.name != spec.name);
            let mut pools = others.flat_map(|network| &network.ipam.config);
            pools.any(|pool| spec.ipam.config.iter().any(|own| pool.subnet == own.subnet))
        };
        let all = self.restored.iter_mut();
        let networks: Vec<_> = all
            .flat_map(|application| application.networks.values_mut())
            .collect();
        if networks.iter().any(|spec| is_taken(spec)) {
            notices::warn("other networks have the backup's subnets, so its networks get new ones");
            for spec in networks {
                spec.ipam.config.clear();
            }
        }
        Ok(())
    }

    /// Leaves the objects that the check has needed to the fleet, which is about to get their services.
    pub(super) fn keep_external(&mut self) {
        self.external.keep();
    }

    fn check_deploy(&self, application: &Application) -> RequestResult<StackReport> {
        let mut deploy = self.deploy_body(application);
        deploy.options.dry_run = true;
        self.client.deploy_stack(&application.stack, &deploy)
    }

    fn deploy_body(&self, application: &Application) -> Deploy {
        let stack = &application.stack;
        let own_files = |files: &BTreeMap<String, FileSpec>| {
            files
                .values()
                .filter(|file| stack_of(&file.labels) == stack)
                .map(file_spec)
                .collect()
        };
        let networks = application
            .networks
            .values()
            .filter(|spec| stack_of(&spec.labels) == stack);
        let logins = application
            .logins
            .keys()
            .filter_map(|name| Some((name.clone(), login_header(application, name)?)));
        let mut deploy = Deploy {
            networks: networks.cloned().collect(),
            secrets: own_files(&application.secrets),
            configs: own_files(&application.configs),
            services: application.services.clone(),
            registry_auth: logins.collect(),
            ..Deploy::default()
        };
        deploy.options.prune = true;
        deploy.options.rotate = true;
        let name = std::path::Path::new(self.file)
            .file_name()
            .unwrap_or_default();
        deploy.options.source = format!("{RESTORE_SOURCE}{}", name.display());
        deploy
    }

    /// Returns the backup's services as the leader takes them over.
    pub(super) fn plan(&self) -> CliResult<RestorePlan> {
        let mut plan = RestorePlan::default();
        for application in &self.restored {
            if application.stack.is_empty() {
                plan.services = self.with_file_ids(application)?;
                let logins = application.logins.iter();
                let logins = logins
                    .map(|(name, json)| (name.clone(), String::from_utf8_lossy(json).into_owned()));
                plan.logins = logins.collect();
            } else {
                let body = serde_json::to_value(self.deploy_body(application));
                let body = body.map_err(|error| error.to_string())?;
                plan.stacks.insert(application.stack.clone(), body);
            }
        }
        if serde_json::to_vec(&plan).is_ok_and(|json| json.len() > PLAN_BYTES_MAX) {
            return Err(format!(
        "nothing was restored, because the services with their secrets and configs have more than {} MiB: restore one project at a time",
        PLAN_BYTES_MAX >> 20
    ).into());
        }
        Ok(plan)
    }

    /// Waits until the deployed services work.
    pub(super) fn follow(&self, reports: &BTreeMap<String, StackReport>) -> CliResult<Restored> {
        let mut screen = Screen::for_compose(self.client, false);
        for report in reports.values() {
            screen.show_report(report)?;
        }
        let interrupt = Interrupt::install(true)?;
        let held_back = || self.held_back.iter();
        let mut restored = Restored {
            failures: held_back().map(|held| held.problem.clone()).collect(),
            ..Restored::default()
        };
        for Application {
            stack, services, ..
        } in &self.restored
        {
            let Some(report) = reports
                .get(stack)
                .filter(|report| report.revision.is_some())
            else {
                continue;
            };
            if let Err(error) = screen.follow(stack, report, Goal::Working, Some(&interrupt)) {
                restored.failures.push(unfinished(error));
                continue;
            }
            if held_back().all(|held| held.stack != *stack) {
                restored.stacks.push(stack.clone());
            }
            let stopped = services.iter().filter(|spec| spec.is_stopped());
            restored
                .stopped
                .extend(stopped.map(|spec| spec.name.clone()));
        }
        for spec in self
            .specs()
            .filter(|spec| stack_of(&spec.labels).is_empty())
        {
            if held_back().any(|held| held.service == spec.name) {
                continue;
            }
            match self.wait_for_service(spec) {
                Ok(()) => restored.services.push(spec.name.clone()),
                Err(error) => restored.failures.push(unfinished(error)),
            }
        }
        Ok(restored)
    }

    fn wait_for_service(&self, spec: &ServiceSpec) -> CliResult {
        let name = &spec.name;
        let wanted = if spec.mode.replicated.is_some() {
            spec.mode.replicas()
        } else {
            u64::from(spec.mode.is_global() && !spec.mode.is_job())
        };
        let mut filters = Filters::of("service", name);
        filters.add("desired-state", TaskState::Running.as_str());
        notices::progress(format!("Waiting for service {name}"));
        let started = Wait::every(TASK_INTERVAL)
            .timeout(TASK_TIMEOUT)
            .until(|_| {
                let tasks = self.client.tasks(&filters)?;
                let running = tasks
                    .iter()
                    .filter(|task| task.status.state == TaskState::Running);
                Ok((running.count() as u64 >= wanted).then_some(()))
            })?;
        started.or_fail(|| format!("service {name} does not run: see `skep service ps {name}`"))
    }

    /// Returns the services that belong to no stack, with the IDs that their files have in this swarm.
    fn with_file_ids(&self, application: &Application) -> CliResult<Vec<ServiceSpec>> {
        let mut specs = application.services.clone();
        for spec in &mut specs {
            let container = &mut spec.task_template.container_spec;
            for secret in &mut container.secrets {
                secret.secret_id =
                    id_of(self.client, FileKind::Secret, &secret.secret_name)?.unwrap_or_default();
            }
            for config in &mut container.configs {
                config.config_id =
                    id_of(self.client, FileKind::Config, &config.config_name)?.unwrap_or_default();
            }
        }
        Ok(specs)
    }
}

fn unfinished(Exit { message, .. }: Exit) -> String {
    format!("the data is restored, but not all services are: {message}")
}

/// Returns true if the leader has judged the request. Any other failure says nothing about the data.
pub(super) fn is_refusal(error: &RequestError) -> bool {
    matches!(error.status, Some(400..500))
}

/// Returns the value of `X-Registry-Auth` for a service that has credentials.
fn login_header(application: &Application, service: &str) -> Option<String> {
    let login: Login = serde_json::from_slice(application.logins.get(service)?).ok()?;
    Some(login.to_header())
}
