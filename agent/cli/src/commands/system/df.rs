//! The `system df` command.

use crate::args::command::Invocation;
use crate::commands::{container, image, volume};
use crate::json::Value;
use crate::output::exit::{self, CliResult};
use crate::output::format::{Listing, Row};
use crate::output::units;

const SUMMARY: Listing = Listing {
    row_type: "formatter.diskUsageImagesContext",
    columns: "{{.Type}}\\t{{.TotalCount}}\\t{{.Active}}\\t{{.Size}}\\t{{.Reclaimable}}",
    quiet: "{{.Type}}",
    headers: &[
        ("Type", "TYPE"),
        ("TotalCount", "TOTAL"),
        ("Active", "ACTIVE"),
        ("Size", "SIZE"),
        ("Reclaimable", "RECLAIMABLE"),
    ],
};

pub(super) fn run(inv: &Invocation) -> CliResult {
    let usage = inv.client.get("/system/df")?;
    let format = inv.flags.str("format");
    if inv.flags.bool("verbose") {
        if format == "json" || format.starts_with("{{") {
            let template = crate::output::format::document_template(format)?;
            let scope = crate::output::template::Scope::document();
            return exit::print_line(&template.execute(&usage, scope)?);
        }
        return print_verbose(&usage);
    }
    let rows = [
        images_row(&usage),
        containers_row(&usage),
        volumes_row(&usage),
        cache_row(&usage),
    ];
    SUMMARY.print(&SUMMARY.resolve_format(format, false), &rows)
}

fn summary_row(kind: &str, total: usize, active: usize, size: f64, reclaimable: String) -> Value {
    Row::new()
        .with("Type", kind)
        .with("TotalCount", total.to_string())
        .with("Active", active.to_string())
        .with("Size", units::human_size(size))
        .with("Reclaimable", reclaimable)
        .build()
}

/// Formats the size `part`, followed by its percentage of `total` unless `total` is zero.
fn size_with_percent(part: f64, total: f64) -> String {
    let text = units::human_size(part);
    // The percentage is truncated to an integer.
    if total > 0.0 {
        format!("{text} ({}%)", (part * 100.0 / total) as i64)
    } else {
        text
    }
}

fn images_row(usage: &Value) -> Value {
    let images = usage.list("Images");
    let size = usage.float("LayersSize");
    let used: f64 = images
        .iter()
        .filter(|i| i.int("Containers") != 0)
        .filter(|i| i.int("Size") != -1 && i.int("SharedSize") != -1)
        .map(|i| i.float("Size") - i.float("SharedSize"))
        .sum();
    let active = images.iter().filter(|i| i.int("Containers") > 0).count();
    summary_row(
        "Images",
        images.len(),
        active,
        size,
        size_with_percent(size - used, size),
    )
}

fn containers_row(usage: &Value) -> Value {
    let containers = usage.list("Containers");
    let is_active = |c: &&Value| matches!(c.text("State"), "running" | "paused" | "restarting");
    let size: f64 = containers.iter().map(|c| c.float("SizeRw")).sum();
    let idle: f64 = containers
        .iter()
        .filter(|c| !is_active(c))
        .map(|c| c.float("SizeRw"))
        .sum();
    summary_row(
        "Containers",
        containers.len(),
        containers.iter().filter(is_active).count(),
        size,
        size_with_percent(idle, size),
    )
}

fn volumes_row(usage: &Value) -> Value {
    let volumes = usage.list("Volumes");
    let sized = |v: &&Value| v.int("UsageData.Size") != -1;
    let size: f64 = volumes
        .iter()
        .filter(sized)
        .map(|v| v.float("UsageData.Size"))
        .sum();
    let idle: f64 = volumes
        .iter()
        .filter(sized)
        .filter(|v| v.int("UsageData.RefCount") == 0)
        .map(|v| v.float("UsageData.Size"))
        .sum();
    let active = volumes
        .iter()
        .filter(|v| v.int("UsageData.RefCount") > 0)
        .count();
    summary_row(
        "Local Volumes",
        volumes.len(),
        active,
        size,
        size_with_percent(idle, size),
    )
}

fn cache_row(usage: &Value) -> Value {
    let records = usage.list("BuildCache");
    let size: f64 = records
        .iter()
        .filter(|r| !r.bool("Shared"))
        .map(|r| r.float("Size"))
        .sum();
    let active = records.iter().filter(|r| r.bool("InUse")).count();
    summary_row(
        "Build Cache",
        records.len(),
        active,
        size,
        units::human_size(size),
    )
}

const IMAGES_FORMAT: &str = "table {{.Repository}}\\t{{.Tag}}\\t{{.ID}}\\t{{.CreatedSince}}\\t{{.Size}}\\t{{.SharedSize}}\\t{{.UniqueSize}}\\t{{.Containers}}";
const CONTAINERS_FORMAT: &str = "table {{.ID}}\\t{{.Image}}\\t{{.Command}}\\t{{.LocalVolumes}}\\t{{.Size}}\\t{{.RunningFor}}\\t{{.Status}}\\t{{.Names}}";
const VOLUMES_FORMAT: &str = "table {{.Name}}\\t{{.Links}}\\t{{.Size}}";

fn print_verbose(usage: &Value) -> CliResult {
    // One row per image, under its first name.
    let rows: Vec<Value> = usage
        .list("Images")
        .iter()
        .filter_map(|i| image::rows(i, true, false, false).into_iter().next())
        .collect();
    exit::print("Images space usage:\n\n")?;
    exit::print(&image::LISTING.render(IMAGES_FORMAT, &rows)?)?;
    let rows: Vec<Value> = usage
        .list("Containers")
        .iter()
        .map(|c| {
            let mut row = container::row(c, true);
            row.set("Size", units::short_size(c.float("SizeRw")));
            row
        })
        .collect();
    exit::print("\nContainers space usage:\n\n")?;
    exit::print(&container::LISTING.render(CONTAINERS_FORMAT, &rows)?)?;
    let rows: Vec<Value> = usage.list("Volumes").iter().map(volume::row).collect();
    exit::print("\nLocal Volumes space usage:\n\n")?;
    exit::print(&volume::LISTING.render(VOLUMES_FORMAT, &rows)?)?;
    let size: f64 = usage
        .list("BuildCache")
        .iter()
        .map(|r| r.float("Size"))
        .sum();
    exit::print(&format!(
        "\nBuild cache usage: {}\n\nCACHE ID   CACHE TYPE   SIZE      CREATED   LAST USED   USAGE     SHARED\n",
        units::human_size(size)
    ))
}
