//! No view of a task's error has the values of its spec, and none loses skep's own words.

use super::*;
use skep_tests::{Cluster, until};

/// Each service's definition, and what its error must still say.
const SERVICES: [(&str, &str, &str); 6] = [
    (
        "line",
        "command: ['server --token=s3cret']",
        "exec: \"server ",
    ),
    (
        "path",
        "command: ['/bin/server --token=s3cret']",
        "exec: \"/bin/server ",
    ),
    (
        "variable",
        "command: ['TOKEN=s3cret server']",
        "exec: \"TOKEN ",
    ),
    (
        "word",
        "command: [/nosuch, file, s3cret]",
        "no such file or directory",
    ),
    (
        "nas",
        "volumes: ['nas:/data']",
        "failed to mount local volume",
    ),
    (
        "bound",
        "volumes: ['dir:/data']",
        "failed to mount local volume",
    ),
];

#[test]
fn a_tasks_error_has_no_argument_and_no_option() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let node = &cluster[0];
    let volume = "{driver_opts: {type: tmpfs, device: 'ann:s3cret@nas', o: 'password=a,,s3cret,key=s3cret'}}";
    let bound = "{driver_opts: {type: none, device: /no/s3cret, o: bind}}";
    let volumes = format!("volumes: {{nas: {volume}, dir: {bound}}}");
    for (name, definition, _) in SERVICES {
        let file = node.dir().join("stack.yml");
        let services = format!("services: {{web: {{image: busybox, {definition}}}}}");
        std::fs::write(&file, format!("{services}\n{volumes}")).unwrap();
        let deploy = format!("stack deploy --detach=false -c {} {name}", file.display());
        let deployed = skep(node, &deploy);
        assert!(!deployed.fails().contains("s3cret"), "{deployed}");
    }
    for (name, _, words) in SERVICES {
        let tasks = format!("service ps --no-trunc --format {{{{.Error}}}} {name}_web");
        let shown = until(words, || {
            Some(skep(node, &tasks).out).filter(|errors| errors.contains(words))
        });
        let history = skep(node, &format!("stack history {name}"));
        assert!(
            !(shown + history.ok()).contains("s3cret"),
            "{name}: {history}"
        );
    }
    for line in [
        "alert ls",
        "doctor",
        "status",
        "events --since 1h --until 0s",
    ] {
        let shown = skep(node, line);
        assert!(!shown.to_string().contains("s3cret"), "{shown}");
    }
    assert!(!node.log().contains("s3cret"));
}
