//! Tests the server of `skep ui` over HTTP: who is admitted, what the page learns, and its actions.

use serde_json::{Value, json};
use skep_tests::{Background, Cluster, Node, run, sample, until, within, write_script};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Long enough for a rollout on a busy machine.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(90);
const PASSWORD: &str = "hunter2-of-the-environment";

/// `skep ui` in a node's network namespace, and a curl there with a cookie jar.
struct Dashboard<'a> {
    desk: &'a Node,
    process: Background,
    link: String,
    base: String,
    jar: String,
}

struct Answer {
    status: u16,
    /// The headers and the body.
    text: String,
}

impl<'a> Dashboard<'a> {
    /// `prefix` is a command that runs the client.
    fn start_with(desk: &'a Node, prefix: &[&str], host: &str, flags: &[&str]) -> Self {
        let binary = skep_tests::skep().display().to_string();
        let process = desk.spawn(&[prefix, &[&binary, "-H", host, "ui"], flags].concat());
        let link = until("the link is printed", || links(&process).pop());
        let (base, token) = link.split_once("?token=").expect("the link has a token");
        Self {
            desk,
            base: base.to_owned(),
            jar: desk.dir().join(format!("jar{token}")).display().to_string(),
            process,
            link,
        }
    }

    fn start(desk: &'a Node, node: &Node, flags: &[&str]) -> Self {
        Self::start_with(desk, &[], &node.host(), flags).enter()
    }

    fn enter(self) -> Self {
        assert_eq!(self.curl(&["-L", "-c", &self.jar, &self.link]).status, 200);
        self
    }

    fn curl(&self, args: &[&str]) -> Answer {
        let ca = self.desk.dir().join("ui.pem").display().to_string();
        let mut command = vec!["curl", "-sSi", "-w", "%{http_code}"];
        if self.link.starts_with("https") {
            command.extend(["--cacert", &ca]);
        }
        let output = self.desk.run(&[&command, args].concat());
        let (text, status) = output.ok().split_at(output.ok().len() - 3);
        Answer {
            status: status.parse().expect("curl prints the status"),
            text: text.to_owned(),
        }
    }

    fn request(&self, path: &str, args: &[&str]) -> Answer {
        self.curl(&[&["-b", &self.jar, &format!("{}{path}", self.base)], args].concat())
    }

    fn post(&self, path: &str, body: &str) -> Answer {
        let origin: Vec<&str> = self.base.split('/').take(3).collect();
        let origin = format!("Origin: {}", origin.join("/"));
        self.request(path, &["-H", &origin, "--data-binary", body])
    }

    fn open(&self, path: &str) -> Stream {
        let url = format!("{}{path}", self.base);
        Stream {
            process: self.desk.spawn(&["curl", "-sSN", "-b", &self.jar, &url]),
        }
    }
}

fn links(process: &Background) -> Vec<String> {
    let output = process.output();
    let lines = output.split_inclusive('\n');
    let links = lines.filter(|line| line.starts_with("http") && line.ends_with('\n'));
    links.map(|line| line.trim().to_owned()).collect()
}

struct Stream {
    process: Background,
}

/// What a page has after applying the updates.
#[derive(Default)]
struct Page {
    swarm: Value,
    detail: Value,
    objects: BTreeMap<(&'static str, String), Value>,
}

impl Page {
    fn all(&self, kind: &str) -> impl Iterator<Item = &Value> {
        let of_kind = self.objects.iter().filter(move |(key, _)| key.0 == kind);
        of_kind.map(|(_, object)| object)
    }

    fn named(&self, kind: &str, name: &str) -> &Value {
        let found = self.all(kind).find(|object| object["name"] == name);
        found.unwrap_or(&Value::Null)
    }

    fn running(&self) -> usize {
        self.all("tasks")
            .filter(|it| it["state"] == "running")
            .count()
    }
}

impl Stream {
    fn events(&self) -> Vec<Value> {
        let output = self.process.output();
        let lines = output.split_inclusive('\n').filter(|it| it.ends_with('\n'));
        let data = lines.filter_map(|line| line.strip_prefix("data: "));
        data.map(|it| serde_json::from_str(it).expect("an event is JSON"))
            .collect()
    }

