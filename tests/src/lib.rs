//! The test harness: nodes, networks between them, sample images, clients, and commands
//! with timeouts.
//!
//! A typical test:
//!
//! ```no_run
//! use skep_tests::{Client, Node, until};
//!
//! let node = Node::start("one");
//! node.load("web1");
//! node.docker(&["swarm", "init"]).ok();
//! node.docker(&["service", "create", "--name", "x", "-p", "8000:8000", "web:1"]).ok();
//! until("the page answers", || (node.http_get(8000).code == 0).then_some(()));
//! ```
//!
//! Invariant: dropping a [`Node`] removes everything that the test created on it, also
//! after a panic. The leftovers of a killed test run are removed when the next run starts.
//!
//! The harness runs the skep binary and does not use the product's crates. The exception
//! is [`FakeCluster`], which drives an engine directly.

mod admission;
mod avahi;
mod availability;
mod background;
mod board;
mod cleanup;
mod clock;
mod cluster;
mod console;
mod disk;
mod docker_swarm;
mod dockerd;
mod executable;
mod fake_cluster;
mod fleet;
pub mod generated;
mod guest;
mod interfaces;
mod lan;
mod laptop;
mod large_swarm;
mod loop_device;
pub mod manual;
mod needs;
mod node;
mod noise;
mod owner;
mod packages;
mod paths;
mod program;
mod records;
mod runtime;
mod seccomp;
mod separation;
pub mod shop;
pub mod sites;
pub mod soak;
mod task;
mod wait;

/// Arguments for `run` that start a container that the kernel OOM-kills.
pub const OOM_ARGS: [&str; 7] = [
    "--memory",
    "16m",
    "--memory-swap",
    "16m",
    "busybox",
    "tail",
    "/dev/zero",
];

pub use avahi::Avahi;
pub use availability::{StopOnDrop, assert_available_during};
pub use background::Background;
pub use board::{give_led, give_systemctl, reboots};
pub use cluster::{Cluster, NodeRow};
pub use console::kernel_fault;
pub use docker_swarm::DockerSwarm;
pub use dockerd::Dockerd;
pub use executable::{copy_executable, write_executable, write_script};
pub use fake_cluster::FakeCluster;
pub use fleet::Fleet;
pub use guest::{Adapters, GUEST_TIMEOUT, Guest, System};
pub use lan::Lan;
pub use laptop::Laptop;
pub use large_swarm::LargeSwarm;
pub use node::{Client, Node, Reply};
pub use noise::{noise_image, noise_tar};
pub use owner::Owner;
pub use packages::Packages;
pub use paths::{
    count_modified_since, dist, docker, quick_build, root, sample, sample_for, size_budget, skep,
    skep_next, skep_released, target, tool,
};
pub use program::{CmdOutput, dir_contains, run, run_with_input, run_with_timeout};
pub use runtime::check_runtime;
pub use separation::{docker_root, separate_nodes};
pub use task::{DnsResponse, Task, resolve, try_resolve};
pub use wait::{until, within};
