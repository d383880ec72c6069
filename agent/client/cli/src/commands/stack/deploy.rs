//! `stack deploy`: creates or updates the objects that the stack files describe.
//!
//! Invariants: the leader takes the whole stack or nothing of it. Deploying the same stack again
//! changes nothing.

use super::content::{file_body, read_content};
use super::ignored::warn_ignored;
use super::name::{check_name, stack_path, stack_query};
use super::project::{FILE_FLAGS, PROJECT_FLAGS, Project};
use super::{check, project_files, rollout, stepwise};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::percent_encode;
use crate::commands::image;
use crate::commands::service::{self, Interrupt, target};
use crate::output::exit::{self, CliResult, Exit};
use skep_control::compose::{IMAGE_LABEL, Specs};
use skep_control::model::stack::{DeployOptions, ServicePhase, StackReport};
use skep_control::model::{FileKind, ServiceSpec, is_prefetched};
use skep_types::network::Network;
use skep_types::service::Service;
use skep_types::stack::{DEPLOY_BYTES_MAX, Deploy, SealedSecrets};
use std::collections::BTreeSet;

/// Room in a deploy's request for each service's digest and platforms, in bytes.
const PIN_BYTES: usize = 1 << 10;

pub(super) const COMMAND: Command = Command::new(
    &["stack deploy", "stack up"],
    "[OPTIONS] [STACK]",
    "Deploy a new stack or update an existing stack",
    Arity::AtMost(1),
    &[
        FILE_FLAGS,
        PROJECT_FLAGS,
        "\
d detach bool Do not wait for the services to converge (the default)
. project-files bool Send the files that services mount from the project (default: with --compose, unless the node sees them)
. prune bool Remove services that are no longer in the stack files
q quiet bool Suppress progress output
. resolve-image string When to resolve image digests: always, changed or never (default always)
. rollback-on-failure bool Have the leader roll the whole stack back if a service fails
. with-registry-auth bool Send registry credentials to the nodes",
    ],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    inv.operands.iter().try_for_each(|name| check_name(name))?;
    let resolve = flags.get("resolve-image").unwrap_or("always");
    if !["always", "changed", "never"].contains(&resolve) {
        return Err(Exit::failure(format!(
            "Invalid option {resolve} for flag --resolve-image"
        )));
    }
    let mut project = Project::from_flags(inv, true)?;
    let stack = &project.name.clone().ok_or_else(|| Exit::failure("the stack has no name: give one as the argument, or use --compose for the project's name"))?;
    warn_ignored(&project.loaded);
    let images = project_files::prepare_deploy(inv, &mut project, stack)?;
    let mut loaded = project.loaded;
    for image in loaded.stack.name_built_images(stack) {
        check_built_image(inv, stack, &image)?;
    }
    let specs = loaded.specs(stack);
    let mut specs = specs.map_err(|problem| Exit::failure(problem.to_string()))?;
    for file in &mut specs.files {
        file.spec.data = read_content(file)?;
        file.path = None;
    }
    let mut options = DeployOptions::default();
    options.prune = flags.bool("prune");
    options.rollback_on_failure = flags.bool("rollback-on-failure");
    options.rotate = loaded.stack.is_compose();
    options.source = "stack deploy".to_owned();
    let interrupt = Interrupt::install(!waits(inv))?;
    let mut deployment = Deployment::new(inv, stack, specs, None, options)?;
    if let Some(images) = images.filter(|it| !it.names().is_empty()) {
        deployment.dry_run()?;
        project_files::upload(inv, images)?;
    }
    for name in deployment.run(resolve, &interrupt)? {
        service::wait(inv, &name, flags.bool("quiet"), &interrupt)?;
    }
    Ok(())
}

fn check_built_image(inv: &Invocation, stack: &str, image: &str) -> CliResult {
    let find = |kind: &str| {
        inv.client
            .get_text(&format!("/{kind}/{}:latest/json", percent_encode(image)))
    };
    match find("images") {
        Err(error) if error.is_not_found() => find("distribution").map(drop).map_err(|_| {
            Exit::failure(format!(
                "no node has the image {image}, and skep does not build: run \"docker compose -p {stack} build\" \
                 and \"docker save -o {image}.tar {image}\" with Docker, and then \"skep load -i {image}.tar\""
            ))
        }),
        // Any other error recurs in the deploy.
        _ => Ok(()),
    }
}

/// A deploy waits only with an explicit `--detach=false`, as with Docker's client.
pub(crate) fn waits(inv: &Invocation) -> bool {
    !inv.flags.bool_or("detach", true)
}

