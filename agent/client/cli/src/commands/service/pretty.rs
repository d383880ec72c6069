//! `service inspect`, as JSON or with `--pretty`.

use super::spec::RATIO_SCALE;
use crate::args::command::Invocation;
use crate::render::inspect;
use crate::render::text::age_seconds;
use skep_client::Answer as _;
use skep_client::{Client, RequestError, RequestResult};
use skep_console::exit::{self, CliResult, Exit};
use skep_console::template::Scope;
use skep_console::units;
use skep_model::{
    ContainerSpec, Driver, FileKind, HealthConfig, Placement, ResourceRequirements, ServiceMode,
    UpdateConfig, WallTime,
};
use skep_types::service::{Port, Service, UpdateStatus};
use skep_types::state::UpdateState;

pub(super) fn run(inv: &Invocation) -> CliResult {
    if !inv.flags.bool("pretty") {
        return inspect::print_each(inv.flags.str("format"), &inv.operands, |name| {
            fetch_service(&inv.client, name).map(|text| (text, Scope::typed_document()))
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
        let service: Service = skep_client::decode(&fetch_service(&inv.client, name)?)?;
        let attachments = service.spec.task_template.networks.iter();
        let networks: Vec<String> = attachments
            .filter_map(|attachment| {
                inv.client
                    .inspect_network(&attachment.target)
                    .or_unchecked("which networks the service has")
            })
            .map(|network| network.name)
            .collect();
        page += &render(&service, &networks);
    }
    exit::print(&page)
}

/// Fetches a service with the daemon's defaults filled in.
fn fetch_service(client: &Client, name: &str) -> RequestResult<String> {
    client.inspect_service_text(name).map_err(|error| {
        if error.is_not_found() {
            RequestError::local(format!("Error: no such service: {name}"))
        } else {
            error
        }
    })
}

fn ago(time: WallTime) -> String {
    format!("{} ago", units::human_duration(age_seconds(time)))
}

/// The `--pretty` output being built.
struct Page {
    text: String,
}

impl Page {
    fn line(&mut self, label: &str, value: impl std::fmt::Display) {
        self.text += &format!("{label}{value}\n");
    }

    /// Adds a line unless the value is empty.
    fn line_if_set(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.line(label, value);
        }
    }

    fn title(&mut self, title: &str) {
        self.text += title;
        self.text.push('\n');
    }
}

fn render(service: &Service, networks: &[String]) -> String {
    let spec = &service.spec;
    let task = &service.spec.task_template;
    let mut page = Page {
        text: "\n".to_owned(),
    };
    page.line("ID:\t\t", &service.id);
    page.line("Name:\t\t", &spec.name);
    if !spec.labels.is_empty() {
        page.title("Labels:");
        for (key, value) in &spec.labels {
            page.title(&if value.is_empty() {
                format!(" {key}")
            } else {
                format!(" {key}={value}")
            });
        }
    }
    write_mode(&mut page, &spec.mode);
    if let Some(status) = &service.update_status {
        write_update_status(&mut page, status);
    }
    page.title("Placement:");
    if let Some(placement) = &task.placement {
        write_placement(&mut page, placement);
    }
    if let Some(config) = &spec.update_config {
        write_update_config(&mut page, config, "UpdateConfig:", "Update order:      ");
    }
    if let Some(config) = &spec.rollback_config {
        write_update_config(&mut page, config, "RollbackConfig:", "Rollback order:    ");
    }
    write_container(&mut page, &task.container_spec);
    if let Some(driver) = &task.log_driver {
        write_log_driver(&mut page, driver);
    }
    if let Some(resources) = &task.resources {
        write_resources(&mut page, resources);
    }
    if !networks.is_empty() {
        page.title(&format!("Networks: {} ", networks.join(" ")));
    }
    let mode = match &spec.endpoint_spec {
        Some(endpoint) if !endpoint.mode.is_empty() => &endpoint.mode,
        _ => &service.endpoint.spec.mode,
    };
    page.line("Endpoint Mode:\t", mode);
    write_ports(&mut page, &service.endpoint.ports);
    if let Some(health) = &task.container_spec.healthcheck {
        write_health(&mut page, health);
    }
    // Each row of a listing ends with an extra newline.
    page.text.push('\n');
    page.text
}

fn write_mode(page: &mut Page, mode: &ServiceMode) {
    if mode.global.is_some() {
        page.title("Service Mode:\tGlobal");
    } else if let Some(replicated) = &mode.replicated {
        page.title("Service Mode:\tReplicated");
        if let Some(replicas) = replicated.replicas {
            page.line(" Replicas:\t", replicas);
        }
    } else {
        page.title("Service Mode:");
    }
}

fn write_update_status(page: &mut Page, status: &UpdateStatus) {
    if status.state == UpdateState::Unset {
        return;
    }
    page.title("UpdateStatus:");
    page.line(" State:\t\t", &status.state);
    if let Some(time) = status.started_at {
        page.line(" Started:\t", ago(time));
    }
    if let Some(time) = status
        .completed_at
        .filter(|_| status.state == UpdateState::Completed)
    {
        page.line(" Completed:\t", ago(time));
    }
    page.line(" Message:\t", &status.message);
}

fn write_placement(page: &mut Page, placement: &Placement) {
    if !placement.constraints.is_empty() {
        page.line(
            " Constraints:\t",
            format!("[{}]", placement.constraints.join(" ")),
        );
    }
    let preferences: Vec<String> = placement
        .preferences
        .iter()
        .map(|preference| preference.spread.clone().unwrap_or_default())
        .map(|spread| format!("spread={}", spread.spread_descriptor))
        .collect();
    if !preferences.is_empty() {
        page.line(" Preferences:   ", format!("[{}]", preferences.join(" ")));
    }
    if placement.max_replicas > 0 {
        page.line(" Max Replicas Per Node:   ", placement.max_replicas);
    }
}

fn write_update_config(page: &mut Page, config: &UpdateConfig, title: &str, order: &str) {
    page.title(title);
    page.line(" Parallelism:\t", config.parallelism);
    if config.delay > 0 {
        page.line(" Delay:\t\t", units::duration(config.delay));
    }
    page.line(" On failure:\t", &config.failure_action);
    if config.monitor > 0 {
        page.line(" Monitoring Period: ", units::duration(config.monitor));
    }
    let ratio = f64::from(config.max_failure_ratio) / RATIO_SCALE;
    page.line(" Max failure ratio: ", units::significant(ratio, 9));
    page.line(&format!(" {order}"), &config.order);
}

fn write_container(page: &mut Page, container: &ContainerSpec) {
    page.title("ContainerSpec:");
    page.line(" Image:\t\t", &container.image);
    for (label, values) in [
        (" Args:\t\t", &container.args),
        (" Env:\t\t", &container.env),
    ] {
        if !values.is_empty() {
            page.line(label, values.join(" ") + " ");
        }
    }
    page.line_if_set(" Dir:\t\t", &container.dir);
    if let Some(init) = container.init {
        page.line(" Init:\t\t", init);
    }
    page.line_if_set(" User: ", &container.user);
    let add = &container.capability_add;
    let drop = &container.capability_drop;
    if !add.is_empty() || !drop.is_empty() {
        page.title("Capabilities:");
        page.line_if_set(" Add: ", &add.join(", "));
        page.line_if_set(" Drop: ", &drop.join(", "));
    }
    if !container.sysctls.is_empty() {
        page.title("SysCtls:");
        for (key, value) in &container.sysctls {
            page.line(&format!(" {key}: "), value);
        }
    }
    if !container.ulimits.is_empty() {
        page.title("Ulimits:");
        for limit in &container.ulimits {
            let bounds = format!("{}:{}", limit.soft, limit.hard);
            page.line(&format!(" {}: ", limit.name), bounds);
        }
    }
    write_mounts(page, container);
}

fn write_mounts(page: &mut Page, container: &ContainerSpec) {
    if !container.mounts.is_empty() {
        page.title("Mounts:");
        for mount in &container.mounts {
            page.line(" Target:\t", &mount.target);
            page.line("  Source:\t", &mount.source);
            page.line("  ReadOnly:\t", mount.read_only);
            page.line("  Type:\t\t", &mount.kind);
        }
    }
    for (title, kind) in [
        ("Configs:", FileKind::Config),
        ("Secrets:", FileKind::Secret),
    ] {
        let files: Vec<_> = container.files().filter(|file| file.kind == kind).collect();
        if !files.is_empty() {
            page.title(title);
            for file in files {
                page.line(" Target:\t", file.target.map_or("", |target| &target.name));
                page.line("  Source:\t", file.name);
            }
        }
    }
}

fn write_log_driver(page: &mut Page, driver: &Driver) {
    page.title("Log Driver:");
    page.line_if_set(" Name:\t\t", &driver.name);
    if !driver.options.is_empty() {
        page.title(" LogOpts:");
        for (key, value) in &driver.options {
            page.line(&format!("  {key}:       "), value);
        }
    }
    page.title("");
}

fn write_resources(page: &mut Page, resources: &ResourceRequirements) {
    let part = |page: &mut Page, title: &str, nano_cpus: i64, memory: i64| {
        if nano_cpus <= 0 && memory <= 0 {
            return;
        }
        page.title(title);
        if nano_cpus > 0 {
            page.line("  CPU:\t\t", nano_cpus as f64 / 1e9);
        }
        if memory > 0 {
            page.line("  Memory:\t", units::binary_size(memory as f64));
        }
    };
    page.title("Resources:");
    if let Some(reserved) = &resources.reservations {
        part(
            page,
            " Reservations:",
            reserved.nano_cpus,
            reserved.memory_bytes,
        );
    }
    if let Some(limits) = &resources.limits {
        part(page, " Limits:", limits.nano_cpus, limits.memory_bytes);
        if limits.pids > 0 {
            page.line("  PIDs:\t\t", limits.pids);
        }
    }
}

fn write_ports(page: &mut Page, ports: &[Port]) {
    if ports.is_empty() {
        return;
    }
    page.title("Ports:");
    for port in ports {
        page.line(" PublishedPort = ", port.published_port);
        page.line("  Protocol = ", &port.protocol);
        page.line("  TargetPort = ", port.target_port);
        page.line("  PublishMode = ", &port.publish_mode);
    }
    // Docker's output has a trailing space after the last port.
    page.text.pop();
    page.text += " \n";
}

fn write_health(page: &mut Page, health: &HealthConfig) {
    page.title(" Healthcheck:");
    page.line("  Interval = ", units::duration(health.interval));
    page.line("  Retries = ", health.retries);
    page.line("  StartPeriod =\t", units::duration(health.start_period));
    page.line("  Timeout =\t", units::duration(health.timeout));
    if !health.test.is_empty() {
        page.title("  Tests:");
        for test in &health.test {
            page.line("\t Test = ", format!("{test} "));
        }
    }
}
