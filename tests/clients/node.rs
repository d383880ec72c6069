//! Tests what a node reports (version, info, events, disk usage), remote access over TLS, and
//! memory use with a large image.

use serde_json::json;
use skep_tests::{Board, Client, HOG, Lan, docker, run, run_for, sample, skep, until};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Maximum growth of the agent's memory during a load, in bytes, regardless of image size.
const LOAD_MEMORY_MAX: u64 = 24 << 20;
/// Size of the large image, in bytes.
const LARGE: u64 = 128 << 20;
/// Timeout for importing, saving and loading the large image with a debug build on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);

#[test]
fn reports_version_and_info() {
    let board = Board::start("one");
    board.load("busybox");
    board.docker(&["create", "--name", "cc", "busybox"]).ok();
    for client in Client::BOTH {
        let say = |words: &[&str]| board.client(client, words).ok().to_owned();
        let format = "{{.Server.APIVersion}} {{.Server.MinAPIVersion}} {{.Server.Os}}";
        assert_eq!(say(&["version", "--format", format]), "1.51 1.24 linux");
        let format = "{{.Name}} {{.Containers}} {{.ContainersRunning}} {{.Images}} {{.Driver}} \
                      {{.OSType}} {{.Swarm.LocalNodeState}}";
        assert_eq!(
            say(&["info", "--format", format]),
            "one 1 0 1 overlay2 linux inactive"
        );
        let whole = say(&["info"]);
        for words in [
            "Storage Driver: overlay2",
            "Cgroup Version: ",
            "Swarm: inactive",
            "Name: one",
        ] {
            assert!(whole.contains(words), "{words}: {whole}");
        }
    }
    // Older API versions are served. Versions outside the supported range are rejected.
    for (version, status) in [
        ("1.24", 200),
        ("1.41", 200),
        ("1.51", 200),
        ("1.23", 400),
        ("1.99", 400),
    ] {
        let reply = board.api("GET", &format!("/v{version}/containers/json?all=1"), None);
        assert_eq!(reply.status, status, "{version}: {}", reply.text);
    }
    let old = run(board
        .client_command(Client::Docker)
        .env("DOCKER_API_VERSION", "1.40")
        .args(["ps", "-a", "--format", "{{.Names}}"]));
    assert_eq!(old.ok(), "cc");
    let ping = board.run(&[
        "curl",
        "-sSI",
        "--unix-socket",
        &board.socket().display().to_string(),
        "http://x/_ping",
    ]);
    let head = ping.ok().to_lowercase();
    assert!(
        head.contains("api-version: 1.51") && head.contains("ostype: linux"),
        "{ping}"
    );
}

#[test]
fn doctor_checks_the_node_and_the_swarm() {
    let board = Board::start("one");
    let found = board.skep(&["doctor"]);
    let is_fine = |line: &&str| line.starts_with("ok ") && line.contains(" agent ");
    assert!(found.lines().iter().any(is_fine), "{found}");
    assert!(found.out.contains("`swarm init` makes one"), "{found}");
    board.docker(&["swarm", "init"]).ok();
    let found = board.skep(&["doctor"]);
    assert!(found.out.contains("nodes: 1, managers: 1"), "{found}");
}

#[test]
fn top_without_a_container_shows_node_usage() {
    let board = Board::start("one");
    board.skep(&["top"]).refuses("in no swarm");
    board.docker(&["swarm", "init"]).ok();
    until("this node says how busy it is", || {
        let busy = board.skep(&["top"]).out;
        let mut lines = busy.lines();
        lines
            .any(|line| line.starts_with("one ") && line.contains('%'))
            .then_some(())
    });
    board
        .docker(&["top"])
        .refuses("requires at least 1 argument");
}

/// Script that creates a CA in directory `$0` and issues a certificate for IP address `$1`.
const CERTIFY: &str = "set -e; cd \"$0\"
    new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
    $new -x509 -days 2 -subj /CN=ca -keyout ca-key.pem -out ca.pem
    $new -subj /CN=board -keyout key.pem -out request
    printf 'subjectAltName=IP:%s\nextendedKeyUsage=serverAuth,clientAuth\n' \"$1\" >more
    openssl x509 -req -in request -CA ca.pem -CAkey ca-key.pem -CAcreateserial \
        -days 2 -extfile more -out cert.pem";

