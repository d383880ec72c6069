//! `stack deploy`: creates or updates the objects that the stack files describe.
//!
//! Invariants: nothing is changed until every file is read and every spec is built. Deploying the
//! same stack again changes nothing.

use super::{FILES, load_named, of_stack, tell_ignored};
use crate::cli::command::{Arity, Command, Invocation};
use crate::cli::exit::{self, Exit, Outcome};
use crate::cli::filters::Filters;
use crate::cli::http::{Query, escape};
use crate::cli::json::Value;
use crate::cli::{files, image, service};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_control::compose::{IMAGE_LABEL, NewFile, Specs};
use skep_control::model::{FileKind, NetworkSpec, ServiceSpec, is_prefetched};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const COMMAND: Command = Command::new(
    &["stack deploy", "stack up"],
    "[OPTIONS] STACK",
    "Deploy a new stack or update an existing stack",
    Arity::Exactly(1),
    &[
        FILES,
        "\
d detach bool Do not wait until the services have settled (the default)
. prune bool Remove services that the files no longer name
q quiet bool Print no progress
. resolve-image string When images get their digest: always, changed, never (default always)
. with-registry-auth bool Send the login of images' registry along",
    ],
    run,
);

fn run(inv: &Invocation) -> Outcome {
    let flags = &inv.flags;
    let stack = &inv.operands[0];
    super::check_name(stack)?;
    let resolve = flags.get("resolve-image").unwrap_or("always");
    if !["always", "changed", "never"].contains(&resolve) {
        return Err(Exit::failure(format!(
            "Invalid option {resolve} for flag --resolve-image"
        )));
    }
    let loaded = load_named(inv, true)?;
    tell_ignored(&loaded);
    let specs = loaded.specs(stack);
    let specs = specs.map_err(|problem| Exit::failure(problem.to_string()))?;
    let contents: Vec<Vec<u8>> = specs.files.iter().map(content).collect::<Outcome<_>>()?;
    let contents = contents.into_iter().map(Some).collect();
    bring(inv, stack, specs, contents, resolve)
}

/// Creates or updates a stack's objects to match `specs`, according to the flags of `inv`. A secret
/// or config without content must already exist.
pub(in crate::cli) fn bring(
    inv: &Invocation,
    stack: &str,
    specs: Specs,
    contents: Vec<Option<Vec<u8>>>,
    resolve: &str,
) -> Outcome {
    let flags = &inv.flags;
    // Wait only with an explicit `--detach=false`, as Docker's client does.
    let waits = flags.changed("detach") && !flags.bool("detach");
    let interrupt = service::Interrupt::take(!waits)?;
    let there = inv.client.get(&of_stack(stack).on("/services"))?;
    if flags.bool("prune") {
        prune(inv, &there, &specs)?;
    }
    networks(inv, stack, &specs)?;
    let mut ids = BTreeMap::new();
    for (file, content) in specs.files.iter().zip(contents) {
        if let Some(content) = content {
            keep(inv, file, &content)?;
        }
    }
    for service in &specs.services {
        find_files(inv, service, &mut ids)?;
    }
    let (mut names, mut ready) = (Vec::new(), Vec::new());
    for spec in specs.services {
        names.push(spec.name.clone());
        ready.push(prepare(inv, spec, &there, &ids, resolve)?);
    }
    // Prefetch all images before updating any service, so the stack is updated together.
    let prefetched = ready.iter().filter(|service| service.is_prefetched);
    for document in distinct(prefetched.map(|service| &service.document)) {
        image::prefetch_for(inv, document)?;
    }
    let later = match ready.iter().any(|service| service.is_prefetched) {
        true => inv.client.get(&of_stack(stack).on("/services"))?,
        false => Value::Null,
    };
    for service in &ready {
        deploy(inv, service, &later)?;
    }
    if waits {
        for name in names {
            service::wait(inv, &name, flags.bool("quiet"), &interrupt)?;
        }
    }
    Ok(())
}

/// Keeps one service for each distinct combination of image and constraints.
fn distinct<'a>(services: impl Iterator<Item = &'a Value>) -> Vec<&'a Value> {
    let mut known = BTreeSet::new();
    services
        .filter(|&service| known.insert(image::wanted_by(service)))
        .collect()
}

/// Returns the content of a secret or config.
pub(in crate::cli) fn content(file: &NewFile) -> Outcome<Vec<u8>> {
    let Some(path) = &file.path else {
        return Ok(file.spec.data.clone());
    };
    let (noun, name) = (file.kind.noun(), &file.spec.name);
    // Read one byte past the limit, so that oversized content is detected.
    files::read(path, file.kind.bytes_max() as u64 + 1)
        .map_err(|exit| Exit::failure(format!("{noun} {name}: {}", exit.message)))
}

