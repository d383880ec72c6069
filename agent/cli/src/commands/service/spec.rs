//! Code shared by `create` and `update`: applying scalar flags to a spec, resolving names through
//! the daemon, and pinning the image digest.

use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::client::filters::Filters;
use crate::client::{Query, RequestBody, Response, percent_encode};
use crate::json::Value;
use crate::opts::reference::{familiar, with_default_tag};
use crate::opts::service::{FileReference, parse_credential_spec, parse_file_reference};
use crate::output::exit::{CliResult, Exit};
use crate::output::units::SECOND;
use hyper::Method;

/// Whether any of the flags was given.
pub(super) fn any_changed(flags: &Flags, names: &[&str]) -> bool {
    names.iter().any(|name| flags.changed(name))
}

/// Applies the flags that each set a single field.
pub(super) fn apply_scalars(flags: &Flags, spec: &mut Value) -> CliResult {
    let task = spec.at_mut("TaskTemplate");
    let container = task.at_mut("ContainerSpec");
    for (flag, field) in [
        ("workdir", "Dir"),
        ("user", "User"),
        ("hostname", "Hostname"),
        ("isolation", "Isolation"),
        ("stop-signal", "StopSignal"),
    ] {
        if let Some(text) = flags.get(flag) {
            container.set(field, text);
        }
    }
    for (flag, field) in [("init", "Init"), ("tty", "TTY"), ("read-only", "ReadOnly")] {
        if flags.changed(flag) {
            container.set(field, flags.bool(flag));
        }
    }
    if let Some(grace) = flags.duration("stop-grace-period") {
        container.set("StopGracePeriod", grace);
    }
    if let Some(score) = flags.int("oom-score-adj") {
        container.set("OomScoreAdj", score);
    }
    if let Some(text) = flags.get("credential-spec") {
        container
            .at_mut("Privileges")
            .set("CredentialSpec", Value::from(parse_credential_spec(text)?));
    }
    apply_limits(flags, task);
    apply_restart_policy(flags, task);
    if let Some(name) = flags.get("log-driver") {
        apply_log_driver(flags, task, name);
    }
    if let Some(max) = flags.int("replicas-max-per-node") {
        task.at_mut("Placement").set("MaxReplicas", max);
    }
    apply_update_config(flags, spec, "update", "UpdateConfig");
    apply_update_config(flags, spec, "rollback", "RollbackConfig");
    if let Some(mode) = flags.get("endpoint-mode") {
        spec.at_mut("EndpointSpec").set("Mode", mode.to_lowercase());
    }
    Ok(())
}

fn apply_limits(flags: &Flags, task: &mut Value) {
    for (flag, part, field, value) in [
        (
            "limit-cpu",
            "Limits",
            "NanoCPUs",
            flags.nano_cpus("limit-cpu"),
        ),
        (
            "limit-memory",
            "Limits",
            "MemoryBytes",
            flags.bytes("limit-memory"),
        ),
        ("limit-pids", "Limits", "Pids", flags.int("limit-pids")),
        (
            "reserve-cpu",
            "Reservations",
            "NanoCPUs",
            flags.nano_cpus("reserve-cpu"),
        ),
        (
            "reserve-memory",
            "Reservations",
            "MemoryBytes",
            flags.bytes("reserve-memory"),
        ),
    ] {
        if let Some(value) = value.filter(|_| flags.changed(flag)) {
            task.at_mut("Resources").at_mut(part).set(field, value);
        }
    }
}

fn apply_restart_policy(flags: &Flags, task: &mut Value) {
    if !any_changed(
        flags,
        &[
            "restart-condition",
            "restart-delay",
            "restart-max-attempts",
            "restart-window",
        ],
    ) {
        return;
    }
    if task.at("RestartPolicy").is_null() {
        let policy = task.at_mut("RestartPolicy");
        policy.set("Condition", "any");
        policy.set("Delay", 5 * SECOND);
        policy.set("MaxAttempts", 0);
    }
    let policy = task.at_mut("RestartPolicy");
    if let Some(condition) = flags.get("restart-condition") {
        policy.set("Condition", condition);
    }
    for (field, value) in [
        ("Delay", flags.duration("restart-delay")),
        ("MaxAttempts", flags.int("restart-max-attempts")),
        ("Window", flags.duration("restart-window")),
    ] {
        if let Some(value) = value {
            policy.set(field, value);
        }
    }
}

fn apply_log_driver(flags: &Flags, task: &mut Value, name: &str) {
    if name.is_empty() {
        return;
    }
    let mut driver = Value::Null;
    driver.set("Name", name);
    let mut options = Value::Map(Vec::new());
    for (key, value) in crate::opts::pairs::to_map(flags.list("log-opt")) {
        options.set(&key, value);
    }
    driver.set("Options", options);
    task.set("LogDriver", driver);
}