    fn page(&self) -> Page {
        let mut page = Page::default();
        for update in self.events() {
            for (name, member) in [("swarm", &mut page.swarm), ("detail", &mut page.detail)] {
                *member = update.get(name).unwrap_or(member).clone();
            }
            let list = |name: &str| update[name].as_array().cloned().unwrap_or_default();
            for (kind, removed) in [
                ("nodes", "removedNodes"),
                ("services", "removedServices"),
                ("tasks", "removedTasks"),
            ] {
                for object in list(kind) {
                    let id = object["id"].to_string();
                    page.objects.insert((kind, id), object);
                }
                for id in list(removed) {
                    page.objects.remove(&(kind, id.to_string()));
                }
            }
        }
        page
    }

    #[track_caller]
    fn shows(&self, what: &str, holds: impl Fn(&Page) -> bool) -> Page {
        within(UPDATE_TIMEOUT, what, || Some(self.page()).filter(&holds))
    }

    #[track_caller]
    fn shows_state(&self, state: &str) -> Page {
        self.shows(state, |page| page.swarm["state"] == state)
    }
}

#[test]
fn only_the_holder_of_a_fresh_link_is_served() {
    let node = Node::start("desk");
    let ui = Dashboard::start_with(&node, &[], &node.host(), &[]);
    assert!(ui.link.starts_with("http://127.0.0.1:"), "{}", ui.link);
    for path in ["", "main.js", "api/events", "?token=wrong", "../"] {
        let answer = ui.curl(&[&format!("{}{path}", ui.base)]);
        assert_eq!(answer.status, 401, "{path}");
        assert!(answer.text.contains("Open the last link"));
    }
    let ui = ui.enter();
    assert_eq!(ui.curl(&[&ui.link]).status, 401);
    let next = until("a new link", || links(&ui.process).into_iter().nth(1));
    let entry = ui.curl(&[&next]);
    let directory = ui.base.split('/').nth(3).expect("a directory");
    assert!(
        entry
            .text
            .contains(&format!("Path=/{directory}/; HttpOnly"))
    );

    let page = ui.request("", &[]);
    assert_eq!(page.status, 200);
    for expected in ["default-src 'none'", "nosniff", "no-store", "<html"] {
        assert!(page.text.contains(expected), "{expected}");
    }
    for header in [
        "Host: other.example",
        "Origin: http://127.0.0.1:1",
        "Sec-Fetch-Site: same-site",
    ] {
        assert_eq!(ui.request("", &["-H", header]).status, 403, "{header}");
    }
    assert_eq!(ui.request("api/nodes/x/drain", &["-d", ""]).status, 403);
    assert_eq!(ui.request("api/swarm", &[]).status, 404);
    for body in ["", r#"{"replicas":-1}"#, &" ".repeat(5000)] {
        assert_eq!(ui.post("api/services/x/scale", body).status, 400);
    }
    ui.open("api/events").shows_state("no-swarm");
    node.skep(&["ui", "--listen", "80"]).fails_with("IP:PORT");
}

#[test]
fn over_ssh_it_prints_the_tunnel_that_makes_its_link_work() {
    let cluster = Cluster::unjoined(1);
    let node = &cluster[0];
    let session = [
        "env",
        "SUDO_USER=ann",
        "SSH_CONNECTION=10.0.0.9 50000 10.0.0.2 22",
    ];
    let ui = Dashboard::start_with(node, &session, &node.host(), &[]);
    let address = ui.link.split('/').nth(2).unwrap();
    let (_, port) = address.split_once(':').unwrap();
    let command = format!("ssh -N -L {port}:{address} ann@10.0.0.2\n");
    until("it prints the command", || {
        ui.process.output().contains(&command).then_some(())
    });
}

#[test]
fn beyond_loopback_only_tls_allows_changes() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    let drain = "api/nodes/n0/drain";
    let listen = format!("{}:0", node.address());
    let plain = Dashboard::start(node, node, &["--listen", &listen]);
    assert_eq!(plain.post(drain, "").status, 403);
    let events = plain.open("api/events");
    let page = events.shows_state("ok");
    assert!(page.swarm["readOnly"].is_string());
    assert_eq!(page.named("nodes", "n0")["availability"], "active");

