//! Checks from inside a container that it is isolated from the node with Docker's defaults.

use skep_tests::{Board, HOG, Ran};
use std::fs;

/// Docker's default capabilities, as /proc shows the set.
const DEFAULT_CAPABILITIES: &str = "00000000a80425fb";

fn sh(board: &Board, flags: &[&str], line: &str) -> Ran {
    let words = [&["run", "--rm"], flags, &["busybox", "sh", "-c", line]].concat();
    board.docker(&words)
}

fn board() -> Board {
    let board = Board::start("one");
    board.load("busybox");
    board
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    let line = status.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split_whitespace().nth(1))
        .unwrap_or("")
}

#[test]
fn default_capabilities_and_seccomp_apply() {
    let board = board();
    let ran = sh(&board, &[], "cat /proc/self/status");
    let status = ran.ok();
    for set in ["CapPrm:", "CapEff:", "CapBnd:"] {
        assert_eq!(field(status, set), DEFAULT_CAPABILITIES, "{set} {ran}");
    }
    assert_eq!(field(status, "CapAmb:"), "0000000000000000", "{ran}");
    assert_eq!(field(status, "Seccomp:"), "2", "{ran}");
    assert_eq!(field(status, "NoNewPrivs:"), "0", "{ran}");
    let ran = sh(
        &board,
        &["--security-opt", "no-new-privileges"],
        "cat /proc/self/status",
    );
    assert_eq!(field(ran.ok(), "NoNewPrivs:"), "1", "{ran}");
    let ran = sh(
        &board,
        &["--cap-drop", "ALL", "--cap-add", "NET_RAW"],
        "cat /proc/self/status",
    );
    assert_eq!(field(ran.ok(), "CapEff:"), "0000000000002000", "{ran}");
    let ran = sh(&board, &["--user", "app"], "cat /proc/self/status");
    assert_eq!(field(ran.ok(), "CapEff:"), "0000000000000000", "{ran}");

    // The seccomp filter works, also for processes started with exec. `unshare -U` needs no
    // capability, so only the filter can block it.
    let ran = sh(&board, &[], "busybox unshare -U true 2>&1; true");
    assert!(ran.ok().contains("not permitted"), "{ran}");
    let unconfined = ["--security-opt", "seccomp=unconfined"];
    sh(&board, &unconfined, "busybox unshare -U true").ok();
    board
        .docker(&["run", "-d", "--name", "cc", "busybox", "sleep", "1d"])
        .ok();
    let ran = board.docker(&["exec", "cc", "cat", "/proc/self/status"]);
    assert_eq!(field(ran.ok(), "Seccomp:"), "2", "{ran}");
    assert_eq!(field(&ran.out, "CapEff:"), DEFAULT_CAPABILITIES, "{ran}");
}

#[test]
fn container_has_its_own_namespaces() {
    let board = board();
    let ran = sh(
        &board,
        &[],
        "for n in cgroup ipc mnt net pid uts; do readlink /proc/self/ns/$n; done; echo $$; hostname",
    );
    let lines = ran.lines();
    for (name, seen) in ["cgroup", "ipc", "mnt", "net", "pid", "uts"]
        .iter()
        .zip(&lines)
    {
        // On cgroup v1 Docker shares the cgroup namespace with the host.
        if *name == "cgroup" && !fs::exists("/sys/fs/cgroup/cgroup.controllers").unwrap_or(false) {
            continue;
        }
        let own = fs::read_link(format!("/proc/self/ns/{name}")).expect("a namespace");
        assert_ne!(own.to_string_lossy(), **seen, "{name}: {ran}");
    }
    assert_eq!(lines[6], "1", "the command is pid 1: {ran}");
    assert_eq!(lines[7].len(), 12, "the hostname is the short id: {ran}");
    let ran = sh(
        &board,
        &["--pid", "host", "--uts", "host", "--network", "host"],
        "echo $$; hostname",
    );
    assert_ne!(ran.lines()[0], "1", "{ran}");
    assert_eq!(ran.lines()[1], "one", "{ran}");
}

#[test]
fn sensitive_proc_and_sys_paths_are_masked() {
    let board = board();
    let ran = sh(
        &board,
        &[],
        "cat /proc/kcore /proc/timer_list /proc/keys 2>/dev/null | wc -c; ls /proc/acpi /sys/firmware 2>/dev/null | grep -v : | grep . | wc -l; \
         echo 1 2>&1 > /proc/sys/kernel/core_uses_pid; echo x 2>&1 > /proc/irq/x; \
         touch /sys/x 2>&1; true",
    );
    let lines = ran.lines();
    assert_eq!(lines[0], "0", "{ran}");
    assert_eq!(lines[1], "0", "{ran}");
    let said = format!("{}{}", ran.out, ran.err);
    assert_eq!(said.matches("Read-only file system").count(), 2, "{ran}");
}

