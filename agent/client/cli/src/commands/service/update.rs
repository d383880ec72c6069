//! `service update`, `scale` and `rollback`.

use super::options::{ImageOptions, Waiting};
use super::spec::{any_changed, apply_scalars, set, uint};
use super::{devices, update_lists};
use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::opts::service::split_command_line;
use skep_client::Client;
use skep_client::routes::services::UpdateServiceOptions;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::notices;
use skep_deploy::service::{self, Request, SpecDocument, Update, replicas_mut};
use skep_model::{ContainerSpec, HealthConfig, ServiceMode};

struct UpdateOptions {
    image: ImageOptions,
    has_new_image: bool,
    prefetches: bool,
    changes_redacted: bool,
    rolls_back: bool,
    is_quiet: bool,
}

impl UpdateOptions {
    fn from_flags(flags: &Flags) -> CliResult<Self> {
        let rolls_back = flags.bool("rollback");
        let known = crate::args::flags::table(&[super::flags::SHARED, super::flags::UPDATE]);
        let changes_spec =
            |long: &str| !matches!(long, "rollback" | "detach" | "quiet") && flags.changed(long);
        if rolls_back && known.iter().any(|flag| changes_spec(flag.long)) {
            return Err(Exit::failure(
                "other flags may not be combined with --rollback",
            ));
        }
        // These may leave no trace in the redacted spec that an operator has read.
        let subtle = ["env-rm", "secret-rm", "config-rm", "args", "entrypoint"];
        Ok(Self {
            image: ImageOptions::from_flags(flags),
            has_new_image: flags.changed("image"),
            prefetches: flags.bool("prefetch"),
            changes_redacted: any_changed(flags, &subtle),
            rolls_back,
            is_quiet: flags.bool("quiet"),
        })
    }
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let waiting = Waiting::from_flags(inv)?;
    let name = &inv.operands[0];
    let mut update = Update::begin(&inv.client, name)?;
    let options = UpdateOptions::from_flags(&inv.flags)?;
    apply_flags(&inv.client, &inv.flags, &mut update.document)?;
    let request = submit(&inv.client, update, &options)?;
    exit::print_line(name)?;
    match waiting.options(options.is_quiet) {
        Some(wait) => service::wait_for(&inv.client, name, &request, &wait),
        None => Ok(()),
    }
}

/// Prepares the image and sends the spec. Returns what to wait for.
fn submit(client: &Client, mut update: Update, options: &UpdateOptions) -> CliResult<Request> {
    let spec = &mut update.document.spec;
    let auth = options.image.registry_auth(spec)?;
    let mut warning = None;
    if options.has_new_image {
        warning = client.pin_image(spec, options.image.resolves, auth.as_deref())?;
    }
    if options.prefetches {
        let lines = client.prefetch_image(&skep_bundle::specs::Prefetch::of(spec))?;
        skep_console::progress::show_on_stderr(lines, options.is_quiet)?;
    }
    let parameters = UpdateServiceOptions {
        registry_auth: auth.as_deref(),
        changes_redacted: options.changes_redacted,
        rolls_back: options.rolls_back,
        ..UpdateServiceOptions::default()
    };
    update.submit(client, parameters)?;
    if let Some(warning) = warning {
        notices::note(&warning);
    }
    Ok(if options.rolls_back {
        Request::Rollback
    } else {
        Request::Spec(update.read.update_status)
    })
}

pub(super) fn accept_data(inv: &Invocation) -> CliResult {
    let waiting = Waiting::from_flags(inv)?;
    let name = &inv.operands[0];
    if !service::accept_data(&inv.client, name)? {
        skep_console::notices::note(format!("Service {name} waits for no data."));
        return Ok(());
    }
    match waiting.options(false) {
        Some(wait) => service::wait(&inv.client, name, &wait),
        None => Ok(()),
    }
}

