//! Tests what Docker's clients expect of tasks and execs.

use skep_tests::{Client, Cluster, CmdOutput, Node};

fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_task_id_names_the_task_on_every_node() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    cluster.create_sleepers(0, "web", 2);
    cluster.wait_for_tasks(0, "web", 2, &[]);
    let plain = skep(&cluster[0], "create busybox true");
    let host_config = |id: &str| {
        cluster[0]
            .api("GET", &format!("/containers/{id}/json"), None)
            .json["HostConfig"]
            .clone()
    };
    let expected = host_config(plain.ok());
    for task in skep(&cluster[0], "service ps -q web").lines() {
        // Docker's client looks for tasks only on a manager.
        for (number, client) in [(0, Client::Docker), (0, Client::Skep), (1, Client::Skep)] {
            let node = &cluster[number];
            let id = node.client(
                client,
                &[
                    "inspect",
                    "-f",
                    "{{.Status.ContainerStatus.ContainerID}}",
                    task,
                ],
            );
            assert_eq!(
                skep(node, &format!("exec {task} hostname")).ok(),
                &id.ok()[..12]
            );
            assert_eq!(
                skep(node, &format!("container inspect -f {{{{.Id}}}} {task}")).ok(),
                id.ok()
            );
            skep(node, &format!("logs {task}")).ok();
            let found = host_config(id.ok());
            for key in "ConsoleSize LogConfig RestartPolicy IpcMode CgroupnsMode Runtime ShmSize"
                .split(' ')
            {
                assert_eq!(found[key], expected[key], "{key}");
            }
        }
    }
}

#[test]
fn an_exec_has_the_groups_that_its_user_has_now() {
    let node = Node::start("n0");
    node.load("busybox");
    for uid in [0, 77] {
        skep(
            &node,
            &format!("run -d --name c{uid} -u {uid} --group-add 9 busybox sleep 999"),
        )
        .ok();
        let edit =
            format!("echo me:x:{uid}:5::/:/bin/sh >/etc/passwd; echo new:x:42:me >/etc/group");
        node.skep(&["exec", "-u", "0", &format!("c{uid}"), "sh", "-c", &edit])
            .ok();
        assert_eq!(skep(&node, &format!("exec c{uid} id -G")).ok(), "5 9 42");
    }
}
