//! Runs Compose files on two nodes, each of which has a `/srv` of its own.

use serde_json::{Value, json};
use skep_tests::{Client, Cluster, CmdOutput, run, until};
use std::fs;
use std::path::PathBuf;

struct Project {
    cluster: Cluster,
}

impl Project {
    fn start() -> Self {
        let mut cluster = Cluster::start(1, 1);
        cluster.on_all(|node| {
            let own = node.dir().join("srv");
            fs::create_dir(&own).unwrap();
            node.stop_agent();
            node.set_private_mounts(&format!("mount --bind {} /srv", own.display()));
            node.start_agent();
        });
        cluster.load("web1");
        cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
        Self { cluster }
    }

    fn srv(&self, node: usize, path: &str) -> PathBuf {
        self.cluster[node].dir().join("srv").join(path)
    }

    fn deploy(&self, flags: &str, file: Value) -> CmdOutput {
        self.run(&format!("stack deploy --detach=false {flags}"), file)
    }

    /// Runs skep in the directory `Shop`. A service without `build` runs the sample web server.
    fn run(&self, line: &str, mut file: Value) -> CmdOutput {
        for service in file["services"].as_object_mut().unwrap().values_mut() {
            if service["build"].is_null() {
                service["image"] = json!("web:1");
            }
            service["stop_signal"] = json!("KILL");
            service["deploy"]["update_config"] = json!({"monitor": "1s"});
        }
        let dir = self.cluster[0].dir().join("Shop");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("compose.yaml"), file.to_string()).unwrap();
        let mut command = self.cluster[0].client_command(Client::Skep);
        run(command.args(line.split(' ')).current_dir(dir))
    }

    /// Returns the node and the container of a service's task, once that is another than `old`.
    fn task(&self, service: &str, old: &str) -> (usize, String) {
        until(&format!("{service} runs"), || {
            self.cluster.running().find_map(|node| {
                let id = self.cluster[node]
                    .skep(&["ps", "-qf", &format!("name=shop_{service}")])
                    .ok()
                    .to_owned();
                (!id.is_empty() && id != old).then_some((node, id))
            })
        })
    }

    fn sh(&self, service: &str, script: &str) -> CmdOutput {
        let (node, id) = self.task(service, "");
        self.cluster[node].skep(&["exec", &id, "sh", "-c", script])
    }

    fn kill(&self, service: &str) {
        let (node, id) = self.task(service, "");
        let pid = || {
            let inspect = ["inspect", "-f", "{{.State.Pid}}", &id];
            self.cluster[node].skep(&inspect).ok().to_owned()
        };
        let killed = pid();
        self.cluster[node].skep(&["kill", &id]).ok();
        until(&format!("{service} runs again"), || {
            (![killed.as_str(), "0"].contains(&pid().as_str())).then_some(())
        });
    }

    fn wait_for_reason(&self, service: &str, text: &str) {
        until(text, || {
            let shown =
                self.cluster[0].skep(&["service", "ps", "--no-trunc", &format!("shop_{service}")]);
            shown.out.contains(text).then_some(())
        });
    }
}

#[test]
fn a_stack_gets_its_directories_on_the_node_that_has_its_file() {
    let project = Project::start();
    fs::write(project.srv(1, "app.conf"), "mine").unwrap();
    let file = json!({"networks": {"default": {"driver": "bridge", "ipam": {"driver": "default"}}}, "services": {
        "app": {"build": ".", "volumes": ["/srv/shop/data:/data"]},
        "db": {"container_name": "the-db", "volumes": ["/srv/app.conf:/app.conf:ro", "/srv/shop/data:/data"]}}});
    let refused = project.deploy("shop", file.clone());
    assert!(
        refused.code == 1 && refused.err.contains("skep load -i shop-app.tar"),
        "{refused}"
    );
    project.cluster[1].skep(&["tag", "web:1", "shop-app"]).ok();
    project.deploy("shop", file).ok();
    until("the name answers", || {
        (project
            .sh("app", "wget -qO /data/page http://the-db:8000/")
            .code
            == 0)
            .then_some(())
    });
    assert_eq!(
        project.sh("db", "cat /app.conf /data/page").ok(),
        "mineweb 1"
    );

    project.cluster[0]
        .skep(&["node", "update", "--availability", "drain", "n1"])
        .ok();
    project.wait_for_reason("app", "its volumes are on n1");
    assert_eq!(fs::read_dir(project.srv(0, "")).unwrap().count(), 0);
}

#[test]
fn steps_run_once_and_in_order_in_each_release() {
    let project = Project::start();
    let file = |release: u8| {
        let step = |name: &str, before: &str, after: &str| {
            json!({"volumes": ["/srv/log:/log"],
            "command": ["sh", "-ec", format!("{before}; echo {name}{release} >> /log/order; {after}")]})
        };
        let mut setup = step("setup", "sleep 1; test ! -e /log/fail", "");
        let mut app = step("app", ":", "sleep 1d");
        let mut db = step("db", "sleep 1", "touch /tmp/up; sleep 1d");
        db["healthcheck"] = json!({"test": "test -e /tmp/up", "interval": "200ms", "retries": 200});
        setup["depends_on"] = json!({"db": {"condition": "service_healthy"}});
        app["depends_on"] = json!({"setup": {"condition": "service_completed_successfully"}});
        json!({"services": {"db": db, "setup": setup, "app": app, "seed": {"command": format!("echo {release}")}}})
    };
    let order = || project.sh("db", "echo $(cat /log/order)").ok().to_owned();
    project.deploy("--compose", file(1)).ok();
    project.deploy("--compose", file(1)).ok();
    assert_eq!(order(), "db1 setup1 app1");
    let status = project.cluster[0].skep(&["status"]);
    let row = status.out.lines().find(|line| line.starts_with("shop "));
    let counts = row.and_then(|row| row.split_whitespace().nth(1)?.split_once('/'));
    assert!(
        counts.is_some_and(|(running, desired)| running == desired),
        "{status}"
    );
    project.sh("app", "touch /log/fail").ok();
    let failed = project.deploy("--compose", file(2));
    assert!(
        failed.code == 1 && failed.err.contains("service setup"),
        "{failed}"
    );
    assert_eq!(order(), "db1 setup1 app1 db2");
    project.sh("db", "rm /log/fail").ok();
    project.deploy("--compose", file(2)).ok();
    assert_eq!(order(), "db1 setup1 app1 db2 setup2 app2");
}