pub(super) fn rollback(inv: &Invocation) -> CliResult {
    let waiting = Waiting::from_flags(inv)?;
    let name = &inv.operands[0];
    service::roll_back(&inv.client, name)?;
    exit::print_line(name)?;
    match waiting.options(inv.flags.bool("quiet")) {
        Some(wait) => service::wait_for(&inv.client, name, &Request::Rollback, &wait),
        None => Ok(()),
    }
}

pub(super) fn scale(inv: &Invocation) -> CliResult {
    let mut targets: Vec<(&str, u64)> = Vec::new();
    for arg in &inv.operands {
        let (name, count) = arg.split_once('=').filter(|(name, count)| !name.is_empty() && !count.is_empty()).ok_or_else(|| {
            Exit::failure(format!(
                "invalid scale specifier '{arg}'.\nSee '{} {} --help'.\n\nUsage:  {0} {1} SERVICE=REPLICAS [SERVICE=REPLICAS...]\n\nScale one or multiple replicated services",
                inv.program, inv.path
            ))
        })?;
        let count = count.parse::<u32>().map_err(|_| {
            Exit::failure(format!("{name}: invalid replicas value {count}: strconv.ParseUint: parsing {count:?}: invalid syntax"))
        });
        targets.push((name, u64::from(count?)));
    }
    let waiting = Waiting::from_flags(inv)?;
    let mut failures = Vec::new();
    let mut done = Vec::new();
    for (name, count) in targets {
        let scaled = service::scale(&inv.client, name, count);
        match scaled.and_then(|()| exit::print_line(&format!("{name} scaled to {count}"))) {
            Ok(()) => done.push(name),
            Err(exit) => failures.push(format!("{name}: {}", exit.message)),
        }
    }
    if let Some(wait) = waiting.options(false) {
        for name in done {
            if let Err(exit) = service::wait(&inv.client, name, &wait) {
                failures.push(format!("{name}: {}", exit.message));
            }
        }
    }
    Exit::from_failures(failures)
}

/// Applies the flags to a spec.
fn apply_flags(client: &Client, flags: &Flags, document: &mut SpecDocument) -> CliResult {
    apply_replicas(flags, &mut document.spec.mode)?;
    apply_scalars(flags, document)?;
    let spec = &mut document.spec;
    if flags.bool("force") {
        spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
    }
    update_lists::apply_flags(client, flags, spec)?;
    devices::apply_labels(
        flags,
        flags.list("device-add"),
        flags.list("device-rm"),
        &mut spec.labels,
    )?;
    apply_container(flags, &mut spec.task_template.container_spec)
}

fn apply_replicas(flags: &Flags, mode: &mut ServiceMode) -> CliResult {
    if let Some(max) = uint(flags, "max-concurrent") {
        let Some(job) = &mut mode.replicated_job else {
            return Err(Exit::failure(
                "max-concurrent can only be used with replicated-job mode",
            ));
        };
        job.max_concurrent = Some(max);
    }
    if let Some(count) = uint(flags, "replicas") {
        let Some(replicas) = replicas_mut(mode) else {
            return Err(Exit::failure(
                "replicas can only be used with replicated mode",
            ));
        };
        *replicas = Some(count);
    }
    Ok(())
}

fn apply_container(flags: &Flags, container: &mut ContainerSpec) -> CliResult {
    set(&mut container.image, flags.get("image"));
    if let Some(line) = flags.get("args") {
        container.args = split_command_line(line)?;
    }
    if let Some(line) = flags.get("entrypoint") {
        container.command = split_command_line(line)?;
    }
    apply_health(flags, &mut container.healthcheck)
}

