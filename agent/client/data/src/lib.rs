//! The client's work on a fleet's data. Only a nightly backup's passphrase leaves the client.
//!
//! | module | job |
//! |---|---|
//! | [`backup`] | writes a backup, and keeps the earlier one if that has more |
//! | [`nightly`] | schedules the nightly backup, makes it, and finds it again |
//! | [`source`] | opens a backup's file, the directory that was extracted from one, or a destination |
//! | [`contents`], [`extract`] | read a backup without any node |
//! | [`omissions`], [`projects`] | name what a backup leaves out, and take the projects' own files out of it |
//! | [`restore`] | puts a backup's applications and data into a swarm, or revives its swarm |
//! | [`rollback`] | reads a project's timeline, and returns a stack to a release or a point |
//! | [`update`] | takes one step of an automatic update, for the leader |
//! | [`transfer`] | exports and imports one volume |
//! | [`copies`], [`points`] | act on the copies and the restore points of replicated volumes |
//! | [`takeover`] | lets the survivor of two managers lead alone, with its replicas |

pub mod backup;
pub mod contents;
pub mod copies;
mod export;
pub mod extract;
mod leader;
mod leader_job;
pub mod nightly;
pub mod omissions;
pub mod points;
pub mod projects;
pub mod restore;
pub mod rollback;
pub mod source;
pub mod takeover;
pub mod transfer;
pub mod update;
