//! Tests of `swarm backup` and `swarm init --restore`.

use skep_tests::{Client, Cluster, CmdOutput, Node, dir_contains, until, within};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const PASSPHRASE: &str = "correct horse\n";
const SECRET: &str = "opensesame";
/// Timeout for a worker to follow the restored manager on a loaded machine.
const RETURN_TIMEOUT: Duration = Duration::from_secs(150);

#[track_caller]
fn skep(node: &Node, arguments: &str) -> CmdOutput {
    node.skep(&arguments.split_whitespace().collect::<Vec<_>>())
}

fn try_backup(node: &Node, file: &Path, passphrase: &str) -> CmdOutput {
    let args = ["swarm", "backup", "-o", file.to_str().unwrap()];
    node.client_with_input(Client::Skep, &args, passphrase.as_bytes())
}

/// Backs the swarm up on `node`, and returns the file.
pub(crate) fn backup(node: &Node) -> PathBuf {
    let file = node.dir().join("swarm.backup");
    let output = try_backup(node, &file, PASSPHRASE);
    assert_eq!((output.code, output.err.as_str()), (0, ""), "{output}");
    file
}

pub(crate) fn restore(node: &Node, file: &Path, flags: &str) -> CmdOutput {
    let passphrase = node.dir().join("passphrase");
    fs::write(&passphrase, PASSPHRASE).unwrap();
    let file = file.display();
    let passphrase = passphrase.display();
    let command = format!("swarm init --restore {file} --passphrase-file {passphrase} {flags}");
    skep(node, &command)
}

fn create_on_workers(node: &Node, name: &str, flags: &str) {
    let command = format!(
        "service create -d --name {name} --replicas 2 --constraint node.role==worker {flags} \
         --stop-signal KILL busybox sleep 1d"
    );
    skep(node, &command).ok();
}

/// Returns the ID and pid of each container that runs on the node.
fn containers(node: &Node) -> Vec<(String, u32)> {
    let list = skep(node, "ps -q");
    let ids = list.lines().into_iter();
    ids.map(|id| (id.to_owned(), node.pid_of(id))).collect()
}

fn wait_until_ready(cluster: &Cluster, manager: usize, numbers: &[usize]) {
    within(RETURN_TIMEOUT, "the workers follow the manager", || {
        let rows = cluster.node_ls_from(manager)?;
        let is_back = |number: &usize| {
            let hostname = cluster[*number].hostname();
            let managers = "{{.Swarm.RemoteManagers}}";
            let mut rows = rows.iter();
            rows.any(|row| row.hostname == hostname && row.status == "Ready")
                && cluster[*number]
                    .info(managers)
                    .contains(&cluster.id_of(manager))
        };
        numbers.iter().all(is_back).then_some(())
    });
}

#[test]
fn workers_keep_their_containers_when_a_blank_node_replaces_all_managers() {
    let workers = [2, 3];
    let late = 4;
    let blank = 5;
    let mut cluster = Cluster::unjoined(6);
    cluster.init();
    for (number, role) in [(1, "manager"), (2, "worker"), (3, "worker")] {
        cluster.join(number, role).ok();
    }
    cluster.load("busybox");
    let create_secret = ["secret", "create", "pass", "-"];
    cluster[0]
        .client_with_input(Client::Skep, &create_secret, SECRET.as_bytes())
        .ok();
    skep(&cluster[0], "network create -d overlay front").ok();
    create_on_workers(&cluster[0], "vault", "--secret pass --network front");
    assert_eq!(cluster.wait_for_tasks(0, "vault", 2, &[]), workers);
    let before = workers.map(|number| containers(&cluster[number]));
    let token = cluster.token("worker");
    let ca = skep(&cluster[0], "swarm ca").out;

    let file = backup(&cluster[1]);
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert!(!String::from_utf8_lossy(&fs::read(&file).unwrap()).contains(SECRET));
    let refused = cluster[2].api_text("GET", "/skep/v1/swarm/backup", None);
    assert!(
        refused.text.contains("only a manager's own clients"),
        "{}",
        refused.text
    );

    // The swarm moves on: it gets a node, tasks and a much higher term.
    cluster.join(late, "worker").ok();
    create_on_workers(&cluster[0], "later", "");
    cluster.wait_for_tasks(0, "later", 2, &[]);
    cluster[1].power_off();
    skep(&cluster[0], "swarm init --force-new-cluster").ok();
    cluster.wait_for_tasks(0, "later", 2, &[]);
    cluster[0].power_off();

    restore(&cluster[blank], &file, "").ok();
    assert!(cluster[blank].log().contains("2 nodes answered"));
    wait_until_ready(&cluster, blank, &[2, 3, late]);
    assert_eq!(cluster.wait_for_tasks(blank, "vault", 2, &[]), workers);
    until("the tasks that the backup lacks are gone", || {
        let counts = [2, 3, late].map(|number| cluster.container_count(number, "later"));
        (counts == [0; 3]).then_some(())
    });
    assert_eq!(workers.map(|number| containers(&cluster[number])), before);
    assert_eq!(cluster.token("worker"), token);
    assert_eq!(skep(&cluster[blank], "swarm ca").out, ca);

    // A worker that never had the secret gets it from the restored manager.
    skep(&cluster[blank], "service scale -d vault=3").ok();
    assert_eq!(cluster.wait_for_tasks(blank, "vault", 3, &[]), [2, 3, late]);
    let (task, _) = &containers(&cluster[late])[0];
    let read = skep(
        &cluster[late],
        &format!("exec {task} cat /run/secrets/pass"),
    );
    assert_eq!(read.ok(), SECRET);
    assert!(!dir_contains(&cluster[blank].data_dir(), SECRET));

    cluster[1].power_on();
    until("an old manager returns as a worker", || {
        let is_manager = cluster[1].info("{{.Swarm.ControlAvailable}}");
        let follows = cluster[1].info("{{.Swarm.RemoteManagers}}");
        (is_manager == "false" && follows.contains(&cluster.id_of(blank))).then_some(())
    });
    skep(&cluster[blank], "node rm --force n0").ok();
}

