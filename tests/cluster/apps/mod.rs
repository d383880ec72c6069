//! Tests that run real applications and tutorials.

mod redis_cluster;
mod tutorials;
mod voting;
