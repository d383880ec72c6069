//! One board that has run a Compose project with Docker moves to skep, without internet.

use super::manual::{AtTheBoard, new_board};
use skep_tests::manual::{Reader, follow};
use skep_tests::{Background, CmdOutput, Dockerd, Laptop, Node, run, until, within, write_script};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// A failover waits two minutes for the board.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(300);

const PROJECT: &str = "services:
  web:
    image: busybox
    command: [httpd, -f, -h, /data]
    stop_signal: KILL
    ports: ['8080:80']
    volumes: ['data:/data', './config:/config']
volumes: {data: {}}
";

/// Its fields are dropped in this order, which dockerd needs.
struct Board {
    dockerd: Dockerd,
    node: Node,
}

impl Board {
    /// Returns a board whose Docker has the project's image, and its volume with one page.
    fn new(docker_starts_first: bool) -> Self {
        let mut node = new_board();
        // dockerd sets the policy DROP only if it is the one that turns forwarding on.
        node.run(&["sysctl", "-w", "net.ipv4.ip_forward=0"]).ok();
        if !docker_starts_first {
            node.start_agent();
        }
        let dockerd = Dockerd::start_beside(&node);
        if docker_starts_first {
            node.set_variable("DOCKER_HOST", &dockerd.host());
            node.start_agent();
        }
        Self::with(dockerd, node)
    }

    fn with(dockerd: Dockerd, node: Node) -> Self {
        dockerd.load("busybox");
        let board = Self { dockerd, node };
        fs::create_dir_all(board.project().join("config")).unwrap();
        fs::write(board.project().join("compose.yaml"), PROJECT).unwrap();
        board.in_docker(
            "--rm",
            "echo sold >/data/index.html; chown 999 /data/index.html",
        );
        board
    }

    fn project(&self) -> PathBuf {
        self.node.dir().join("shop")
    }

    /// Runs a script in a container with the labels and mounts that Compose would give it.
    fn in_docker(&self, option: &str, script: &str) -> String {
        let line = format!(
            "run {option} --name shop-web-1 -l com.docker.compose.project=shop -l com.docker.compose.service=web -v shop_data:/data \
             -v {}/config:/config busybox sh -c",
            self.project().display()
        );
        let arguments: Vec<&str> = line.split(' ').chain([script]).collect();
        self.dockerd.docker(&arguments).ok().to_owned()
    }

    fn skep(&self, line: &str) -> CmdOutput {
        let mut command = self.node.in_netns(&[&self.node.binary().to_string_lossy()]);
        run(command
            .args(line.split(' '))
            .current_dir(self.project())
            .env("SKEP_HOST", self.node.host())
            .env("SKEP_CONFIG", self.node.dir().join("config"))
            .env("DOCKER_HOST", self.dockerd.host()))
    }

    #[track_caller]
    fn wait_for_page(&self, text: &str) {
        until(&format!("the LAN gets {text:?}"), || {
            (self.node.http_get(8080).out.trim() == text).then_some(())
        });
    }
}

#[test]
fn one_command_continues_on_dockers_data_and_there_is_a_way_back() {
    let board = Board::new(true);
    assert!(
        board
            .node
            .run(&["iptables", "-S"])
            .ok()
            .contains("-P FORWARD DROP")
    );
    board.skep("compose ps").ok();
    board.skep("compose down").ok();
    board.in_docker("-d", "sleep 1d");
    board
        .skep("compose up -d")
        .fails_with("docker compose stop");
    board.dockerd.docker(&["rm", "-f", "shop-web-1"]).ok();

    let deployed = board.skep("compose up -d");
    deployed.ok();
    let url = format!("http://{}:8080", board.node.address());
    assert!(deployed.err.contains(&url), "{deployed}");
    board.wait_for_page("sold");
    assert_eq!(
        board
            .skep("compose exec -T web stat -c %u /data/index.html")
            .ok(),
        "999"
    );
    board
        .skep("compose exec -T web touch /config/edited /data/later")
        .ok();
    assert!(board.project().join("config/edited").exists());
    let status = board.skep("status");
    assert!(!status.ok().contains("policy"), "{status}");
    assert!(status.out.contains("warning: backup"), "{status}");

    board.skep("compose down").ok();
    assert_eq!(board.in_docker("--rm", "ls /data"), "index.html");
    board.skep("compose up -d").ok();
    board.skep("compose exec -T web ls /data/later").ok();

    board.skep("compose down").ok();
    board.in_docker("--rm", "echo sold twice >/data/index.html");
    board
        .skep("compose up -d")
        .fails_with("skep volume rm shop_data");
    until("the volume is removed", || {
        (board.skep("volume rm shop_data").code == 0).then_some(())
    });
    until("it deploys", || {
        (board.skep("compose up -d").code == 0).then_some(())
    });
    board.wait_for_page("sold twice");

    board.skep("compose down -v").ok();
    let emptied = board.skep("compose up -d");
    assert_eq!(
        board.skep("compose exec -T web ls /data").ok(),
        "",
        "{emptied}"
    );
}

