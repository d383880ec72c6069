//! Checks that secrets and configs reach only the tasks that use them, and are kept in memory
//! there.

use skep_tests::{Client, Cluster, Node, dir_contains, until};

const FIRST: &str = "opensesame-one";
const SECOND: &str = "opensesame-two";
/// Prints the secret, the config, and the secret's mode and owner.
const PRINT_FILES: &str = "cat /run/secrets/pass /etc/app.conf; stat -c %a:%u /run/secrets/pass";

#[test]
fn secrets_work_without_managers_and_are_never_on_disk_in_plain_text() {
    let mut cluster = Cluster::start_with_defaults(1, 2);
    cluster.load("busybox");
    create_object(&cluster[0], "secret", &["first"], FIRST);
    create_object(&cluster[0], "secret", &["second"], SECOND);
    let template = r#"{{.Service.Name}} {{env "LEVEL"}} {{secret "pass"}}"#;
    let golang = ["--template-driver", "golang", "app"];
    create_object(&cluster[0], "config", &golang, template);
    let args = "service create -d --name vault --mode global --constraint node.role==worker \
        --env LEVEL=7 --secret source=first,target=pass,uid=33,mode=0440 \
        --config source=app,target=/etc/app.conf --stop-signal KILL --restart-delay 0s \
        busybox sleep 10000";
    docker(&cluster[0], args);
    for worker in [1, 2] {
        until("a worker's task has its files", || {
            task_has_secret(&cluster[worker], FIRST).then_some(())
        });
    }
    for node in 0..3 {
        assert!(
            !dir_contains(&cluster[node].data_dir(), FIRST),
            "node {node} has the secret on disk"
        );
    }
    assert!(
        !dir_contains(&cluster[0].run_dir(), FIRST),
        "it runs no task with it"
    );

    for (kind, name) in [("secret", "first"), ("config", "app")] {
        let error = format!("{kind} '{name}' is in use by the following service: vault");
        cluster[0].docker(&[kind, "rm", name]).fails_with(&error);
    }
    docker(
        &cluster[0],
        "service update -d vault --secret-rm first --secret-add source=second,target=pass,uid=33,mode=0440",
    );
    for worker in [1, 2] {
        until("the other secret has taken its place", || {
            let is_gone = !dir_contains(&cluster[worker].run_dir(), FIRST);
            (is_gone && task_has_secret(&cluster[worker], SECOND)).then_some(())
        });
    }
    docker(&cluster[0], "secret rm first");

    // With the manager down, the worker cannot fetch the secret again.
    cluster[0].kill_agent();
    cluster[1].kill_agent();
    cluster[1].start_agent();
    let before = running_task(&cluster[1]).expect("a task that runs");
    cluster[1].docker(&["kill", &before]).ok();
    until("another task has its secret from memory", || {
        let now = running_task(&cluster[1]).filter(|now| *now != before);
        (now.is_some() && task_has_secret(&cluster[1], SECOND)).then_some(())
    });
}

/// The next task's container is created during the restart delay. A power cut loses its secret
/// files but not the container.
#[test]
fn a_container_made_before_a_power_cut_has_its_secret_after_it() {
    let mut cluster = Cluster::start_with_defaults(1, 0);
    cluster.load("busybox");
    create_object(&cluster[0], "secret", &["pass"], FIRST);
    let args = "service create -d --name vault --secret pass --restart-delay 1h \
        --stop-signal KILL busybox sleep 10000";
    docker(&cluster[0], args);
    let before = until("the task runs", || running_task(&cluster[0]));
    cluster[0].docker(&["kill", &before]).ok();
    let next = until("the next attempt waits", || {
        let waiting = ["ps", "-aq", "--no-trunc", "--filter", "status=created"];
        let list = cluster[0].docker(&waiting);
        list.lines().first().map(|id| (*id).to_owned())
    });
    cluster[0].reboot();
    until("the same container runs, and has its secret", || {
        let output = cluster[0].docker(&["exec", &next, "cat", "/run/secrets/pass"]);
        (output.out == FIRST).then_some(())
    });
}

fn docker(node: &Node, args: &str) {
    let args: Vec<&str> = args.split_whitespace().collect();
    node.docker(&args).ok();
}

/// Creates a secret or config and checks that `inspect` shows the content only for a config.
fn create_object(node: &Node, kind: &str, args: &[&str], content: &str) {
    let args = [&[kind, "create"], args, &["-"]].concat();
    let client = if kind == "config" || args.contains(&"second") {
        Client::Skep
    } else {
        Client::Docker
    };
    let created = node.client_with_input(client, &args, content.as_bytes());
    let shown = node.skep(&[kind, "inspect", "--pretty", created.ok()]);
    assert_eq!(shown.ok().contains(content), kind == "config", "{shown}");
    assert_eq!(created.ok().trim().len(), 25, "an id");
}

/// Returns the ID of the container running on the node, if any.
fn running_task(node: &Node) -> Option<String> {
    let list = node.docker(&["ps", "-q", "--no-trunc"]);
    list.ok().lines().next().map(str::to_owned)
}

fn task_has_secret(node: &Node, secret: &str) -> bool {
    let Some(task) = running_task(node) else {
        return false;
    };
    let output = node.docker(&["exec", &task, "sh", "-c", PRINT_FILES]);
    output.out == format!("{secret}vault 7 {secret}440:33\n")
}
