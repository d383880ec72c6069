//! Every deploy of the client. Each takes its options as a struct, shows its progress, and returns
//! what the leader has accepted.
//!
//! | what is deployed | function |
//! |---|---|
//! | a Compose project, with its images | [`project::run`] |
//! | stack files, with images that the nodes find | [`stack::deploy`] |
//! | a bundle's file | [`bundle::deploy`] |
//!
//! [`compose`] has the verbs of Compose, which deploy a project and act on what it runs.

pub mod adoption;
pub mod bundle;
pub mod compose;
mod homes;
mod look;
pub mod names;
pub mod origin;
pub mod project;
mod project_files;
pub mod rollout;
pub mod service;
pub mod sources;
pub mod stack;
pub mod stale;
pub mod swarm;
#[cfg(test)]
mod tests;
pub mod urls;