#[test]
fn an_anonymous_volume_is_copied_or_else_holds_the_deploy_up() {
    let board = Board::new(true);
    let project = PROJECT.replace("'./config:/config'", "'./config:/config', /db");
    fs::write(board.project().join("compose.yaml"), project).unwrap();
    board.in_docker("-v /db", "echo first >/db/rows");
    board.dockerd.docker(&["rm", "shop-web-1"]).ok();
    let refused = board.skep("compose up -d");
    refused.fails_with("service web would start with an empty /db");
    assert!(refused.err.contains("/_data (6B)"), "{refused}");
    assert_eq!(board.skep("volume ls -q").ok(), "");

    board.in_docker("-v /db", "echo second >/db/rows");
    board.skep("compose up -d").ok();
    assert_eq!(
        board.skep("compose exec -T web cat /db/rows").ok(),
        "second"
    );
    board.dockerd.docker(&["rm", "shop-web-1"]).ok();
    board.skep("compose down").ok();
    board.skep("compose up -d").ok();
    assert_eq!(
        board.skep("compose exec -T web cat /db/rows").ok(),
        "second"
    );
}

#[test]
fn ports_answer_if_skep_started_first_and_a_dead_one_gets_no_url() {
    let board = Board::new(false);
    board.skep("compose up -d").ok();
    board.wait_for_page("sold");

    let swapped = PROJECT.replace("8080:80", "80:8080");
    fs::write(board.project().join("compose.yaml"), swapped).unwrap();
    let deployed = board.skep("compose up -d");
    deployed.ok();
    assert!(!deployed.err.contains("http://"), "{deployed}");
    assert!(
        deployed.err.contains("nothing listens on its port 8080"),
        "{deployed}"
    );
}

/// The reader of the guide, whose Docker runs the project at first.
struct Mover<'a> {
    board: &'a Board,
    shell: AtTheBoard<'a>,
}

impl Reader for Mover<'_> {
    fn reach_section(&mut self, heading: &str) {
        let removal: &[&str] = match heading {
            "Move" => &["rm", "-f", "shop-web-1"],
            "Go back to Docker" => &["rmi", "busybox"],
            _ => return,
        };
        self.board.dockerd.docker(removal).ok();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.shell.path(name)
    }

    fn type_in(&mut self, line: &str, expected: &str) -> CmdOutput {
        let docker = format!("| {} ", skep_tests::docker().display());
        self.shell
            .type_in(&line.replace("| docker ", &docker), expected)
    }

    fn as_on_the_page(&self, output: &str) -> String {
        self.shell.as_on_the_page(output)
    }
}

#[test]
fn the_guide_works_and_cleaning_up_leaves_only_dockers_rules() {
    let mut board = Board::new(true);
    board.in_docker("-d -p 8080:80", "sleep 1d");
    let shell = AtTheBoard {
        board: &board.node,
        docker_host: board.dockerd.host(),
    };
    let mut reader = Mover {
        board: &board,
        shell,
    };
    follow("guides/move-from-compose.md", &mut reader);
    assert_eq!(board.in_docker("--rm", "cat /data/index.html"), "sold");
    board.wait_for_page("sold");
    let data_dir = board.node.data_dir();
    let run_dir = board.node.run_dir();
    let line = format!(
        "agent --data-dir {} --run-dir {} --cgroup-parent {} --clean-up",
        data_dir.display(),
        run_dir.display(),
        board.node.cgroup()
    );
    board.skep(&line).fails();
    board.wait_for_page("sold");

    board.node.stop_agent();
    board.skep(&line).ok();
    let script = "ip -d link; ip rule; nft list ruleset; iptables -S";
    let left = board.node.run(&["sh", "-c", script]);
    assert!(!left.ok().contains("skep"), "{left}");
    assert!(
        left.out.contains("docker0") && left.out.contains("DOCKER-USER"),
        "{left}"
    );
}