fn prune(inv: &Invocation, there: &Value, specs: &Specs) -> Outcome {
    for service in there.elements() {
        let name = service.text("Spec.Name");
        if !specs.services.iter().any(|spec| spec.name == name) {
            exit::print_line(&format!("Removing service {name}"))?;
            inv.client
                .delete(&format!("/services/{}", escape(service.text("ID"))))?;
        }
    }
    Ok(())
}

fn networks(inv: &Invocation, stack: &str, specs: &Specs) -> Outcome {
    for name in &specs.external_networks {
        if ["host", "bridge", "none", "default"].contains(&name.as_str()) {
            continue;
        }
        let found = inv.client.get(&format!("/networks/{}", escape(name)));
        match found {
            Ok(network) if network.text("Scope") != "swarm" => {
                let scope = network.text("Scope");
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but it is not in the right scope: {scope:?} instead of \"swarm\""
                )));
            }
            Ok(_) => {}
            Err(fault) if fault.is_not_found() => {
                return Err(Exit::failure(format!(
                    "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped network before the stack is deployed"
                )));
            }
            Err(fault) => return Err(fault.into()),
        }
    }
    let there = inv.client.get(&of_stack(stack).on("/networks"))?;
    let is_there = |spec: &&NetworkSpec| {
        let mut all = there.elements().iter();
        all.any(|network| network.text("Name") == spec.name)
    };
    for spec in specs.networks.iter().filter(|spec| !is_there(spec)) {
        exit::print_line(&format!("Creating network {}", spec.name))?;
        let mut body = as_json(spec)?;
        body["Scope"] = "swarm".into();
        inv.client
            .post("/networks/create", Some(body))
            .map_err(|fault| failed("create network", &spec.name, &fault))?;
    }
    Ok(())
}

/// Creates a secret or config, or updates an existing one's labels.
fn keep(inv: &Invocation, file: &NewFile, content: &[u8]) -> Outcome {
    let (noun, name) = (file.kind.noun(), &file.spec.name);
    let body = json!({
        "Name": name,
        "Labels": file.spec.labels,
        "Data": STANDARD.encode(content),
        "Templating": file.spec.templating,
    });
    let path = format!("/{noun}s/{}", escape(name));
    match inv.client.get(&path) {
        Ok(there) => {
            let version = there.int("Version.Index").to_string();
            let query = Query::new().with("version", version);
            let path = format!("/{noun}s/{}/update", escape(there.text("ID")));
            inv.client
                .post(&query.on(&path), Some(body))
                .map_err(|fault| failed(&format!("update {noun}"), name, &fault))?;
        }
        Err(fault) if fault.is_not_found() => {
            exit::print_line(&format!("Creating {noun} {name}"))?;
            inv.client
                .post(&format!("/{noun}s/create"), Some(body))
                .map_err(|fault| failed(&format!("create {noun}"), name, &fault))?;
        }
        Err(fault) => return Err(fault.into()),
    }
    Ok(())
}

/// IDs of the referenced secrets and configs, by kind and name.
type FileIds = BTreeMap<(FileKind, String), String>;

fn find_files(inv: &Invocation, spec: &ServiceSpec, ids: &mut FileIds) -> Outcome {
    for file in spec.task_template.container_spec.files() {
        let (noun, key) = (file.kind.noun(), (file.kind, file.name.to_owned()));
        if ids.contains_key(&key) {
            continue;
        }
        let mut filters = Filters::default();
        filters.add("name", file.name);
        let found = inv
            .client
            .get(&Query::new().filters(&filters).on(&format!("/{noun}s")))?;
        let mut found = found.elements().iter();
        let Some(found) = found.find(|of| of.text("Spec.Name") == file.name) else {
            return Err(Exit::failure(format!("{noun} not found: {}", file.name)));
        };
        ids.insert(key, found.text("ID").to_owned());
    }
    Ok(())
}

/// A service that is ready to be deployed.
struct Ready<'a> {
    name: String,
    /// The existing service with this name, if any.
    there: Option<&'a Value>,
    document: Value,
    /// Credentials for the image's registry.
    login: Option<String>,
    is_prefetched: bool,
}

