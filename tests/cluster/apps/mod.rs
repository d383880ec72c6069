//! Tests that run real applications and tutorials.

mod guestbook;
mod project_files;
mod redis_cluster;
mod tutorials;
mod voting;
