//! The nightly backup. `skep_backup::destination` has the layout of its files.
//!
//! | module | job |
//! |---|---|
//! | [`schedule`] | sets and shows the schedule, and offers a restored one to the fleet |
//! | [`night`] | the process that the leader starts for one backup |
//! | [`fetch`] | reads a backup for a restore that the leader begins |
//! | [`files`] | lists the files in the backups |
//! | `stored` | finds the backup that the owner means at a destination |
//! | `board`, `server` | reach the files on a board's disk, and at a URL |

mod board;
pub mod fetch;
pub mod files;
pub mod night;
pub mod schedule;
mod server;
pub(crate) mod stored;
