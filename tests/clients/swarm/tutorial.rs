//! Runs the standard single-node Swarm tutorial with both clients.

use crate::both_clients::Session;
use skep_tests::{Client, Node, until};

impl Session<'_> {
    /// Waits until the REPLICAS column of `service ls` equals `expected`, for example `3/3`.
    #[track_caller]
    fn wait_for_replicas(&self, expected: &str) {
        until(&format!("x has {expected} replicas"), || {
            let list = self.run(&["service", "ls", "--format", "{{.Replicas}}"]);
            (list.ok() == expected).then_some(())
        });
    }

    /// Returns the full IDs of the running containers.
    #[track_caller]
    fn running_containers(&self) -> Vec<String> {
        let list = self.run(&["ps", "-q", "--no-trunc"]);
        list.lines().into_iter().map(str::to_owned).collect()
    }

    fn wait_for_page(&self, text: &str) {
        until(&format!("the page says {text}"), || {
            let page = self.node.http_get(8000);
            (page.code == 0 && page.out.contains(text)).then_some(())
        });
    }
}

#[test]
fn swarm_tutorial_works_with_the_docker_client() {
    run_tutorial(Client::Docker);
}

#[test]
fn swarm_tutorial_works_with_the_skep_client() {
    run_tutorial(Client::Skep);
}

fn run_tutorial(client: Client) {
    let node = Node::start("one");
    let session = Session {
        node: &node,
        client,
    };
    init_and_create(&session);
    scale_and_kill(&session);
    update_image(&session);
    remove_and_leave(&session);
}

fn init_and_create(session: &Session) {
    let early = session.run(&["service", "ls"]);
    early.fails_with("This node is not a swarm manager");
    let init = session.run(&["swarm", "init"]);
    assert!(
        init.ok().contains("Swarm initialized: current node ("),
        "{init}"
    );
    assert!(init.out.contains("swarm join --token SWMTKN-1-"), "{init}");
    session
        .run(&["swarm", "init"])
        .fails_with("This node is already part of a swarm.");
    let nodes = session.run(&["node", "ls"]);
    let row = nodes.lines().get(1).copied().unwrap_or_default().to_owned();
    for word in ["*", "one", "Ready", "Active", "Leader"] {
        assert!(row.contains(word), "{nodes}");
    }

    for sample in ["web1", "web2"] {
        session.node.load(sample);
    }
    let create = session.run(&[
        "service",
        "create",
        "--detach=true",
        "--name",
        "x",
        "-p",
        "8000:8000",
        "web:1",
    ]);
    assert_eq!(create.ok().len(), 25, "{create}");
    assert!(
        !create.err.contains("could not be accessed"),
        "the digest comes from the store: {create}"
    );
    session.wait_for_replicas("1/1");
    session.wait_for_page("web 1");
    let ls = session.run(&["service", "ls"]);
    for word in ["replicated", "1/1", "web:1", "*:8000->8000/tcp"] {
        assert!(ls.ok().contains(word), "{ls}");
    }
}

fn scale_and_kill(session: &Session) {
    let scale = session.run(&["service", "scale", "x=3"]);
    assert!(scale.ok().contains("x scaled to 3"), "{scale}");
    session.wait_for_replicas("3/3");
    let table = session.run(&["ps", "--format", "table {{.ID}}  {{.Image}}  {{.Ports}}"]);
    let lines = table.lines();
    assert!(
        lines
            .first()
            .is_some_and(|head| head.contains("CONTAINER ID")
                && head.contains("IMAGE")
                && head.contains("PORTS")),
        "{table}"
    );
    assert_eq!(lines.len(), 4, "{table}");
    assert!(
        lines[1..].iter().all(|line| line.contains("web:1")),
        "{table}"
    );

    let before = session.running_containers();
    let victim = before.first().expect("something runs").clone();
    session.run(&["kill", &victim]).ok();
    until("another container takes the killed one's place", || {
        let now = session.running_containers();
        (now.len() == 3 && !now.contains(&victim)).then_some(())
    });
    session.wait_for_replicas("3/3");
    let tasks = session.run(&["service", "ps", "x", "--no-trunc"]);
    assert!(tasks.ok().contains(r"\_ x."), "{tasks}");
    assert!(tasks.out.contains("task: non-zero exit (137)"), "{tasks}");
    session.wait_for_page("web 1");
}

fn update_image(session: &Session) {
    session.wait_for_page("web 1");
    until("the visits are in the service's log", || {
        let logs = session.run(&["service", "logs", "x"]);
        let text = format!("{}{}", logs.out, logs.err);
        (logs.code == 0 && text.contains("@one    | ") && text.contains("response:200"))
            .then_some(())
    });
    let update = session.run(&["service", "update", "-d", "--image", "web:2", "x"]);
    assert_eq!(update.ok(), "x", "{update}");
    until("every task has the new image", || {
        let images = session.run(&[
            "service",
            "ps",
            "x",
            "-f",
            "desired-state=running",
            "--format",
            "{{.Image}} {{.CurrentState}}",
        ]);
        let lines = images.lines();
        (lines.len() == 3 && lines.iter().all(|line| line.contains("web:2 Running"))).then_some(())
    });
    session.wait_for_page("web 2");
    until("the update is complete", || {
        let inspect = session.run(&[
            "service",
            "inspect",
            "x",
            "--format",
            "{{.UpdateStatus.State}}",
        ]);
        (inspect.ok() == "completed").then_some(())
    });
}

fn remove_and_leave(session: &Session) {
    assert_eq!(session.run(&["service", "rm", "x"]).ok(), "x");
    until("no container is left", || {
        session.run(&["ps", "-aq"]).lines().is_empty().then_some(())
    });
    until("the port is free", || {
        (session.node.http_get(8000).code != 0).then_some(())
    });
    session
        .run(&["service", "ps", "x"])
        .fails_with("no such service: x");
    session.run(&["swarm", "leave"]).fails_with(
        "You are attempting to leave the swarm on a node that is participating as a manager. \
         Removing the last manager erases all current state of the swarm. \
         Use `--force` to ignore this message.",
    );
    let leave = session.run(&["swarm", "leave", "--force"]);
    assert_eq!(leave.ok(), "Node left the swarm.");
    session
        .run(&["node", "ls"])
        .fails_with("This node is not a swarm manager");
}
