//! `service create`.

use super::spec::{apply_scalars, file_references, network_id, pin_image};
use super::target::registry_auth;
use super::{devices, progress, update_lists};
use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::json::Value;
use crate::opts::{self, pairs, resources};
use crate::output::exit::{self, CliResult, Exit};

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let interrupt = progress::Interrupt::install(flags.bool("detach"))?;
    let mut spec = build_spec(inv)?;
    apply_scalars(flags, &mut spec)?;
    update_lists::sync_credential_spec(inv, spec.at_mut("TaskTemplate.ContainerSpec"))?;
    let job = !spec.at("Mode.ReplicatedJob").is_null() || !spec.at("Mode.GlobalJob").is_null();
    if job && !(spec.at("UpdateConfig").is_null() && spec.at("RollbackConfig").is_null()) {
        return Err(Exit::failure(
            "update and rollback configuration is not supported for jobs",
        ));
    }
    let auth = registry_auth(inv, &spec)?;
    let auth = auth.as_deref();
    let warning = pin_image(inv, &mut spec, !flags.bool("no-resolve-image"), auth);
    let client = &inv.client;
    let created = client.post_document_with_auth(auth, "/services/create", &spec)?;
    let mut warnings: Vec<&str> = created.strings("Warnings");
    warnings.extend(created.text("Warning").lines());
    warnings.into_iter().for_each(exit::warn);
    if let Some(warning) = warning {
        exit::warn(&warning);
    }
    exit::print_line(created.text("ID"))?;
    if flags.bool("detach") {
        Ok(())
    } else {
        progress::wait(inv, created.text("ID"), flags.bool("quiet"), &interrupt)
    }
}

/// Builds the list fields of a service spec. Scalar fields are set afterwards.
fn build_spec(inv: &Invocation) -> CliResult<Value> {
    let flags = &inv.flags;
    let mut spec = Value::Null;
    spec.set("Name", flags.str("name"));
    spec.set("Labels", parse_map(flags.list("label")));
    devices::apply_labels(flags, spec.at_mut("Labels"))?;
    spec.set("TaskTemplate", task_template(inv)?);
    spec.set("Mode", mode(flags)?);
    let mut endpoint = Value::Null;
    endpoint.set("Mode", "vip");
    let mut ports = Vec::new();
    for arg in flags.list("publish") {
        ports.extend(
            opts::service::parse_publish(arg)?
                .into_iter()
                .map(Value::from),
        );
    }
    if !ports.is_empty() {
        endpoint.set("Ports", Value::List(ports));
    }
    spec.set("EndpointSpec", endpoint);
    Ok(spec)
}

fn parse_map(args: &[String]) -> Value {
    Value::Map(
        pairs::to_map(args)
            .into_iter()
            .map(|(k, v)| (k, v.into()))
            .collect(),
    )
}

fn task_template(inv: &Invocation) -> CliResult<Value> {
    let flags = &inv.flags;
    let mut task = Value::Null;
    task.set("ContainerSpec", container_spec(inv)?);
    let mut networks = Vec::new();
    for arg in flags.list("network") {
        networks.push(parse_network(inv, arg)?);
    }
    networks.sort_by(|a: &Value, b| a.text("Target").cmp(b.text("Target")));
    if !networks.is_empty() {
        task.set("Networks", Value::List(networks));
    }
    let generic = flags
        .list("generic-resource")
        .iter()
        .map(|arg| opts::service::parse_generic_resource(arg).map(Value::from))
        .collect::<Result<Vec<_>, _>>()?;
    task.at_mut("Resources")
        .set("Limits", Value::Map(Vec::new()));
    task.at_mut("Resources")
        .set("Reservations", Value::Map(Vec::new()));
    if !generic.is_empty() {
        task.at_mut("Resources.Reservations")
            .set("GenericResources", Value::List(generic));
    }
    let mut placement = Value::Map(Vec::new());
    if flags.changed("constraint") {
        placement.set("Constraints", flags.list("constraint").to_vec());
    }
    let preferences = flags
        .list("placement-pref")
        .iter()
        .map(|arg| opts::service::parse_preference(arg).map(Value::from))
        .collect::<Result<Vec<_>, _>>()?;
    if !preferences.is_empty() {
        placement.set("Preferences", Value::List(preferences));
    }
    task.set("Placement", placement);
    Ok(task)
}

/// Parses a network attachment and resolves the network to its ID.
pub(super) fn parse_network(inv: &Invocation, arg: &str) -> CliResult<Value> {
    let attachment = opts::networks::parse_attachment(arg)?;
    let mut value = Value::Null;
    value.set("Target", network_id(inv, &attachment.target)?);
    if !attachment.aliases.is_empty() {
        value.set("Aliases", attachment.aliases);
    }
    if !attachment.options.is_empty() {
        value.set(
            "DriverOpts",
            Value::from(serde_json::Value::Object(attachment.options)),
        );
    }
    Ok(value)
}

