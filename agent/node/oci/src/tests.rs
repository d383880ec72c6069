//! Golden tests. Each file holds an image configuration, a service spec and the complete runtime
//! spec that they produce, so that any change shows up as a diff to review.

use crate::{
    BindMount, Capabilities, Device, HostFacts, KernelFeatures, Namespace, SpecInputs, merge,
    runtime_spec, task,
};
use serde_json::Value;

/// Returns facts for a node with all cgroup controllers and an image with a few users and groups.
fn facts(cgroup_v2: bool) -> HostFacts {
    HostFacts {
        root: "/root-fs".into(),
        passwd: "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/srv/app:/bin/sh\n".to_owned(),
        group: "staff:x:500:app\n".to_owned(),
        kernel: KernelFeatures {
            cgroup_v2,
            memory: true,
            swap: true,
            pids: true,
            cpu: true,
            cpuset: true,
            blkio: true,
            devices: true,
            capabilities: Capabilities {
                bits: (1 << 41) - 1,
            },
            seccomp: true,
        },
        init: "/skep".into(),
        ..HostFacts::default()
    }
}

#[track_caller]
fn assert_golden(document: &str, mounts: Vec<BindMount>, network: Namespace, facts: &HostFacts) {
    let golden: Value = serde_json::from_str(document).unwrap();
    let section = |name: &str| golden[name].clone();
    let service = serde_json::from_value(section("service")).unwrap();
    let identity = task::TaskIdentity {
        service_id: "s1",
        service_name: "web",
        task_id: "t1",
        slot: 1,
        node_id: "n1",
    };
    let mut create = task::container_create(&service, identity, &[]);
    merge(
        &mut create.config,
        &serde_json::from_value(section("image")).unwrap(),
    );
    let inputs = SpecInputs {
        id: "0123456789abcdef".repeat(4),
        create,
        mounts,
        network,
        cgroup_path: "/skep/web".into(),
        ..SpecInputs::default()
    };
    let plan = runtime_spec(&inputs, facts).unwrap();
    assert!(plan.warnings.is_empty(), "{:?}", plan.warnings);
    let spec = sort_capabilities(serde_json::to_value(plan.spec).unwrap());
    let expected = sort_capabilities(section("spec"));
    assert_eq!(spec, expected, "the spec is now\n{spec:#}");
}

/// Sorts the capability lists, which are hash sets in the spec.
fn sort_capabilities(mut spec: Value) -> Value {
    let sets = spec["process"]["capabilities"].as_object_mut().unwrap();
    for set in sets.values_mut() {
        set.as_array_mut().unwrap().sort_by_key(Value::to_string);
    }
    spec
}

#[test]
fn minimal_service_gets_docker_defaults() {
    let document = include_str!("golden/plain.json");
    assert_golden(document, Vec::new(), Namespace::Private, &facts(true));
}

#[test]
fn service_with_many_options_matches_the_golden_spec() {
    let volume = BindMount {
        source: "/volumes/data/_data".into(),
        target: "/data".into(),
        ..BindMount::default()
    };
    let mut facts = facts(false);
    facts.devices.push(Device {
        host: "/dev/ttyUSB0".into(),
        path: "/dev/zigbee".into(),
        major: 188,
        mode: 0o660,
        gid: 20,
        permissions: "rwm".to_owned(),
        ..Device::default()
    });
    let network = Namespace::Path("/netns/web".into());
    let document = include_str!("golden/many_options.json");
    assert_golden(document, vec![volume], network, &facts);
}
