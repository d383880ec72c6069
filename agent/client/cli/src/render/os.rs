//! Describes a board's operating system.

use skep_model::clean_name;
use skep_model::os::OsInventory;

/// Returns how long ago the board was patched. `now` is in Unix seconds.
pub(crate) fn last_patch(inventory: &OsInventory, now: i64) -> String {
    let age = inventory
        .patched_at
        .map(|time| now.saturating_sub(time).max(0));
    age.map_or(String::new(), |age| {
        format!("{} ago", skep_units::human_duration(age))
    })
}

/// Returns a board's system as one line. `now` is in Unix seconds.
pub(crate) fn describe(inventory: &OsInventory, now: i64) -> String {
    let mut parts = vec![
        inventory.model.clone(),
        inventory.system.clone(),
        format!("kernel {}", inventory.kernel),
    ];
    if inventory.patched_at.is_some() {
        parts.push(format!(
            "patched {}",
            last_patch(inventory, now).to_lowercase()
        ));
    }
    if !inventory.release.is_empty() {
        parts.push(inventory.release.clone());
    }
    if inventory.is_reboot_due {
        parts.push("a reboot is due".to_owned());
    }
    clean_name(&parts.join(", "))
}