fn container_spec(inv: &Invocation) -> CliResult<Value> {
    let flags = &inv.flags;
    let mut container = Value::Null;
    container.set("Image", inv.operands[0].as_str());
    container.set("Init", false);
    let strings = |name: &str| flags.list(name).to_vec();
    let mut put = |field: &str, values: Vec<String>| {
        if !values.is_empty() {
            container.set(field, values);
        }
    };
    put("Args", inv.operands[1..].to_vec());
    put(
        "Command",
        opts::service::split_command_line(flags.str("entrypoint"))?,
    );
    put("Env", environment(flags)?);
    put("Groups", strings("group"));
    let hosts: Result<Vec<String>, String> = flags
        .list("host")
        .iter()
        .map(|h| to_hosts_line(h))
        .collect();
    put("Hosts", hosts?);
    let (add, drop) = capabilities(flags);
    put("CapabilityAdd", add);
    put("CapabilityDrop", drop);
    if flags.changed("container-label") {
        container.set("Labels", parse_map(flags.list("container-label")));
    }
    if flags.changed("sysctl") {
        container.set("Sysctls", parse_map(flags.list("sysctl")));
    }
    let parse_all = |name: &str, parse: fn(&str) -> Result<serde_json::Value, String>| {
        flags
            .list(name)
            .iter()
            .map(|arg| parse(arg).map(Value::from))
            .collect::<Result<Vec<_>, _>>()
    };
    let lists = [
        ("Mounts", parse_all("mount", opts::mount::parse_mount)?),
        ("Ulimits", parse_all("ulimit", resources::parse_ulimit)?),
        (
            "Secrets",
            file_references(inv, "secret", flags.list("secret"))?,
        ),
        (
            "Configs",
            file_references(inv, "config", flags.list("config"))?,
        ),
    ];
    for (field, list) in lists {
        if !list.is_empty() {
            container.set(field, Value::List(list));
        }
    }
    let mut dns = Value::Map(Vec::new());
    for (flag, field) in [
        ("dns", "Nameservers"),
        ("dns-search", "Search"),
        ("dns-option", "Options"),
    ] {
        if flags.changed(flag) {
            dns.set(field, strings(flag));
        }
    }
    container.set("DNSConfig", dns);
    if let Some(health) = resources::health_config(flags)? {
        container.set("Healthcheck", Value::from(health));
    }
    Ok(container)
}

/// Returns the environment variables, keeping only the last value of each name.
fn environment(flags: &Flags) -> CliResult<Vec<String>> {
    let mut all: Vec<String> = Vec::new();
    for variable in pairs::environment(flags.list("env-file"), flags.list("env"))? {
        let name = variable.split('=').next().unwrap_or("").to_owned();
        if !all.contains(&variable) {
            all.retain(|v| v.split('=').next() != Some(name.as_str()));
            all.push(variable);
        }
    }
    Ok(all)
}

/// Converts `name:ip` to a line of /etc/hosts.
pub(super) fn to_hosts_line(arg: &str) -> Result<String, String> {
    let host = resources::parse_extra_host(arg)?;
    let (name, address) = host.split_once(':').unwrap_or((&host, ""));
    Ok(format!("{address} {name}"))
}

/// Returns the capabilities to add and to drop. One that is in both lists is added.
fn capabilities(flags: &Flags) -> (Vec<String>, Vec<String>) {
    let parse = |name: &str| {
        let mut all: Vec<String> = flags
            .list(name)
            .iter()
            .map(|c| opts::service::normalize_capability(c))
            .collect();
        all.sort();
        all.dedup();
        all
    };
    let (mut add, mut drop) = (parse("cap-add"), parse("cap-drop"));
    if add.iter().any(|c| c == "ALL") {
        add = vec!["ALL".to_owned()];
    }
    if drop.iter().any(|c| c == "ALL") {
        drop = vec!["ALL".to_owned()];
    }
    drop.retain(|c| !add.contains(c));
    (add, drop)
}

fn mode(flags: &Flags) -> CliResult<Value> {
    let (replicas, concurrent) = (flags.int("replicas"), flags.int("max-concurrent"));
    let name = flags.get("mode").unwrap_or("replicated");
    let mut mode = Value::Null;
    let fail = |what: &str| Err(Exit::failure(what));
    match name {
        "replicated" | "global" if concurrent.is_some() => {
            return fail("max-concurrent can only be used with replicated-job mode");
        }
        "global" | "global-job" if replicas.is_some() => {
            return fail("replicas can only be used with replicated or replicated-job mode");
        }
        "global" | "global-job" if flags.int("replicas-max-per-node").unwrap_or(0) > 0 => {
            return fail(
                "replicas-max-per-node can only be used with replicated or replicated-job mode",
            );
        }
        "global-job" if concurrent.is_some() => {
            return fail("max-concurrent can only be used with replicated-job mode");
        }
        "global" => mode.set("Global", Value::Map(Vec::new())),
        "global-job" => mode.set("GlobalJob", Value::Map(Vec::new())),
        "replicated" => {
            let mut replicated = Value::Map(Vec::new());
            if let Some(n) = replicas {
                replicated.set("Replicas", n);
            }
            mode.set("Replicated", replicated);
        }
        "replicated-job" => {
            let mut job = Value::Map(Vec::new());
            if let Some(n) = concurrent.or(replicas) {
                job.set("MaxConcurrent", n);
            }
            if let Some(n) = replicas {
                job.set("TotalCompletions", n);
            }
            mode.set("ReplicatedJob", job);
        }
        other => {
            return fail(&format!(
                "Unknown mode: {other}, only replicated and global supported"
            ));
        }
    }
    Ok(mode)
}
