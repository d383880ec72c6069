//! Tests of nodes that join, leave, change address or change version.

pub(crate) mod address_change;
pub(crate) mod backup;
mod backup_volumes;
mod clock_steps;
mod concurrent_updates;
mod host_changes;
mod join_leave;
mod join_limits;
mod limits;
mod removal;
pub(crate) mod self_upgrade;
mod upgrade;
mod version_skew;