/// Starts sshd on the board, and gives the laptop an `ssh` that knows its key.
fn start_sshd(board: &Board, laptop: &Laptop) -> Background {
    let key = laptop.path("key").display().to_string();
    laptop
        .node
        .run(&["ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", &key])
        .ok();
    let path = std::env::var("PATH").unwrap();
    let remote_bin = board.node.dir().join("remote-bin");
    fs::create_dir(&remote_bin).unwrap();
    std::os::unix::fs::symlink(board.node.binary(), remote_bin.join("skep")).unwrap();
    let settings = format!(
        "HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nUsePAM yes\n\
         SetEnv PATH={}:{path} HOME={} SKEP_HOST={} DOCKER_HOST={}\n",
        remote_bin.display(),
        board.node.dir().display(),
        board.node.host(),
        board.dockerd.host()
    );
    fs::write(laptop.path("sshd.conf"), settings).unwrap();
    fs::create_dir(laptop.path("bin")).unwrap();
    let wrapper = format!(
        "PATH={path} exec ssh -F /dev/null -i {key} -o StrictHostKeyChecking=no \
         -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \"$@\""
    );
    write_script(&laptop.path("bin/ssh"), &wrapper);
    let script = format!(
        "mount -t tmpfs none /run && mkdir /run/sshd && exec /usr/sbin/sshd -D -e -f {}",
        laptop.path("sshd.conf").display()
    );
    let server = board
        .node
        .spawn(&["unshare", "--mount", "sh", "-c", &script]);
    until("sshd listens", || {
        server.output().contains("listening").then_some(())
    });
    server
}

#[test]
fn ssh_reaches_skep_beside_docker_with_one_login() {
    let board = Board::new(true);
    let laptop = Laptop::new(board.node.lan());
    let server = start_sshd(&board, &laptop);
    fs::write(
        laptop.path("compose.yaml"),
        format!("name: shop\n{PROJECT}"),
    )
    .unwrap();
    let skep = |host: &str, line: &str| {
        let path = format!(
            "{}:{}",
            laptop.path("bin").display(),
            std::env::var("PATH").unwrap()
        );
        let mut command = laptop.command("unused", &format!("-H {host} {line}"));
        run(command
            .env("PATH", path)
            .env("XDG_RUNTIME_DIR", laptop.path(""))
            .env("DOCKER_HOST", "unix:///nonexistent"))
    };
    let host = format!("ssh://root@{}", board.node.address());
    let deployed = skep(&host, "compose up -d");
    deployed.ok();
    assert!(deployed.err.contains("Copying image busybox"), "{deployed}");
    board.wait_for_page("sold");
    let logins = server.output().matches("Accepted publickey").count();
    assert_eq!(logins, 1, "{}", server.output());

    let dockers = format!("{host}{}", board.dockerd.socket().display());
    let refused = skep(&dockers, "compose up -d");
    refused.fails_with("is a Docker daemon");
    assert!(!refused.err.contains("swarm init"), "{refused}");
}

#[test]
fn no_verb_starts_a_stopped_service_beside_dockers_writer() {
    let board = Board::new(true);
    board.skep("compose up -d").ok();
    board.skep("compose stop").ok();
    board.in_docker("-d", "sleep 1d");
    let verbs = ["compose start", "compose restart", "compose up -d"];
    for verb in verbs {
        board.skep(verb).fails_with("still writes to");
    }
    board.dockerd.docker(&["rm", "-f", "shop-web-1"]).ok();
    board.in_docker("--rm", "echo sold twice >/data/index.html");
    for verb in verbs {
        board
            .skep(verb)
            .fails_with("has changed since skep copied it");
    }
}

#[test]
fn a_dry_run_beside_dockers_containers_lists_what_the_deploy_then_does() {
    let board = Board::new(true);
    let external = PROJECT
        .replace("{data: {}}", "{data: {external: true, name: shop_data}}")
        .replace("    ports", "    networks: [proxy]\n    ports");
    let external = format!("{external}networks: {{proxy: {{external: true}}}}");
    fs::write(board.project().join("compose.yaml"), external).unwrap();
    board.in_docker("-d -p 8080:80 -v /scratch", "sleep 1d");
    let findings = [
        "Would copy volume shop_data",
        "Would copy image busybox",
        "Creating shop-web-1",
        "port 8080/tcp: run `docker compose stop`",
    ];
    let dry_run = |last: &str| {
        let planned = board.skep("compose up -d --dry-run");
        for finding in findings.into_iter().chain([last]) {
            assert!(planned.err.contains(finding), "{finding}: {planned}");
        }
        assert_eq!(board.skep("volume ls -q").ok(), "");
        assert_eq!(board.skep("image ls -q").ok(), "");
        planned
    };
    dry_run("network \"proxy\" is declared as external").fails();
    board.dockerd.docker(&["network", "create", "proxy"]).ok();
    dry_run("Would create external network proxy").ok();
    board.skep("swarm init").ok();
    dry_run("Would create external network proxy").ok();

    board.dockerd.docker(&["rm", "-f", "shop-web-1"]).ok();
    let deployed = board.skep("compose up -d");
    deployed.ok();
    assert!(
        deployed.err.contains("Creating external network proxy"),
        "{deployed}"
    );
    board.wait_for_page("sold");
    board.skep("compose down").ok();
    board.skep("network inspect proxy").ok();
}

