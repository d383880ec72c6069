//! Tests that run real applications and tutorials.

mod ci;
mod compose;
mod credentials;
mod deltas;
mod from_docker;
mod guestbook;
mod manual;
mod operations;
mod project_files;
mod projects;
mod redis_cluster;
mod tutorials;
mod up;
mod voting;
