//! Code shared by `create` and `update`: applying scalar flags to a spec, parsing list items,
//! and resolving names through the daemon.

use crate::args::flags::Flags;
use crate::opts::service::{
    normalize_capability, parse_credential_spec, parse_file_reference, parse_publish,
};
use crate::opts::{self, pairs, resources};
use skep_client::Client;
use skep_client::filters::Filters;
use skep_console::exit::{CliResult, Exit};
use skep_control::request::insert_defaults;
use skep_deploy::service::SpecDocument;
use skep_model::{
    ConfigReference, ContainerSpec, Driver, FileKind, FileTarget, Mount, NetworkAttachmentConfig,
    PortConfig, ResourceRequirements, RestartPolicy, SecretReference, ServiceSpec, UpdateConfig,
};

/// [`UpdateConfig::max_failure_ratio`] is in millionths.
pub(super) const RATIO_SCALE: f64 = 1e6;

/// Whether any of the flags was given.
pub(super) fn any_changed(flags: &Flags, names: &[&str]) -> bool {
    names.iter().any(|name| flags.changed(name))
}

/// Returns the value of a flag of the kind `uint`.
pub(super) fn uint(flags: &Flags, name: &str) -> Option<u64> {
    flags.int(name).map(i64::unsigned_abs)
}

/// Overwrites `field` if its flag was given.
pub(super) fn set<T>(field: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *field = value.into();
    }
}

/// Applies the flags that each set a single field.
pub(super) fn apply_scalars(flags: &Flags, document: &mut SpecDocument) -> CliResult {
    // A section that the flags create starts from Docker's defaults.
    let defaults = insert_defaults(&ServiceSpec::default());
    let spec = &mut document.spec;
    let task = &mut spec.task_template;
    apply_container(flags, &mut task.container_spec)?;
    apply_limits(flags, &mut task.resources);
    apply_restart_policy(
        flags,
        &mut task.restart_policy,
        defaults.task_template.restart_policy,
    );
    if let Some(name) = flags.get("log-driver").filter(|name| !name.is_empty()) {
        task.log_driver = Some(Driver {
            name: name.to_owned(),
            options: pairs::to_map(flags.list("log-opt")),
        });
    }
    if let Some(max) = uint(flags, "replicas-max-per-node") {
        task.placement.get_or_insert_default().max_replicas = max;
    }
    apply_update_config(
        flags,
        "update",
        &mut spec.update_config,
        defaults.update_config,
    );
    apply_update_config(
        flags,
        "rollback",
        &mut spec.rollback_config,
        defaults.rollback_config,
    );
    if let Some(mode) = flags.get("endpoint-mode") {
        spec.endpoint_spec.get_or_insert_default().mode = mode.to_lowercase();
    }
    if let Some(condition) = flags.get("restart-condition") {
        document.set_restart_condition(condition);
    }
    Ok(())
}

fn apply_container(flags: &Flags, container: &mut ContainerSpec) -> CliResult {
    let switch = |name: &str| flags.changed(name).then(|| flags.bool(name));
    set(&mut container.dir, flags.get("workdir"));
    set(&mut container.user, flags.get("user"));
    set(&mut container.hostname, flags.get("hostname"));
    set(&mut container.isolation, flags.get("isolation"));
    set(&mut container.stop_signal, flags.get("stop-signal"));
    set(&mut container.init, switch("init"));
    set(&mut container.tty, switch("tty"));
    set(&mut container.read_only, switch("read-only"));
    set(
        &mut container.stop_grace_period,
        flags.duration("stop-grace-period"),
    );
    set(&mut container.oom_score_adj, flags.int("oom-score-adj"));
    if let Some(text) = flags.get("credential-spec") {
        let privileges = container.privileges.get_or_insert_default();
        privileges.credential_spec = Some(parse_credential_spec(text)?);
    }
    Ok(())
}

fn apply_limits(flags: &Flags, resources: &mut Option<ResourceRequirements>) {
    if any_changed(flags, &["limit-cpu", "limit-memory", "limit-pids"]) {
        let limits = resources
            .get_or_insert_default()
            .limits
            .get_or_insert_default();
        set(&mut limits.nano_cpus, flags.nano_cpus("limit-cpu"));
        set(&mut limits.memory_bytes, flags.bytes("limit-memory"));
        set(&mut limits.pids, flags.int("limit-pids"));
    }
    if any_changed(flags, &["reserve-cpu", "reserve-memory"]) {
        let resources = resources.get_or_insert_default();
        let reserved = resources.reservations.get_or_insert_default();
        set(&mut reserved.nano_cpus, flags.nano_cpus("reserve-cpu"));
        set(&mut reserved.memory_bytes, flags.bytes("reserve-memory"));
    }
}

