//! The table of volumes.

use skep_console::format::{Listing, Row};
use skep_console::units;
use skep_templates::json::Value;
use skep_types::volume::Volume;

pub(crate) const LISTING: Listing = Listing {
    row_type: "formatter.volumeContext",
    columns: "{{.Driver}}\\t{{.Name}}",
    quiet: "{{.Name}}",
    headers: &[
        ("Name", "VOLUME NAME"),
        ("Driver", "DRIVER"),
        ("Scope", "SCOPE"),
        ("Mountpoint", "MOUNTPOINT"),
        ("Labels", "LABELS"),
        ("Links", "LINKS"),
        ("Size", "SIZE"),
        ("Group", "GROUP"),
        ("Availability", "AVAILABILITY"),
        ("Status", "STATUS"),
    ],
};

/// Builds the listing row for a volume.
pub(crate) fn row(volume: &Volume) -> Value {
    let (links, size) = match &volume.usage_data {
        Some(usage) => (
            usage.ref_count.to_string(),
            units::human_size(usage.size as f64),
        ),
        None => ("N/A".to_owned(), "N/A".to_owned()),
    };
    Row::new()
        .with("Name", volume.name.as_str())
        .with("Driver", volume.driver.as_str())
        .with("Scope", volume.scope.as_str())
        .with("Mountpoint", volume.mountpoint.as_str())
        .with("Links", links)
        .with("Size", size)
        .with("Group", "N/A")
        .with("Availability", "N/A")
        .with("Status", "N/A")
        .with_labels(&volume.labels)
        .build()
}