fn prepare<'a>(
    inv: &Invocation,
    mut spec: ServiceSpec,
    there: &'a Value,
    ids: &FileIds,
    resolve: &str,
) -> Outcome<Ready<'a>> {
    let container = &mut spec.task_template.container_spec;
    let id = |kind, name: &str| ids.get(&(kind, name.to_owned())).cloned();
    for secret in &mut container.secrets {
        secret.secret_id = id(FileKind::Secret, &secret.secret_name).unwrap_or_default();
    }
    for config in &mut container.configs {
        config.config_id = id(FileKind::Config, &config.config_name).unwrap_or_default();
    }
    let privileges = container.privileges.as_mut();
    if let Some(account) = privileges.and_then(|of| of.credential_spec.as_mut()) {
        account.config = id(FileKind::Config, &account.config).unwrap_or_default();
    }
    let name = spec.name.clone();
    let image = container.image.clone();
    let mut there = there.elements().iter();
    let there = there.find(|service| service.text("Spec.Name") == name);
    let is_same = there.is_some_and(|service| {
        let labels = service.at("Spec.Labels");
        labels
            .get(IMAGE_LABEL)
            .is_some_and(|known| known.str() == image)
    });
    if let Some(there) = there {
        // Keep the `ForceUpdate` counter, so an earlier `--force` does not cause another rollout.
        let force = there.int("Spec.TaskTemplate.ForceUpdate");
        spec.task_template.force_update = force.unsigned_abs();
        if is_same && resolve != "always" {
            let pinned = there.text("Spec.TaskTemplate.ContainerSpec.Image");
            pinned.clone_into(&mut spec.task_template.container_spec.image);
        }
    }
    let mut document = Value::from(as_json(&spec)?);
    let looks_up = resolve == "always" || resolve == "changed" && !is_same;
    let login = service::target::registry_auth(inv, &document)?;
    if let Some(warning) = service::pin_image(inv, &mut document, looks_up, login.as_deref()) {
        exit::warn(&warning);
    }
    Ok(Ready {
        name,
        there,
        document,
        login,
        is_prefetched: is_prefetched(&spec.labels),
    })
}

/// Creates or updates a service. `later` holds the stack's services if they were fetched again.
fn deploy(inv: &Invocation, service: &Ready<'_>, later: &Value) -> Outcome {
    let (name, document) = (&service.name, &service.document);
    let login = service.login.as_deref();
    let answer = match service.there {
        None => {
            exit::print_line(&format!("Creating service {name}"))?;
            inv.client
                .post_document_as(login, "/services/create", document)
                .map_err(|fault| failed("create service", name, &fault))?
        }
        Some(there) => {
            let id = there.text("ID");
            exit::print_line(&format!("Updating service {name} (id: {id})"))?;
            let version = version(there, later).to_string();
            let query = Query::new().with("version", version);
            let path = query.on(&format!("/services/{id}/update"));
            inv.client
                .post_document_as(login, &path, document)
                .map_err(|fault| failed("update service", name, &fault))?
        }
    };
    for warning in answer.strings("Warnings") {
        exit::warn(warning);
    }
    Ok(())
}

/// Returns the service version to update. Prefetching can take hours, and each step of a running
/// update increments the version. The newer version is used unless the spec has changed.
fn version(there: &Value, later: &Value) -> i64 {
    let id = there.text("ID");
    let mut later = later.elements().iter();
    let now = later.find(|service| service.text("ID") == id);
    let now = now.filter(|now| now.at("Spec") == there.at("Spec"));
    now.unwrap_or(there).int("Version.Index")
}

fn as_json(spec: &impl serde::Serialize) -> Outcome<serde_json::Value> {
    serde_json::to_value(spec).map_err(|e| Exit::failure(format!("a spec that is no JSON: {e}")))
}

fn failed(what: &str, name: &str, fault: &crate::cli::http::Fault) -> Exit {
    Exit::failure(format!("failed to {what} {name}: {fault}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_prefetched_once_per_set_of_constraints() {
        let service = |name: &str, image: &str, constraints: &[&str]| {
            Value::from(json!({
                "Name": name,
                "TaskTemplate": {
                    "ContainerSpec": {"Image": image},
                    "Placement": {"Constraints": constraints},
                },
            }))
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
        let asked = distinct(all.iter()).into_iter();
        let asked: Vec<&str> = asked.map(|service| service.text("Name")).collect();
        assert_eq!(asked, ["web", "db", "near", "any"]);
    }

    #[test]
    fn uses_the_newer_version_only_if_the_spec_is_unchanged() {
        let service = |version: u32, image: &str| {
            Value::from(json!({
                "ID": "web",
                "Version": {"Index": version},
                "Spec": {"Image": image},
            }))
        };
        let there = service(1, "web:1");
        let replaced = |later: Vec<Value>| version(&there, &Value::List(later));
        assert_eq!(replaced(vec![service(5, "web:1")]), 5);
        assert_eq!(replaced(vec![service(5, "web:2")]), 1);
        assert_eq!(replaced(Vec::new()), 1);
    }
}
