//! The `system df` command.

use crate::args::command::Invocation;
use crate::render::{containers, images, volumes};
use skep_console::exit::{self, CliResult};
use skep_console::format::{Listing, Row};
use skep_console::units;
use skep_templates::json::Value;
use skep_types::container::ContainerSummary;
use skep_types::image::{ImageSummary, NOT_COMPUTED};
use skep_types::state::RunState;
use skep_types::system::{BuildCacheRecord, CopyUsage, DiskUsage};
use skep_types::volume::Volume;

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
    let usage = inv.client.disk_usage()?;
    let format = inv.flags.str("format");
    if inv.flags.bool("verbose") {
        if format == "json" || format.starts_with("{{") {
            let template = skep_console::format::document_template(format)?;
            let scope = skep_console::template::Scope::document();
            return exit::print_line(&template.execute(&usage.raw, scope)?);
        }
        return print_verbose(usage.typed);
    }
    let usage = usage.typed;
    let layers_size = usage.layers_size.unwrap_or(0) as f64;
    let mut rows = vec![
        images_row(&usage.images.unwrap_or_default(), layers_size),
        containers_row(&usage.containers.unwrap_or_default()),
        volumes_row(&usage.volumes.unwrap_or_default()),
        cache_row(&usage.build_cache.unwrap_or_default()),
    ];
    rows.extend(copy_rows(&usage.skep_copies));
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

fn images_row(images: &[ImageSummary], size: f64) -> Value {
    let used: f64 = images
        .iter()
        .filter(|i| i.containers != 0 && i.size != NOT_COMPUTED && i.shared_size != NOT_COMPUTED)
        .map(|i| i.size as f64 - i.shared_size as f64)
        .sum();
    let active = images.iter().filter(|i| i.containers > 0).count();
    summary_row(
        "Images",
        images.len(),
        active,
        size,
        size_with_percent(size - used, size),
    )
}

fn containers_row(containers: &[ContainerSummary]) -> Value {
    let is_active = |container: &&ContainerSummary| {
        matches!(
            container.state,
            RunState::Running | RunState::Paused | RunState::Restarting
        )
    };
    let size: f64 = containers.iter().map(|c| c.size_rw as f64).sum();
    let idle: f64 = containers
        .iter()
        .filter(|c| !is_active(c))
        .map(|c| c.size_rw as f64)
        .sum();
    summary_row(
        "Containers",
        containers.len(),
        containers.iter().filter(is_active).count(),
        size,
        size_with_percent(idle, size),
    )
}

fn volumes_row(volumes: &[Volume]) -> Value {
    let usages = || volumes.iter().filter_map(|v| v.usage_data.as_ref());
    let measured = || usages().filter(|usage| usage.size != -1);
    let size: f64 = measured().map(|usage| usage.size as f64).sum();
    let unused = measured().filter(|usage| usage.ref_count == 0);
    let idle: f64 = unused.map(|usage| usage.size as f64).sum();
    let active = usages().filter(|usage| usage.ref_count > 0).count();
    summary_row(
        "Local Volumes",
        volumes.len(),
        active,
        size,
        size_with_percent(idle, size),
    )
}

/// A node without replicated volumes has only Docker's rows. No prune reclaims any of this space.
fn copy_rows(copies: &[CopyUsage]) -> Vec<Value> {
    let points = copies.iter().map(|copy| copy.points).sum();
    let point_bytes: u64 = copies.iter().map(|copy| copy.point_bytes).sum();
    let replicas: Vec<u64> = copies
        .iter()
        .filter_map(|copy| copy.replica_bytes)
        .collect();
    let kinds = [
        ("Restore Points", points, point_bytes),
        ("Replicas", replicas.len(), replicas.iter().sum()),
    ];
    let present = kinds
        .into_iter()
        .filter(|(_, count, bytes)| *count > 0 || *bytes > 0);
    present
        .map(|(kind, count, bytes)| {
            summary_row(kind, count, count, bytes as f64, units::human_size(0.0))
        })
        .collect()
}

const COPIES: Listing = Listing {
    row_type: "formatter.volumeCopiesContext",
    columns: "{{.Name}}\\t{{.Points}}\\t{{.PointsSize}}\\t{{.ReplicaSize}}",
    quiet: "{{.Name}}",
    headers: &[
        ("Name", "VOLUME NAME"),
        ("Points", "POINTS"),
        ("PointsSize", "POINTS SIZE"),
        ("ReplicaSize", "REPLICA SIZE"),
    ],
};

fn print_copies(copies: &[CopyUsage]) -> CliResult {
    let size = |bytes: u64| units::human_size(bytes as f64);
    let rows = copies.iter().map(|copy| {
        Row::new()
            .with("Name", copy.volume.as_str())
            .with("Points", copy.points.to_string())
            .with("PointsSize", size(copy.point_bytes))
            .with("ReplicaSize", size(copy.replica_bytes.unwrap_or(0)))
            .build()
    });
    exit::print("\nRestore Points and Replicas space usage:\n\n")?;
    COPIES.print(&COPIES.resolve_format("", false), &rows.collect::<Vec<_>>())
}

fn cache_row(records: &[BuildCacheRecord]) -> Value {
    let size: f64 = records
        .iter()
        .filter(|r| !r.shared)
        .map(|r| r.size as f64)
        .sum();
    let active = records.iter().filter(|r| r.in_use).count();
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

fn print_verbose(usage: DiskUsage) -> CliResult {
    // One row per image, under its first name.
    let rows: Vec<Value> = usage
        .images
        .iter()
        .flatten()
        .filter_map(|i| {
            images::summary_rows(i, true, false, false)
                .into_iter()
                .next()
        })
        .collect();
    exit::print("Images space usage:\n\n")?;
    exit::print(&images::LISTING.render(IMAGES_FORMAT, &rows)?)?;
    let rows: Vec<Value> = usage
        .containers
        .iter()
        .flatten()
        .map(|c| {
            let mut row = containers::summary_row(c, true);
            row.set("Size", units::short_size(c.size_rw as f64));
            row
        })
        .collect();
    exit::print("\nContainers space usage:\n\n")?;
    exit::print(&containers::LISTING.render(CONTAINERS_FORMAT, &rows)?)?;
    let rows: Vec<Value> = usage.volumes.iter().flatten().map(volumes::row).collect();
    exit::print("\nLocal Volumes space usage:\n\n")?;
    exit::print(&volumes::LISTING.render(VOLUMES_FORMAT, &rows)?)?;
    if !usage.skep_copies.is_empty() {
        print_copies(&usage.skep_copies)?;
    }
    let size: f64 = usage
        .build_cache
        .iter()
        .flatten()
        .map(|r| r.size as f64)
        .sum();
    exit::print(&format!(
        "\nBuild cache usage: {}\n\nCACHE ID   CACHE TYPE   SIZE      CREATED   LAST USED   USAGE     SHARED\n",
        units::human_size(size)
    ))
}
