//! Checks from inside a container that it is isolated from the node with Docker's defaults.

use skep_tests::{CmdOutput, Node, OOM_ARGS};
use std::fs;

/// Docker's default capabilities, as /proc shows the set.
const DEFAULT_CAPABILITIES: &str = "00000000a80425fb";

fn sh(node: &Node, flags: &[&str], line: &str) -> CmdOutput {
    let args = [&["run", "--rm"], flags, &["busybox", "sh", "-c", line]].concat();
    node.docker(&args)
}

fn start_node() -> Node {
    let node = Node::start("one");
    node.load("busybox");
    node
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    let line = status.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split_whitespace().nth(1))
        .unwrap_or("")
}

#[test]
fn default_capabilities_and_seccomp_apply() {
    let node = start_node();
    let output = sh(&node, &[], "cat /proc/self/status");
    let status = output.ok();
    for set in ["CapPrm:", "CapEff:", "CapBnd:"] {
        assert_eq!(field(status, set), DEFAULT_CAPABILITIES, "{set} {output}");
    }
    assert_eq!(field(status, "CapAmb:"), "0000000000000000", "{output}");
    assert_eq!(field(status, "Seccomp:"), "2", "{output}");
    assert_eq!(field(status, "NoNewPrivs:"), "0", "{output}");
    let output = sh(
        &node,
        &["--security-opt", "no-new-privileges"],
        "cat /proc/self/status",
    );
    assert_eq!(field(output.ok(), "NoNewPrivs:"), "1", "{output}");
    let output = sh(
        &node,
        &["--cap-drop", "ALL", "--cap-add", "NET_RAW"],
        "cat /proc/self/status",
    );
    assert_eq!(
        field(output.ok(), "CapEff:"),
        "0000000000002000",
        "{output}"
    );
    let output = sh(&node, &["--user", "app"], "cat /proc/self/status");
    assert_eq!(
        field(output.ok(), "CapEff:"),
        "0000000000000000",
        "{output}"
    );

    // The seccomp filter works, also for processes started with exec. `unshare -U` needs no
    // capability, so only the filter can block it.
    let output = sh(&node, &[], "busybox unshare -U true 2>&1; true");
    assert!(output.ok().contains("not permitted"), "{output}");
    let unconfined = ["--security-opt", "seccomp=unconfined"];
    sh(&node, &unconfined, "busybox unshare -U true").ok();
    node.docker(&["run", "-d", "--name", "cc", "busybox", "sleep", "1d"])
        .ok();
    let output = node.docker(&["exec", "cc", "cat", "/proc/self/status"]);
    assert_eq!(field(output.ok(), "Seccomp:"), "2", "{output}");
    assert_eq!(
        field(&output.out, "CapEff:"),
        DEFAULT_CAPABILITIES,
        "{output}"
    );
}

#[test]
fn neither_a_container_nor_its_exec_opens_a_socket_of_the_kernels_crypto_api() {
    const PROGRAM: &str = "import errno, socket
socket.socket(socket.AF_INET).close()
try: socket.socket(socket.AF_ALG, socket.SOCK_SEQPACKET).close()
except OSError as error: print(errno.errorcode[error.errno])";
    let node = Node::start("one");
    node.load("python");
    let probe = ["python3", "-c", PROGRAM];
    let run = [&["run", "--rm", "python:sample"][..], &probe].concat();
    assert_eq!(node.docker(&run).ok(), "EPERM");
    let pause = "import signal; signal.pause()";
    let idle = ["run", "-d", "--name", "idle", "python:sample"];
    node.docker(&[&idle[..], &["python3", "-c", pause]].concat())
        .ok();
    let exec = [&["exec", "idle"][..], &probe].concat();
    assert_eq!(node.docker(&exec).ok(), "EPERM");
}

#[test]
fn container_has_its_own_namespaces() {
    let node = start_node();
    let output = sh(
        &node,
        &[],
        "for n in cgroup ipc mnt net pid uts; do readlink /proc/self/ns/$n; done; echo $$; hostname",
    );
    let lines = output.lines();
    for (name, actual) in ["cgroup", "ipc", "mnt", "net", "pid", "uts"]
        .iter()
        .zip(&lines)
    {
        // On cgroup v1 Docker shares the cgroup namespace with the host.
        if *name == "cgroup" && !fs::exists("/sys/fs/cgroup/cgroup.controllers").unwrap_or(false) {
            continue;
        }
        let own = fs::read_link(format!("/proc/self/ns/{name}")).expect("a namespace");
        assert_ne!(own.to_string_lossy(), **actual, "{name}: {output}");
    }
    assert_eq!(lines[6], "1", "the command is pid 1: {output}");
    assert_eq!(lines[7].len(), 12, "the hostname is the short id: {output}");
    let output = sh(
        &node,
        &["--pid", "host", "--uts", "host", "--network", "host"],
        "echo $$; hostname",
    );
    assert_ne!(output.lines()[0], "1", "{output}");
    assert_eq!(output.lines()[1], "one", "{output}");
}

