//! Restore points of a stack whose second release deletes a file.

use super::*;

/// `web` has no volume. Each release of `db` and `uploads` appends its name to their `starts`.
fn release(node: &Node, name: &str, options: &str) -> CmdOutput {
    let script = match name {
        "bad" => "rm -f /data/sales",
        _ => "true",
    };
    let service = |volume: &str| {
        format!(
            "{{image: busybox, stop_signal: KILL, volumes: ['{volume}:/data'], \
             deploy: {{placement: {{constraints: [node.labels.excluded!=true]}}, update_config: {{monitor: 1s}}}}, \
             command: [sh, -c, '{script}; echo {name} >>/data/starts; exec sleep 1d']}}"
        )
    };
    let volume = replicated(&format!("interval: 1h, {options}"));
    let file = format!(
        "services: {{db: {}, uploads: {}}}\nvolumes: {{data: {volume}, log: {volume}}}",
        service("data"),
        service("log")
    );
    let args = ["stack", "deploy", "--detach=false", "-c", "-", "shop"];
    node.client_with_input(Client::Skep, &args, file.as_bytes())
}

fn read(node: &Node, volume: &str, file: &str) -> String {
    let text = fs::read_to_string(files(node, volume).join(file)).unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn wait_for_starts(node: &Node, volume: &str, starts: &str) {
    within(PATIENCE, &format!("{volume} has seen {starts}"), || {
        (read(node, volume, "starts") == starts).then_some(())
    });
}

fn point(node: &Node, cause: &str) -> String {
    let listed = skep(
        node,
        "volume points shop_data --format {{.Name}}:{{.Cause}}",
    );
    let lines = listed.lines();
    let line = lines.iter().rfind(|line| line.contains(cause));
    line.unwrap_or_else(|| panic!("{listed}"))
        .split(':')
        .next()
        .unwrap()
        .to_owned()
}

/// Returns a swarm after the bad release. Node 1 has both primaries.
fn after_bad_release(workers: usize) -> Cluster {
    let cluster = Cluster::start(1, workers);
    cluster.load("busybox");
    for volume in [DATA, "shop_log"] {
        skep(
            &cluster[1],
            &format!("volume create -d replicated {volume}"),
        )
        .ok();
    }
    release(&cluster[0], "good", "").ok();
    copies(&cluster, 0, 2);
    // No round has these yet.
    for volume in [DATA, "shop_log"] {
        fs::write(files(&cluster[1], volume).join("sales"), "21").unwrap();
    }
    release(&cluster[0], "bad", "").ok();
    wait_for_starts(&cluster[1], DATA, "good bad");
    skep(&cluster[0], "volume sync shop_data").ok();
    cluster
}

#[test]
fn a_rollback_with_data_undoes_a_release_and_can_be_undone() {
    let cluster = after_bad_release(2);
    let manager = &cluster[0];
    skep(manager, "stack rollback --with-data shop").fails_with("nothing was restored");
    assert_eq!(read(&cluster[1], DATA, "starts"), "good bad");
    skep(&cluster[2], "stack rollback --with-data --force shop").ok();
    for volume in [DATA, "shop_log"] {
        wait_for_starts(&cluster[1], volume, "good good");
        assert_eq!(read(&cluster[1], volume, "sales"), "21");
    }

    let undone = point(manager, "before the rollback of shop to revision 1");
    skep(manager, "volume restore -f shop_data yesterday").fails_with("has no restore point");
    let restored = skep(manager, &format!("volume restore -f shop_data {undone}"));
    restored.ok();
    wait_for_starts(&cluster[1], DATA, "good bad good");
    assert_eq!(read(&cluster[1], DATA, "sales"), "");
    assert_eq!(read(&cluster[1], "shop_log", "starts"), "good good");
    let names = skep(manager, "volume points -q shop_data");
    assert!(
        restored.err.contains(names.lines().last().unwrap()),
        "{restored}{names}"
    );

    release(manager, "good", "keep: 0").ok();
    until("the points are gone", || {
        (skep(manager, "volume points -q shop_data").ok() == "").then_some(())
    });
    release(manager, "good", "keep: week").fails_with("keep=\"week\"");
}

#[test]
fn points_are_read_while_the_primary_is_dead_and_outlast_a_failover() {
    let mut cluster = after_bad_release(1);
    let before = point(&cluster[0], "before revision 2 of shop");
    cluster[1].power_off();
    let manager = &cluster[0];
    let file = manager.dir().join("point.tar").display().to_string();
    skep(
        manager,
        &format!("volume export --at {before} -o {file} shop_data"),
    )
    .ok();
    assert_eq!(manager.run(&["tar", "-xOf", &file, "./sales"]).ok(), "21");

    promote(&cluster, 0, 0).ok();
    wait_for_starts(manager, DATA, "good bad bad");
    let restored = skep(manager, &format!("volume restore -f shop_data {before}"));
    assert!(
        restored.code == 0
            && restored
                .err
                .contains("kept as volume shop_data.before-restore-1"),
        "{restored}"
    );
    wait_for_starts(manager, DATA, "good bad");
    assert_eq!(
        read(manager, "shop_data.before-restore-1", "starts"),
        "good bad bad"
    );
    assert_eq!(read(manager, "shop_log", "starts"), "good bad bad");
}