#[test]
fn resource_limits_reach_the_kernel() {
    let board = board();
    board
        .docker(&[
            "run",
            "-d",
            "--name",
            "cc",
            "--memory",
            "64m",
            "--cpus",
            "0.5",
            "--pids-limit",
            "50",
            "--cpuset-cpus",
            "0",
            "--ulimit",
            "nofile=99:100",
            "--oom-score-adj",
            "300",
            "--sysctl",
            "net.ipv4.ip_unprivileged_port_start=80",
            "busybox",
            "sleep",
            "1d",
        ])
        .ok();
    let limits = |controller: &str, v1: &str, v2: &str| board.limit("cc", controller, v1, v2);
    assert_eq!(
        limits("memory", "memory.limit_in_bytes", "memory.max"),
        "67108864"
    );
    assert_eq!(limits("pids", "pids.max", "pids.max"), "50");
    assert_eq!(limits("cpuset", "cpuset.cpus", "cpuset.cpus"), "0");
    let cpu = limits("cpu", "cpu.cfs_quota_us", "cpu.max");
    assert!(cpu == "50000" || cpu == "50000 100000", "{cpu}");
    let ran = board.docker(&[
        "exec", "cc", "sh", "-c",
        "ulimit -n; ulimit -Hn; cat /proc/1/oom_score_adj /proc/sys/net/ipv4/ip_unprivileged_port_start",
    ]);
    assert_eq!(ran.lines(), ["99", "100", "300", "80"], "{ran}");

    board
        .docker(&["update", "--memory", "32m", "--memory-swap", "64m", "cc"])
        .ok();
    assert_eq!(
        limits("memory", "memory.limit_in_bytes", "memory.max"),
        "33554432"
    );

    let words = ["run", "-d", "--name", "hog"];
    board.docker(&[&words[..], &HOG].concat()).ok();
    assert_eq!(board.docker(&["wait", "hog"]).ok(), "137");
    let state = board.docker(&["inspect", "hog", "--format", "{{.State.OOMKilled}}"]);
    assert_eq!(state.ok(), "true");
}

#[test]
fn user_workdir_hostname_and_dns_options_apply() {
    let board = board();
    let ran = sh(
        &board,
        &[
            "--user",
            "app:extra",
            "--workdir",
            "/var/opt/new",
            "--hostname",
            "h",
            "-e",
            "A=1",
            "--env",
            "B=two words",
        ],
        "id -u; id -g; pwd; hostname; echo $A; echo $B; echo $HOME; echo $PATH",
    );
    assert_eq!(
        ran.lines(),
        [
            "1000",
            "500",
            "/var/opt/new",
            "h",
            "1",
            "two words",
            "/tmp",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        ],
        "{ran}"
    );
    let ran = sh(
        &board,
        &["--user", "1234:5678", "--group-add", "500"],
        "id -u; id -g; id -G",
    );
    assert_eq!(ran.lines(), ["1234", "5678", "5678 500"], "{ran}");
    let names = ["--dns", "192.0.2.53", "--dns-search", "lan.example"];
    let rest = ["--dns-option", "ndots:3", "--add-host", "db:10.9.8.7"];
    let ran = sh(
        &board,
        &[names, rest].concat(),
        "grep -v '^#' /etc/resolv.conf; grep 'db$' /etc/hosts",
    );
    assert_eq!(
        ran.lines(),
        [
            "nameserver 192.0.2.53",
            "search lan.example",
            "options ndots:3",
            "10.9.8.7\tdb"
        ],
        "{ran}"
    );
    sh(&board, &["--user", "nobody-here"], "true")
        .refuses("unable to find user nobody-here: no matching entries in passwd file");
    let ran = sh(
        &board,
        &["--init"],
        "readlink /proc/1/exe; tr '\\0' ' ' < /proc/1/cmdline; ps -o pid,args",
    );
    assert!(ran.ok().contains("docker-init"), "{ran}");
}