#[test]
fn a_refused_restore_or_backup_changes_nothing() {
    let cluster = Cluster::unjoined(2);
    let manager = &cluster[0];
    let blank = &cluster[1];
    let other = blank.dir().join("other");
    try_backup(blank, &other, PASSPHRASE).fails_with("not a swarm manager");
    cluster.init();
    skep(manager, "swarm update --worker-access none").ok();
    let file = backup(manager);
    let whole = fs::read(&file).unwrap();
    skep(manager, "swarm backup").fails_with("-o FILE");
    try_backup(manager, &file, "\n").fails_with("the passphrase is empty");
    let unfit = manager.dir().join("unfit");
    // The first is `пароль` in CP1251, which would give the same key as `привет` does.
    for (content, reason) in [
        (&b"\xef\xe0\xf0\xee\xeb\xfc"[..], "is not UTF-8"),
        (&[b'a'; 5000], "has more than 4096 bytes"),
    ] {
        fs::write(&unfit, content).unwrap();
        let flags = format!(
            "-o {} --passphrase-file {}",
            file.display(),
            unfit.display()
        );
        skep(manager, &format!("swarm backup {flags}"))
            .fails_with(&format!("unfit: the passphrase {reason}"));
    }
    assert_eq!(fs::read(&file).unwrap(), whole);

    restore(blank, &other, "").fails_with("no such file");
    fs::write(&other, &whole[..whole.len() - 1]).unwrap();
    restore(blank, &other, "").fails_with("is truncated or damaged");
    fs::write(&other, "services: {}").unwrap();
    restore(blank, &other, "").fails_with("is not a file of");
    let args = ["swarm", "init", "--restore", file.to_str().unwrap()];
    let wrong = blank.client_with_input(Client::Skep, &args, b"wrong\n");
    wrong.fails_with("wrong passphrase");
    restore(blank, &file, "--data-path-port 5000").fails_with("cannot be used with --restore");
    let garbage = blank.api_text("POST", "/skep/v1/swarm/restore", Some("not a backup"));
    assert_eq!(garbage.status, 400, "{}", garbage.text);
    restore(manager, &file, "").fails_with("already part of a swarm");
    restore(blank, &file, "").fails_with("still manages this swarm");

    assert_eq!(blank.info("{{.Swarm.LocalNodeState}}"), "inactive");
    assert_eq!(cluster.node_ls_from(0).unwrap().len(), 1);
    cluster.join(1, "worker").ok();
}

/// The backup is taken with autolock and during a CA rotation, which the worker has missed. Its
/// certificate then expires, and it knows no address of the new manager.
#[test]
fn a_locked_swarm_is_restored_during_a_rotation_for_a_worker_that_expired() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    skep(&cluster[0], "swarm update --autolock=true").ok();
    let key = skep(&cluster[0], "swarm unlock-key -q").ok().to_owned();
    cluster[1].stop_agent();
    skep(&cluster[0], "swarm ca --rotate -d").ok();
    let file = backup(&cluster[0]);
    cluster[0].power_off();

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    cluster[2].stop_agent();
    cluster[2].set_certificate_time(now.as_secs() + 200 * 24 * 3600);
    cluster[2].start_agent();
    cluster[1].start_agent();
    assert!(restore(&cluster[2], &file, "").ok().contains(&key));
    wait_until_ready(&cluster, 2, &[1]);
    skep(&cluster[2], "node rm --force n0").ok();
    until("the rotation ends", || {
        let is_rotating = cluster[2].info("{{.Swarm.Cluster.RootRotationInProgress}}");
        (is_rotating == "false").then_some(())
    });

    cluster[2].reboot();
    try_backup(&cluster[2], &file, PASSPHRASE).fails_with("needs to be unlocked");
    cluster[2]
        .client_with_input(Client::Skep, &["swarm", "unlock"], key.as_bytes())
        .ok();
    wait_until_ready(&cluster, 2, &[1]);
}

#[test]
fn a_restore_is_finished_after_a_power_cut_before_its_certificate() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    cluster.join(1, "worker").ok();
    let file = backup(&cluster[0]);
    cluster[0].power_off();
    cluster[1].stop_agent();
    restore(&cluster[2], &file, "--listen-addr 0.0.0.0:2400").ok();
    // The certificate is the last file that a restore writes.
    cluster[2].power_off();
    fs::remove_file(cluster[2].data_dir().join("node/member")).unwrap();
    cluster[2].power_on();
    cluster[1].start_agent();
    wait_until_ready(&cluster, 2, &[1]);
    assert!(
        cluster[1]
            .info("{{.Swarm.RemoteManagers}}")
            .contains(":2400")
    );
}
