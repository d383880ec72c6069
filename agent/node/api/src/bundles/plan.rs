//! Turns a bundle's documents into the request that deploys its stack.
//!
//! Invariant: the node applies each secret in the bundle, or reports a warning or an error.

use super::{Deploy, failure, refusal};
use crate::http::internal::decode;
use crate::http::query::percent_encode;
use crate::images::with_store;
use skep_backend::Backend;
use skep_base::error::Kind;
use skep_base::threads::unblock;
use skep_bundle::passphrase::{self, Secrets};
use skep_bundle::stack_file::{BundledSecret, StackFile, recorded_uses};
use skep_bundle::{pin, specs};
use skep_compose::{BundleSettings, Specs};
use skep_images::bundle::BundleHead;
use skep_images::{Digest, Reference};
use skep_model::stack::ORDER_SOURCE;
use skep_model::stack::{DeployOptions, ReleaseNumber, StackReport};
use skep_model::{STACK_LABEL, WORKER_ACCESS_REMEDY};
use skep_types::bundle::{BundleOrigin, Cause, DeployEvent, DeployRequest, Failure};
use skep_types::image::ProgressMessage;
use skep_types::service::Service;
use skep_types::stack::{self, CHECK_SECRETS_PATH, SealedSecrets};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(super) fn stack_path(stack: &str, rest: &str) -> String {
    format!("/skep/v1/stacks/{}{rest}", percent_encode(stack))
}

pub(super) struct Plan<'a, B> {
    deploy: &'a Deploy<B>,
    stack: String,
    request: stack::Deploy,
    /// The images that the client wants from the swarm, by their names in the stack.
    pins: BTreeMap<String, Digest>,
    /// The services that have no image yet, or one that is not loaded yet.
    unresolved: BTreeSet<String>,
}

impl<'a, B: Backend> Plan<'a, B> {
    pub(super) async fn new(
        deploy: &'a Deploy<B>,
        head: &BundleHead,
        request: &DeployRequest,
        is_signed: bool,
    ) -> Result<Self, Failure> {
        let text = head.stack().map_err(failure)?.to_vec();
        // The owner's computer has compared a site's order with what the site had.
        let uses = recorded_uses(&text).filter(|_| request.origin != BundleOrigin::Order);
        let asked = request.clone();
        let read = unblock(move || {
            let file = match &asked.values {
                Some(values) => StackFile::for_site(&text, values)?,
                None => StackFile::parse(&text)?,
            };
            let stack = file.name(Path::new(&asked.file_name), asked.stack.as_ref())?;
            let mut specs = file.specs(&stack)?;
            let secrets = file.take_secrets(&mut specs);
            Ok::<_, String>((file.settings, stack, specs, secrets))
        });
        let (settings, stack, mut specs, secrets) = read.await.map_err(refusal)?;
        let mut plan = Self {
            deploy,
            stack,
            request: stack::Deploy::default(),
            pins: BTreeMap::new(),
            unresolved: BTreeSet::new(),
        };
        let mut options = plan.options(&settings, request, is_signed)?;
        options.variables = uses.unwrap_or_default().iter().cloned().collect();
        options.external_volumes.clone_from(&specs.external_volumes);
        if request.stack.is_none() && settings.stack.is_none() {
            plan.warn_of_new_stack().await?;
        }
        let encrypted = head.secrets().map_err(failure)?;
        let sealed = plan
            .fill_secrets(&mut specs, secrets, encrypted, request)
            .await?;
        if let Some(project) = &request.project {
            specs::select(&mut specs, &project.services);
            plan.pins.clone_from(&project.pins);
            options.kept.clone_from(&project.kept);
            options.orphans.clone_from(&project.orphans);
            options.up.clone_from(&project.up);
            options.external_volumes = &options.external_volumes - &project.expected_volumes;
            // A bundle has no such service, unless 0.5.0 has made it, and then it keeps its policy.
            options.without_restart.clone_from(&specs.without_restart);
        }
        for warning in specs::prepare(&mut specs) {
            deploy.warn(warning).await;
        }
        plan.request = stack::Deploy {
            sealed_secrets: sealed,
            options,
            registry_auth: request
                .project
                .as_ref()
                .map(|project| project.registry_auth.clone())
                .unwrap_or_default(),
            ..specs::request(&specs)
        };
        specs::check_size(&plan.stack, &plan.request).map_err(refusal)?;
        Ok(plan)
    }