#[test]
fn a_docker_that_the_user_names_is_read_in_any_namespace_or_holds_up_the_deploy() {
    let mut node = new_board();
    node.start_agent();
    let mut board = Board::with(Dockerd::start_in(node.lan()), node);
    board.dockerd.stop();
    board
        .skep("compose up -d")
        .fails_with("cannot tell whether Docker");
    board.dockerd.restart();
    board.skep("compose up -d").ok();
    board.wait_for_page("sold");
}

#[test]
fn a_replicated_directory_goes_back_to_docker_and_returns_with_what_docker_wrote() {
    let board = Board::new(true);
    let config = board.project().join("config");
    fs::write(config.join("first"), "").unwrap();
    let replicated = format!("{PROJECT}x-skep-replicate: true\n");
    fs::write(board.project().join("compose.yaml"), &replicated).unwrap();
    board.skep("compose up -d --wait").ok();
    board.skep("compose exec -T web touch /config/second").ok();
    let down = board.skep("compose down");
    assert!(down.err.contains("./config is out of date"), "{down}");
    let again = board.skep("compose up -d --wait");
    assert!(again.err.contains("continues on volume"), "{again}");
    board.skep("compose down").ok();

    let volume = "shop_skep-project.config";
    board
        .skep(&format!("volume export {volume} -o ../config.tar"))
        .ok();
    fs::remove_dir_all(&config).unwrap();
    let mut unpack = std::process::Command::new("tar");
    run(unpack
        .args(["-xf", "../config.tar", "./config"])
        .current_dir(board.project()))
    .ok();
    board.in_docker("--rm", "touch /config/third");
    for yaml in [PROJECT, &replicated] {
        fs::write(board.project().join("compose.yaml"), yaml).unwrap();
        board
            .skep("compose up -d")
            .fails_with(&format!("skep volume rm {volume}"));
    }
    board.skep(&format!("volume rm {volume}")).ok();
    board.skep("compose up -d --wait").ok();
    let listed = board.skep("compose exec -T web ls /config");
    assert_eq!(listed.lines(), ["first", "second", "third"]);

    fs::write(board.project().join("compose.yaml"), PROJECT).unwrap();
    let unreplicated = board.skep("compose up -d --wait");
    unreplicated.ok();
    assert!(!unreplicated.err.contains("Packed"), "{unreplicated}");
}

#[test]
fn a_replicated_directory_is_not_packed_after_a_rollback() {
    let board = Board::new(true);
    fs::write(board.project().join("config/first"), "").unwrap();
    board.skep("compose up -d --wait").ok();
    let replicated = format!("{PROJECT}x-skep-replicate: true\n");
    fs::write(board.project().join("compose.yaml"), replicated).unwrap();
    board.skep("compose up -d --wait").ok();
    board.skep("compose exec -T web touch /config/second").ok();
    board.skep("stack rollback shop").ok();
    board.skep("compose exec -T web ls /config/second").ok();
    let again = board.skep("compose up -d --wait");
    again.ok();
    assert!(!again.err.contains("Packed"), "{again}");
    let down = board.skep("compose down");
    assert!(down.err.contains("./config is out of date"), "{down}");
}

#[test]
fn with_two_more_boards_and_one_line_the_project_outlives_its_first_board() {
    let board = Board::new(true);
    fs::write(board.project().join("config/first"), "").unwrap();
    board.skep("compose up -d --wait").ok();
    let token = board.skep("swarm join-token -q manager");
    let address = format!("{}:2377", board.node.address());
    let others = ["second", "third"].map(|name| Node::start_in(board.node.lan(), name));
    for other in &others {
        let join = ["swarm", "join", "--token", token.ok(), &address];
        other.skep(&join).ok();
    }
    let replicated = format!("{PROJECT}x-skep-replicate: true\n");
    fs::write(board.project().join("compose.yaml"), replicated).unwrap();
    board.skep("compose up -d --wait").ok();
    within(FAILOVER_TIMEOUT, "the fleet could lose the board", || {
        let written = board.skep("compose exec -T web touch /config/second");
        let synced = board.skep("volume sync shop_data");
        let has_one_copy = board.skep("status").out.contains("only copy");
        (written.code == 0 && synced.code == 0 && !has_one_copy).then_some(())
    });

    let Board { dockerd, mut node } = board;
    drop(dockerd);
    node.power_off();
    within(FAILOVER_TIMEOUT, "another board serves the page", || {
        let mut pages = others.iter().map(|other| other.http_get(8080));
        pages.any(|page| page.out.trim() == "sold").then_some(())
    });
    let list = [
        "compose", "-p", "shop", "exec", "-T", "web", "ls", "/config",
    ];
    assert_eq!(others[0].skep(&list).lines(), ["first", "second"]);
}