    let file = |name: &str| node.dir().join(name).display().to_string();
    let cert = file("ui.pem");
    let key = file("ui.key");
    let names = format!("subjectAltName=IP:{},DNS:desk.example", node.address());
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ed25519", "-nodes"]);
    openssl.args(["-subj", "/CN=desk", "-addext", &names]);
    run(openssl.args(["-out", &cert, "-keyout", &key])).ok();
    let flags = ["--listen", &listen, "--tls-cert", &cert, "--tls-key", &key];
    let tls = Dashboard::start(node, node, &flags);
    // Without a session, so a host name that is accepted gets 401.
    for (host, status) in [("Host: desk.example", 401), ("Host: a.example", 403)] {
        assert_eq!(tls.curl(&["-H", host, &tls.base]).status, status);
    }
    assert_eq!(tls.post(drain, "").status, 204);
    events.shows("the drained node", |page| {
        page.named("nodes", "n0")["availability"] == "drain"
    });
}

#[test]
fn a_service_is_shown_and_changed_without_its_environment() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    // The worker forwards the stream from the leader.
    let ui = Dashboard::start(&cluster[1], &cluster[1], &[]);
    let events = ui.open("api/events");
    events.shows_state("ok");
    let variable = format!("PASSWORD={PASSWORD}");
    let create = |name: &str, rest: &[&str]| {
        let flags = ["service", "create", "-d", "--name", name, "-e", &variable];
        let args = [&flags[..], &["--stop-signal", "KILL"], rest].concat();
        cluster[0].skep(&args).ok();
    };
    create(
        "web",
        &["busybox", "sh", "-c", "echo '<b> x' >&2; sleep 1d"],
    );
    create("far", &["--constraint", "node.labels.a==b", "busybox"]);
    let page = events.shows("a running and a waiting task", |page| {
        let waits = |task: &Value| task["error"].to_string().contains("no suitable node");
        page.named("services", "web")["running"] == 1 && page.all("tasks").any(waits)
    });
    let id = page.named("services", "web")["id"].as_str().expect("an ID");
    let path = |verb: &str| format!("api/services/{id}/{verb}");
    let refused = ui.post(&path("rollback"), "");
    assert!(refused.status == 409 && refused.text.contains("previous spec"));

    let logs = ui.open(&path("logs"));
    assert_eq!(ui.post(&path("scale"), r#"{"replicas":2}"#).status, 204);
    events.shows("two tasks", |page| page.running() == 2);
    let line = until("the new task's line", || {
        logs.events().into_iter().find(|it| it["task"] == "web.2")
    });
    assert_eq!(
        (&line["text"], &line["stream"]),
        (&json!("<b> x"), &json!("stderr"))
    );
    assert!(line["node"] == "n0" || line["node"] == "n1", "{line}");

    for (verb, state) in [("restart", "completed"), ("rollback", "rollback_completed")] {
        assert_eq!(ui.post(&path(verb), "").status, 204);
        events.shows(state, |page| {
            let rollout = &page.named("services", "web")["rollout"];
            rollout["state"] == state && rollout["done"] == 2
        });
    }
    create("term", &["-t", "busybox", "sh", "-c", "echo a b; sleep 1d"]);
    events.shows("a terminal", |it| {
        it.named("services", "term")["running"] == 1
    });
    let logs = ui.open("api/services/term/logs");
    let line = until("the terminal's line", || logs.events().into_iter().next());
    assert_eq!(
        (&line["text"], &line["task"]),
        (&json!("a b"), &json!("term.1"))
    );

    let inspected = cluster[0].skep(&["service", "inspect", "web"]);
    assert!(inspected.ok().contains(PASSWORD));
    cluster[0]
        .skep(&["service", "rm", "web", "far", "term"])
        .ok();
    events.shows("only the nodes", |page| page.objects.len() == 2);
    assert!(!events.process.output().contains(PASSWORD));
}

#[test]
fn nodes_are_measured_and_their_loss_is_shown() {
    let mut cluster = Cluster::start(1, 2);
    let desk = Node::start("desk");
    let at_manager = Dashboard::start(&desk, &cluster[0], &[]);
    let events = at_manager.open(&format!("api/events?node={}", cluster.id_of(2)));
    let page = events.shows("measurements", |page| {
        let is_measured = |node: &&Value| node["diskTotal"].as_u64() > Some(0);
        page.all("nodes").filter(is_measured).count() == 3
            && page.detail["samples"][0]["memory"].as_f64() > Some(0.0)
            && page.detail["findings"][0].is_object()
    });
    let findings = page.detail["findings"].to_string();
    let data_dir = cluster[2].data_dir().display().to_string();
    assert!(findings.contains(&data_dir), "{findings}");

    cluster[2].power_off();
    let page = events.shows("the node is down", |page| {
        page.named("nodes", "n2")["state"] == "down"
            && page.detail["events"].to_string().contains("state down")
    });
    assert!(page.named("nodes", "n2")["lastContact"].is_i64());
    assert_eq!(page.detail["findings"][0]["severity"], "problem");

    let at_worker = Dashboard::start(&desk, &cluster[1], &[]);
    let from_worker = at_worker.open("api/events");
    from_worker.shows_state("ok");
    cluster[0].kill_agent();
    assert_eq!(events.shows_state("unreachable").all("nodes").count(), 3);
    from_worker.shows("what gossip knows", |page| {
        let state = |name: &str| &page.named("nodes", name)["state"];
        page.swarm["state"] == "no-leader" && state("n0") == "down" && state("n1") == "ready"
    });
    cluster[0].start_agent();
    events.shows_state("ok");
    from_worker.shows_state("ok");

    let restrict = |to| cluster[0].skep(&["swarm", "update", "--worker-access", to]);
    restrict("read").ok();
    until("the worker may only read", || {
        let status = at_worker.post("api/nodes/n0/activate", "").status;
        (status == 409).then_some(())
    });
    from_worker.shows_state("ok");
    restrict("none").ok();
    assert!(from_worker.shows_state("forbidden").objects.is_empty());
}

/// Writes an `ssh` that runs the remote command here, and notes each start and end.
fn write_ssh(node: &Node) -> PathBuf {
    let script = node.dir().join("ssh");
    let log = node.dir().join("ssh.log");
    let text = format!(
        "echo start >>{0}\n{1} -H {2} system dial-stdio\necho end >>{0}",
        log.display(),
        skep_tests::skep().display(),
        node.host()
    );
    write_script(&script, &text);
    log
}

#[test]
fn ssh_runs_only_while_a_page_is_open_and_carries_a_bundle() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    let log = write_ssh(node);
    let count = |word: &str| fs::read_to_string(&log).map_or(0, |it| it.matches(word).count());
    let path = format!("PATH={}:/usr/bin:/bin", node.dir().display());
    let ui = Dashboard::start_with(node, &["env", &path], "ssh://pi@board", &[]).enter();
    assert_eq!(count("start"), 0);
    let url = format!("api/events?node={}", cluster.id_of(0));
    let tabs = [ui.open(&url), ui.open(&url)];
    for tab in &tabs {
        tab.shows("five measurements", |it| {
            it.detail["samples"][3].is_object()
        });
    }
    // Two are needed. A stall of this machine makes the watch start again.
    assert!((2..=5).contains(&count("start")), "{}", count("start"));
    drop(tabs);
    until("every ssh has ended", || {
        (count("start") == count("end")).then_some(())
    });

    let file = |name: &str| node.dir().join(name).display().to_string();
    let stack = "services: {idle: {image: busybox, command: [sleep, 1d], stop_signal: KILL}}";
    fs::write(file("stack.yml"), stack).expect("a file can be written");
    let from = format!("docker-archive:{}", sample("busybox").display());
    let source = file("stack.yml");
    let bundle = file("shop.skep");
    node.skep(&["bundle", "create", &source, "-o", &bundle, "--from", &from])
        .ok();
    let refused = ui.post("api/bundles?stack=shop", &format!("@{source}"));
    assert!(refused.text.contains(r#"{"error":"#), "{}", refused.text);
    assert_eq!(ui.post("api/bundles?stack=a+b", "x").status, 400);
    let secret = "\nsecrets: {key: {file: stack.yml}}";
    let stack = stack.replace("image:", "secrets: [key], image:") + secret;
    fs::write(&source, stack).expect("a file can be written");
    let sealed = file("sealed.skep");
    let create = ["bundle", "create", &source, "-o", &sealed, "--from", &from];
    let flags = ["--with-secrets", "--passphrase-file", &source];
    node.skep(&[&create[..], &flags].concat()).ok();
    let refused = ui.post("api/bundles?stack=shop", &format!("@{sealed}"));
    assert!(refused.text.contains("are encrypted"), "{}", refused.text);
    let deployed = ui
        .post("api/bundles?stack=shop", &format!("@{bundle}"))
        .text;
    for expected in [
        r#"{"progress":"Creating service shop_idle"}"#,
        r#"{"stack":"#,
    ] {
        assert!(deployed.contains(expected), "{deployed}");
    }
    ui.open("api/events").shows("the stack", |page| {
        page.named("services", "shop_idle")["stack"] == "shop" && page.running() == 1
    });
}