#[test]
fn remote_clients_need_a_trusted_tls_certificate() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let address = board.address().to_string();
    let certified = |name: &str| {
        let folder = board.folder().join(name);
        fs::create_dir_all(&folder).expect("a folder can be made");
        let mut certify = Command::new("sh");
        certify.args(["-c", CERTIFY]).arg(&folder).arg(&address);
        run(&mut certify).ok();
        folder
    };
    let (friend, stranger) = (certified("friend"), certified("stranger"));
    // This client trusts the node, but the node does not trust the client's certificate.
    fs::copy(friend.join("ca.pem"), stranger.join("ca.pem")).expect("a file can be copied");
    let file = |name: &str| friend.join(name).to_string_lossy().into_owned();
    let (ca, cert, key) = (file("ca.pem"), file("cert.pem"), file("key.pem"));
    let (near, far) = (board.host(), format!("tcp://{address}:2376"));
    let hosts = ["--host", &near, "--host", &far];
    let proof = ["--tlscacert", &ca, "--tlscert", &cert, "--tlskey", &key];
    board.flags(&[&hosts[..], &proof].concat());
    board.start_agent();
    board.load("busybox");
    for program in [docker(), skep()] {
        let program = program.to_string_lossy().into_owned();
        let say = |folder: &Path, words: &[&str]| {
            let folder = format!("DOCKER_CERT_PATH={}", folder.display());
            let begin = ["env", "DOCKER_TLS_VERIFY=1", &folder, &program, "-H", &far];
            board.run(&[&begin[..], words].concat())
        };
        // EOF on stdin reaches the container, and later output still reaches the client.
        let echo = ["run", "--rm", "-i", "busybox", "sh", "-c", "cat; echo far"];
        assert_eq!(say(&friend, &echo).ok(), "far");
        say(&stranger, &["ps"]).fails();
        board.run(&[program.as_str(), "-H", &far, "ps"]).fails();
    }

    // A remote client can also deploy a bundle over TLS.
    board.docker(&["swarm", "init"]).ok();
    let (stack, bundle) = (file("shop.yml"), file("shop.skep"));
    fs::write(&stack, "services: {web: {image: 'web:1'}}").expect("a file can be written");
    let from = format!("docker-archive:{}", sample("web1").display());
    let create = ["bundle", "create", &stack, "-o", &bundle, "--from", &from];
    board.skep(&create).ok();
    let folder = format!("DOCKER_CERT_PATH={}", friend.display());
    let program = skep().to_string_lossy().into_owned();
    let begin = ["env", "DOCKER_TLS_VERIFY=1", &folder, &program, "-H", &far];
    let deploy = ["bundle", "deploy", &bundle];
    board.run(&[&begin[..], &deploy].concat()).ok();
    until("its service runs", || {
        let running = board.docker(&["ps", "--format", "{{.Image}}"]).out;
        running.contains("web:1").then_some(())
    });
}

#[test]
fn container_lifecycle_emits_events_in_order() {
    let board = Board::start("one");
    board.load("busybox");
    for client in Client::BOTH {
        let say = |words: &[&str]| board.client(client, words);
        let since = board.run(&["date", "+%s.%N"]).ok().to_owned();
        let name = format!("life-{client:?}").to_lowercase();
        let volume = format!("{name}:/v");
        let words = ["run", "--name", &name, "-v", &volume];
        say(&[&words[..], &HOG].concat()).exits(137);
        say(&["rename", &name, "other"]).ok();
        say(&["rm", "other"]).ok();
        say(&["volume", "rm", &name]).ok();
        let till = board.run(&["date", "+%s.%N"]).ok().to_owned();
        let format = "{{.Type}} {{.Action}}";
        let told = say(&[
            "events", "--since", &since, "--until", &till, "--format", format,
        ]);
        let wanted = [
            "container create",
            "network connect",
            "container start",
            "container oom",
            "container die",
            "network disconnect",
            "container rename",
            "container destroy",
            "volume destroy",
        ];
        let mut at = 0;
        for event in wanted {
            let found = told.lines()[at..].iter().position(|line| *line == event);
            at += found.unwrap_or_else(|| panic!("{event} after {at}: {told}")) + 1;
        }
        let filtered = [
            "events",
            "--since",
            &since,
            "--until",
            &till,
            "--filter",
            "event=die",
            "--format",
            "{{.Actor.Attributes.name}} {{.Actor.Attributes.exitCode}}",
        ];
        assert_eq!(say(&filtered).ok(), format!("{name} 137"));
    }
}