/// Applies the `--restart-*` flags, except for the value of `--restart-condition`.
fn apply_restart_policy(
    flags: &Flags,
    policy: &mut Option<RestartPolicy>,
    default: Option<RestartPolicy>,
) {
    let names = [
        "restart-condition",
        "restart-delay",
        "restart-max-attempts",
        "restart-window",
    ];
    if !any_changed(flags, &names) {
        return;
    }
    let policy = policy.get_or_insert(default.unwrap_or_default());
    set(&mut policy.delay, flags.duration("restart-delay"));
    set(
        &mut policy.max_attempts,
        uint(flags, "restart-max-attempts"),
    );
    set(&mut policy.window, flags.duration("restart-window"));
}

/// Applies the six `--update-*` or `--rollback-*` flags.
fn apply_update_config(
    flags: &Flags,
    prefix: &str,
    config: &mut Option<UpdateConfig>,
    default: Option<UpdateConfig>,
) {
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
    let config = config.get_or_insert(default.unwrap_or_default());
    set(&mut config.parallelism, uint(flags, &flag("parallelism")));
    set(&mut config.delay, flags.duration(&flag("delay")));
    set(&mut config.monitor, flags.duration(&flag("monitor")));
    set(
        &mut config.failure_action,
        flags.get(&flag("failure-action")),
    );
    set(&mut config.order, flags.get(&flag("order")));
    if let Some(ratio) = flags.float(&flag("max-failure-ratio")) {
        config.max_failure_ratio = (ratio * RATIO_SCALE).round() as i32;
    }
}

/// Parses each argument of a repeated flag.
pub(super) fn parse_each<T, E>(
    args: &[String],
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    args.iter().map(|arg| parse(arg)).collect()
}

pub(super) fn parse_mounts(args: &[String]) -> CliResult<Vec<Mount>> {
    let requests = parse_each(args, opts::mount::parse_request)?;
    Ok(requests.into_iter().map(|request| request.mount).collect())
}

pub(super) fn parse_ports(args: &[String]) -> CliResult<Vec<PortConfig>> {
    Ok(parse_each(args, parse_publish)?.concat())
}

/// Returns the normalized names, sorted and without duplicates.
pub(super) fn parse_capabilities(args: &[String]) -> Vec<String> {
    let mut names: Vec<String> = args.iter().map(|arg| normalize_capability(arg)).collect();
    names.sort();
    names.dedup();
    names
}

/// Converts `name:ip` to a line of /etc/hosts.
pub(super) fn to_hosts_line(arg: &str) -> Result<String, String> {
    let host = resources::parse_extra_host(arg)?;
    let (name, address) = host.split_once(':').unwrap_or((&host, ""));
    Ok(format!("{address} {name}"))
}

/// Parses a network attachment and resolves the network to its ID.
pub(super) fn parse_network(client: &Client, arg: &str) -> CliResult<NetworkAttachmentConfig> {
    let attachment = opts::networks::parse_attachment(arg)?;
    Ok(NetworkAttachmentConfig {
        target: network_id(client, &attachment.target)?,
        aliases: attachment.aliases,
        driver_opts: attachment.options,
    })
}

/// Resolves a swarm network's name to its ID.
pub(super) fn network_id(client: &Client, name: &str) -> CliResult<String> {
    Ok(client.inspect_swarm_network(name)?.id.0)
}

/// Parses `--secret` arguments and resolves their names to IDs.
pub(super) fn secret_references(
    client: &Client,
    args: &[String],
) -> CliResult<Vec<SecretReference>> {
    let files = resolve_files(client, FileKind::Secret, args)?.into_iter();
    let references = files.map(|file| SecretReference {
        file: Some(file.target),
        secret_id: file.id,
        secret_name: file.name,
    });
    Ok(references.collect())
}

/// Parses `--config` arguments and resolves their names to IDs.
pub(super) fn config_references(
    client: &Client,
    args: &[String],
) -> CliResult<Vec<ConfigReference>> {
    let files = resolve_files(client, FileKind::Config, args)?.into_iter();
    let references = files.map(|file| ConfigReference {
        file: Some(file.target),
        runtime: None,
        config_id: file.id,
        config_name: file.name,
    });
    Ok(references.collect())
}

/// A reference to a secret or config that exists.
struct ResolvedFile {
    id: String,
    name: String,
    target: FileTarget,
}

fn resolve_files(client: &Client, kind: FileKind, args: &[String]) -> CliResult<Vec<ResolvedFile>> {
    if args.is_empty() {
        return Ok(Vec::new());
    }
    let noun = kind.noun();
    let references = parse_each(args, parse_file_reference)?;
    let mut filters = Filters::default();
    for reference in &references {
        filters.add("name", reference.source.as_str());
    }
    let objects = client.files(kind, &filters)?;
    let mut files: Vec<ResolvedFile> = Vec::new();
    for reference in references {
        let name = reference.source;
        let target = reference.file;
        let Some(object) = objects.iter().find(|object| object.spec.name == name) else {
            return Err(Exit::failure(format!("{noun} not found: {name}")));
        };
        if files.iter().any(|file| file.target.name == target.name) {
            return Err(Exit::failure(format!(
                "duplicate {noun} target for {name} not allowed"
            )));
        }
        let id = object.id.clone();
        files.push(ResolvedFile { id, name, target });
    }
    Ok(files)
}