/// A stack on its way to the daemon.
pub(crate) struct Deployment<'a> {
    inv: &'a Invocation,
    stack: &'a str,
    /// Its secrets and configs have their content.
    specs: Specs,
    sealed_secrets: Option<SealedSecrets>,
    options: DeployOptions,
    /// The leader takes it in one request.
    is_atomic: bool,
}

impl<'a> Deployment<'a> {
    /// Finds out how the daemon can take the stack. Changes nothing.
    pub(crate) fn new(
        inv: &'a Invocation,
        stack: &'a str,
        mut specs: Specs,
        sealed_secrets: Option<SealedSecrets>,
        options: DeployOptions,
    ) -> CliResult<Self> {
        check::escape_templates(&mut specs);
        check::warn_of_resource_labels(&specs);
        let is_atomic = match inv.client.get_text(&stack_path(stack, "")) {
            Ok(_) => true,
            // A proxy in front of Docker forbids the routes that it does not know.
            Err(error) if matches!(error.status, Some(403 | 404)) => false,
            Err(error) => return Err(error.into()),
        };
        check_external_networks(inv, &specs)?;
        let mut mounts = specs
            .services
            .iter()
            .flat_map(|it| &it.task_template.container_spec.mounts);
        if is_atomic {
            project_files::check_data_stays(inv, stack, &specs.services)?;
        } else if mounts.any(|it| it.project().is_some()) {
            return Err(Exit::failure(
                "the project's files need access to the swarm, and skep 0.3.0 or later on its nodes: \
                 upgrade them, or copy the files there and use --project-files=false",
            ));
        }
        let mut this = Self {
            inv,
            stack,
            specs,
            sealed_secrets,
            options,
            is_atomic,
        };
        let bytes = serde_json::to_vec(&this.body()?)
            .map_err(|e| e.to_string())?
            .len();
        if is_atomic && bytes + PIN_BYTES * this.specs.services.len() > DEPLOY_BYTES_MAX {
            let problem = format!(
                "with its secrets and configs, stack {stack} exceeds the {DEPLOY_BYTES_MAX} bytes of one request"
            );
            if this.options.rollback_on_failure || this.sealed_secrets.is_some() {
                return Err(format!("{problem}: keep large files in an image").into());
            }
            exit::warn(&format!(
                "WARNING: {problem}: it is deployed in steps, without a revision"
            ));
            this.is_atomic = false;
        }
        if !this.is_atomic {
            if this.options.rollback_on_failure {
                return Err(Exit::failure(
                    "--rollback-on-failure needs access to the swarm, and skep 0.3.0 or later on \
                     this node and the leader: upgrade them, or deploy with --rollback-on-failure=false",
                ));
            }
            stepwise::validate(inv, &this.specs)?;
        }
        Ok(this)
    }

    /// Asks the leader whether it would take the stack, before images are moved for it.
    pub(crate) fn dry_run(&self) -> CliResult {
        match self.is_atomic {
            true => self.submit(true).map(drop),
            false => Ok(()),
        }
    }

    /// Deploys the stack and, if the flags say so, waits for the leader's verdict. Returns the
    /// services that the caller must still wait for.
    pub(crate) fn run(&mut self, resolve: &str, interrupt: &Interrupt) -> CliResult<Vec<String>> {
        self.pin_images(resolve)?;
        let inv = self.inv;
        let services = &self.specs.services;
        let prefetched = distinct_images(services.iter().filter(|it| is_prefetched(&it.labels)));
        if !prefetched.is_empty() {
            self.dry_run()?;
        }
        for spec in prefetched {
            image::prefetch_for(inv, spec)?;
        }
        let mut report = StackReport::default();
        match self.is_atomic {
            true => report = self.submit(false)?,
            false => stepwise::deploy(inv, self.stack, &self.specs, self.options.prune)?,
        }
        rollout::print_report(&report)?;
        match report.revision {
            _ if !waits(inv) => Ok(Vec::new()),
            Some(revision) => self.wait(revision, interrupt),
            None => Ok(services.iter().map(|it| it.name.clone()).collect()),
        }
    }

    fn wait(&self, revision: u64, interrupt: &Interrupt) -> CliResult<Vec<String>> {
        let mut unfinished = Vec::new();
        let Some(stack) = rollout::wait(self.inv, self.stack, revision, interrupt)? else {
            return Ok(unfinished);
        };
        // The verdict covers only the services that the revision changed.
        let names = self.specs.services.iter().map(|it| &it.name);
        for (name, progress) in names.filter_map(|it| stack.services.get_key_value(it)) {
            match progress.phase {
                ServicePhase::Converged if self.inv.flags.bool("quiet") => {}
                ServicePhase::Converged => exit::print_line(&format!("Service {name} converged"))?,
                ServicePhase::Working | ServicePhase::Verifying | ServicePhase::Starting => {
                    unfinished.push(name.clone());
                }
                _ => {
                    return Err(Exit::failure(format!(
                        "revision {revision} is deployed, but service {name} does not work: {}",
                        progress.reason
                    )));
                }
            }
        }
        Ok(unfinished)
    }

