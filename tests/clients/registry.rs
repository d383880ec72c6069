//! Tests both clients and up to two nodes against Debian's `docker-registry`, with passwords and
//! TLS.

use skep_tests::{Beside, Board, Client, Cluster, Lan, run, skep, tells, until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// An htpasswd entry for the user `ann` with [`PASSWORD`].
const USERS: &str = "ann:$2b$05$abcdefghijklmnopqrstuuz6NKafh6mWYvWiOmb1Fflr.sOKOP87u\n";
const PASSWORD: &str = "not-in-any-log";
/// User name and password in base64, as stored in the client's `config.json`.
const LOGIN: &str = "YW5uOm5vdC1pbi1hbnktbG9n";
const PORT: u16 = 5000;
/// A registry on its own node, where no agent runs.
struct Registry {
    board: Board,
    /// The registry process, which is stopped on drop.
    _program: Beside,
    folder: PathBuf,
}

impl Registry {
    /// Starts a registry that uses TLS with its own CA if `is_sealed`, and plain HTTP otherwise.
    fn start(lan: &Arc<Lan>, is_sealed: bool) -> Self {
        let board = Board::prepare(lan, "registry");
        let folder = board.folder().join("registry");
        fs::create_dir_all(&folder).expect("a folder can be made");
        fs::write(folder.join("users"), USERS).expect("a file can be written");
        let mut tls = String::new();
        if is_sealed {
            certify(&folder, &board.address().to_string());
            tls = format!(
                "\n  tls:\n    certificate: {0}/own.crt\n    key: {0}/own.key",
                folder.display()
            );
        }
        let config = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage:\n  filesystem: {{rootdirectory: {0}/data}}\n\
             http:\n  addr: :{PORT}{tls}\nauth:\n  htpasswd: {{realm: here, path: {0}/users}}\n",
            folder.display()
        );
        fs::write(folder.join("config.yml"), config).expect("a file can be written");
        let config = folder.join("config.yml");
        let program = board.program(&["docker-registry", "serve", &config.to_string_lossy()]);
        until("the registry listens", || {
            let words = ["ss", "-Hltn", &format!("sport = :{PORT}")];
            (!board.run(&words).out.is_empty()).then_some(())
        });
        Self {
            board,
            _program: program,
            folder,
        }
    }

    fn host(&self) -> String {
        format!("{}:{PORT}", self.board.address())
    }
}

