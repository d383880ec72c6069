//! Compares what a container sees under Compose 5 and under `stack deploy --compose`.

use super::{run_tool, start_swarm};
use skep_tests::{Client, Node, run};
use std::fs;

/// A service's keys, and a script that shows their effect.
#[rustfmt::skip]
const CASES: &[(&str, &str)] = &[
    ("cap_add: [NET_ADMIN], cap_drop: [CHOWN]", "grep CapBnd /proc/1/status"),
    ("privileged: true", "grep CapBnd /proc/1/status"),
    ("security_opt: ['no-new-privileges:true', 'seccomp:unconfined']", "grep -E 'NoNew|Seccomp:' /proc/1/status"),
    ("entrypoint: sh -c, command: ['sleep 1d; : $$A ${WORD} $(x)']", "cat /proc/1/cmdline"),
    ("entrypoint: '', command: sleep '1d'", "cat /proc/1/cmdline"),
    ("init: true, tty: true, stdin_open: true", "readlink /proc/1/fd/0; cat /proc/1/comm"),
    ("env_file: [.env, more.env], environment: [OWN=1, BARE, 'T={{.Task.Slot}}', 'P=${COMPOSE_PROJECT_NAME}', 'D=${NO:-$WORD}']", "env | grep -v HOSTNAME | sort"),
    ("environment: {WORD: '', N: 1.50, B: true, QUOTED: null}", "env | grep -v HOSTNAME | sort"),
    ("user: '1000:50', group_add: ['29'], working_dir: /tmp/new, hostname: pi", "id -u; id -G; pwd; hostname"),
    ("dns: 192.0.2.53, dns_search: [lan], dns_opt: ['timeout:1']", "grep -v '^#' /etc/resolv.conf"),
    ("extra_hosts: ['nas=192.0.2.9', 'gate:host-gateway']", "grep -w nas /etc/hosts; grep -c gate /etc/hosts"),
    ("devices: ['/dev/null:/dev/sensor']", "stat -c %t,%T /dev/sensor"),
    ("ulimits: {nofile: {soft: 99, hard: 999}}, oom_score_adj: 50, sysctls: [net.core.somaxconn=77]", "cat /proc/1/limits /proc/1/oom_score_adj /proc/sys/net/core/somaxconn"),
    ("read_only: true, shm_size: 9m, tmpfs: ['/a:size=1m,mode=700', /b]", "grep -E ' /(a|b|dev/shm) ' /proc/mounts | cut -d' ' -f2- | sort; stat -c %a /b; touch /x 2>&1 || :"),
    ("mem_limit: 64m, memswap_limit: 96m, mem_reservation: 8m, pids_limit: 40, cpu_quota: 50000", LIMITS),
    ("cpus: 0.25, deploy: {resources: {limits: {memory: 32m, cpus: '0.25'}}}", LIMITS),
    ("volumes: ['./.env:/env:ro', './new:/new', 'data:/www', /scratch]", "cat /env /www/index.html; stat -c %a%u /new /scratch; touch /env 2>&1 || :"),
    ("volumes_from: [peer]", "ls /data"),
    ("secrets: [word], configs: [note, {source: note, target: /etc/note}]", "cat /run/secrets/word /note /etc/note"),
    ("links: ['peer:friend']", "for name in peer friend the-peer alias shop-case0-1; do wget -qO- $name:8000; done"),
    ("network_mode: 'service:peer', pid: 'service:peer', command: sleep 1d", "wget -qO- 127.0.0.1:8000; cat /proc/1/cmdline"),
    ("network_mode: none", "ls /sys/class/net"),
    ("network_mode: bridge", "ip route | grep default"),
    ("network_mode: host, ipc: host, command: sleep 1d", "hostname; readlink /proc/1/ns/net; readlink /proc/1/ns/ipc"),
];
const LIMITS: &str = "cd /sys/fs/cgroup; cat memory/memory.*limit_in_bytes cpu/cpu.cfs_quota_us pids/pids.max *.max 2>/dev/null || :";
const REST: &str = "  peer: {<<: *base, container_name: the-peer, volumes: ['data:/data'], networks: {default: {aliases: [alias]}}}
volumes: {data: }
secrets: {word: {file: more.env}}
configs: {note: {content: 'is ${WORD}'}}
";

fn observe(node: &Node, name: impl Fn(usize) -> String) -> Vec<String> {
    let outputs = CASES.iter().enumerate().map(|(number, (keys, script))| {
        let id = node.skep(&["ps", "-qf", &format!("name={}", name(number))]);
        let seen = node
            .skep(&["exec", id.ok(), "sh", "-ec", script])
            .ok()
            .to_owned();
        assert_ne!(seen, "", "{keys}");
        seen
    });
    outputs.collect()
}

#[test]
fn a_container_sees_the_same_as_under_compose() {
    let node = start_swarm();
    let mut file =
        "name: shop\nx-base: &base {image: 'web:1', stop_signal: KILL}\nservices:\n".to_owned();
    for (number, (keys, _)) in CASES.iter().enumerate() {
        file += &format!("  case{number}: {{<<: *base, {keys}}}\n");
    }
    for (name, text) in [
        ("compose.yaml", &*(file + REST)),
        (
            "compose.override.yaml",
            "services: {case6: {environment: [EMPTY=]}}",
        ),
        (
            ".env",
            "WORD=plum # change it\nQUOTED=\"a ${WORD}\"\nEMPTY=not\n",
        ),
        ("more.env", "MORE='$WORD'\nBOTH=${WORD}${OWN}\n"),
    ] {
        fs::write(node.dir().join(name), text).unwrap();
    }
    run_tool(&node, "docker-compose", "up -d --wait").ok();
    let theirs = observe(&node, |number| format!("shop-case{number}-"));
    run_tool(&node, "docker-compose", "down -v").ok();
    fs::remove_dir(node.dir().join("new")).unwrap();
    let mut skep = node.client_command(Client::Skep);
    run(skep
        .args(["stack", "deploy", "--compose", "--detach=false"])
        .current_dir(node.dir()))
    .ok();
    let ours = observe(&node, |number| format!(r"shop_case{number}\."));
    let pairs = CASES.iter().zip(theirs.iter().zip(&ours));
    let different: Vec<_> = pairs.filter(|(_, (theirs, ours))| theirs != ours).collect();
    assert!(different.is_empty(), "{different:#?}");
}
