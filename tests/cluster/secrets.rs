//! Checks that secrets and configs reach only the tasks that use them, and are kept in memory
//! there.

use skep_tests::{Board, Client, Cluster, tells, until};

const FIRST: &str = "opensesame-one";
const SECOND: &str = "opensesame-two";
/// Prints the secret, the config, and the secret's mode and owner.
const LOOK: &str = "cat /run/secrets/pass /etc/app.conf; stat -c %a:%u /run/secrets/pass";

#[test]
fn secrets_work_without_managers_and_are_never_on_disk_in_plain_text() {
    let mut cluster = Cluster::of(1, 2);
    cluster.load("busybox");
    keep(&cluster[0], "secret", &["first"], FIRST);
    keep(&cluster[0], "secret", &["second"], SECOND);
    let template = r#"{{.Service.Name}} {{env "LEVEL"}} {{secret "pass"}}"#;
    let golang = ["--template-driver", "golang", "app"];
    keep(&cluster[0], "config", &golang, template);
    let words = "service create -d --name vault --mode global --constraint node.role==worker \
        --env LEVEL=7 --secret source=first,target=pass,uid=33,mode=0440 \
        --config source=app,target=/etc/app.conf --stop-signal KILL --restart-delay 0s \
        busybox sleep 10000";
    docker(&cluster[0], words);
    for worker in [1, 2] {
        until("a worker's task has its files", || {
            sees(&cluster[worker], FIRST).then_some(())
        });
    }
    for board in 0..3 {
        assert!(
            !tells(&cluster[board].data(), FIRST),
            "board {board}'s card"
        );
    }
    assert!(
        !tells(&cluster[0].run_dir(), FIRST),
        "it runs no task with it"
    );

    for (kind, name) in [("secret", "first"), ("config", "app")] {
        let refusal = format!("{kind} '{name}' is in use by the following service: vault");
        cluster[0].docker(&[kind, "rm", name]).refuses(&refusal);
    }
    docker(
        &cluster[0],
        "service update -d vault --secret-rm first --secret-add source=second,target=pass,uid=33,mode=0440",
    );
    for worker in [1, 2] {
        until("the other secret has taken its place", || {
            let is_gone = !tells(&cluster[worker].run_dir(), FIRST);
            (is_gone && sees(&cluster[worker], SECOND)).then_some(())
        });
    }
    docker(&cluster[0], "secret rm first");

    // With the manager down, the worker cannot fetch the secret again.
    cluster[0].kill_agent();
    cluster[1].kill_agent();
    cluster[1].start_agent();
    let before = task(&cluster[1]).expect("a task that runs");
    cluster[1].docker(&["kill", &before]).ok();
    until("another task has its secret from memory", || {
        let now = task(&cluster[1]).filter(|now| *now != before);
        (now.is_some() && sees(&cluster[1], SECOND)).then_some(())
    });
}

/// The next task's container is created during the restart delay. A power cut loses its secret
/// files but not the container.
#[test]
fn a_container_made_before_a_power_cut_has_its_secret_after_it() {
    let mut cluster = Cluster::of(1, 0);
    cluster.load("busybox");
    keep(&cluster[0], "secret", &["pass"], FIRST);
    let words = "service create -d --name vault --secret pass --restart-delay 1h \
        --stop-signal KILL busybox sleep 10000";
    docker(&cluster[0], words);
    let before = until("the task runs", || task(&cluster[0]));
    cluster[0].docker(&["kill", &before]).ok();
    let next = until("the next attempt waits", || {
        let waiting = ["ps", "-aq", "--no-trunc", "--filter", "status=created"];
        let list = cluster[0].docker(&waiting);
        list.lines().first().map(|id| (*id).to_owned())
    });
    cluster[0].reboot();
    until("the same container runs, and has its secret", || {
        let seen = cluster[0].docker(&["exec", &next, "cat", "/run/secrets/pass"]);
        (seen.out == FIRST).then_some(())
    });
}

fn docker(board: &Board, words: &str) {
    let words: Vec<&str> = words.split_whitespace().collect();
    board.docker(&words).ok();
}

/// Creates a secret or config and checks that `inspect` shows the content only for a config.
fn keep(board: &Board, kind: &str, words: &[&str], content: &str) {
    let words = [&[kind, "create"], words, &["-"]].concat();
    let client = if kind == "config" || words.contains(&"second") {
        Client::Skep
    } else {
        Client::Docker
    };
    let kept = board.client_with_input(client, &words, content.as_bytes());
    let shown = board.skep(&[kind, "inspect", "--pretty", kept.ok()]);
    assert_eq!(shown.ok().contains(content), kind == "config", "{shown}");
    assert_eq!(kept.ok().trim().len(), 25, "an id");
}

/// Returns the ID of the container running on the node, if any.
fn task(board: &Board) -> Option<String> {
    let list = board.docker(&["ps", "-q", "--no-trunc"]);
    list.ok().lines().next().map(str::to_owned)
}

fn sees(board: &Board, secret: &str) -> bool {
    let Some(task) = task(board) else {
        return false;
    };
    let seen = board.docker(&["exec", &task, "sh", "-c", LOOK]);
    seen.out == format!("{secret}vault 7 {secret}440:33\n")
}
