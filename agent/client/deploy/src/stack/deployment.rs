//! Submits a stack's specs to the daemon: in one request where the leader can take that.
//!
//! Invariants: the leader takes the whole stack or nothing of it. Deploying the same stack again
//! changes nothing.

use super::{Options, ResolveImage, stepwise};
use crate::look::if_supported;
use crate::rollout::{Accepted, Screen};
use crate::service::WaitOptions;
use skep_bundle::{pin, specs};
use skep_client::Client;
use skep_client::filters::Filters;
use skep_compose::{IMAGE_LABEL, Specs, VariableUses};
use skep_console::exit::{self, CliResult, Exit};
use skep_console::progress;
use skep_model::stack::{DeployOptions, StackReport};
use skep_project::check;
use skep_types::service::Service;
use skep_types::stack::{Deploy, SealedSecrets};

/// What a stack is to become.
pub(crate) struct Definition {
    pub(crate) stack: String,
    /// Its secrets and configs have their content.
    pub(crate) specs: Specs,
    pub(crate) sealed_secrets: Option<SealedSecrets>,
    /// The leader replaces a secret or config whose content has changed.
    pub(crate) rotates_files: bool,
    /// What the stack's history shows as the revision's source.
    pub(crate) source: String,
    pub(crate) variables: VariableUses,
}

/// A stack on its way to the daemon.
pub(crate) struct Deployment<'a> {
    client: &'a Client,
    definition: Definition,
    options: Options,
    /// The leader takes it in one request.
    is_atomic: bool,
}

impl<'a> Deployment<'a> {
    /// Finds out how the daemon can take the stack. Changes nothing.
    pub(crate) fn new(
        client: &'a Client,
        mut definition: Definition,
        options: Options,
    ) -> CliResult<Self> {
        check::prepare(&mut definition.specs);
        let Definition { stack, specs, .. } = &definition;
        let is_atomic = if_supported(client.inspect_stack(stack))?.is_some();
        check_external_networks(client, specs)?;
        let containers = specs
            .services
            .iter()
            .map(|spec| &spec.task_template.container_spec);
        let mut mounts = containers.flat_map(|container| &container.mounts);
        if !is_atomic && mounts.any(|mount| mount.project().is_some()) {
            return Err(Exit::failure(
                "the project's files need a skep node with access to the swarm: use a manager, \
                 or copy the files there and use --project-files=false",
            ));
        }
        let mut this = Self {
            client,
            definition,
            options,
            is_atomic,
        };
        if is_atomic && let Err(problem) = specs::check_size(&this.definition.stack, &this.body()?)
        {
            if options.rolls_back_on_failure || this.definition.sealed_secrets.is_some() {
                return Err(format!("{problem}: keep large files in an image").into());
            }
            exit::warn(&format!(
                "WARNING: {problem}: it is deployed in steps, without a revision"
            ));
            this.is_atomic = false;
        }
        if !this.is_atomic {
            if options.rolls_back_on_failure {
                return Err(Exit::failure(
                    "--rollback-on-failure needs a skep node with access to the swarm: use a manager, \
                     or deploy with --rollback-on-failure=false",
                ));
            }
            stepwise::validate(client, &this.definition.specs)?;
        }
        Ok(this)
    }

    /// Asks the leader whether it would take the stack, before images are moved for it.
    pub(crate) fn dry_run(&self) -> CliResult {
        if self.is_atomic {
            self.submit(true).map(drop)
        } else {
            Ok(())
        }
    }

    /// Deploys the stack and, with `wait`, follows its revision to the leader's verdict. If it has no
    /// revision, the caller must wait for each service.
    pub(crate) fn run(mut self, wait: Option<&WaitOptions<'_>>) -> CliResult<Accepted> {
        self.pin_images()?;
        let client = self.client;
        let services = &self.definition.specs.services;
        let prefetched = specs::prefetches(services);
        if !prefetched.is_empty() {
            self.dry_run()?;
        }
        for wanted in prefetched {
            progress::show_on_stderr(client.prefetch_image(&wanted)?, self.options.is_quiet)?;
        }
        let mut report = StackReport::default();
        if self.is_atomic {
            report = self.submit(false)?;
        } else {
            stepwise::deploy(
                client,
                &self.definition.stack,
                &self.definition.specs,
                self.options,
            )?;
        }
        let mut screen = Screen::new(client, self.options.is_quiet);
        screen.show_report(&report)?;
        let names: Vec<_> = services.iter().map(|spec| spec.name.clone()).collect();
        if let Some(wait) = wait
            && let Some(revision) = report.revision
        {
            screen.follow(
                &self.definition.stack,
                revision,
                names.clone(),
                wait.interrupt,
            )?;
        }
        Ok(Accepted {
            stack: self.definition.stack,
            services: names,
            revision: report.revision,
            changes: report.changes,
        })
    }

    fn pin_images(&mut self) -> CliResult {
        let resolve = self.options.resolve_image;
        let client = self.client;
        let existing: Vec<Service> = match resolve {
            ResolveImage::Always | ResolveImage::Required => Vec::new(),
            _ => client.services(&Filters::of_stack(&self.definition.stack))?,
        };
        for spec in &mut self.definition.specs.services {
            let image = &spec.task_template.container_spec.image;
            let mut existing = existing.iter().map(|service| &service.spec);
            let same = existing
                .find(|old| old.name == spec.name && old.labels.get(IMAGE_LABEL) == Some(image));
            if let Some(deployed) = same {
                pin::as_deployed(spec, deployed);
            }
            let resolves = resolve != ResolveImage::Never && same.is_none();
            let auth = self.options.registry_auth(spec)?;
            let warning = if resolve == ResolveImage::Required {
                client.resolve_image(spec, auth.as_deref())?
            } else {
                client.pin_image(spec, resolves, auth.as_deref())?
            };
            if let Some(warning) = warning {
                exit::warn(&warning);
            }
        }
        Ok(())
    }

    fn body(&self) -> CliResult<Deploy> {
        let mut options = DeployOptions::default();
        options.prune = self.options.prunes;
        options.rollback_on_failure = self.options.rolls_back_on_failure;
        options.rotate = self.definition.rotates_files;
        options.source.clone_from(&self.definition.source);
        options.variables = self.definition.variables.iter().cloned().collect();
        let mut body = Deploy {
            sealed_secrets: self.definition.sealed_secrets.clone(),
            options,
            ..specs::request(&self.definition.specs)
        };
        for spec in &body.services {
            let auth = self.options.registry_auth(spec)?;
            body.registry_auth
                .extend(auth.map(|auth| (spec.name.clone(), auth)));
        }
        Ok(body)
    }

    fn submit(&self, is_dry_run: bool) -> CliResult<StackReport> {
        let mut body = self.body()?;
        let stack = &self.definition.stack;
        body.options.dry_run = is_dry_run;
        let report = self.client.deploy_stack(stack, &body);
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

fn check_external_networks(client: &Client, specs: &Specs) -> CliResult {
    for name in specs::external_networks(specs) {
        let scope = match client.inspect_network(name) {
            Ok(network) => Some(network.scope),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(error.into()),
        };
        specs::check_external_network(name, scope.as_deref())?;
    }
    Ok(())
}