#[test]
fn a_dependant_starts_after_the_hook_of_its_dependency() {
    let project = Project::start();
    let hook = json!({"command": ["sh", "-c", "sleep 1; echo hook >> /log/order"]});
    let db = json!({"volumes": ["/srv/log:/log"], "post_start": [hook]});
    let app = json!({"volumes": ["/srv/log:/log"], "depends_on": ["db"],
        "command": ["sh", "-c", "echo app >> /log/order; sleep 1d"]});
    let file = json!({"services": {"db": db, "app": app}});
    project.deploy("--compose", file).ok();
    let order = project.sh("app", "echo $(cat /log/order)");
    assert_eq!(order.ok(), "hook app");
}

#[test]
fn a_failed_release_keeps_its_step_and_names_the_ways_out() {
    let project = Project::start();
    let file = |release: u8, worker: &str| {
        let logging = |name: &str, after: &str| {
            json!({"volumes": ["/srv/log:/log"],
            "command": ["sh", "-ec", format!("echo {name}{release} >> /log/order; {after}")]})
        };
        let mut app = logging("app", "sleep 1d");
        app["depends_on"] = json!({"setup": {"condition": "service_completed_successfully"}});
        app["restart"] = json!("always");
        let worker = json!({"command": worker, "restart": "always"});
        json!({"services": {"setup": logging("setup", ""), "app": app, "worker": worker}})
    };
    let up = "compose up -d --wait";
    project.run(up, file(1, "sleep 1d")).ok();
    let failed = project.run(up, file(2, "false"));
    for text in [
        "not rolled back: app, setup",
        "rolled back to revision 1: worker",
        "`skep compose rollback -p shop 1`",
    ] {
        failed.fails_with(text);
    }
    until("the new app runs beside the earlier worker", || {
        let order = project.sh("app", "echo $(cat /log/order)");
        let worker = project.sh("worker", "pidof sleep");
        (order.out.trim() == "setup1 app1 setup2 app2" && worker.code == 0).then_some(())
    });
}

#[test]
fn a_task_follows_the_namespaces_of_its_owner() {
    let project = Project::start();
    let file = |release: u8| {
        json!({"x-skep-compose": true, "services": {
        "vpn": {"environment": {"V": release}, "ipc": "shareable"},
        "app": {"environment": {"V": release}, "command": "sleep 1d", "restart": "always",
            "network_mode": "service:vpn", "ipc": "service:vpn"},
        "lone": {"network_mode": "none"}}})
    };
    let check = |when: &str| {
        until(when, || {
            let [vpn, app] = ["vpn", "app"]
                .map(|it| project.sh(it, "readlink /proc/self/ns/net; readlink /proc/self/ns/ipc"));
            (vpn.code == 0 && vpn.out == app.out).then_some(())
        });
    };
    project.deploy("shop", file(1)).ok();
    assert_eq!(
        project
            .sh("lone", "grep -c 'eth.*:' /proc/net/dev")
            .out
            .trim(),
        "0"
    );
    check("after the deploy");
    project.kill("vpn");
    check("after a crash");
    project.deploy("shop", file(2)).ok();
    check("after an update");
    let (node, old) = project.task("vpn", "");
    let elsewhere = format!("--constraint-add=node.hostname!=n{node}");
    project.cluster[0]
        .skep(&["service", "update", "-d", &elsewhere, "shop_vpn"])
        .ok();
    project.task("vpn", &old);
    check("after a move");
}

#[test]
fn anonymous_volumes_outlast_a_crash_and_an_update() {
    let project = Project::start();
    project.cluster[0]
        .skep(&["create", "--name", "base", "web:1"])
        .ok();
    project.cluster[0]
        .skep(&["commit", "-c", "VOLUME /declared", "base", "shop-app"])
        .ok();
    let file = |release: u8| json!({"services": {"app": {"build": ".", "environment": {"V": release}, "volumes": ["/listed"]}}});
    project.deploy("--compose", file(1)).ok();
    project
        .sh("app", "echo a > /declared/f; echo b > /listed/f")
        .ok();
    project.kill("app");
    project.deploy("--compose", file(2)).ok();
    assert_eq!(
        project
            .sh("app", "echo $V $(cat /declared/f /listed/f)")
            .ok(),
        "2 a b"
    );
    let node = format!("n{}", project.task("app", "").0);
    project.cluster[0]
        .skep(&["node", "update", "--availability", "drain", &node])
        .ok();
    project.wait_for_reason("app", &format!("its volumes are on {node}"));
}
