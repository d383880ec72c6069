//! Measures the memory that a node uses for other nodes, by counting the bytes freed when its
//! engine is dropped.

use super::net::SimNetwork;
use super::*;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Wraps the system allocator and counts allocated bytes per thread.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    static HELD: Cell<isize> = const { Cell::new(0) };
}

fn track_bytes(bytes: isize) {
    // Ignore threads that are shutting down.
    let _ = HELD.try_with(|held| held.set(held.get() + bytes));
}

// SAFETY: every call is forwarded to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        track_bytes(layout.size() as isize);
        // SAFETY: the caller upholds the same contract that `System` requires.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        track_bytes(-(layout.size() as isize));
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Average number of tasks per node, excluding the measured node.
const TASKS: usize = 20;

/// Returns the bytes that a worker's engine holds. With `shares_network` the worker runs one task
/// on the network of all other tasks, otherwise none.
fn engine_bytes(others: usize, shares_network: bool) -> isize {
    let mut net = SimNetwork::cluster(1, others);
    let mut network = NetworkSpec {
        name: "net".into(),
        driver: "overlay".into(),
        ..NetworkSpec::default()
    };
    network.ipam.config = vec![IpamConfig {
        subnet: "10.9.0.0/16".into(),
        ..IpamConfig::default()
    }];
    net.request(Request::NetworkCreate(Box::new(network)))
        .unwrap();
    let mut serve = |name: &str, replicas: usize, rule: &str| {
        net.create_with(name, replicas as u64, |spec| {
            spec.task_template.placement = Some(Placement {
                constraints: vec![rule.into()],
                ..Placement::default()
            });
            spec.task_template.networks = vec![NetworkAttachmentConfig {
                target: "net".into(),
                ..NetworkAttachmentConfig::default()
            }];
        });
    };
    serve("web", TASKS * others, "node.id!=n2");
    serve("one", usize::from(shares_network), "node.id==n2");
    net.run(6_000);
    assert_eq!(net.running_count("web"), (TASKS * others) as u64);
    assert_eq!(net.tasks_on(2), usize::from(shares_network));
    let node = net.node(2);
    let known = node
        .routes
        .services
        .iter()
        .map(|service| service.backends.len());
    let tasks = if shares_network {
        TASKS * others + 1
    } else {
        0
    };
    assert_eq!(known.sum::<usize>(), tasks);
    let everywhere = node.engine.view().routes().services;
    let everywhere = everywhere.iter().map(|service| service.backends.len());
    assert!(
        everywhere.sum::<usize>() >= TASKS * others,
        "the view still lists all backends"
    );
    node.routes = Routes::default();
    let engine = std::mem::replace(&mut node.engine, TestNode::new().engine);
    let before = HELD.get();
    drop(engine);
    before - HELD.get()
}

/// Returns the bytes that each further node and its tasks add to a cluster with `others` workers.
fn bytes_per_node(others: usize, shares_network: bool) -> isize {
    (engine_bytes(2 * others, shares_network) - engine_bytes(others, shares_network))
        / others as isize
}

/// A task takes about 170 bytes in a signed gossip record, and about 700 once it is decoded and has
/// a route.
#[test]
fn memory_per_remote_task_is_small_unless_a_network_is_shared() {
    let unshared = bytes_per_node(4, false);
    let shared = bytes_per_node(4, true);
    assert!(unshared <= 280 * TASKS as isize, "{unshared} bytes a node");
    assert!(shared <= 800 * TASKS as isize, "{shared} bytes a node");
}

/// No state is kept per pair of nodes, or per combination of node and task.
#[test]
fn memory_per_node_does_not_grow_with_cluster_size() {
    let few = bytes_per_node(4, false);
    let many = bytes_per_node(16, false);
    assert!(many <= few + few / 4, "{few} bytes a node, then {many}");
}