    fn pin_images(&mut self, resolve: &str) -> CliResult {
        let inv = self.inv;
        let existing: Vec<Service> = match resolve {
            "always" => Vec::new(),
            _ => inv
                .client
                .get_as(&stack_query(self.stack).append_to("/services"))?,
        };
        for spec in &mut self.specs.services {
            let image = &mut spec.task_template.container_spec.image;
            let mut existing = existing.iter().map(|it| &it.spec);
            let same = existing
                .find(|it| it.name == spec.name && it.labels.get(IMAGE_LABEL) == Some(image));
            if let Some(ServiceSpec {
                task_template: task,
                ..
            }) = same
            {
                image.clone_from(&task.container_spec.image);
                // The platforms were resolved together with the digest.
                let platforms = task.placement.iter().flat_map(|it| it.platforms.clone());
                spec.task_template
                    .placement
                    .get_or_insert_default()
                    .platforms = platforms.collect();
            }
            let resolves = resolve != "never" && same.is_none();
            let auth = target::registry_auth(inv, spec)?;
            if let Some(warning) = service::pin_image(inv, spec, resolves, auth.as_deref()) {
                exit::warn(&warning);
            }
        }
        Ok(())
    }

    fn body(&self) -> CliResult<Deploy> {
        let files = |kind| self.specs.files.iter().filter(move |it| it.kind == kind);
        let mut body = Deploy {
            networks: self.specs.networks.clone(),
            secrets: files(FileKind::Secret).map(file_body).collect(),
            configs: files(FileKind::Config).map(file_body).collect(),
            sealed_secrets: self.sealed_secrets.clone(),
            services: self.specs.services.clone(),
            options: self.options.clone(),
            ..Deploy::default()
        };
        for spec in &body.services {
            let auth = target::registry_auth(self.inv, spec)?;
            body.registry_auth
                .extend(auth.map(|it| (spec.name.clone(), it)));
        }
        Ok(body)
    }

    fn submit(&self, is_dry_run: bool) -> CliResult<StackReport> {
        let mut body = self.body()?;
        let stack = self.stack;
        body.options.dry_run = is_dry_run;
        let report = self
            .inv
            .client
            .post_as(&stack_path(stack, "/deploy"), &body);
        report.map_err(|error| match error.status {
            Some(400) => format!(
                "stack {stack} is refused, and nothing was changed: {}",
                error.message
            )
            .into(),
            _ => format!("failed to deploy stack {stack}: {error}").into(),
        })
    }
}

/// Keeps one service for each distinct combination of image and constraints.
fn distinct_images<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> Vec<&'a ServiceSpec> {
    let mut seen = BTreeSet::new();
    specs
        .filter(|&spec| seen.insert(image::image_and_constraints(spec)))
        .collect()
}

fn check_external_networks(inv: &Invocation, specs: &Specs) -> CliResult {
    for name in &specs.external_networks {
        if ["host", "bridge", "none", "default"].contains(&name.as_str()) {
            continue;
        }
        let found = inv
            .client
            .get_as::<Network>(&format!("/networks/{}", percent_encode(name)));
        let create = format!("\"skep network create -d overlay --attachable {name}\"");
        match found {
            Ok(Network { scope, .. }) if scope != "swarm" => {
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but it is not in the right scope: {scope:?} instead of \"swarm\": remove it, and run {create}"
                )));
            }
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped network before the stack is deployed: run {create}"
                )));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_image_is_prefetched_once_per_set_of_constraints() {
        let service = |name: &str, image: &str, constraints: &[&str]| {
            skep_types::decode::<ServiceSpec>(json!({
                "Name": name,
                "TaskTemplate": {
                    "ContainerSpec": {"Image": image},
                    "Placement": {"Constraints": constraints},
                },
            }))
            .unwrap()
        };
        let worker = "node.role==worker";
        let ssd = "node.labels.disk==ssd";
        let all = [
            service("web", "app:1", &[]),
            service("queue", "app:1", &[]),
            service("db", "db:1", &[]),
            service("near", "app:1", &[worker, ssd]),
            service("far", "app:1", &[ssd, worker]),
            service("any", "app:1", &[worker]),
        ];
        let names = distinct_images(all.iter()).into_iter();
        let names: Vec<&str> = names.map(|service| service.name.as_str()).collect();
        assert_eq!(names, ["web", "db", "near", "any"]);
    }
}
