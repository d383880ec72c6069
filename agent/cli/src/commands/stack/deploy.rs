//! `stack deploy`: creates or updates the objects that the stack files describe.
//!
//! Invariants: nothing is changed until every file is read and every spec is built. Deploying the
//! same stack again changes nothing.

use super::{FILE_FLAGS, load_from_flags, stack_query, warn_ignored};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::commands::image;
use crate::commands::service::{self, target};
use crate::opts::files;
use crate::output::exit::{self, CliResult, Exit};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use skep_control::compose::{IMAGE_LABEL, NewFile, Specs};
use skep_control::labels::Scope;
use skep_control::model::{FileKind, NetworkSpec, ServiceSpec, is_prefetched};
use skep_types::network::Network;
use skep_types::secret::{self, Secret};
use skep_types::service::{CreateResponse, Service};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const COMMAND: Command = Command::new(
    &["stack deploy", "stack up"],
    "[OPTIONS] STACK",
    "Deploy a new stack or update an existing stack",
    Arity::Exactly(1),
    &[
        FILE_FLAGS,
        "\
d detach bool Do not wait for the services to converge (the default)
. prune bool Remove services that are no longer in the stack files
q quiet bool Suppress progress output
. resolve-image string When to resolve image digests: always, changed or never (default always)
. with-registry-auth bool Send registry credentials to the nodes",
    ],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let stack = &inv.operands[0];
    super::check_name(stack)?;
    let resolve = flags.get("resolve-image").unwrap_or("always");
    if !["always", "changed", "never"].contains(&resolve) {
        return Err(Exit::failure(format!(
            "Invalid option {resolve} for flag --resolve-image"
        )));
    }
    let loaded = load_from_flags(inv, true)?;
    warn_ignored(&loaded);
    let specs = loaded.specs(stack);
    let specs = specs.map_err(|problem| Exit::failure(problem.to_string()))?;
    let contents: Vec<Vec<u8>> = specs
        .files
        .iter()
        .map(read_content)
        .collect::<CliResult<_>>()?;
    let contents = contents.into_iter().map(Some).collect();
    deploy_stack(inv, stack, specs, contents, resolve)
}

/// Creates or updates a stack's objects to match `specs`, according to the flags of `inv`. A secret
/// or config without content must already exist.
pub(crate) fn deploy_stack(
    inv: &Invocation,
    stack: &str,
    specs: Specs,
    contents: Vec<Option<Vec<u8>>>,
    resolve: &str,
) -> CliResult {
    let flags = &inv.flags;
    // Wait only with an explicit `--detach=false`, as Docker's client does.
    let waits = flags.changed("detach") && !flags.bool("detach");
    let interrupt = service::Interrupt::install(!waits)?;
    let services_url = stack_query(stack).append_to("/services");
    let existing: Vec<Service> = inv.client.get_as(&services_url)?;
    if flags.bool("prune") {
        prune(inv, &existing, &specs)?;
    }
    create_networks(inv, stack, &specs)?;
    let mut ids = BTreeMap::new();
    for (file, content) in specs.files.iter().zip(contents) {
        if let Some(content) = content {
            upsert_file(inv, file, &content)?;
        }
    }
    for service in &specs.services {
        resolve_file_ids(inv, service, &mut ids)?;
    }
    let mut prepared = Vec::new();
    for spec in specs.services {
        prepared.push(prepare(inv, spec, &existing, &ids, resolve)?);
    }
    // Prefetch all images before updating any service, so the stack is updated together.
    let specs = prepared.iter().map(|service| &service.spec);
    let prefetched = distinct_images(specs.filter(|spec| is_prefetched(&spec.labels)));
    for spec in &prefetched {
        image::prefetch_for(inv, spec)?;
    }
    for service in &prepared {
        deploy_service(inv, service)?;
    }
    if waits {
        for PreparedService { spec, .. } in &prepared {
            service::wait(inv, &spec.name, flags.bool("quiet"), &interrupt)?;
        }
    }
    Ok(())
}

/// Keeps one service for each distinct combination of image and constraints.
fn distinct_images<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> Vec<&'a ServiceSpec> {
    let mut seen = BTreeSet::new();
    specs
        .filter(|&spec| seen.insert(image::image_and_constraints(spec)))
        .collect()
}

/// Returns the content of a secret or config.
pub(crate) fn read_content(file: &NewFile) -> CliResult<Vec<u8>> {
    let Some(path) = &file.path else {
        return Ok(file.spec.data.clone());
    };
    let (noun, name) = (file.kind.noun(), &file.spec.name);
    // Read one byte past the limit, so that oversized content is detected.
    files::read(path, file.kind.bytes_max() as u64 + 1)
        .map_err(|exit| Exit::failure(format!("{noun} {name}: {}", exit.message)))
}

fn prune(inv: &Invocation, existing: &[Service], specs: &Specs) -> CliResult {
    for service in existing {
        let name = &service.spec.name;
        if !specs.services.iter().any(|spec| spec.name == *name) {
            exit::print_line(&format!("Removing service {name}"))?;
            inv.client.delete(&target::path(&service.id, ""))?;
        }
    }
    Ok(())
}

