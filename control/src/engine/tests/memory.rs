//! What a node holds of the others, counted: every byte that is given back
//! when its engine is dropped.

use super::net::Net;
use super::*;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// The system's memory, with what each thread has of it.
struct Counted;

#[global_allocator]
static COUNTED: Counted = Counted;

thread_local! {
    static HELD: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    // No thread that ends is measured.
    let _ = HELD.try_with(|held| held.set(held.get() + bytes));
}

// SAFETY: the system's allocator does it all.
unsafe impl GlobalAlloc for Counted {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller keeps the contract, which is the same.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Tasks on each node but the one that is measured.
const TASKS: usize = 20;

/// What a worker holds that has no task, or one on the network of all others'.
fn held(others: usize, has_part: bool) -> isize {
    let mut net = Net::of(1, others);
    let mut network = NetworkSpec {
        name: "net".into(),
        driver: "overlay".into(),
        ..NetworkSpec::default()
    };
    network.ipam.config = vec![IpamConfig {
        subnet: "10.9.0.0/16".into(),
        ..IpamConfig::default()
    }];
    net.ask(Request::NetworkCreate(Box::new(network))).unwrap();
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
    serve("one", usize::from(has_part), "node.id==n2");
    net.run(6_000);
    assert_eq!(net.running("web"), (TASKS * others) as u64);
    assert_eq!(net.on(2), usize::from(has_part));
    let node = net.node(2);
    let known = node.routes.services.iter().map(|of| of.backends.len());
    let tasks = if has_part { TASKS * others + 1 } else { 0 };
    assert_eq!(known.sum::<usize>(), tasks);
    let everywhere = node.engine.view().routes().services;
    let everywhere = everywhere.iter().map(|of| of.backends.len());
    assert!(everywhere.sum::<usize>() >= TASKS * others, "when asked");
    node.routes = Routes::default();
    let engine = std::mem::replace(&mut node.engine, Node::new().engine);
    let before = HELD.get();
    drop(engine);
    before - HELD.get()
}

/// What another node and its tasks add to so many.
fn each(others: usize, has_part: bool) -> isize {
    (held(2 * others, has_part) - held(others, has_part)) / others as isize
}

/// As signed, a task has some 170 bytes, and some 700 when it is read and has
/// a way that leads to it.
#[test]
fn a_node_holds_little_of_what_is_none_of_its_business() {
    let (apart, together) = (each(4, false), each(4, true));
    assert!(apart <= 280 * TASKS as isize, "{apart} bytes a node");
    assert!(together <= 800 * TASKS as isize, "{together} bytes a node");
}

/// Nothing is kept for each pair of nodes, or for each node and task.
#[test]
fn a_node_costs_another_no_more_in_a_larger_cluster() {
    let (few, many) = (each(4, false), each(16, false));
    assert!(many <= few + few / 4, "{few} bytes a node, then {many}");
}
