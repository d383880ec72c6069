//! Tests both clients and up to two nodes against Debian's `docker-registry`, with passwords and
//! TLS.

use skep_tests::{Background, Client, Cluster, Lan, Node, dir_contains, run, skep, until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// An htpasswd entry for the user `ann` with [`PASSWORD`].
const HTPASSWD: &str = "ann:$2b$05$abcdefghijklmnopqrstuuz6NKafh6mWYvWiOmb1Fflr.sOKOP87u\n";
const PASSWORD: &str = "not-in-any-log";
/// User name and password in base64, as stored in the client's `config.json`.
const BASIC_AUTH: &str = "YW5uOm5vdC1pbi1hbnktbG9n";
const PORT: u16 = 5000;
/// A registry on its own node, where no agent runs.
struct Registry {
    node: Node,
    /// The registry process, which is stopped on drop.
    _program: Background,
    dir: PathBuf,
}

impl Registry {
    /// Starts a registry that uses TLS with its own CA if `uses_tls`, and plain HTTP otherwise.
    fn start(lan: &Arc<Lan>, uses_tls: bool) -> Self {
        let node = Node::prepare(lan, "registry");
        let dir = node.dir().join("registry");
        fs::create_dir_all(&dir).expect("create directory");
        fs::write(dir.join("users"), HTPASSWD).expect("a file can be written");
        let mut tls = String::new();
        if uses_tls {
            generate_certs(&dir, &node.address().to_string());
            tls = format!(
                "\n  tls:\n    certificate: {0}/own.crt\n    key: {0}/own.key",
                dir.display()
            );
        }
        let config = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage:\n  filesystem: {{rootdirectory: {0}/data}}\n\
             http:\n  addr: :{PORT}{tls}\nauth:\n  htpasswd: {{realm: here, path: {0}/users}}\n",
            dir.display()
        );
        fs::write(dir.join("config.yml"), config).expect("a file can be written");
        let config = dir.join("config.yml");
        let program = node.spawn(&["docker-registry", "serve", &config.to_string_lossy()]);
        until("the registry listens", || {
            let args = ["ss", "-Hltn", &format!("sport = :{PORT}")];
            (!node.run(&args).out.is_empty()).then_some(())
        });
        Self {
            node,
            _program: program,
            dir,
        }
    }

    fn host(&self) -> String {
        format!("{}:{PORT}", self.node.address())
    }
}

/// Creates a CA and issues a certificate for `address`.
fn generate_certs(dir: &Path, address: &str) {
    let openssl = |line: &str| {
        let args = line.split_whitespace();
        run(Command::new("openssl").args(args).current_dir(dir)).ok();
    };
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
    openssl(&format!(
        "req -x509 {key} -keyout ca.key -out ca.crt -subj /CN=authority"
    ));
    openssl(&format!(
        "req -x509 {key} -keyout own.key -out own.crt -subj /CN=registry \
         -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE \
         -CA ca.crt -CAkey ca.key"
    ));
}

/// Starts a node that has the registry configured as an insecure registry.
fn start_node(registry: &Registry) -> Node {
    let mut node = Node::prepare(registry.node.lan(), "one");
    node.set_flags(&["--insecure-registry", &registry.host()]);
    node.start_agent();
    node
}

fn log_in(node: &Node, client: Client, host: &str) {
    let args = ["login", "-u", "ann", "--password-stdin", host];
    let output = node.client_with_input(client, &args, PASSWORD.as_bytes());
    assert!(output.ok().contains("Login Succeeded"), "{output}");
}

#[test]
fn both_clients_push_and_pull() {
    for client in Client::BOTH {
        push_and_pull(client);
    }
}

fn push_and_pull(client: Client) {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let host = registry.host();
    let node = start_node(&registry);
    let cli = |args: &[&str]| node.client(client, args);
    let web = format!("{host}/team/web:1");
    node.load("web1");
    cli(&["tag", "web:1", &web]).ok();
    cli(&["push", &web]).fails_with("no basic auth credentials");
    let args = ["login", "-u", "ann", "--password-stdin", &host];
    let rejected = node.client_with_input(client, &args, b"wrong");
    rejected.fails_with("401 Unauthorized");
    log_in(&node, client, &host);
    let digest = parse_digest(cli(&["push", &web]).ok());
    let again = cli(&["push", &web]);
    assert!(again.ok().contains("Layer already exists"), "{again}");

    let id = cli(&["images", "-q", "--no-trunc", "web"]).ok().to_owned();
    cli(&["rmi", "-f", &id]).ok();
    cli(&["pull", &format!("{host}/team/web:2")]).fails_with("manifest unknown");
    let pulled = cli(&["pull", &web]);
    for args in [digest.as_str(), "Downloaded newer image"] {
        assert!(pulled.ok().contains(args), "{pulled}");
    }
    assert_eq!(cli(&["images", "-q", "--no-trunc"]).ok(), id);
    let again = cli(&["pull", &web]);
    assert!(again.ok().contains("Image is up to date"), "{again}");
    cli(&["rmi", &web]).ok();
    let pinned = format!("{host}/team/web@{digest}");
    // `run` pulls a missing image automatically, also by digest.
    let output = cli(&["run", "--rm", &pinned, "echo", "here"]);
    assert_eq!(output.ok(), "here");
    cli(&["logout", &host]).ok();
    cli(&["pull", &web]).fails_with("no basic auth credentials");
}