/// Applies the six `--update-*` or `--rollback-*` flags.
fn apply_update_config(flags: &Flags, spec: &mut Value, prefix: &str, field: &str) {
    let flag = |name: &str| format!("{prefix}-{name}");
    let names = [
        "parallelism",
        "delay",
        "monitor",
        "failure-action",
        "max-failure-ratio",
        "order",
    ];
    if !names.iter().any(|name| flags.changed(&flag(name))) {
        return;
    }
    if spec.at(field).is_null() {
        let config = spec.at_mut(field);
        config.set("Parallelism", 1);
        config.set("Delay", 0);
        config.set("Monitor", 5 * SECOND);
        config.set("FailureAction", "pause");
        config.set("MaxFailureRatio", 0);
        config.set("Order", "stop-first");
    }
    let config = spec.at_mut(field);
    for (name, number) in [
        ("Parallelism", flags.int(&flag("parallelism"))),
        ("Delay", flags.duration(&flag("delay"))),
        ("Monitor", flags.duration(&flag("monitor"))),
    ] {
        if let Some(number) = number {
            config.set(name, number);
        }
    }
    if let Some(ratio) = flags.float(&flag("max-failure-ratio")) {
        config.set("MaxFailureRatio", Value::Float(ratio));
    }
    for (name, text) in [
        ("FailureAction", flags.get(&flag("failure-action"))),
        ("Order", flags.get(&flag("order"))),
    ] {
        if let Some(text) = text {
            config.set(name, text);
        }
    }
}

/// Resolves a swarm network's name to its ID.
pub(super) fn network_id(inv: &Invocation, name: &str) -> CliResult<String> {
    let url = Query::new()
        .with("scope", "swarm")
        .append_to(&format!("/networks/{}", percent_encode(name)));
    Ok(inv.client.get(&url)?.text("Id").to_owned())
}

/// Parses secret or config references and resolves their names to IDs.
pub(super) fn file_references(
    inv: &Invocation,
    kind: &str,
    args: &[String],
) -> CliResult<Vec<Value>> {
    if args.is_empty() {
        return Ok(Vec::new());
    }
    let references = args
        .iter()
        .map(|arg| parse_file_reference(arg))
        .collect::<Result<Vec<FileReference>, _>>()?;
    let mut filters = Filters::default();
    for reference in &references {
        filters.add("name", reference.source.as_str());
    }
    let objects = inv.client.get(
        &Query::new()
            .filters(&filters)
            .append_to(&format!("/{kind}s")),
    )?;
    let (title, mut all) = (crate::commands::task::capitalised(kind), Vec::new());
    for reference in references {
        let target = reference.file["Name"].clone();
        let id = objects
            .elements()
            .iter()
            .find(|f| f.text("Spec.Name") == reference.source)
            .map(|f| f.text("ID"));
        let id =
            id.ok_or_else(|| Exit::failure(format!("{kind} not found: {}", reference.source)))?;
        let clashes = |other: &Value| target.as_str() == Some(other.text("File.Name"));
        if all.iter().any(clashes) {
            return Err(Exit::failure(format!(
                "duplicate {kind} target for {} not allowed",
                reference.source
            )));
        }
        let mut value = Value::Null;
        value.set(&format!("{title}ID"), id);
        value.set(&format!("{title}Name"), reference.source);
        value.set("File", Value::from(reference.file));
        all.push(value);
    }
    Ok(all)
}

/// Adds the default tag to the image and, with `resolve`, pins its digest and platforms. Returns a
/// warning if the lookup fails or the daemon sends one.
pub(crate) fn pin_image(
    inv: &Invocation,
    spec: &mut Value,
    resolve: bool,
    auth: Option<&str>,
) -> Option<String> {
    let container = spec.at_mut("TaskTemplate.ContainerSpec");
    let image = familiar(&with_default_tag(container.text("Image")));
    container.set("Image", image.as_str());
    if !resolve {
        return None;
    }
    let segment = percent_encode(&image)
        .replace("%2F", "/")
        .replace("%3A", ":")
        .replace("%40", "@");
    let path = format!("/distribution/{segment}/json");
    let response = inv
        .client
        .request_with_auth(auth, Method::GET, &path, RequestBody::Empty);
    let Ok(distribution) = response.and_then(Response::json) else {
        return Some(format!(
            "image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} independently,\npossibly leading to different nodes running different\nversions of the image.\n"
        ));
    };
    let warning = Some(distribution.text("Warning").to_owned()).filter(|text| !text.is_empty());
    let digest = distribution.text("Descriptor.digest");
    if !digest.is_empty() && !image.contains('@') {
        container.set("Image", format!("{image}@{digest}"));
    }
    let platforms: Vec<Value> = distribution
        .list("Platforms")
        .iter()
        .map(|platform| {
            let architecture = platform.text("architecture");
            let mut value = Value::Null;
            // Omit the architecture for ARM: nodes report `armv7l` but images say `arm`.
            if architecture.to_lowercase() != "arm" && !architecture.is_empty() {
                value.set("Architecture", architecture);
            }
            value.set("OS", platform.text("os"));
            value
        })
        .collect();
    if !platforms.is_empty() {
        spec.at_mut("TaskTemplate.Placement")
            .set("Platforms", Value::List(platforms));
    }
    warning
}
