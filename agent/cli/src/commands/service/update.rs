//! `service update`, `scale` and `rollback`.

use super::spec::{apply_scalars, pin_image};
use super::target::{path, registry_auth};
use super::{devices, progress, update_lists};
use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::client::{Query, RequestResult};
use crate::commands::image;
use crate::json::Value;
use crate::opts;
use crate::output::exit::{self, CliResult, Exit};

/// Submits a spec as an update of `service` and returns the daemon's warnings.
fn submit_update(
    inv: &Invocation,
    service: &Value,
    spec: &Value,
    rollback: bool,
    auth: Option<&str>,
) -> RequestResult<Vec<String>> {
    let query = Query::new()
        .with("version", service.int("Version.Index").to_string())
        .with("registryAuthFrom", "spec")
        .with_nonempty("rollback", if rollback { "previous" } else { "" });
    let path = query.append_to(&path(service.text("ID"), "/update"));
    let response = inv.client.post_document_with_auth(auth, &path, spec)?;
    Ok(response
        .strings("Warnings")
        .into_iter()
        .map(str::to_owned)
        .collect())
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let interrupt = progress::Interrupt::install(flags.bool("detach"))?;
    let name = &inv.operands[0];
    let service = inv.client.get(&path(name, ""))?;
    let rollback = flags.bool("rollback");
    if rollback {
        let tables = [super::flags::SHARED, super::flags::UPDATE];
        let known = crate::args::flags::table(&tables);
        let other =
            |long: &str| !matches!(long, "rollback" | "detach" | "quiet") && flags.changed(long);
        if known.iter().any(|flag| other(flag.long)) {
            return Err(Exit::failure(
                "other flags may not be combined with --rollback",
            ));
        }
    }
    let mut spec = service.at("Spec").clone();
    apply_flags(inv, &mut spec)?;
    let auth = registry_auth(inv, &spec)?;
    let auth = auth.as_deref();
    let mut warning = None;
    if flags.changed("image") {
        warning = pin_image(inv, &mut spec, !flags.bool("no-resolve-image"), auth);
    }
    if flags.bool("prefetch") {
        image::prefetch_for(inv, &spec)?;
    }
    for line in submit_update(inv, &service, &spec, rollback, auth)? {
        exit::warn(&line);
    }
    if let Some(warning) = warning {
        exit::warn(&warning);
    }
    exit::print_line(name)?;
    if flags.bool("detach") {
        Ok(())
    } else {
        progress::wait(inv, name, flags.bool("quiet"), &interrupt)
    }
}

pub(super) fn rollback(inv: &Invocation) -> CliResult {
    let interrupt = progress::Interrupt::install(inv.flags.bool("detach"))?;
    let name = &inv.operands[0];
    let service = inv.client.get(&path(name, ""))?;
    for warning in submit_update(inv, &service, service.at("Spec"), true, None)? {
        exit::warn(&warning);
    }
    exit::print_line(name)?;
    if inv.flags.bool("detach") {
        Ok(())
    } else {
        progress::wait(inv, name, inv.flags.bool("quiet"), &interrupt)
    }
}

pub(super) fn scale(inv: &Invocation) -> CliResult {
    let mut targets: Vec<(&str, i64)> = Vec::new();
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
        targets.push((name, i64::from(count?)));
    }
    let interrupt = progress::Interrupt::install(inv.flags.bool("detach"))?;
    let (mut failures, mut done) = (Vec::new(), Vec::new());
    for (name, count) in targets {
        match scale_one(inv, name, count) {
            Ok(()) => done.push(name),
            Err(exit) => failures.push(format!("{name}: {}", exit.message)),
        }
    }
    if !inv.flags.bool("detach") {
        for name in done {
            if let Err(exit) = progress::wait(inv, name, false, &interrupt) {
                failures.push(format!("{name}: {}", exit.message));
            }
        }
    }
    Exit::from_failures(failures)
}