#[test]
fn tls_registry_needs_its_ca_in_certs_d() {
    let registry = Registry::start(&Arc::new(Lan::new()), true);
    let host = registry.host();
    let lan = registry.node.lan();
    let untrusted = Node::start_in(lan, "stranger");
    let args = ["login", "-u", "ann", "--password-stdin", &host];
    let rejected = untrusted.client_with_input(Client::Skep, &args, PASSWORD.as_bytes());
    rejected.fails_with("certificate signed by unknown authority");
    let mut trusted = Node::prepare(lan, "friend");
    let certs_dir = format!("/etc/docker/certs.d/{host}");
    let ca = registry.dir.join("ca.crt");
    trusted.set_private_mounts(&format!(
        "mkdir -p /etc/docker && mount -t tmpfs none /etc/docker && mkdir -p {certs_dir} \
         && cp {} {certs_dir}/ca.crt",
        ca.display()
    ));
    trusted.start_agent();
    log_in(&trusted, Client::Docker, &host);
    trusted.load("busybox");
    let name = format!("{host}/busybox");
    trusted.docker(&["tag", "busybox", &name]).ok();
    trusted.docker(&["push", &name]).ok();
    trusted.docker(&["rmi", &name, "busybox"]).ok();
    trusted.docker(&["pull", &name]).ok();
}

/// Starts a registry and a swarm of one manager and one worker that use it.
fn start_swarm_with_registry() -> (Cluster, Registry) {
    let mut cluster = Cluster::unjoined(2);
    let registry = Registry::start(cluster[0].lan(), false);
    for number in 0..2 {
        cluster[number].stop_agent();
        cluster[number].set_flags(&["--insecure-registry", &registry.host()]);
        cluster[number].start_agent();
    }
    cluster.init();
    cluster.join(1, "worker").ok();
    (cluster, registry)
}

/// When the registry stops, both nodes also have the older image, and one has it under the same
/// tag.
#[test]
fn stack_deploy_follows_a_moved_tag_and_works_without_the_registry() {
    let (cluster, registry) = start_swarm_with_registry();
    let host = registry.host();
    let pusher = start_node(&registry);
    let image = format!("{host}/web:latest");
    log_in(&pusher, Client::Docker, &host);
    log_in(&cluster[0], Client::Skep, &host);
    let deploy = |name: &str| {
        let options = "stop_signal: KILL, deploy: {mode: global}";
        let stack = format!("services: {{web: {{image: '{image}', {options}}}}}");
        let args = [
            "stack",
            "deploy",
            "-d",
            "--with-registry-auth",
            "-c",
            "-",
            name,
        ];
        cluster[0]
            .client_with_input(Client::Skep, &args, stack.as_bytes())
            .ok();
    };
    let wait_running = |name: &str, digest: &str| {
        let filter = format!("name={name}_web");
        let expected = format!("{image}@{digest}");
        let args = ["ps", "--no-trunc", "-f", &filter, "--format", "{{.Image}}"];
        for number in 0..2 {
            until(&format!("{expected} runs"), || {
                (cluster[number].docker(&args).ok() == expected).then_some(())
            });
        }
    };
    let mut digest = String::new();
    for (sample, own) in [("web1", "web:1"), ("web2", "web:2")] {
        pusher.load(sample);
        pusher.docker(&["tag", own, &image]).ok();
        digest = parse_digest(pusher.docker(&["push", &image]).ok());
        deploy("one");
        wait_running("one", &digest);
    }
    drop(registry);
    deploy("other");
    wait_running("other", &digest);
}

/// Extracts the digest from the output of `push`.
fn parse_digest(output: &str) -> String {
    let (_, digest) = output.split_once("digest: ").expect("a digest");
    digest.split(' ').next().expect("a word").to_owned()
}