    fn options(
        &self,
        settings: &BundleSettings,
        request: &DeployRequest,
        is_signed: bool,
    ) -> Result<DeployOptions, Failure> {
        let choose = |flag: &str, asked: Option<bool>, recorded: bool| match asked {
            Some(asked) if asked != recorded && self.deploy.is_restricted => Err(refusal(format!(
                "a restricted worker deploys a bundle only as it was signed: give --{flag} to \
                 \"bundle create\", use a manager, or {WORKER_ACCESS_REMEDY}"
            ))),
            asked => Ok(asked.unwrap_or(recorded)),
        };
        let mut options = DeployOptions {
            prune: choose("prune", request.prune, settings.prune)?,
            rollback_on_failure: choose(
                "rollback-on-failure",
                request.rollback_on_failure,
                settings.rollback_on_failure,
            )?,
            ..DeployOptions::default()
        };
        // These deploys always roll back, whereas the flag asks for a rollback of the whole stack.
        options.keeps_steps = request.origin.is_project() || request.origin == BundleOrigin::Order;
        // An unattended deploy has no operator to rename an edited file.
        options.rotate = true;
        options.is_unattended = request.origin == BundleOrigin::Unattended;
        // Anyone can rename a file, but nobody can change a number that is signed.
        let named = ReleaseNumber::of_file(&request.file_name);
        options.release = if named.is_empty() || is_signed && !settings.release.is_empty() {
            settings.release.clone()
        } else {
            named
        };
        options.source = match request.origin {
            BundleOrigin::Project => "skep up".to_owned(),
            BundleOrigin::Compose => "skep compose".to_owned(),
            BundleOrigin::Order => format!("{ORDER_SOURCE}{}", request.file_name),
            _ => format!("bundle {}", request.file_name)
                .trim_end()
                .to_owned(),
        };
        Ok(options)
    }

    /// A renamed file makes a second stack.
    async fn warn_of_new_stack(&self) -> Result<(), Failure> {
        let services = self.deploy.api.get::<Vec<Service>>("/services").await;
        let services = services.map_err(failure)?;
        let labels = services.iter().map(|service| &service.spec.labels);
        let stacks = labels.filter_map(|labels| Some(labels.get(STACK_LABEL)?.as_str()));
        let stacks: BTreeSet<&str> = stacks.collect();
        if !stacks.is_empty() && !stacks.contains(self.stack.as_str()) {
            let warning = format!(
                "the file's name makes {} a new stack, beside {}: to update one of those, \
                 rename the file, or create the bundle with --stack",
                self.stack,
                Vec::from_iter(stacks).join(", ")
            );
            self.deploy.warn(warning).await;
        }
        Ok(())
    }

    /// Adds to `specs` the secrets whose content is known. Returns those for the leader to decrypt.
    async fn fill_secrets(
        &self,
        specs: &mut Specs,
        secrets: Vec<BundledSecret>,
        encrypted: Option<&[u8]>,
        request: &DeployRequest,
    ) -> Result<Option<SealedSecrets>, Failure> {
        let api = &self.deploy.api;
        let secrets = BundledSecret::fill_given(specs, secrets, &request.secrets);
        let secrets = secrets.map_err(refusal)?;
        let mut missing = BTreeSet::new();
        for secret in &secrets {
            let path = format!("/secrets/{}", percent_encode(&secret.file.spec.name));
            match api.get::<serde_json::Value>(&path).await {
                Ok(_) => {}
                Err(error) if error.kind == Kind::NotFound => {
                    missing.insert(secret.key.clone());
                }
                Err(error) => return Err(failure(error)),
            }
        }
        let mut contents = Secrets::new();
        if let Some(encrypted) = encrypted.filter(|_| !request.passphrases.is_empty()) {
            let encrypted = encrypted.to_vec();
            let forms = request.passphrases.clone();
            let decrypted = unblock(move || passphrase::decrypt_with_any(&encrypted, &forms));
            contents = decrypted.await.map_err(refusal)?;
        } else if let Some(encrypted) = encrypted {
            let sealed = BundledSecret::sealed(&secrets, encrypted);
            let needed = |problem| {
                Err(Failure::new(
                    Cause::Passphrase,
                    passphrase::ask_for(problem),
                ))
            };
            match api.post(CHECK_SECRETS_PATH, &sealed).await {
                Ok(_) => return Ok(Some(sealed)),
                Err(error) if error.kind == Kind::Invalid => {
                    return needed(passphrase::NOT_THE_FLEETS);
                }
                Err(error) if error.kind != Kind::NotFound => return Err(failure(error)),
                Err(_) if !missing.is_empty() => return needed(passphrase::NONE_GIVEN),
                Err(_) => {
                    let warning = passphrase::NOT_APPLIED.to_owned();
                    self.deploy.warn(warning).await;
                }
            }
        }
        BundledSecret::fill(specs, secrets, contents, &missing).map_err(refusal)?;
        Ok(None)
    }

