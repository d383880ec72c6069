//! `service inspect`, as JSON or with `--pretty`.

use super::target::path;
use crate::args::command::Invocation;
use crate::client::{RequestError, RequestResult};
use crate::commands::inspect;
use crate::json::Value;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::template::Scope;
use crate::output::time::Timestamp;
use crate::output::units;

pub(super) fn run(inv: &Invocation) -> CliResult {
    if !inv.flags.bool("pretty") {
        return inspect::print_each(inv, &inv.operands, |name| {
            fetch_service(inv, name, |url| inv.client.get_text(url))
                .map(|text| (text, Scope::typed_document()))
        });
    }
    if inv.flags.changed("format") {
        return Err(Exit::failure(
            "--format is incompatible with human friendly format",
        ));
    }
    // Print only at the end, so that an unknown name produces no partial output.
    let mut page = String::new();
    for name in &inv.operands {
        let service = fetch_service(inv, name, |url| inv.client.get(url))?;
        let networks: Vec<String> = service
            .list("Spec.TaskTemplate.Networks")
            .iter()
            .filter_map(|n| {
                inv.client
                    .get(&format!("/networks/{}", n.text("Target")))
                    .ok()
            })
            .map(|network| network.text("Name").to_owned())
            .collect();
        page += &render(&service, &networks);
    }
    exit::print(&page)
}

/// Fetches a service with the daemon's defaults filled in.
fn fetch_service<T>(
    _inv: &Invocation,
    name: &str,
    get: impl Fn(&str) -> RequestResult<T>,
) -> RequestResult<T> {
    get(&path(name, "?insertDefaults=true")).map_err(|error| match error.is_not_found() {
        true => RequestError::local(format!("Error: no such service: {name}")),
        false => error,
    })
}

fn ago(timestamp: &str) -> String {
    let seconds = Timestamp::parse(timestamp).map_or(0, Timestamp::age_seconds);
    format!("{} ago", units::human_duration(seconds))
}

/// The `--pretty` output being built.
struct Page(String);

impl Page {
    fn line(&mut self, label: &str, value: impl std::fmt::Display) {
        self.0 += &format!("{label}{value}\n");
    }

    /// Adds a line unless the value is empty.
    fn line_if_set(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.line(label, value);
        }
    }

    fn title(&mut self, title: &str) {
        self.0 += title;
        self.0.push('\n');
    }
}

fn render(service: &Value, networks: &[String]) -> String {
    let spec = service.at("Spec");
    let mut page = Page("\n".to_owned());
    page.line("ID:\t\t", service.text("ID"));
    page.line("Name:\t\t", spec.text("Name"));
    let labels = spec.sorted("Labels");
    if !labels.is_empty() {
        page.title("Labels:");
        for (key, value) in labels {
            let value = value.str();
            page.title(&if value.is_empty() {
                format!(" {key}")
            } else {
                format!(" {key}={value}")
            });
        }
    }
    write_mode(&mut page, spec.at("Mode"));
    write_update_status(&mut page, service.at("UpdateStatus"));
    write_placement(&mut page, spec.at("TaskTemplate.Placement"));
    write_update_config(
        &mut page,
        spec.at("UpdateConfig"),
        "UpdateConfig:",
        "Update order:      ",
    );
    write_update_config(
        &mut page,
        spec.at("RollbackConfig"),
        "RollbackConfig:",
        "Rollback order:    ",
    );
    write_container(&mut page, spec.at("TaskTemplate.ContainerSpec"));
    write_log_driver(&mut page, spec.at("TaskTemplate.LogDriver"));
    write_resources(&mut page, spec.at("TaskTemplate.Resources"));
    if !networks.is_empty() {
        page.title(&format!("Networks: {} ", networks.join(" ")));
    }
    let mode = match spec.text("EndpointSpec.Mode") {
        "" => service.text("Endpoint.Spec.Mode"),
        mode => mode,
    };
    page.line("Endpoint Mode:\t", mode);
    write_ports(&mut page, service.list("Endpoint.Ports"));
    write_health(&mut page, spec.at("TaskTemplate.ContainerSpec.Healthcheck"));
    // Each row of a listing ends with an extra newline.
    page.0.push('\n');
    page.0
}

fn write_mode(page: &mut Page, mode: &Value) {
    if !mode.at("Global").is_null() {
        page.title("Service Mode:\tGlobal");
    } else if !mode.at("Replicated").is_null() {
        page.title("Service Mode:\tReplicated");
        if !mode.at("Replicated.Replicas").is_null() {
            page.line(" Replicas:\t", mode.int("Replicated.Replicas"));
        }
    } else {
        page.title("Service Mode:");
    }
}

fn write_update_status(page: &mut Page, status: &Value) {
    if status.text("State").is_empty() {
        return;
    }
    page.title("UpdateStatus:");
    page.line(" State:\t\t", status.text("State"));
    if !status.text("StartedAt").is_empty() {
        page.line(" Started:\t", ago(status.text("StartedAt")));
    }
    if status.text("State") == "completed" && !status.text("CompletedAt").is_empty() {
        page.line(" Completed:\t", ago(status.text("CompletedAt")));
    }
    page.line(" Message:\t", status.text("Message"));
}

fn write_placement(page: &mut Page, placement: &Value) {
    page.title("Placement:");
    let constraints = placement.strings("Constraints");
    if !constraints.is_empty() {
        page.line(" Constraints:\t", format!("[{}]", constraints.join(" ")));
    }
    let preferences: Vec<String> = placement
        .list("Preferences")
        .iter()
        .map(|p| format!("spread={}", p.text("Spread.SpreadDescriptor")))
        .collect();
    if !preferences.is_empty() {
        page.line(" Preferences:   ", format!("[{}]", preferences.join(" ")));
    }
    if placement.int("MaxReplicas") > 0 {
        page.line(" Max Replicas Per Node:   ", placement.int("MaxReplicas"));
    }
}