#[test]
fn service_registry_credentials_reach_the_nodes_of_its_tasks() {
    let (cluster, registry) = start_swarm_with_registry();
    let host = registry.host();
    log_in(&cluster[0], Client::Docker, &host);
    // Each step has an image that only the registry has. Pruning a used one would race with the
    // spare copy that the leader orders.
    let root = cluster[0].dir().join("root.tar");
    let root = root.to_str().expect("a path in UTF-8");
    cluster[0].run(&["tar", "-chf", root, "/bin/busybox"]).ok();
    let image_of = |name: &str| format!("{host}/{name}:1");
    for name in ["stranger", "one", "other", "far", "prefetched"] {
        let image = image_of(name);
        let change = format!("ENV STEP={name}");
        cluster[0]
            .docker(&["import", "-c", &change, root, &image])
            .ok();
        cluster[0].docker(&["push", &image]).ok();
    }
    cluster[0].docker(&["image", "prune", "-af"]).ok();
    let create = |name: &str, client: Client, extra: &[&str]| {
        let args = [
            "service", "create", "-d", "--mode", "global", "--name", name,
        ];
        let sleep = [&image_of(name), "/bin/busybox", "sleep", "1d"];
        let args = [&args[..], extra, &["--stop-signal", "KILL"], &sleep];
        cluster[0].client(client, &args.concat()).ok();
    };
    create("stranger", Client::Docker, &[]);
    until("the registry rejects both nodes", || {
        let format = ["--no-trunc", "--format", "{{.Error}}"];
        let args = [&["service", "ps", "stranger"][..], &format].concat();
        let output = cluster[0].docker(&args).out;
        (output.contains("No such image") && output.contains("no basic auth credentials"))
            .then_some(())
    });
    cluster[0].docker(&["service", "rm", "stranger"]).ok();
    let pulls = || -> usize {
        let logs = (0..2).map(|number| cluster[number].log());
        logs.map(|log| log.matches("asking its registry").count())
            .sum()
    };
    let mut pull_counts = Vec::new();
    for (client, name, rule, count) in [
        (Client::Docker, "one", "node.role!=none", 2),
        (Client::Skep, "other", "node.role!=none", 2),
        (Client::Docker, "far", "node.role==worker", 1),
    ] {
        let extra = ["--with-registry-auth", "--constraint", rule];
        create(name, client, &extra);
        cluster.wait_for_tasks(0, name, count, &[]);
        pull_counts.push(pulls());
        cluster[0].docker(&["service", "rm", name]).ok();
    }
    // Only one node pulls from the registry, even when both need the image.
    let is_one = |two: &[usize]| two[1] - two[0] == 1;
    assert!(pull_counts.windows(2).all(is_one), "{pull_counts:?}");
    // Only one node receives the credentials. It pulls the image and serves it to the other.
    let image = image_of("prefetched");
    let output = cluster[1].skep(&["image", "prefetch", &image]);
    output.fails_with("no basic auth credentials");
    let output = cluster[0].skep(&["image", "prefetch", &image]);
    assert_eq!(output.ok().matches("has the image").count(), 2, "{output}");
    assert_eq!(cluster[0].docker(&["secret", "ls", "-q"]).ok(), "");
    for number in 0..2 {
        let data = cluster[number].data_dir();
        assert!(
            !dir_contains(&data, PASSWORD),
            "the password is stored in plain text on node {number}"
        );
    }
}

