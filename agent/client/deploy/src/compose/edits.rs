//! Brings the edits of mounted files, secrets and configs to the containers that `start` and `restart` start.
//!
//! Invariants: nothing else of a service changes, whatever its Compose file says by now. A container
//! that keeps an older copy is named.

use super::Compose;
use super::container::service_key;
use super::copies::{Edit, copies, find_edits, overlap};
use super::deployed::DeployedProject;
use super::scope::Scope;
use crate::adoption::adopt_in_place;
use crate::project;
use skep_bundle::specs::file_body;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_model::project::MountEdit;
use skep_model::replication::ADOPT_LABEL;
use skep_model::{FileKind, ServiceSpec, is_one_off};
use skep_types::service::Service;
use skep_types::stack::Operate;
use std::collections::BTreeSet;
use std::path::Path;

/// The edits whose files the swarm has got.
#[derive(Default)]
pub(super) struct SentEdits<'a> {
    edits: Vec<Edit<'a>>,
    /// About the edits that stay behind.
    pub(super) warnings: Vec<String>,
}

impl Compose<'_> {
    /// Sends the edited files of those of the verb's `services` that it is `starting`.
    pub(super) fn send_edits<'a>(
        &self,
        scope: &Scope,
        deployed: &'a DeployedProject,
        services: &[&Service],
        starting: &[&Service],
    ) -> CliResult<SentEdits<'a>> {
        let is_adopter = |service: &&Service| service.spec.labels.contains_key(ADOPT_LABEL);
        if let Some(files) = &scope.files
            && starting.iter().any(is_adopter)
        {
            // It refuses an edit in a directory that no container mounts any more.
            adopt_in_place(self.client, &mut files.clone(), &scope.name)?;
        }
        if services.iter().all(|service| copies(service).count() == 0) {
            return Ok(SentEdits::default());
        }
        let all = deployed.services_where(|service| !is_one_off(&service.spec.labels));
        let (edits, packed) = find_edits(scope, &all).map_err(|error| {
            format!(
                "failed to read the mounted files, so no service was changed: {}\n\
                 With -p {}, the command reads no files.",
                error.message, scope.name
            )
        })?;
        let (edits, left): (Vec<_>, Vec<_>) = edits
            .into_iter()
            .partition(|edit| starting.contains(&edit.service) && fits_its_mount(edit));
        let images: Vec<&String> = edits.iter().flat_map(|edit| &edit.image).collect();
        if !images.is_empty() && !self.is_dry_run {
            project::load_files(self.client, &scope.name, packed, &images).map_err(|error| {
                format!(
                    "failed to send the edited files, so no service was changed: {}",
                    error.message
                )
            })?;
        }
        let warnings = left
            .iter()
            .filter_map(|edit| describe_left(edit, services, &edits));
        Ok(SentEdits {
            warnings: warnings.collect(),
            edits,
        })
    }
}

impl SentEdits<'_> {
    /// Adds the edits to a request, with the present secrets and configs of the `starting` services.
    /// Compose mounts those files, so its containers get an edit when they start.
    pub(super) fn add_to(
        &self,
        request: &mut Operate,
        scope: &Scope,
        starting: &[&Service],
    ) -> CliResult {
        let edits = self.edits.iter().map(|edit| MountEdit {
            service: edit.service.spec.name.clone(),
            target: edit.mount.target.clone(),
            image: edit.image.clone(),
        });
        request.order.edits = edits.collect();
        let mounted: BTreeSet<(FileKind, &str)> = starting
            .iter()
            .flat_map(|service| service.spec.task_template.container_spec.files())
            .map(|file| (file.kind, file.name))
            .collect();
        let Some(files) = scope.files.as_ref().filter(|_| !mounted.is_empty()) else {
            return Ok(());
        };
        let specs = files.loaded.specs(&scope.name);
        for mut file in specs.map_err(|problem| problem.to_string())?.files {
            // Reading a pipe could wait for ever.
            let is_file = file
                .path
                .as_ref()
                .is_some_and(|path| Path::new(path).is_file());
            if is_file && mounted.contains(&(file.kind, file.spec.name.as_str())) {
                file.spec.data = skep_project::read_content(&file)?;
                match file.kind {
                    FileKind::Secret => request.secrets.push(file_body(&file)),
                    FileKind::Config => request.configs.push(file_body(&file)),
                }
            }
        }
        Ok(())
    }

    fn concern(&self, service: &Service) -> bool {
        self.edits.iter().any(|edit| edit.service.id == service.id)
    }

    fn apply(&self, spec: &mut ServiceSpec) {
        let own = self.edits.iter();
        for edit in own.filter(|edit| edit.service.spec.name == spec.name) {
            let mounts = spec.task_template.container_spec.mounts.iter_mut();
            for mount in mounts.filter(|mount| mount.target == edit.mount.target) {
                mount.set_project_image(edit.image.as_deref());
            }
        }
    }

    /// Reports the edits that were not applied. `started` is the result of the wait for the services.
    pub(super) fn confirm(
        &self,
        compose: &Compose<'_>,
        project: &str,
        started: CliResult,
    ) -> CliResult {
        for warning in &self.warnings {
            notices::warn(warning);
        }
        started?;
        if self.edits.is_empty() || compose.is_dry_run {
            return Ok(());
        }
        let now = DeployedProject::read(compose.client, project)?;
        let mut failures = Vec::new();
        for service in now.services_where(|service| self.concern(service)) {
            let name = &service.spec.name;
            let mut edited = service.spec.clone();
            self.apply(&mut edited);
            if edited != service.spec {
                failures.push(format!(
                    "service {name} has returned to its earlier files: see \"skep compose logs\""
                ));
            }
        }
        Exit::from_failures(failures)
    }
}

/// A mount that has its files in an image would need a volume once they are gone, and so a deploy.
fn fits_its_mount(edit: &Edit<'_>) -> bool {
    edit.image.is_some() || !edit.deployed.is_immutable
}

/// Returns the warning for an edit that is not sent, if it matters to the verb's `services`.
fn describe_left(edit: &Edit<'_>, services: &[&Service], sent: &[Edit<'_>]) -> Option<String> {
    let key = service_key(&edit.service.spec);
    let path = edit.deployed.path;
    let shares_volume = |other: &Edit<'_>| {
        other.mount.source == edit.mount.source && overlap(other.deployed.path, path)
    };
    let has_files_in_volume = edit.deployed.image.is_some() && !edit.deployed.is_immutable;
    if has_files_in_volume && sent.iter().any(shares_volume) {
        return Some(format!(
            "service {key} shares ./{path}, and undoes your changes there if it starts by \
             itself: \"skep compose restart {key}\" prevents that"
        ));
    }
    let verb = if fits_its_mount(edit) {
        "restart"
    } else {
        "up -d"
    };
    services.contains(&edit.service).then(|| {
        format!(
            "service {key} keeps the deployed copy of ./{path}, which lacks your changes: \
             \"skep compose {verb} {key}\" sends them"
        )
    })
}
