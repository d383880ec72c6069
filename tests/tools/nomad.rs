//! Compares the functions of catalogue templates with those of consul-template, which Nomad embeds.

use super::tool_path;
use serde_json::json;
use skep_control::catalog::{Catalog, CatalogTemplate, Reader};
use skep_control::template::TaskContext;
use skep_tests::{Background, Lan, Node, copy_executable, within};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const TABLE: &str = include_str!("../../control/src/catalog/helpers.txt");
const TIMEOUT: Duration = Duration::from_secs(120);
/// The user nobody. As root, Nomad would make cgroups on this machine.
const USER: u32 = 65534;

/// Starts Nomad in the node's network namespace. It looks for no cloud, Consul, Docker or update.
fn start_nomad(node: &Node, dir: &Path) -> Background {
    let options = json!({"driver.allowlist": "raw_exec",
        "fingerprint.allowlist": "arch,cpu,host,memory,network,nomad,signal,storage"});
    let config = json!({"disable_update_check": true,
        "consul": {"auto_advertise": false, "server_auto_join": false, "client_auto_join": false},
        "client": {"alloc_dir": dir.join("allocs"), "cpu_total_compute": 1000, "options": options}});
    fs::write(dir.join("agent.json"), config.to_string()).unwrap();
    // The user may not be able to reach the installed program.
    copy_executable(tool_path("nomad").as_ref(), &dir.join("nomad"));
    std::os::unix::fs::chown(dir, Some(USER), Some(USER)).unwrap();
    let dir = dir.display();
    let command = format!(
        "setpriv --reuid={USER} --regid={USER} --clear-groups env -i -C {dir} TMPDIR={dir} \
         PATH=/usr/bin:/bin ./nomad agent -dev -config=agent.json"
    );
    node.spawn(&command.split(' ').collect::<Vec<_>>())
}

#[test]
fn template_functions_give_what_nomads_give() {
    let cases = TABLE.lines().filter(|line| !line.starts_with('#'));
    let sources: Vec<_> = cases.map(|it| it.split_once(" => ").unwrap().0).collect();
    assert!(sources.len() > 30);
    let node = Node::prepare(&Arc::new(Lan::new()), "one");
    let dir = node.dir().join("nomad");
    fs::create_dir(&dir).unwrap();
    let nomad = start_nomad(&node, &dir);

    let templates = sources.iter().enumerate().map(
        |(number, source)| json!({"EmbeddedTmpl": source, "DestPath": format!("local/{number}")}),
    );
    let task = json!({"Name": "task", "Driver": "raw_exec", "Config": {"command": "/bin/true"},
        "Templates": templates.collect::<Vec<_>>()});
    let job = json!({"Job": {"ID": "table", "Type": "batch",
        "TaskGroups": [{"Name": "group", "Tasks": [task]}]}});
    let job = job.to_string();
    let url = "http://127.0.0.1:4646/v1/jobs";
    within(TIMEOUT, "Nomad takes the job", || {
        assert!(!nomad.output().contains("==> Error"), "{}", nomad.output());
        (node.run(&["curl", "-sfm20", "-d", &job, url]).code == 0).then_some(())
    });
    let theirs: Vec<String> = within(TIMEOUT, "Nomad renders the templates", || {
        assert!(
            !nomad.output().contains("Template failed"),
            "{}",
            nomad.output()
        );
        let allocation = fs::read_dir(dir.join("allocs")).ok()?.next()?.ok()?.path();
        let read = |number| fs::read_to_string(allocation.join(format!("task/local/{number}")));
        (0..sources.len()).map(|number| read(number).ok()).collect()
    });
    within(TIMEOUT, "the task ends", || {
        let state = node.run(&["curl", "-sfm20", url]).out;
        state.contains(r#""Status":"dead""#).then_some(())
    });
    nomad.interrupt();

    let reader = Reader {
        task: &TaskContext::default(),
        env: &[],
    };
    let mut differences = Vec::new();
    for (source, theirs) in sources.iter().zip(theirs) {
        let ours =
            CatalogTemplate::parse(source).and_then(|it| it.render(&Catalog::default(), reader));
        if ours.as_ref() != Ok(&theirs) {
            differences.push(format!("{source}\n  Nomad: {theirs:?}\n  skep: {ours:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