fn write_update_config(page: &mut Page, config: &Value, title: &str, order: &str) {
    if config.is_null() {
        return;
    }
    page.title(title);
    page.line(" Parallelism:\t", config.int("Parallelism"));
    if config.int("Delay") > 0 {
        page.line(" Delay:\t\t", units::duration(config.int("Delay")));
    }
    page.line(" On failure:\t", config.text("FailureAction"));
    if config.int("Monitor") > 0 {
        page.line(
            " Monitoring Period: ",
            units::duration(config.int("Monitor")),
        );
    }
    page.line(
        " Max failure ratio: ",
        units::significant(config.float("MaxFailureRatio"), 9),
    );
    page.line(&format!(" {order}"), config.text("Order"));
}

fn write_container(page: &mut Page, container: &Value) {
    page.title("ContainerSpec:");
    page.line(" Image:\t\t", container.text("Image"));
    for (label, field) in [(" Args:\t\t", "Args"), (" Env:\t\t", "Env")] {
        let values = container.strings(field);
        if !values.is_empty() {
            page.line(label, values.join(" ") + " ");
        }
    }
    page.line_if_set(" Dir:\t\t", container.text("Dir"));
    if !container.at("Init").is_null() {
        page.line(" Init:\t\t", container.bool("Init"));
    }
    page.line_if_set(" User: ", container.text("User"));
    let (add, drop) = (
        container.strings("CapabilityAdd"),
        container.strings("CapabilityDrop"),
    );
    if !add.is_empty() || !drop.is_empty() {
        page.title("Capabilities:");
        page.line_if_set(" Add: ", &add.join(", "));
        page.line_if_set(" Drop: ", &drop.join(", "));
    }
    let sysctls = container.sorted("Sysctls");
    if !sysctls.is_empty() {
        page.title("SysCtls:");
        for (key, value) in sysctls {
            page.line(&format!(" {key}: "), value.str());
        }
    }
    let limits = container.list("Ulimits");
    if !limits.is_empty() {
        page.title("Ulimits:");
        for limit in limits {
            let bounds = format!("{}:{}", limit.int("Soft"), limit.int("Hard"));
            page.line(&format!(" {}: ", limit.text("Name")), bounds);
        }
    }
    write_mounts(page, container);
}

fn write_mounts(page: &mut Page, container: &Value) {
    let mounts = container.list("Mounts");
    if !mounts.is_empty() {
        page.title("Mounts:");
        for mount in mounts {
            page.line(" Target:\t", mount.text("Target"));
            page.line("  Source:\t", mount.text("Source"));
            page.line("  ReadOnly:\t", mount.bool("ReadOnly"));
            page.line("  Type:\t\t", mount.text("Type"));
        }
    }
    for (title, field, name) in [
        ("Configs:", "Configs", "ConfigName"),
        ("Secrets:", "Secrets", "SecretName"),
    ] {
        let files = container.list(field);
        if !files.is_empty() {
            page.title(title);
            for file in files {
                page.line(" Target:\t", file.text("File.Name"));
                page.line("  Source:\t", file.text(name));
            }
        }
    }
}

fn write_log_driver(page: &mut Page, driver: &Value) {
    if driver.is_null() {
        return;
    }
    page.title("Log Driver:");
    page.line_if_set(" Name:\t\t", driver.text("Name"));
    let options = driver.sorted("Options");
    if !options.is_empty() {
        page.title(" LogOpts:");
        for (key, value) in options {
            page.line(&format!("  {key}:       "), value.str());
        }
    }
    page.title("");
}

fn write_resources(page: &mut Page, resources: &Value) {
    if resources.is_null() {
        return;
    }
    let part = |page: &mut Page, title: &str, part: &Value| {
        let (cpus, memory) = (part.float("NanoCPUs") / 1e9, part.float("MemoryBytes"));
        if cpus <= 0.0 && memory <= 0.0 {
            return;
        }
        page.title(title);
        if cpus > 0.0 {
            page.line("  CPU:\t\t", cpus);
        }
        if memory > 0.0 {
            page.line("  Memory:\t", units::binary_size(memory));
        }
    };
    page.title("Resources:");
    part(page, " Reservations:", resources.at("Reservations"));
    part(page, " Limits:", resources.at("Limits"));
    if resources.int("Limits.Pids") > 0 {
        page.line("  PIDs:\t\t", resources.int("Limits.Pids"));
    }
}

fn write_ports(page: &mut Page, ports: &[Value]) {
    if ports.is_empty() {
        return;
    }
    page.title("Ports:");
    for port in ports {
        page.line(" PublishedPort = ", port.int("PublishedPort"));
        page.line("  Protocol = ", port.text("Protocol"));
        page.line("  TargetPort = ", port.int("TargetPort"));
        page.line("  PublishMode = ", port.text("PublishMode"));
    }
    // Docker's output has a trailing space after the last port.
    page.0.pop();
    page.0 += " \n";
}

fn write_health(page: &mut Page, health: &Value) {
    if health.is_null() {
        return;
    }
    let duration = |field: &str| units::duration(health.int(field));
    page.title(" Healthcheck:");
    page.line("  Interval = ", duration("Interval"));
    page.line("  Retries = ", health.int("Retries"));
    page.line("  StartPeriod =\t", duration("StartPeriod"));
    page.line("  Timeout =\t", duration("Timeout"));
    let tests = health.strings("Test");
    if !tests.is_empty() {
        page.title("  Tests:");
        tests
            .iter()
            .for_each(|test| page.line("\t Test = ", format!("{test} ")));
    }
}
