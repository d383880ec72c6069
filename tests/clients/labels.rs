//! Checks that `skep.*` labels take the usual spellings, and that none fails in silence.

use skep_tests::{Client, Node, until};

#[test]
fn a_boolean_label_works_in_any_usual_spelling() {
    let node = Node::start("one");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    for (name, value) in [("a", "True"), ("b", "yes"), ("c", "1"), ("d", "Off")] {
        let label = format!("skep.fence={value}");
        let create = ["service", "create", "-d", "--name", name, "-l", &label];
        let created = node.docker(&[&create[..], &["busybox", "sleep", "1d"]].concat());
        created.ok();
        assert!(!created.err.contains("skep.fence"), "{created}");
        let filter = format!("label=com.docker.swarm.service.name={name}");
        let container = until("the task runs", || {
            let listed = node.docker(&["ps", "-q", "-f", &filter]);
            Some(listed.ok().to_owned()).filter(|id| !id.is_empty())
        });
        let env = node.docker(&["exec", &container, "env"]);
        assert_eq!(env.ok().contains("SKEP_FENCE="), value != "Off", "{label}");
        let format = "{{index .Spec.Labels \"skep.fence\"}}";
        let stored = node.docker(&["service", "inspect", "-f", format, name]);
        assert_eq!(stored.ok(), value);
    }
}

#[test]
fn a_label_without_effect_is_named_when_it_is_set_and_by_doctor() {
    let node = Node::start("one");
    node.docker(&["swarm", "init"]).ok();
    let create = "service create -d --replicas 0";
    let cases = [
        (
            format!("{create} -l skep.fence=maybe busybox"),
            "skep.fence",
        ),
        (
            format!("{create} -l skep.balance=near busybox"),
            "skep.balance",
        ),
        (format!("{create} -l skep.stiky=true busybox"), "skep.stiky"),
        (
            format!("{create} --container-label skep.sticky=1 busybox"),
            "skep.sticky",
        ),
        (
            "node update --label-add skep.autopilot=never self".into(),
            "skep.autopilot",
        ),
        (
            "config create -l skep.rotate=always c /etc/passwd".into(),
            "skep.rotate",
        ),
    ];
    for (line, label) in &cases {
        let output = node.client(Client::Skep, &line.split(' ').collect::<Vec<_>>());
        output.ok();
        let warning = format!("label {label} has no effect");
        assert!(output.err.contains(&warning), "{output}");
        let doctor = node.client(Client::Skep, &["doctor"]);
        assert!(doctor.out.contains(&warning), "{doctor}");
    }
}

#[test]
fn a_label_on_a_container_volume_or_network_is_named() {
    let node = Node::start("one");
    node.load("busybox");
    for line in [
        "create --label skep.sticky=true busybox",
        "volume create --label skep.sticky=true v1",
        "network create --label skep.sticky=true n1",
    ] {
        let output = node.client(Client::Skep, &line.split(' ').collect::<Vec<_>>());
        output.ok();
        assert!(output.err.contains("skep.sticky has no effect"), "{output}");
    }
}