#[test]
fn sensitive_proc_and_sys_paths_are_masked() {
    let node = start_node();
    let output = sh(
        &node,
        &[],
        "cat /proc/kcore /proc/timer_list /proc/keys 2>/dev/null | wc -c; ls /proc/acpi /sys/firmware 2>/dev/null | grep -v : | grep . | wc -l; \
         echo 1 2>&1 > /proc/sys/kernel/core_uses_pid; echo x 2>&1 > /proc/irq/x; \
         touch /sys/x 2>&1; true",
    );
    let lines = output.lines();
    assert_eq!(lines[0], "0", "{output}");
    assert_eq!(lines[1], "0", "{output}");
    let text = format!("{}{}", output.out, output.err);
    assert_eq!(text.matches("Read-only file system").count(), 2, "{output}");
}

#[test]
fn resource_limits_reach_the_kernel() {
    let node = start_node();
    node.docker(&[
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
    let limits = |controller: &str, v1: &str, v2: &str| node.cgroup_limit("cc", controller, v1, v2);
    assert_eq!(
        limits("memory", "memory.limit_in_bytes", "memory.max"),
        "67108864"
    );
    assert_eq!(limits("pids", "pids.max", "pids.max"), "50");
    assert_eq!(limits("cpuset", "cpuset.cpus", "cpuset.cpus"), "0");
    let cpu = limits("cpu", "cpu.cfs_quota_us", "cpu.max");
    assert!(cpu == "50000" || cpu == "50000 100000", "{cpu}");
    let output = node.docker(&[
        "exec", "cc", "sh", "-c",
        "ulimit -n; ulimit -Hn; cat /proc/1/oom_score_adj /proc/sys/net/ipv4/ip_unprivileged_port_start",
    ]);
    assert_eq!(output.lines(), ["99", "100", "300", "80"], "{output}");

    node.docker(&["update", "--memory", "32m", "--memory-swap", "64m", "cc"])
        .ok();
    assert_eq!(
        limits("memory", "memory.limit_in_bytes", "memory.max"),
        "33554432"
    );

    let args = ["run", "-d", "--name", "hog"];
    node.docker(&[&args[..], &OOM_ARGS].concat()).ok();
    assert_eq!(node.docker(&["wait", "hog"]).ok(), "137");
    let state = node.docker(&["inspect", "hog", "--format", "{{.State.OOMKilled}}"]);
    assert_eq!(state.ok(), "true");
}

#[test]
fn user_workdir_hostname_and_dns_options_apply() {
    let node = start_node();
    let output = sh(
        &node,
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
        output.lines(),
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
        "{output}"
    );
    let output = sh(
        &node,
        &["--user", "1234:5678", "--group-add", "500"],
        "id -u; id -g; id -G",
    );
    assert_eq!(output.lines(), ["1234", "5678", "5678 500"], "{output}");
    let names = ["--dns", "192.0.2.53", "--dns-search", "lan.example"];
    let rest = ["--dns-option", "ndots:3", "--add-host", "db:10.9.8.7"];
    let output = sh(
        &node,
        &[names, rest].concat(),
        "grep -v '^#' /etc/resolv.conf; grep -w db /etc/hosts",
    );
    assert_eq!(
        output.lines(),
        [
            "nameserver 192.0.2.53",
            "search lan.example",
            "options ndots:3",
            "10.9.8.7\tdb"
        ],
        "{output}"
    );
    sh(&node, &["--user", "nobody-here"], "true")
        .fails_with("unable to find user nobody-here: no matching entries in passwd file");
    let output = sh(
        &node,
        &["--init"],
        "readlink /proc/1/exe; tr '\\0' ' ' < /proc/1/cmdline; ps -o pid,args",
    );
    assert!(output.ok().contains("docker-init"), "{output}");
}

#[test]
fn bind_volume_and_tmpfs_mounts_apply() {
    let node = start_node();
    let host = node.dir().join("bind");
    fs::create_dir_all(&host).expect("create directory");
    fs::write(host.join("file"), "from the host").expect("a file");
    let bind = format!("{}:/bind:ro", host.display());
    let output = sh(
        &node,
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
    let text = output.ok();
    assert!(text.contains("from the host"), "{output}");
    assert_eq!(text.matches("Read-only file system").count(), 2, "{output}");
    assert!(
        text.contains("copied"),
        "a new volume takes the image's files: {output}"
    );
    assert!(
        text.contains("size=1024k") && text.contains("mode=700"),
        "{output}"
    );
    assert!(text.contains("overlay overlay"), "{output}");
    assert!(text.ends_with("fine"), "{output}");
    node.docker(&["volume", "rm", "named"]).ok();
    sh(
        &node,
        &[
            "-v",
            "/nowhere/at/all:/x",
            "--mount",
            "type=bind,source=/nowhere/else,target=/y",
        ],
        "true",
    )
    .fails_with("bind source path does not exist: /nowhere/else");
}

#[test]
fn agent_descriptors_and_environment_do_not_leak_in() {
    let node = start_node();
    let output = sh(&node, &[], "ls -l /proc/self/fd /proc/1/fd; env");
    for line in output.ok().lines() {
        assert!(
            !line.contains("skep") && !line.contains("socket:") && !line.contains("anon_inode"),
            "{line}\n{output}"
        );
    }
    // Avoid a pipeline, because the shell briefly holds its pipe descriptors.
    let output = sh(&node, &["-e", "ONLY=this"], "ls /proc/1/fd; true");
    assert_eq!(output.lines(), ["0", "1", "2"], "{output}");
}

#[test]
fn privileged_and_device_flags_grant_access() {
    let node = start_node();
    let output = sh(
        &node,
        &["--privileged"],
        "cat /proc/self/status; mount -t tmpfs x /tmp && echo mounted; ls /dev | wc -l",
    );
    let status = output.ok();
    assert_eq!(field(status, "Seccomp:"), "0", "{output}");
    assert_eq!(
        field(status, "CapEff:"),
        field(
            &fs::read_to_string("/proc/self/status").expect("status"),
            "CapEff:"
        ),
        "{output}"
    );
    assert!(status.contains("mounted"), "{output}");
    let output = sh(
        &node,
        &["--device", "/dev/loop-control:/dev/here"],
        "test -c /dev/here && echo there",
    );
    assert_eq!(output.ok(), "there", "{output}");
    let output = sh(
        &node,
        &[],
        "mknod /tmp/null c 1 3 && echo x > /tmp/null && echo allowed; mknod /tmp/sda b 8 0; cat /tmp/sda 2>&1; true",
    );
    assert!(
        output.ok().contains("allowed") && output.out.contains("ermitted"),
        "{output}"
    );
}

#[test]
fn joins_the_shareable_namespaces_of_another_container() {
    let node = start_node();
    let start = |name: &str, flags: &[&str]| {
        let line = "echo here > /dev/shm/mark; hostname; sleep 1d";
        let head = ["run", "-d", "--name", name];
        let args = [&head[..], flags, &["busybox", "sh", "-c", line]].concat();
        node.docker(&args).ok();
    };
    start("open", &["--ipc", "shareable"]);
    start("closed", &[]);
    let script = "cat /dev/shm/mark; echo there > /dev/shm/$HOSTNAME";
    let output = sh(
        &node,
        &["--ipc", "container:open", "--hostname", "guest"],
        script,
    );
    assert_eq!(output.ok(), "here", "{output}");
    // `/dev/shm` survives the exit of the container that joined it.
    let output = node.docker(&["exec", "open", "cat", "/dev/shm/mark", "/dev/shm/guest"]);
    assert_eq!(output.lines(), ["here", "there"], "{output}");
    sh(&node, &["--ipc", "container:closed"], "true")
        .fails_with("non-shareable IPC (hint: use IpcMode:shareable for the donor container)");
    let output = sh(
        &node,
        &["--pid", "container:open", "--network", "container:open"],
        "ps -o args; hostname; ip -o addr show eth0",
    );
    assert!(output.ok().contains("sleep 1d"), "{output}");
    let own = node.docker(&["exec", "open", "ip", "-o", "addr", "show", "eth0"]);
    assert!(output.out.contains(own.ok()), "{output}\n{own}");
    let name = node.docker(&["exec", "open", "hostname"]);
    assert!(output.lines().contains(&name.ok()), "{output}\n{name}");
    node.docker(&["stop", "-t", "0", "open"]).ok();
    sh(&node, &["--pid", "container:open"], "true")
        .fails_with("cannot join PID namespace of a non running container");
}

#[test]
fn host_dev_can_be_bind_mounted_fully_or_partly() {
    let node = Node::start("one");
    node.load("busybox");
    let own = fs::read_dir("/dev").expect("devices").count();
    let full = ["--privileged", "-v", "/dev:/dev"];
    assert_eq!(sh(&node, &full, "ls -A /dev | wc -l").ok(), own.to_string());
    let inner = ["-v", "/dev:/dev", "-v", "data:/dev/shm"];
    sh(&node, &inner, "touch /dev/shm/mine").ok();
    sh(&node, &["-v", "data:/v"], "test -e /v/mine").ok();
    let part = ["--privileged", "-v", "/dev/net:/dev/net"];
    sh(&node, &part, "test -c /dev/net/tun").ok();
    let twice = [
        "--device",
        "/dev/net/tun",
        "-v",
        "/dev/net/tun:/dev/net/tun",
    ];
    sh(&node, &twice, ": </dev/net/tun").ok();
    let other = ["-v", "/dev/urandom:/dev/random:ro"];
    assert_eq!(sh(&node, &other, "stat -c %T /dev/random").ok(), "9");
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
    node.docker(&run).ok();
    let terminal = node.docker(&["exec", "-t", "cc", "tty"]);
    assert!(terminal.ok().starts_with("/dev/pts/"), "{terminal}");
}

#[test]
fn mounts_in_a_shared_bind_propagate_to_the_host() {
    let mut node = Node::prepare(&std::sync::Arc::new(skep_tests::Lan::new()), "one");
    let dir = node.dir().join("both").display().to_string();
    node.set_private_mounts(&format!(
        "mkdir -p {dir} && mount -t tmpfs none {dir} && mount --make-shared {dir}"
    ));
    node.start_agent();
    node.load("busybox");
    for (mode, actual) in [("rprivate", ""), ("rshared", "here")] {
        let bind = format!("{dir}:/m:{mode}");
        let line = format!("mkdir /m/{mode} && mount -t tmpfs x /m/{mode} && touch /m/{mode}/here");
        sh(&node, &["--privileged", "-v", &bind], &line).ok();
        let other = sh(
            &node,
            &["-v", &format!("{dir}:/m")],
            &format!("ls /m/{mode}"),
        );
        assert_eq!(other.ok(), actual, "{mode}");
    }
    // The container's own mounts do not remain on the host, and none hides another.
    let table = || fs::read_to_string(format!("/proc/{}/mounts", node.agent_pid()));
    let count = || table().expect("its mounts").matches(&dir).count();
    let before = count();
    let [one, other] = ["x", "y"].map(|at| format!("{dir}:/{at}:rshared"));
    sh(&node, &["-v", &one, "-v", &other], "true").ok();
    sh(&node, &["-v", &one, "-v", "data:/x/db"], "touch /x/db/a").ok();
    sh(&node, &["-v", "data:/db"], "test -e /db/a").ok();
    assert_eq!(count(), before);
}

#[test]
fn execs_leave_no_files_and_a_dangling_resolv_conf_link_works() {
    let node = Node::start("one");
    node.load("busybox");
    node.docker(&["create", "--name", "files", "busybox"]).ok();
    let tree = node.dir().join("tree");
    let host = node.host();
    let line = format!(
        "export DOCKER_HOST={host}; mkdir {0} && cd {0} && {1} export files | tar -x \
         && ln -sf ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf && tar -c . | {1} import - system",
        tree.display(),
        skep_tests::skep().display()
    );
    node.run(&["sh", "-c", &line]).ok();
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
    node.docker(&run).ok();
    let files = || {
        node.run(&["find", &node.run_dir().join("shim").to_string_lossy()])
            .out
    };
    let before = files();
    for terminal in ["--tty=false", "--tty=true"] {
        let resolv = node.docker(&["exec", terminal, "cc", "/bin/cat", "/etc/resolv.conf"]);
        assert!(resolv.ok().contains("192.0.2.9"), "{resolv}");
    }
    skep_tests::until("nothing is left of them", || {
        (files() == before).then_some(())
    });
}