    /// Ties each service to the bundle's own image, whatever its tag means by now, or to the one that
    /// the client has chosen among the swarm's. That needs no layer, so the leader's plan has it.
    pub(super) async fn pin_images(&mut self, head: &BundleHead) -> Result<(), Failure> {
        let deployed = self.deploy.api.get::<Vec<Service>>("/services").await;
        let mut deployed = deployed.map_err(failure)?;
        deployed.retain(|service| service.spec.labels.get(STACK_LABEL) == Some(&self.stack));
        for spec in &mut self.request.services {
            let chosen = self
                .pins
                .get(&spec.task_template.container_spec.image)
                .copied();
            let reference = pin::normalise_name(spec).parse::<Reference>();
            let reference = reference.map_err(failure)?.tagged();
            pin::to_digest(spec, chosen.or(head.target_of(&reference)), Vec::new());
            let image = &spec.task_template.container_spec.image;
            let known = deployed
                .iter()
                .rfind(|service| service.spec.task_template.container_spec.image == *image);
            // Without its platforms, a dry run would take an image that was pulled again for a change.
            if let Some(known) = known {
                pin::as_deployed(spec, &known.spec);
            }
            if chosen.is_none() || known.is_none() {
                self.unresolved.insert(spec.name.clone());
            }
        }
        Ok(())
    }

    /// Ties the other services to the nodes that can run their images, once those are loaded.
    pub(super) async fn find_images(&mut self, head: &BundleHead) -> Result<(), Failure> {
        let node = &self.deploy.api.node;
        for spec in &mut self.request.services {
            if !self.unresolved.contains(&spec.name) {
                continue;
            }
            let image = &spec.task_template.container_spec.image;
            let reference = image.parse::<Reference>().map_err(failure)?.tagged();
            let found = if head.target_of(&reference).is_some() {
                with_store(node, move |store| {
                    store.distribution(&reference.to_string())
                })
                .await
            } else {
                node.resolve_image(image).await
            };
            let found = found.map_err(|e| failure(e.context(format_args!("image {image}"))))?;
            pin::to_digest(spec, Some(found.descriptor.digest), found.platforms);
        }
        Ok(())
    }

    pub(super) async fn prefetch(&self) -> Result<(), Failure> {
        for prefetch in specs::prefetches(&self.request.services) {
            let image = prefetch.image;
            let constraints = prefetch.constraints.iter();
            let constraints =
                constraints.map(|rule| format!("&constraint={}", percent_encode(rule)));
            let query = format!(
                "image={}{}",
                percent_encode(image),
                constraints.collect::<String>()
            );
            let subject = image.split('@').next().unwrap_or(image).to_owned();
            let text = "sending the image to the nodes".to_owned();
            self.deploy
                .emit(DeployEvent::Status {
                    subject,
                    text,
                    is_routine: false,
                })
                .await;
            let path = format!("/skep/v1/images/prefetch?{query}");
            let lines = self.deploy.api.post(&path, &()).await.map_err(failure)?;
            for line in lines
                .split(|byte| *byte == b'\n')
                .filter(|line| !line.is_empty())
            {
                let progress: ProgressMessage = decode(&path, line).map_err(failure)?;
                if !progress.error.is_empty() {
                    return Err(refusal(progress.error));
                }
                self.deploy.emit(DeployEvent::Progress(progress)).await;
            }
        }
        Ok(())
    }

    pub(super) async fn submit(&mut self, is_dry_run: bool) -> Result<StackReport, Failure> {
        self.request.options.dry_run = is_dry_run;
        let stack = &self.stack;
        let path = stack_path(stack, "/deploy");
        match self.deploy.api.post(&path, &self.request).await {
            Ok(report) => decode(&path, &report).map_err(failure),
            Err(error) if error.kind == Kind::Invalid => Err(refusal(format!(
                "{stack} is refused, and nothing was changed: {error}"
            ))),
            Err(error) => Err(failure(
                error.context(format_args!("failed to deploy stack {stack}")),
            )),
        }
    }

    /// Returns the names of the stack and of its services.
    pub(super) fn into_names(self) -> (String, Vec<String>) {
        let services = self.request.services.into_iter();
        (self.stack, services.map(|spec| spec.name).collect())
    }
}