fn apply_health(flags: &Flags, health: &mut Option<HealthConfig>) -> CliResult {
    let names = [
        "health-cmd",
        "health-interval",
        "health-timeout",
        "health-retries",
        "health-start-period",
        "health-start-interval",
    ];
    let given = any_changed(flags, &names);
    if flags.bool("no-healthcheck") {
        if given {
            return Err(Exit::failure(
                "--no-healthcheck conflicts with --health-* options",
            ));
        }
        *health = Some(HealthConfig {
            test: vec!["NONE".to_owned()],
            ..HealthConfig::default()
        });
        return Ok(());
    }
    if !given {
        return Ok(());
    }
    let health = health.get_or_insert_default();
    if health.test.first().is_some_and(|kind| kind == "NONE") {
        health.test.clear();
    }
    match flags.get("health-cmd") {
        Some("") => health.test.clear(),
        Some(command) => health.test = vec!["CMD-SHELL".to_owned(), command.to_owned()],
        None => {}
    }
    set(&mut health.interval, flags.duration("health-interval"));
    set(&mut health.timeout, flags.duration("health-timeout"));
    set(&mut health.retries, flags.int("health-retries"));
    set(
        &mut health.start_period,
        flags.duration("health-start-period"),
    );
    set(
        &mut health.start_interval,
        flags.duration("health-start-interval"),
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::flags::{self, FlagOrder};
    use crate::commands::service::flags::{SHARED, UPDATE};
    use serde_json::{Value, json};
    use skep_client::host::Host;

    /// Returns the request body for flags that need no request to the daemon.
    fn updated(spec: Value, args: &str) -> Value {
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        let table = flags::table(&[SHARED, UPDATE]);
        let parsed = flags::parse(&table, &args, FlagOrder::Mixed, crate::opts::check).unwrap();
        let client = Client::new(Host::Unix(String::new()));
        let mut document = SpecDocument::decode(spec).unwrap();
        apply_flags(&client, &parsed.flags, &mut document).unwrap();
        document.to_json().unwrap()
    }

    #[test]
    fn new_sections_start_from_dockers_defaults() {
        let spec = json!({"Mode": {"Replicated": {"Replicas": 2}}});
        let args = "--replicas 0 --force --restart-condition none --update-max-failure-ratio 0.25";
        assert_eq!(
            updated(spec, args),
            json!({
                "Mode": {"Replicated": {"Replicas": 0}},
                "TaskTemplate": {
                    "ForceUpdate": 1,
                    "RestartPolicy": {"Condition": "none", "Delay": 5_000_000_000_i64, "MaxAttempts": 0},
                },
                "UpdateConfig": {
                    "Parallelism": 1, "Delay": 0, "Monitor": 5_000_000_000_i64,
                    "FailureAction": "pause", "MaxFailureRatio": 0.25, "Order": "stop-first",
                },
            })
        );
    }

    #[test]
    fn lists_are_edited_as_dockers_client_edits_them() {
        let spec = json!({
            "TaskTemplate": {"ContainerSpec": {
                "Env": ["A=1", "B=2"], "Hosts": ["10.0.0.1 db cache"],
                "CapabilityAdd": ["CAP_KILL"], "CapabilityDrop": ["CAP_CHOWN", "CAP_MKNOD"],
                "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 1}],
            }},
            "EndpointSpec": {"Ports": [{"TargetPort": 80}, {"TargetPort": 53, "Protocol": "udp"}]},
        });
        let args = "--env-rm A --env-add B=3 --host-rm db --cap-add chown --cap-add reset \
            --dns-add 10.0.0.2 --dns-add 10.0.0.2 --ulimit-add nofile=2:3 --publish-rm 80";
        assert_eq!(
            updated(spec, args),
            json!({
                "TaskTemplate": {"ContainerSpec": {
                    "Env": ["B=3"], "Hosts": ["10.0.0.1 cache"],
                    "CapabilityAdd": [], "CapabilityDrop": ["CAP_MKNOD"],
                    "DNSConfig": {"Nameservers": ["10.0.0.2"]},
                    "Ulimits": [{"Name": "nofile", "Soft": 2, "Hard": 3}],
                }},
                "EndpointSpec": {"Ports": [{"TargetPort": 53, "Protocol": "udp"}]},
            })
        );
    }
}