#[test]
fn bundle_create_takes_images_from_a_registry() {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let host = registry.host();
    let node = start_node(&registry);
    let image = format!("{host}/busybox:1");
    node.load("busybox");
    node.docker(&["tag", "busybox", &image]).ok();
    log_in(&node, Client::Skep, &host);
    node.skep(&["push", &image]).ok();

    // Create the bundle on the registry's host, which shows that no agent is needed.
    let dir = &registry.dir;
    let path = |name: &str| dir.join(name).display().to_string();
    let login = format!(r#"{{"auths": {{"{host}": {{"auth": "{BASIC_AUTH}"}}}}}}"#);
    fs::write(path("config.json"), login).expect("a file can be written");
    let idle = "command: [sleep, 1d], stop_signal: KILL";
    let stack = format!("services: {{idle: {{image: \"{host}/busybox:1\", {idle}}}}}");
    fs::write(path("stack.yml"), stack).expect("a file can be written");
    let skep = skep().display().to_string();
    let output = path("idle.skep");
    let config = format!("DOCKER_CONFIG={}", dir.display());
    let make = [
        "env", &config, &skep, "bundle", "create", "--from", "registry",
    ];
    let stack = path("stack.yml");
    let args = [&make[..], &["-o", &output, &stack]].concat();
    assert_ne!(registry.node.run(&args).code, 0, "it has no certificate");
    let args = [&args[..], &["--insecure-registry", &host]].concat();
    registry.node.run(&args).ok();
    node.docker(&["rmi", &image, "busybox"]).ok();
    let loaded = node.skep(&["load", "-i", &output]);
    assert!(
        loaded.ok().contains(&format!("{host}/busybox:1")),
        "{loaded}"
    );
    node.docker(&["swarm", "init"]).ok();
    node.skep(&["bundle", "deploy", &output]).ok();
    until("its service runs", || {
        let running = node.docker(&["ps", "--format", "{{.Image}}"]).out;
        running.contains(&host).then_some(())
    });
}

#[test]
fn image_gc_keeps_the_image_needed_for_a_rollback() {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let host = registry.host();
    let pusher = start_node(&registry);
    log_in(&pusher, Client::Docker, &host);
    let name = |tag: &str| format!("{host}/{tag}");
    for (sample, image, tag) in [
        ("web1", "web:1", "app:1"),
        ("web2", "web:2", "app:2"),
        ("busybox", "busybox", "app:3"),
    ] {
        pusher.load(sample);
        pusher.docker(&["tag", image, &name(tag)]).ok();
        pusher.docker(&["push", &name(tag)]).ok();
    }
    let mut node = Node::prepare(registry.node.lan(), "small");
    // Every disk is more than 1% full.
    let full = ["--image-gc-high-threshold", "1"];
    node.set_flags(&[&["--insecure-registry", &host][..], &full].concat());
    node.start_agent();
    node.docker(&["swarm", "init", "--task-history-limit", "0"])
        .ok();
    log_in(&node, Client::Docker, &host);
    let wait_running = |node: &Node, tag: &str| {
        until(&format!("{tag} runs"), || {
            let running = node.docker(&["ps", "--format", "{{.Image}}"]).out;
            running.contains(&name(tag)).then_some(())
        });
    };
    let image = name("app:1");
    let args = [
        "service",
        "create",
        "-d",
        "--name",
        "app",
        "--with-registry-auth",
    ];
    let sleep = ["--stop-signal", "KILL", &image, "sleep", "1d"];
    node.docker(&[&args[..], &sleep].concat()).ok();
    wait_running(&node, "app:1");
    for tag in ["app:2", "app:3"] {
        let image = name(tag);
        let args = ["service", "update", "-d", "--with-registry-auth", "--image"];
        node.docker(&[&args[..], &[&image, "app"]].concat()).ok();
        wait_running(&node, tag);
    }
    node.stop_agent();
    node.start_agent();
    until("the oldest image is removed", || {
        let images = node.docker(&["images", "-q"]);
        (images.lines().len() == 2).then_some(())
    });
    drop(registry);
    node.docker(&["service", "rollback", "-d", "app"]).ok();
    wait_running(&node, "app:2");

    // With zero replicas no container uses the image, and no other node or registry has a copy.
    node.docker(&["service", "scale", "-d", "app=0"]).ok();
    until("no container is left", || {
        node.docker(&["ps", "-aq"]).ok().is_empty().then_some(())
    });
    node.stop_agent();
    node.start_agent();
    node.docker(&["service", "scale", "-d", "app=1"]).ok();
    wait_running(&node, "app:2");
}

/// Answers every request with 429, and prints a line for each.
const RATE_LIMITED_SERVER: &str = "
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print('asked', flush=True)
        self.send_response(429)
        self.send_header('Retry-After', '3600')
        self.end_headers()
    def log_message(*_): pass
    def handle(self):
        if self.connection.recv(1, 2) != b'\\x16': super().handle()
server = http.server.HTTPServer(('127.0.0.1', 5000), Handler)
print('ready', flush=True)
server.serve_forever()
";

#[test]
fn rate_limit_fails_a_pull_and_stops_tasks_from_retrying() {
    let node = crate::runtime::start_node();
    let server = node.spawn(&["python3", "-c", RATE_LIMITED_SERVER]);
    until("it listens", || {
        server.output().contains("ready").then_some(())
    });
    node.skep(&["tag", "busybox", "localhost:5000/here"]).ok();
    node.docker(&["pull", "localhost:5000/here"])
        .fails_with("toomanyrequests");
    node.skep(&["swarm", "init"]).ok();
    let create = ["service", "create", "-d", "--no-resolve-image", "--name"];
    node.skep(&[&create[..], &["here", "localhost:5000/here", "sleep", "99"]].concat())
        .ok();
    node.skep(&[&create[..], &["absent", "localhost:5000/absent"]].concat())
        .ok();
    let start = std::time::Instant::now();
    // Wait longer than the backoff that follows any registry failure.
    until("later tasks are rejected too", || {
        let newest = node.skep(&[
            "service",
            "ps",
            "--no-trunc",
            "--format",
            "{{.CurrentState}} {{.Error}}",
            "absent",
        ]);
        let is_recent =
            |line: &&str| line.contains("a second ago") && line.contains("toomanyrequests");
        (start.elapsed().as_secs() > 12 && newest.lines().iter().any(is_recent)).then_some(())
    });
    assert_eq!(
        server.output().matches("asked").count(),
        2,
        "one pull, and one task"
    );
    assert_eq!(node.skep(&["ps", "-q"]).lines().len(), 1);
}
