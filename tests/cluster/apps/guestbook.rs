//! Deploys `docs/examples/guestbook` from bundles, with the sample images under its images' names.

use super::project_files::{container, skep_in};
use skep_tests::{Cluster, root, run, until};
use std::fs;
use std::process::Command;

#[test]
fn the_example_runs_from_a_bundle_and_keeps_its_data() {
    let cluster = Cluster::start(1, 1);
    let node = &cluster[0];
    let dir = cluster[0].dir().join("pc");
    for (sample, name) in [
        ("nginx", "nginx:stable"),
        ("python", "python:3-slim"),
        ("redis", "redis:7"),
    ] {
        node.load(sample);
        node.skep(&["tag", &format!("{sample}:sample"), name]).ok();
    }
    let copy = || {
        run(Command::new("cp")
            .args(["-r", "--no-preserve=mode"])
            .arg(root().join("docs/examples/guestbook"))
            .arg(&dir))
    };
    let release = |file: &str, flags: &str| {
        skep_in(node, &dir, &format!("bundle create -o ../{file} {flags}")).ok();
        fs::remove_dir_all(&dir).unwrap();
        skep_in(node, &node.dir(), &format!("bundle deploy {file}")).ok();
    };
    let serves = |path: &str, flags: &[&str], text: &str| {
        let url = format!("http://{}:8080/{path}", node.address());
        let curl = [&["curl", "-sf", "-m", "5", "--noproxy", "*", &url], flags].concat();
        until(&format!("{url} has {text}"), || {
            cluster[1].run(&curl).out.contains(text).then_some(())
        });
    };
    copy().ok();
    release("1.skep", "");
    cluster.wait_for_tasks(0, "guestbook_web", 1, &[]);
    serves("", &[], "Guest book");
    serves("entries", &["-d", "Ann was here"], "Ann was here");
    let app = container(&cluster, "guestbook_app");
    let db = container(&cluster, "guestbook_db");

    copy().ok();
    fs::write(dir.join("site/index.html"), "Visitors").unwrap();
    let conf = fs::read_to_string(dir.join("redis.conf")).unwrap();
    fs::write(dir.join("redis.conf"), conf + "maxclients 77\n").unwrap();
    release("2.skep", "--base ../1.skep");
    until("the database has its new configuration", || {
        let (number, id) = container(&cluster, "guestbook_db");
        assert_eq!(number, db.0);
        cluster[number]
            .skep(&["exec", &id, "redis-cli", "config", "get", "maxclients"])
            .lines()
            .contains(&"77")
            .then_some(())
    });
    serves("", &[], "Visitors");
    serves("entries", &[], "Ann was here");
    assert_eq!(container(&cluster, "guestbook_app"), app);
}