#[test]
fn bind_volume_and_tmpfs_mounts_apply() {
    let board = board();
    let host = board.folder().join("bind");
    fs::create_dir_all(&host).expect("a folder");
    fs::write(host.join("file"), "from the host").expect("a file");
    let bind = format!("{}:/bind:ro", host.display());
    let ran = sh(
        &board,
        &[
            "-v",
            &bind,
            "-v",
            "named:/etc",
            "--tmpfs",
            "/scratch:size=1m,mode=700",
            "--read-only",
        ],
        "cat /bind/file; echo; touch /bind/x 2>&1; touch /x 2>&1; test -s /etc/passwd && echo copied; \
         grep ' /scratch ' /proc/mounts; grep ' / ' /proc/mounts | cut -d' ' -f1,3; touch /scratch/y && echo fine",
    );
    let said = ran.ok();
    assert!(said.contains("from the host"), "{ran}");
    assert_eq!(said.matches("Read-only file system").count(), 2, "{ran}");
    assert!(
        said.contains("copied"),
        "a new volume takes the image's files: {ran}"
    );
    assert!(
        said.contains("size=1024k") && said.contains("mode=700"),
        "{ran}"
    );
    assert!(said.contains("overlay overlay"), "{ran}");
    assert!(said.ends_with("fine"), "{ran}");
    board.docker(&["volume", "rm", "named"]).ok();
    sh(
        &board,
        &[
            "-v",
            "/nowhere/at/all:/x",
            "--mount",
            "type=bind,source=/nowhere/else,target=/y",
        ],
        "true",
    )
    .refuses("bind source path does not exist: /nowhere/else");
}

#[test]
fn agent_descriptors_and_environment_do_not_leak_in() {
    let board = board();
    let ran = sh(&board, &[], "ls -l /proc/self/fd /proc/1/fd; env");
    for line in ran.ok().lines() {
        assert!(
            !line.contains("skep") && !line.contains("socket:") && !line.contains("anon_inode"),
            "{line}\n{ran}"
        );
    }
    // Avoid a pipeline, because the shell briefly holds its pipe descriptors.
    let ran = sh(&board, &["-e", "ONLY=this"], "ls /proc/1/fd; true");
    assert_eq!(ran.lines(), ["0", "1", "2"], "{ran}");
}

#[test]
fn privileged_and_device_flags_grant_access() {
    let board = board();
    let ran = sh(
        &board,
        &["--privileged"],
        "cat /proc/self/status; mount -t tmpfs x /tmp && echo mounted; ls /dev | wc -l",
    );
    let status = ran.ok();
    assert_eq!(field(status, "Seccomp:"), "0", "{ran}");
    assert_eq!(
        field(status, "CapEff:"),
        field(
            &fs::read_to_string("/proc/self/status").expect("status"),
            "CapEff:"
        ),
        "{ran}"
    );
    assert!(status.contains("mounted"), "{ran}");
    let ran = sh(
        &board,
        &["--device", "/dev/loop-control:/dev/here"],
        "test -c /dev/here && echo there",
    );
    assert_eq!(ran.ok(), "there", "{ran}");
    let ran = sh(
        &board,
        &[],
        "mknod /tmp/null c 1 3 && echo x > /tmp/null && echo allowed; mknod /tmp/sda b 8 0; cat /tmp/sda 2>&1; true",
    );
    assert!(
        ran.ok().contains("allowed") && ran.out.contains("ermitted"),
        "{ran}"
    );
}

#[test]
fn joins_the_shareable_namespaces_of_another_container() {
    let board = board();
    let starts = |name: &str, flags: &[&str]| {
        let line = "echo here > /dev/shm/mark; hostname; sleep 1d";
        let head = ["run", "-d", "--name", name];
        let words = [&head[..], flags, &["busybox", "sh", "-c", line]].concat();
        board.docker(&words).ok();
    };
    starts("open", &["--ipc", "shareable"]);
    starts("closed", &[]);
    let look = "cat /dev/shm/mark; echo there > /dev/shm/$HOSTNAME";
    let ran = sh(
        &board,
        &["--ipc", "container:open", "--hostname", "guest"],
        look,
    );
    assert_eq!(ran.ok(), "here", "{ran}");
    // `/dev/shm` survives the exit of the container that joined it.
    let ran = board.docker(&["exec", "open", "cat", "/dev/shm/mark", "/dev/shm/guest"]);
    assert_eq!(ran.lines(), ["here", "there"], "{ran}");
    sh(&board, &["--ipc", "container:closed"], "true")
        .refuses("non-shareable IPC (hint: use IpcMode:shareable for the donor container)");
    let ran = sh(
        &board,
        &["--pid", "container:open", "--network", "container:open"],
        "ps -o args; hostname; ip -o addr show eth0",
    );
    assert!(ran.ok().contains("sleep 1d"), "{ran}");
    let own = board.docker(&["exec", "open", "ip", "-o", "addr", "show", "eth0"]);
    assert!(ran.out.contains(own.ok()), "{ran}\n{own}");
    let name = board.docker(&["exec", "open", "hostname"]);
    assert!(ran.lines().contains(&name.ok()), "{ran}\n{name}");
    board.docker(&["stop", "-t", "0", "open"]).ok();
    sh(&board, &["--pid", "container:open"], "true")
        .refuses("cannot join PID namespace of a non running container");
}