fn scale_one(inv: &Invocation, name: &str, count: i64) -> CliResult {
    let service = inv.client.get(&path(name, ""))?;
    let mut spec = service.at("Spec").clone();
    if !spec.at("Mode.Replicated").is_null() {
        spec.at_mut("Mode.Replicated").set("Replicas", count);
    } else if !spec.at("Mode.ReplicatedJob").is_null() {
        spec.at_mut("Mode.ReplicatedJob")
            .set("TotalCompletions", count);
    } else {
        return Err(Exit::failure(
            "scale can only be used with replicated or replicated-job mode",
        ));
    }
    for warning in submit_update(inv, &service, &spec, false, None)? {
        exit::warn(&warning);
    }
    exit::print_line(&format!("{name} scaled to {count}"))
}

/// Applies the flags to a spec.
fn apply_flags(inv: &Invocation, spec: &mut Value) -> CliResult {
    let flags = &inv.flags;
    apply_replicas(flags, spec)?;
    apply_scalars(flags, spec)?;
    if flags.bool("force") {
        let forced = spec.int("TaskTemplate.ForceUpdate");
        spec.at_mut("TaskTemplate").set("ForceUpdate", forced + 1);
    }
    update_lists::apply_flags(inv, spec)?;
    devices::apply_labels(flags, spec.at_mut("Labels"))?;
    apply_container(flags, spec.at_mut("TaskTemplate.ContainerSpec"))
}

fn apply_replicas(flags: &Flags, spec: &mut Value) -> CliResult {
    let replicated = !spec.at("Mode.Replicated").is_null();
    let job = !spec.at("Mode.ReplicatedJob").is_null();
    if let Some(max) = flags.int("max-concurrent") {
        if !job {
            return Err(Exit::failure(
                "max-concurrent can only be used with replicated-job mode",
            ));
        }
        spec.at_mut("Mode.ReplicatedJob").set("MaxConcurrent", max);
    }
    if let Some(count) = flags.int("replicas") {
        if replicated {
            spec.at_mut("Mode.Replicated").set("Replicas", count);
        } else if job {
            spec.at_mut("Mode.ReplicatedJob")
                .set("TotalCompletions", count);
        } else {
            return Err(Exit::failure(
                "replicas can only be used with replicated mode",
            ));
        }
    }
    Ok(())
}

fn apply_container(flags: &Flags, container: &mut Value) -> CliResult {
    if let Some(image) = flags.get("image") {
        container.set("Image", image);
    }
    for (flag, field) in [("args", "Args"), ("entrypoint", "Command")] {
        if let Some(line) = flags.get(flag) {
            container.set(field, opts::service::split_command_line(line)?);
        }
    }
    apply_health(flags, container)
}

fn apply_health(flags: &Flags, container: &mut Value) -> CliResult {
    let numbers = [
        ("Interval", flags.duration("health-interval")),
        ("Timeout", flags.duration("health-timeout")),
        ("Retries", flags.int("health-retries")),
        ("StartPeriod", flags.duration("health-start-period")),
        ("StartInterval", flags.duration("health-start-interval")),
    ];
    let given = flags.changed("health-cmd") || numbers.iter().any(|(_, n)| n.is_some());
    if flags.bool("no-healthcheck") {
        if given {
            return Err(Exit::failure(
                "--no-healthcheck conflicts with --health-* options",
            ));
        }
        let mut none = Value::Null;
        none.set("Test", vec!["NONE".to_owned()]);
        container.set("Healthcheck", none);
        return Ok(());
    }
    if !given {
        return Ok(());
    }
    let health = container.at_mut("Healthcheck");
    if health.strings("Test").first() == Some(&"NONE") {
        health.remove("Test");
    }
    match flags.get("health-cmd") {
        Some("") => health.remove("Test"),
        Some(command) => health.set("Test", vec!["CMD-SHELL".to_owned(), command.to_owned()]),
        None => {}
    }
    for (field, number) in numbers {
        if let Some(number) = number {
            health.set(field, number);
        }
    }
    Ok(())
}
