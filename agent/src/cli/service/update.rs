//! `service update`, `scale` and `rollback`.

use super::super::command::Invocation;
use super::super::convert;
use super::super::exit::{self, Exit, Outcome};
use super::super::flags::Flags;
use super::super::http::{Answer, Query};
use super::super::image;
use super::super::json::Value;
use super::spec::{pin_image, scalars};
use super::target::{path, registry_auth};
use super::{hardware, lists, progress};

/// Submits a spec as an update of `service` and returns the daemon's warnings.
fn write_back(
    inv: &Invocation,
    service: &Value,
    spec: &Value,
    rollback: bool,
    login: Option<&str>,
) -> Answer<Vec<String>> {
    let query = Query::new()
        .with("version", service.int("Version.Index").to_string())
        .with("registryAuthFrom", "spec")
        .some("rollback", if rollback { "previous" } else { "" });
    let path = query.on(&path(service.text("ID"), "/update"));
    let answer = inv.client.post_document_as(login, &path, spec)?;
    Ok(answer
        .strings("Warnings")
        .into_iter()
        .map(str::to_owned)
        .collect())
}

pub(super) fn run(inv: &Invocation) -> Outcome {
    let flags = &inv.flags;
    let interrupt = progress::Interrupt::take(flags.bool("detach"))?;
    let name = &inv.operands[0];
    let service = inv.client.get(&path(name, ""))?;
    let rollback = flags.bool("rollback");
    if rollback {
        let tables = [super::flags::SHARED, super::flags::UPDATE];
        let known = super::super::flags::table(&tables);
        let other =
            |long: &str| !matches!(long, "rollback" | "detach" | "quiet") && flags.changed(long);
        if known.iter().any(|flag| other(flag.long)) {
            return Err(Exit::failure(
                "other flags may not be combined with --rollback",
            ));
        }
    }
    let mut spec = service.at("Spec").clone();
    edit(inv, &mut spec)?;
    let login = registry_auth(inv, &spec)?;
    let login = login.as_deref();
    let mut warning = None;
    if flags.changed("image") {
        warning = pin_image(inv, &mut spec, !flags.bool("no-resolve-image"), login);
    }
    if flags.bool("prefetch") {
        image::prefetch_for(inv, &spec)?;
    }
    for line in write_back(inv, &service, &spec, rollback, login)? {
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

pub(super) fn rollback(inv: &Invocation) -> Outcome {
    let interrupt = progress::Interrupt::take(inv.flags.bool("detach"))?;
    let name = &inv.operands[0];
    let service = inv.client.get(&path(name, ""))?;
    for warning in write_back(inv, &service, service.at("Spec"), true, None)? {
        exit::warn(&warning);
    }
    exit::print_line(name)?;
    if inv.flags.bool("detach") {
        Ok(())
    } else {
        progress::wait(inv, name, inv.flags.bool("quiet"), &interrupt)
    }
}

pub(super) fn scale(inv: &Invocation) -> Outcome {
    let mut wanted: Vec<(&str, i64)> = Vec::new();
    for word in &inv.operands {
        let (name, count) = word.split_once('=').filter(|(name, count)| !name.is_empty() && !count.is_empty()).ok_or_else(|| {
            Exit::failure(format!(
                "invalid scale specifier '{word}'.\nSee '{} {} --help'.\n\nUsage:  {0} {1} SERVICE=REPLICAS [SERVICE=REPLICAS...]\n\nScale one or multiple replicated services",
                inv.program, inv.path
            ))
        })?;
        let count = count.parse::<u32>().map_err(|_| {
            Exit::failure(format!("{name}: invalid replicas value {count}: strconv.ParseUint: parsing {count:?}: invalid syntax"))
        });
        wanted.push((name, i64::from(count?)));
    }
    let interrupt = progress::Interrupt::take(inv.flags.bool("detach"))?;
    let (mut failures, mut done) = (Vec::new(), Vec::new());
    for (name, count) in wanted {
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
    Exit::all(failures)
}

fn scale_one(inv: &Invocation, name: &str, count: i64) -> Outcome {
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
    for warning in write_back(inv, &service, &spec, false, None)? {
        exit::warn(&warning);
    }
    exit::print_line(&format!("{name} scaled to {count}"))
}

/// Applies the flags to a spec.
fn edit(inv: &Invocation, spec: &mut Value) -> Outcome {
    let flags = &inv.flags;
    replicas(flags, spec)?;
    scalars(flags, spec)?;
    if flags.bool("force") {
        let forced = spec.int("TaskTemplate.ForceUpdate");
        spec.at_mut("TaskTemplate").set("ForceUpdate", forced + 1);
    }
    lists::change(inv, spec)?;
    hardware::label(flags, spec.at_mut("Labels"))?;
    container(flags, spec.at_mut("TaskTemplate.ContainerSpec"))
}

fn replicas(flags: &Flags, spec: &mut Value) -> Outcome {
    let replicated = !spec.at("Mode.Replicated").is_null();
    let job = !spec.at("Mode.ReplicatedJob").is_null();
    if let Some(most) = flags.int("max-concurrent") {
        if !job {
            return Err(Exit::failure(
                "max-concurrent can only be used with replicated-job mode",
            ));
        }
        spec.at_mut("Mode.ReplicatedJob").set("MaxConcurrent", most);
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

fn container(flags: &Flags, container: &mut Value) -> Outcome {
    if let Some(image) = flags.get("image") {
        container.set("Image", image);
    }
    for (flag, field) in [("args", "Args"), ("entrypoint", "Command")] {
        if let Some(line) = flags.get(flag) {
            container.set(field, convert::service::command_line(line)?);
        }
    }
    health(flags, container)
}

fn health(flags: &Flags, container: &mut Value) -> Outcome {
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