fn create_networks(inv: &Invocation, stack: &str, specs: &Specs) -> CliResult {
    for name in &specs.external_networks {
        if ["host", "bridge", "none", "default"].contains(&name.as_str()) {
            continue;
        }
        let found = inv
            .client
            .get_as::<Network>(&format!("/networks/{}", percent_encode(name)));
        match found {
            Ok(Network { scope, .. }) if scope != "swarm" => {
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but it is not in the right scope: {scope:?} instead of \"swarm\""
                )));
            }
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped network before the stack is deployed"
                )));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let existing: Vec<Network> = inv
        .client
        .get_as(&stack_query(stack).append_to("/networks"))?;
    let exists = |spec: &NetworkSpec| existing.iter().any(|network| network.name == spec.name);
    for spec in specs.networks.iter().filter(|spec| !exists(spec)) {
        exit::print_line(&format!("Creating network {}", spec.name))?;
        exit::warn_of_labels(Scope::Resource, &spec.labels);
        let body = NetworkSpec {
            scope: "swarm".to_owned(),
            ..spec.clone()
        };
        inv.client
            .post_as::<IgnoredAny>("/networks/create", &body)
            .map_err(|error| api_failure("create network", &spec.name, &error))?;
    }
    Ok(())
}

/// Creates a secret or config, or updates an existing one's labels.
fn upsert_file(inv: &Invocation, file: &NewFile, content: &[u8]) -> CliResult {
    let (noun, name) = (file.kind.noun(), &file.spec.name);
    exit::warn_of_labels(Scope::File, &file.spec.labels);
    let body = secret::Spec {
        data: Some(STANDARD.encode(content)),
        driver: None,
        labels: file.spec.labels.clone(),
        name: name.clone(),
        templating: file.spec.templating.clone(),
    };
    let path = format!("/{noun}s/{}", percent_encode(name));
    match inv.client.get_as::<Secret>(&path) {
        Ok(existing) => {
            let version = existing.version.index.to_string();
            let query = Query::new().with("version", version);
            let path = format!("/{noun}s/{}/update", percent_encode(&existing.id));
            inv.client
                .post_as::<IgnoredAny>(&query.append_to(&path), &body)
                .map_err(|error| api_failure(&format!("update {noun}"), name, &error))?;
        }
        Err(error) if error.is_not_found() => {
            exit::print_line(&format!("Creating {noun} {name}"))?;
            inv.client
                .post_as::<IgnoredAny>(&format!("/{noun}s/create"), &body)
                .map_err(|error| api_failure(&format!("create {noun}"), name, &error))?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// IDs of the referenced secrets and configs, by kind and name.
type FileIds = BTreeMap<(FileKind, String), String>;

fn resolve_file_ids(inv: &Invocation, spec: &ServiceSpec, ids: &mut FileIds) -> CliResult {
    for file in spec.task_template.container_spec.files() {
        let (noun, key) = (file.kind.noun(), (file.kind, file.name.to_owned()));
        if ids.contains_key(&key) {
            continue;
        }
        let mut filters = Filters::default();
        filters.add("name", file.name);
        let found: Vec<Secret> = inv.client.get_as(
            &Query::new()
                .filters(&filters)
                .append_to(&format!("/{noun}s")),
        )?;
        let Some(found) = found.into_iter().find(|item| item.spec.name == file.name) else {
            return Err(Exit::failure(format!("{noun} not found: {}", file.name)));
        };
        ids.insert(key, found.id);
    }
    Ok(())
}

/// A service that is ready to be deployed.
struct PreparedService<'a> {
    spec: ServiceSpec,
    /// The existing service with this name, if any.
    existing: Option<&'a Service>,
    /// Credentials for the image's registry.
    auth: Option<String>,
}

fn prepare<'a>(
    inv: &Invocation,
    mut spec: ServiceSpec,
    existing: &'a [Service],
    ids: &FileIds,
    resolve: &str,
) -> CliResult<PreparedService<'a>> {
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
    let existing = existing
        .iter()
        .find(|service| service.spec.name == spec.name);
    let is_same = existing
        .is_some_and(|service| service.spec.labels.get(IMAGE_LABEL) == Some(&container.image));
    if let Some(existing) = existing {
        let task = &existing.spec.task_template;
        if is_same && resolve != "always" {
            container.image.clone_from(&task.container_spec.image);
        }
        // Keep the `ForceUpdate` counter, so an earlier `--force` does not cause another rollout.
        spec.task_template.force_update = task.force_update;
    }
    let should_resolve = resolve == "always" || resolve == "changed" && !is_same;
    let auth = target::registry_auth(inv, &spec)?;
    if let Some(warning) = service::pin_image(inv, &mut spec, should_resolve, auth.as_deref()) {
        exit::warn(&warning);
    }
    Ok(PreparedService {
        spec,
        existing,
        auth,
    })
}

/// Creates or updates a service.
fn deploy_service(inv: &Invocation, service: &PreparedService<'_>) -> CliResult {
    let (name, spec) = (&service.spec.name, &service.spec);
    let auth = service.auth.as_deref();
    let warnings = match service.existing {
        None => {
            exit::print_line(&format!("Creating service {name}"))?;
            let response: CreateResponse =
                target::post_spec(inv, auth, "/services/create", spec)
                    .map_err(|error| api_failure("create service", name, &error))?;
            response.warnings
        }
        Some(existing) => {
            let id = &existing.id;
            exit::print_line(&format!("Updating service {name} (id: {id})"))?;
            let response = target::update_spec(inv, auth, existing, &Query::new(), spec)
                .map_err(|error| api_failure("update service", name, &error))?;
            response.warnings.unwrap_or_default()
        }
    };
    for warning in warnings {
        exit::warn(&warning);
    }
    Ok(())
}

fn api_failure(action: &str, name: &str, error: &crate::client::RequestError) -> Exit {
    Exit::failure(format!("failed to {action} {name}: {error}"))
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
        let (worker, ssd) = ("node.role==worker", "node.labels.disk==ssd");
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