#[test]
fn system_df_reports_disk_usage() {
    let board = Board::start("one");
    board.load("busybox");
    board.load("web1");
    let line =
        "dd if=/dev/zero of=/file bs=1k count=100; dd if=/dev/zero of=/v/file bs=1k count=50";
    let words = [
        "run", "--name", "cc", "-v", "vol:/v", "busybox", "sh", "-c", line,
    ];
    board.docker(&words).ok();
    for client in Client::BOTH {
        let say = |words: &[&str]| board.client(client, words);
        let format = "{{.Type}}|{{.TotalCount}}|{{.Active}}|{{.Size}}";
        let df = say(&["system", "df", "--format", format]);
        let lines = df.lines();
        assert!(lines[0].starts_with("Images|2|1|"), "{df}");
        assert_eq!(lines[1], "Containers|1|0|102.4kB", "{df}");
        assert_eq!(lines[2], "Local Volumes|1|1|51.2kB", "{df}");
        let whole = say(&["system", "df", "-v"]);
        assert!(
            whole.ok().contains("vol") && whole.out.contains("cc"),
            "{whole}"
        );
        let sizes = say(&["ps", "-as", "--format", "{{.Size}}"]);
        assert!(sizes.ok().starts_with("102kB (virtual "), "{sizes}");
    }
    let pruned = board.docker(&["container", "prune", "-f"]);
    assert!(
        pruned.ok().contains("Total reclaimed space: 102.4kB"),
        "{pruned}"
    );
    let reply = board.api("GET", "/system/df?type=nothing", None);
    assert_eq!(
        (reply.status, &reply.json),
        (400, &json!({"message": "unknown object type: nothing"}))
    );
}

#[test]
fn a_large_image_takes_little_memory() {
    let board = Board::start("one");
    let tree = board.folder().join("tree");
    fs::create_dir_all(&tree).expect("a folder");
    // The file is sparse on disk but has its full size in the archive.
    let big = fs::File::create(tree.join("big")).expect("a file");
    big.set_len(LARGE).expect("its size");
    let peak = || {
        let status =
            fs::read_to_string(format!("/proc/{}/status", board.agent_pid())).expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kilobytes = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kilobytes.expect("a peak") * 1024
    };
    board.load("busybox");
    let before = peak();
    let line = format!(
        "export DOCKER_HOST={0}; tar -C {1} -c . | {2} import - large:1 \
         && {2} save large:1 | {2} load",
        board.host(),
        tree.display(),
        skep_tests::docker().display()
    );
    let ran = run_for(PATIENCE, Command::new("sh").args(["-c", &line]));
    assert!(ran.ok().contains("Loaded image: large:1"), "{ran}");
    let grown = peak().saturating_sub(before);
    assert!(
        grown < LOAD_MEMORY_MAX,
        "{grown} bytes more for an image of {LARGE}"
    );
    let size = board.docker(&["image", "inspect", "--format", "{{.Size}}", "large:1"]);
    assert!(size.ok().parse::<u64>().expect("a size") >= LARGE);
    board.docker(&["rmi", "large:1"]).ok();
    until("its bytes are gone", || {
        let used = run(Command::new("du").args(["-sm", &board.data().display().to_string()]));
        let megabytes: u64 = used.ok().split_whitespace().next()?.parse().ok()?;
        (megabytes < LARGE >> 21).then_some(())
    });
}
