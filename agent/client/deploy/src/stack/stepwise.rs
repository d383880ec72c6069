//! Deploys a stack one object at a time, as Docker's client does, where the daemon cannot take it
//! whole.
//!
//! Invariant: all that the client can check is checked before the first change.

use super::Options;
use crate::swarm::is_docker;
use skep_bundle::specs::file_body;
use skep_client::Client;
use skep_client::filters::Filters;
use skep_client::routes::services::UpdateServiceOptions;
use skep_compose::{NewFile, Specs};
use skep_console::exit::{self, CliResult, Exit};
use skep_model::{FileKind, NetworkSpec, ServiceSpec};
use skep_project::check;
use skep_types::service::Service;
use std::collections::BTreeMap;

pub(super) fn validate(client: &Client, specs: &Specs) -> CliResult {
    if let Err(problem) = check::validate(specs) {
        // Docker takes some specs that skep does not.
        if !is_docker(client)? {
            return Err(problem.into());
        }
        exit::warn(&format!("WARNING: {problem}"));
    }
    let own = specs
        .files
        .iter()
        .map(|file| (file.kind, file.spec.name.clone()));
    let mut ids: FileIds = own.map(|key| (key, String::new())).collect();
    let mut services = specs.services.iter();
    services.try_for_each(|spec| resolve_file_ids(client, spec, &mut ids))
}

pub(super) fn deploy(client: &Client, stack: &str, specs: &Specs, options: Options) -> CliResult {
    let existing = client.services(&Filters::of_stack(stack))?;
    for file in &specs.files {
        upsert_file(client, file)?;
    }
    create_networks(client, stack, specs)?;
    if options.prunes {
        prune(client, &existing, specs)?;
    }
    let mut ids = FileIds::new();
    for spec in &specs.services {
        resolve_file_ids(client, spec, &mut ids)?;
        let existing = existing
            .iter()
            .find(|service| service.spec.name == spec.name);
        deploy_service(
            client,
            &completed(spec.clone(), existing, &ids),
            existing,
            options,
        )?;
    }
    Ok(())
}

fn prune(client: &Client, existing: &[Service], specs: &Specs) -> CliResult {
    for service in existing {
        let name = &service.spec.name;
        if !specs.services.iter().any(|spec| spec.name == *name) {
            exit::print_line(&format!("Removing service {name}"))?;
            client.remove_service(&service.id)?;
        }
    }
    Ok(())
}

fn create_networks(client: &Client, stack: &str, specs: &Specs) -> CliResult {
    let existing = client.networks(&Filters::of_stack(stack))?;
    for spec in &specs.networks {
        if existing.iter().any(|network| network.name == spec.name) {
            continue;
        }
        exit::print_line(&format!("Creating network {}", spec.name))?;
        let body = NetworkSpec {
            scope: "swarm".to_owned(),
            ..spec.clone()
        };
        client
            .create_network(&body)
            .map_err(|error| api_failure("create network", &spec.name, &error))?;
    }
    Ok(())
}

/// Creates a secret or config, or updates an existing one's labels.
fn upsert_file(client: &Client, file: &NewFile) -> CliResult {
    let noun = file.kind.noun();
    let name = &file.spec.name;
    let body = file_body(file);
    match client.inspect_file(file.kind, name) {
        Ok(existing) => {
            client
                .update_file(file.kind, &existing, &body)
                .map_err(|error| api_failure(&format!("update {noun}"), name, &error))?;
        }
        Err(error) if error.is_not_found() => {
            exit::print_line(&format!("Creating {noun} {name}"))?;
            client
                .create_file(file.kind, &body)
                .map_err(|error| api_failure(&format!("create {noun}"), name, &error))?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// IDs of the referenced secrets and configs, by kind and name.
type FileIds = BTreeMap<(FileKind, String), String>;

fn resolve_file_ids(client: &Client, spec: &ServiceSpec, ids: &mut FileIds) -> CliResult {
    for file in spec.task_template.container_spec.files() {
        let noun = file.kind.noun();
        let key = (file.kind, file.name.to_owned());
        if ids.contains_key(&key) {
            continue;
        }
        let found = client.files(file.kind, &Filters::of("name", file.name))?;
        let Some(found) = found.into_iter().find(|item| item.spec.name == file.name) else {
            return Err(Exit::failure(format!("{noun} not found: {}", file.name)));
        };
        ids.insert(key, found.id);
    }
    Ok(())
}

/// Fills in what a spec needs from the daemon.
fn completed(mut spec: ServiceSpec, existing: Option<&Service>, ids: &FileIds) -> ServiceSpec {
    let container = &mut spec.task_template.container_spec;
    let id = |kind, name: &str| ids.get(&(kind, name.to_owned())).cloned();
    for secret in &mut container.secrets {
        secret.secret_id = id(FileKind::Secret, &secret.secret_name).unwrap_or_default();
    }
    for config in &mut container.configs {
        config.config_id = id(FileKind::Config, &config.config_name).unwrap_or_default();
    }
    let privileges = container.privileges.as_mut();
    if let Some(credential_spec) = privileges.and_then(|item| item.credential_spec.as_mut()) {
        credential_spec.config = id(FileKind::Config, &credential_spec.config).unwrap_or_default();
    }
    if let Some(existing) = existing {
        // Keep the `ForceUpdate` counter, so an earlier `--force` does not cause another rollout.
        spec.task_template.force_update = existing.spec.task_template.force_update;
    }
    spec
}

/// Creates or updates a service.
fn deploy_service(
    client: &Client,
    spec: &ServiceSpec,
    existing: Option<&Service>,
    options: Options,
) -> CliResult {
    let name = &spec.name;
    let auth = options.registry_auth(spec)?;
    let auth = auth.as_deref();
    let warnings = match existing {
        None => {
            exit::print_line(&format!("Creating service {name}"))?;
            let response = client
                .create_service(spec, auth)
                .map_err(|error| api_failure("create service", name, &error))?;
            response.warnings
        }
        Some(existing) => {
            let id = &existing.id;
            exit::print_line(&format!("Updating service {name} (id: {id})"))?;
            let update = UpdateServiceOptions {
                registry_auth: auth,
                ..UpdateServiceOptions::default()
            };
            let response = client
                .update_service(existing, spec, update)
                .map_err(|error| api_failure("update service", name, &error))?;
            response.warnings.unwrap_or_default()
        }
    };
    for warning in warnings {
        exit::warn(&warning);
    }
    Ok(())
}

fn api_failure(action: &str, name: &str, error: &skep_client::RequestError) -> Exit {
    Exit::failure(format!("failed to {action} {name}: {error}"))
}