#[test]
fn host_dev_can_be_bind_mounted_fully_or_partly() {
    let board = Board::start("one");
    board.load("busybox");
    let own = fs::read_dir("/dev").expect("devices").count();
    let whole = ["--privileged", "-v", "/dev:/dev"];
    assert_eq!(
        sh(&board, &whole, "ls -A /dev | wc -l").ok(),
        own.to_string()
    );
    let inner = ["-v", "/dev:/dev", "-v", "data:/dev/shm"];
    sh(&board, &inner, "touch /dev/shm/mine").ok();
    sh(&board, &["-v", "data:/v"], "test -e /v/mine").ok();
    let part = ["--privileged", "-v", "/dev/net:/dev/net"];
    sh(&board, &part, "test -c /dev/net/tun").ok();
    let twice = [
        "--device",
        "/dev/net/tun",
        "-v",
        "/dev/net/tun:/dev/net/tun",
    ];
    sh(&board, &twice, ": </dev/net/tun").ok();
    let other = ["-v", "/dev/urandom:/dev/random:ro"];
    assert_eq!(sh(&board, &other, "stat -c %T /dev/random").ok(), "9");
    let run = [
        "run",
        "-dt",
        "--name",
        "cc",
        "-v",
        "/dev:/dev",
        "busybox",
        "sleep",
        "1d",
    ];
    board.docker(&run).ok();
    let terminal = board.docker(&["exec", "-t", "cc", "tty"]);
    assert!(terminal.ok().starts_with("/dev/pts/"), "{terminal}");
}

#[test]
fn mounts_in_a_shared_bind_propagate_to_the_host() {
    let mut board = Board::prepare(&std::sync::Arc::new(skep_tests::Lan::new()), "one");
    let folder = board.folder().join("both").display().to_string();
    board.own_mounts(&format!(
        "mkdir -p {folder} && mount -t tmpfs none {folder} && mount --make-shared {folder}"
    ));
    board.start_agent();
    board.load("busybox");
    for (mode, seen) in [("rprivate", ""), ("rshared", "here")] {
        let bind = format!("{folder}:/m:{mode}");
        let line = format!("mkdir /m/{mode} && mount -t tmpfs x /m/{mode} && touch /m/{mode}/here");
        sh(&board, &["--privileged", "-v", &bind], &line).ok();
        let other = sh(
            &board,
            &["-v", &format!("{folder}:/m")],
            &format!("ls /m/{mode}"),
        );
        assert_eq!(other.ok(), seen, "{mode}");
    }
    // The container's own mounts do not remain on the host, and none hides another.
    let table = || fs::read_to_string(format!("/proc/{}/mounts", board.agent_pid()));
    let count = || table().expect("its mounts").matches(&folder).count();
    let (before, [one, other]) = (
        count(),
        ["x", "y"].map(|at| format!("{folder}:/{at}:rshared")),
    );
    sh(&board, &["-v", &one, "-v", &other], "true").ok();
    sh(&board, &["-v", &one, "-v", "data:/x/db"], "touch /x/db/a").ok();
    sh(&board, &["-v", "data:/db"], "test -e /db/a").ok();
    assert_eq!(count(), before);
}

#[test]
fn execs_leave_no_files_and_a_dangling_resolv_conf_link_works() {
    let board = Board::start("one");
    board.load("busybox");
    board.docker(&["create", "--name", "files", "busybox"]).ok();
    let (tree, host) = (board.folder().join("tree"), board.host());
    let line = format!(
        "export DOCKER_HOST={host}; mkdir {0} && cd {0} && {1} export files | tar -x \
         && ln -sf ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf && tar -c . | {1} import - system",
        tree.display(),
        skep_tests::skep().display()
    );
    board.run(&["sh", "-c", &line]).ok();
    let run = [
        "run",
        "-d",
        "--name",
        "cc",
        "--dns",
        "192.0.2.9",
        "system",
        "/bin/sleep",
        "1d",
    ];
    board.docker(&run).ok();
    let files = || {
        board
            .run(&["find", &board.run_dir().join("shim").to_string_lossy()])
            .out
    };
    let before = files();
    for terminal in ["--tty=false", "--tty=true"] {
        let told = board.docker(&["exec", terminal, "cc", "/bin/cat", "/etc/resolv.conf"]);
        assert!(told.ok().contains("192.0.2.9"), "{told}");
    }
    skep_tests::until("nothing is left of them", || {
        (files() == before).then_some(())
    });
}
