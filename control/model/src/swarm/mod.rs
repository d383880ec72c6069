//! The swarm itself: its settings, nodes, networks, image tags, keys and upgrades.

mod access;
pub mod access_key;
pub mod backup;
mod cluster;
pub mod data_restore;
pub mod dirty_nodes;
mod image_tag;
mod lock;
mod network;
pub mod nightly;
mod node;
pub mod os;
pub mod project_files;
pub mod site;
mod site_jobs;
mod site_requests;
pub mod takeover;
mod upgrade;

pub use access::*;
pub use cluster::*;
pub use image_tag::*;
pub use lock::*;
pub use network::*;
pub use node::*;
pub use upgrade::*;