/// Creates a CA and issues a certificate for `address`.
fn certify(folder: &Path, address: &str) {
    let openssl = |line: &str| {
        let words = line.split_whitespace();
        run(Command::new("openssl").args(words).current_dir(folder)).ok();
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
fn customer(registry: &Registry) -> Board {
    let mut board = Board::prepare(registry.board.lan(), "one");
    board.flags(&["--insecure-registry", &registry.host()]);
    board.start_agent();
    board
}

fn log_in(board: &Board, client: Client, host: &str) {
    let words = ["login", "-u", "ann", "--password-stdin", host];
    let said = board.client_with_input(client, &words, PASSWORD.as_bytes());
    assert!(said.ok().contains("Login Succeeded"), "{said}");
}

#[test]
fn both_clients_push_and_pull() {
    for client in Client::BOTH {
        push_and_pull(client);
    }
}

fn push_and_pull(client: Client) {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let (host, board) = (registry.host(), customer(&registry));
    let say = |words: &[&str]| board.client(client, words);
    let web = format!("{host}/team/web:1");
    board.load("web1");
    say(&["tag", "web:1", &web]).ok();
    say(&["push", &web]).refuses("no basic auth credentials");
    let words = ["login", "-u", "ann", "--password-stdin", &host];
    let refused = board.client_with_input(client, &words, b"wrong");
    refused.refuses("401 Unauthorized");
    log_in(&board, client, &host);
    let digest = digest_of(say(&["push", &web]).ok());
    let again = say(&["push", &web]);
    assert!(again.ok().contains("Layer already exists"), "{again}");

    let id = say(&["images", "-q", "--no-trunc", "web"]).ok().to_owned();
    say(&["rmi", "-f", &id]).ok();
    say(&["pull", &format!("{host}/team/web:2")]).refuses("manifest unknown");
    let pulled = say(&["pull", &web]);
    for words in [digest.as_str(), "Downloaded newer image"] {
        assert!(pulled.ok().contains(words), "{pulled}");
    }
    assert_eq!(say(&["images", "-q", "--no-trunc"]).ok(), id);
    let again = say(&["pull", &web]);
    assert!(again.ok().contains("Image is up to date"), "{again}");
    say(&["rmi", &web]).ok();
    let pinned = format!("{host}/team/web@{digest}");
    // `run` pulls a missing image automatically, also by digest.
    let ran = say(&["run", "--rm", &pinned, "echo", "here"]);
    assert_eq!(ran.ok(), "here");
    say(&["logout", &host]).ok();
    say(&["pull", &web]).refuses("no basic auth credentials");
}

#[test]
fn tls_registry_needs_its_ca_in_certs_d() {
    let registry = Registry::start(&Arc::new(Lan::new()), true);
    let (host, lan) = (registry.host(), registry.board.lan());
    let stranger = Board::start_in(lan, "stranger");
    let words = ["login", "-u", "ann", "--password-stdin", &host];
    let refused = stranger.client_with_input(Client::Skep, &words, PASSWORD.as_bytes());
    refused.refuses("certificate signed by unknown authority");
    let mut friend = Board::prepare(lan, "friend");
    let known = format!("/etc/docker/certs.d/{host}");
    let authority = registry.folder.join("ca.crt");
    friend.own_mounts(&format!(
        "mkdir -p /etc/docker && mount -t tmpfs none /etc/docker && mkdir -p {known} \
         && cp {} {known}/ca.crt",
        authority.display()
    ));
    friend.start_agent();
    log_in(&friend, Client::Docker, &host);
    friend.load("busybox");
    let name = format!("{host}/busybox");
    friend.docker(&["tag", "busybox", &name]).ok();
    friend.docker(&["push", &name]).ok();
    friend.docker(&["rmi", &name, "busybox"]).ok();
    friend.docker(&["pull", &name]).ok();
}

/// Starts a registry and a swarm of one manager and one worker that use it.
fn two_customers() -> (Cluster, Registry) {
    let mut cluster = Cluster::apart(2);
    let registry = Registry::start(cluster[0].lan(), false);
    for number in 0..2 {
        cluster[number].stop_agent();
        cluster[number].flags(&["--insecure-registry", &registry.host()]);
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
    let (cluster, registry) = two_customers();
    let (host, maker) = (registry.host(), customer(&registry));
    let image = format!("{host}/web:latest");
    log_in(&maker, Client::Docker, &host);
    log_in(&cluster[0], Client::Skep, &host);
    let deploy = |name: &str| {
        let how = "stop_signal: KILL, deploy: {mode: global}";
        let stack = format!("services: {{web: {{image: '{image}', {how}}}}}");
        let words = [
            "stack",
            "deploy",
            "-d",
            "--with-registry-auth",
            "-c",
            "-",
            name,
        ];
        cluster[0]
            .client_with_input(Client::Skep, &words, stack.as_bytes())
            .ok();
    };
    let runs = |name: &str, digest: &str| {
        let (filter, wanted) = (format!("name={name}_web"), format!("{image}@{digest}"));
        let words = ["ps", "--no-trunc", "-f", &filter, "--format", "{{.Image}}"];
        for number in 0..2 {
            until(&format!("{wanted} runs"), || {
                (cluster[number].docker(&words).ok() == wanted).then_some(())
            });
        }
    };
    let mut digest = String::new();
    for (sample, own) in [("web1", "web:1"), ("web2", "web:2")] {
        maker.load(sample);
        maker.docker(&["tag", own, &image]).ok();
        digest = digest_of(maker.docker(&["push", &image]).ok());
        deploy("one");
        runs("one", &digest);
    }
    drop(registry);
    deploy("other");
    runs("other", &digest);
}

/// Extracts the digest from the output of `push`.
fn digest_of(said: &str) -> String {
    let (_, digest) = said.split_once("digest: ").expect("a digest");
    digest.split(' ').next().expect("a word").to_owned()
}

#[test]
fn service_registry_credentials_reach_the_nodes_of_its_tasks() {
    let (cluster, registry) = two_customers();
    let host = registry.host();
    let image = format!("{host}/busybox:1");
    cluster[0].load("busybox");
    cluster[0].docker(&["tag", "busybox", &image]).ok();
    log_in(&cluster[0], Client::Docker, &host);
    cluster[0].docker(&["push", &image]).ok();
    // Remove the local image, or one node would fetch it from the other.
    let forget = |number: usize| {
        cluster[number].docker(&["image", "prune", "-af"]).ok();
    };
    forget(0);
    let create = |name: &str, client: Client, more: &[&str]| {
        let words = [
            "service", "create", "-d", "--mode", "global", "--name", name,
        ];
        let sleep = [image.as_str(), "sleep", "1d"];
        let words = [&words[..], more, &["--stop-signal", "KILL"], &sleep];
        cluster[0].client(client, &words.concat()).ok();
    };
    create("stranger", Client::Docker, &[]);
    until("both boards are refused", || {
        let format = ["--no-trunc", "--format", "{{.Error}}"];
        let words = [&["service", "ps", "stranger"][..], &format].concat();
        let told = cluster[0].docker(&words).out;
        (told.contains("No such image") && told.contains("no basic auth credentials")).then_some(())
    });
    cluster[0].docker(&["service", "rm", "stranger"]).ok();
    let pulls = || -> usize {
        let logs = (0..2).map(|number| cluster[number].log());
        logs.map(|log| log.matches("asking its registry").count())
            .sum()
    };
    let mut asked = Vec::new();
    for (client, name, rule, count) in [
        (Client::Docker, "one", "node.role!=none", 2),
        (Client::Skep, "other", "node.role!=none", 2),
        (Client::Docker, "far", "node.role==worker", 1),
    ] {
        let more = ["--with-registry-auth", "--constraint", rule];
        create(name, client, &more);
        cluster.settled(0, name, count, &[]);
        asked.push(pulls());
        cluster[0].docker(&["service", "rm", name]).ok();
        for number in 0..2 {
            until("nothing of it is left", || {
                let left = cluster[number].docker(&["ps", "-aq"]);
                left.ok().is_empty().then_some(())
            });
            forget(number);
        }
    }
    // Only one node pulls from the registry, even when both need the image.
    let is_one = |two: &[usize]| two[1] - two[0] == 1;
    assert!(asked.windows(2).all(is_one), "{asked:?}");
    // Only one node receives the credentials. It pulls the image and serves it to the other.
    let told = cluster[1].skep(&["image", "prefetch", &image]);
    told.refuses("no basic auth credentials");
    let told = cluster[0].skep(&["image", "prefetch", &image]);
    assert_eq!(told.ok().matches("has the image").count(), 2, "{told}");
    assert_eq!(cluster[0].docker(&["secret", "ls", "-q"]).ok(), "");
    for number in 0..2 {
        let data = cluster[number].data();
        assert!(!tells(&data, PASSWORD), "it lies open on board {number}");
    }
}

#[test]
fn bundle_create_takes_images_from_a_registry() {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let (host, board) = (registry.host(), customer(&registry));
    let image = format!("{host}/busybox:1");
    board.load("busybox");
    board.docker(&["tag", "busybox", &image]).ok();
    log_in(&board, Client::Skep, &host);
    board.skep(&["push", &image]).ok();

    // Create the bundle on the registry's host, which shows that no agent is needed.
    let folder = &registry.folder;
    let path = |name: &str| folder.join(name).display().to_string();
    let login = format!(r#"{{"auths": {{"{host}": {{"auth": "{LOGIN}"}}}}}}"#);
    fs::write(path("config.json"), login).expect("a file can be written");
    let idle = "command: [sleep, 1d], stop_signal: KILL";
    let stack = format!("services: {{idle: {{image: \"{host}/busybox:1\", {idle}}}}}");
    fs::write(path("stack.yml"), stack).expect("a file can be written");
    let (skep, output) = (skep().display().to_string(), path("idle.skep"));
    let config = format!("DOCKER_CONFIG={}", folder.display());
    let make = [
        "env", &config, &skep, "bundle", "create", "--from", "registry",
    ];
    let stack = path("stack.yml");
    let words = [&make[..], &["-o", &output, &stack]].concat();
    assert_ne!(registry.board.run(&words).code, 0, "it has no certificate");
    let words = [&words[..], &["--insecure-registry", &host]].concat();
    registry.board.run(&words).ok();
    board.docker(&["rmi", &image, "busybox"]).ok();
    let loaded = board.skep(&["load", "-i", &output]);
    assert!(
        loaded.ok().contains(&format!("{host}/busybox:1")),
        "{loaded}"
    );
    board.docker(&["swarm", "init"]).ok();
    board.skep(&["bundle", "deploy", &output]).ok();
    until("its service runs", || {
        let running = board.docker(&["ps", "--format", "{{.Image}}"]).out;
        running.contains(&host).then_some(())
    });
}

#[test]
fn image_gc_keeps_the_image_needed_for_a_rollback() {
    let registry = Registry::start(&Arc::new(Lan::new()), false);
    let (host, maker) = (registry.host(), customer(&registry));
    log_in(&maker, Client::Docker, &host);
    let name = |tag: &str| format!("{host}/{tag}");
    for (sample, image, tag) in [
        ("web1", "web:1", "app:1"),
        ("web2", "web:2", "app:2"),
        ("busybox", "busybox", "app:3"),
    ] {
        maker.load(sample);
        maker.docker(&["tag", image, &name(tag)]).ok();
        maker.docker(&["push", &name(tag)]).ok();
    }
    let mut board = Board::prepare(registry.board.lan(), "small");
    // Every disk is more than 1% full.
    let full = ["--image-gc-high-threshold", "1"];
    board.flags(&[&["--insecure-registry", &host][..], &full].concat());
    board.start_agent();
    board
        .docker(&["swarm", "init", "--task-history-limit", "0"])
        .ok();
    log_in(&board, Client::Docker, &host);
    let is_running = |board: &Board, tag: &str| {
        until(&format!("{tag} runs"), || {
            let running = board.docker(&["ps", "--format", "{{.Image}}"]).out;
            running.contains(&name(tag)).then_some(())
        });
    };
    let image = name("app:1");
    let words = [
        "service",
        "create",
        "-d",
        "--name",
        "app",
        "--with-registry-auth",
    ];
    let sleep = ["--stop-signal", "KILL", &image, "sleep", "1d"];
    board.docker(&[&words[..], &sleep].concat()).ok();
    is_running(&board, "app:1");
    for tag in ["app:2", "app:3"] {
        let image = name(tag);
        let words = ["service", "update", "-d", "--with-registry-auth", "--image"];
        board.docker(&[&words[..], &[&image, "app"]].concat()).ok();
        is_running(&board, tag);
    }
    board.stop_agent();
    board.start_agent();
    until("the first one went", || {
        let images = board.docker(&["images", "-q"]);
        (images.lines().len() == 2).then_some(())
    });
    drop(registry);
    board.docker(&["service", "rollback", "-d", "app"]).ok();
    is_running(&board, "app:2");

    // With zero replicas no container uses the image, and no other node or registry has a copy.
    board.docker(&["service", "scale", "-d", "app=0"]).ok();
    until("no container is left", || {
        board.docker(&["ps", "-aq"]).ok().is_empty().then_some(())
    });
    board.stop_agent();
    board.start_agent();
    board.docker(&["service", "scale", "-d", "app=1"]).ok();
    is_running(&board, "app:2");
}

/// Answers every request with 429, and prints a line for each.
const RATE_LIMITED: &str = "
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
    let board = crate::runtime::node();
    let server = board.program(&["python3", "-c", RATE_LIMITED]);
    until("it listens", || {
        server.said().contains("ready").then_some(())
    });
    board.skep(&["tag", "busybox", "localhost:5000/here"]).ok();
    board
        .docker(&["pull", "localhost:5000/here"])
        .refuses("toomanyrequests");
    board.skep(&["swarm", "init"]).ok();
    let create = ["service", "create", "-d", "--no-resolve-image", "--name"];
    board
        .skep(&[&create[..], &["here", "localhost:5000/here", "sleep", "99"]].concat())
        .ok();
    board
        .skep(&[&create[..], &["absent", "localhost:5000/absent"]].concat())
        .ok();
    let began = std::time::Instant::now();
    // Wait longer than the backoff that follows any registry failure.
    until("later tasks are rejected too", || {
        let newest = board.skep(&[
            "service",
            "ps",
            "--no-trunc",
            "--format",
            "{{.CurrentState}} {{.Error}}",
            "absent",
        ]);
        let is_recent =
            |line: &&str| line.contains("a second ago") && line.contains("toomanyrequests");
        (began.elapsed().as_secs() > 12 && newest.lines().iter().any(is_recent)).then_some(())
    });
    assert_eq!(
        server.said().matches("asked").count(),
        2,
        "one pull, and one task"
    );
    assert_eq!(board.skep(&["ps", "-q"]).lines().len(), 1);
}
