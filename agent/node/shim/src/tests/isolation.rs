//! Tests of a container's isolation and resource limits.

use super::*;

#[test]
#[ignore = "needs root"]
fn a_container_is_confined_by_default() {
    let script = "cat /proc/self/status; cat /proc/self/cgroup; id; pwd; env; hostname; ls /proc/self/fd; mount; \
                  touch /proc/sys/kernel/msgmax; hostname boo; unshare -m true; \
                  mknod /tmp/sda b 8 0 && dd if=/tmp/sda count=1 of=/dev/null; echo end";
    let mut fixture = fixture(&["sh", "-c", script]);
    let create = &mut fixture.launch.inputs.create;
    create.config.env = vec!["COLOUR=blue".to_owned()];
    create.config.working_dir = "/made/here".to_owned();
    create.config.hostname = "box".to_owned();
    let (record, out) = fixture.run();
    let errors = fixture.log(false);
    assert_eq!(record.code, 0, "{errors}");
    let has = |line: &str| {
        assert!(
            out.lines().any(|l| l.replace('\t', " ") == line),
            "{line}\n{out}\n{errors}"
        )
    };
    has("CapPrm: 00000000a80425fb");
    has("CapEff: 00000000a80425fb");
    has("CapBnd: 00000000a80425fb");
    has("CapAmb: 0000000000000000");
    has("CapInh: 0000000000000000");
    has("NoNewPrivs: 0");
    has("Seccomp: 2");
    // The C library reserves signals 32 and 33, so they cannot be reset.
    assert!(out.contains("SigIgn:\t0000000000000000") || out.contains("SigIgn:\t0000000180000000"));
    has("SigBlk: 0000000000000000");
    has("uid=0(root) gid=0(root) groups=0(root)");
    has("/made/here");
    has("COLOUR=blue");
    has("HOME=/root");
    has("box");
    has("HOSTNAME=box");
    has("end");
    // ls has stdin, stdout, stderr and the directory that it reads.
    for (fd, is_open) in [("2", true), ("3", true), ("4", false), ("5", false)] {
        assert_eq!(out.lines().any(|l| l == fd), is_open, "fd {fd}\n{out}");
    }
    assert!(
        errors.contains("hostname: sethostname: Operation not permitted"),
        "{errors}"
    );
    assert!(errors.contains("unshare"), "{errors}");
    assert!(errors.contains("Read-only file system"), "{errors}");
    has("tmpfs on /proc/acpi type tmpfs (ro,relatime)");
    assert!(
        errors.contains("dd: can't open '/tmp/sda': Operation not permitted"),
        "{errors}"
    );
}

#[test]
#[ignore = "needs root"]
fn user_limits_and_security_options_are_applied() {
    let script = "id; cat /proc/self/status; touch /x; cat /data/file; touch /data/y; \
                  ulimit -n; cat /proc/sys/net/ipv4/ip_unprivileged_port_start; mount";
    let mut fixture = fixture(&["sh", "-c", script]);
    std::fs::create_dir(fixture.base.join("data")).unwrap();
    std::fs::write(fixture.base.join("data/file"), "from the host\n").unwrap();
    fixture.launch.inputs.mounts.push(skep_oci::BindMount {
        source: fixture.base.join("data"),
        target: "/data".into(),
        read_only: true,
        ..skep_oci::BindMount::default()
    });
    let create = &mut fixture.launch.inputs.create;
    create.config.user = "web".to_owned();
    let host = &mut create.host;
    host.readonly_rootfs = true;
    host.memory = 64 << 20;
    host.pids_limit = Some(20);
    host.nano_cpus = 500_000_000;
    host.security_opt = vec!["no-new-privileges".to_owned()];
    host.tmpfs.insert("/scratch".to_owned(), String::new());
    host.ulimits.push(skep_model::Ulimit {
        name: "nofile".to_owned(),
        soft: 77,
        hard: 88,
    });
    let (record, out) = fixture.run();
    let errors = fixture.log(false);
    let has = |line: &str| {
        assert!(
            out.replace('\t', " ").contains(line),
            "{line}\n{out}\n{errors}"
        )
    };
    has("uid=33(web) gid=33(www) groups=33(www),50(staff)");
    has("CapPrm: 0000000000000000");
    has("NoNewPrivs: 1");
    has("Seccomp: 2");
    has("from the host");
    has("\n77\n");
    has("\n0\n");
    has("tmpfs on /scratch type tmpfs (rw,nosuid,nodev,noexec");
    assert_eq!(
        errors.matches("Read-only file system").count(),
        2,
        "{errors}"
    );
    assert_eq!(record.code, 0);
}

#[test]
#[ignore = "needs root"]
fn a_container_starts_with_dockers_minimum_memory_limit() {
    let mut fixture = fixture(&["echo", "small"]);
    fixture.launch.inputs.create.host.memory = 6 << 20;
    let (record, out) = fixture.run();
    assert_eq!((record.code, out.as_str()), (0, "small\n"));
}

#[test]
#[ignore = "needs root"]
fn a_container_may_have_one_process_and_no_more() {
    let mut fixture = fixture(&["sh", "-c", "echo one; (echo two); echo three"]);
    assert!(
        crate::cgroup::detect_features().pids,
        "this test needs the pids controller"
    );
    fixture.launch.inputs.create.host.pids_limit = Some(1);
    let (record, out) = fixture.run();
    assert_eq!((record.code, out.as_str()), (2, "one\n"));
}

#[test]
#[ignore = "needs root"]
fn memory_kills_are_named() {
    let mut fixture = fixture(&["tail", "/dev/zero"]);
    assert!(
        crate::cgroup::detect_features().memory,
        "this test needs the memory controller"
    );
    fixture.launch.inputs.create.host.memory = 16 << 20;
    fixture.launch.inputs.create.host.memory_swap = 16 << 20;
    let (record, _) = fixture.run();
    assert_eq!(
        (record.code, record.signal, record.oom_killed),
        (137, 9, true)
    );
}

#[test]
#[ignore = "needs root"]
fn limits_show_change_and_are_counted() {
    let mut fixture = fixture(&["sh", "-c", "while :; do sleep 0.05; done"]);
    assert!(
        crate::cgroup::detect_features().memory,
        "this test needs the memory controller"
    );
    fixture.launch.inputs.create.host.memory = 64 << 20;
    let cgroup = fixture.launch.inputs.cgroup_path.clone();
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let before = crate::cgroup::stats::read(&cgroup, shim.pid());
        assert_eq!(before.memory.limit, 64 << 20);
        assert!(before.memory.usage > 0 && before.pids.current >= 1 && before.cpu.total > 0);
        assert!(before.cpu.system > 0 && before.cpu.online > 0);
        // Raise the memory limit above the swap limit, then lower it.
        for megabytes in [300, 32] {
            let host = skep_model::HostConfig {
                memory: megabytes << 20,
                pids_limit: Some(megabytes),
                nano_cpus: 250_000_000,
                ..Default::default()
            };
            assert!(crate::cgroup::update(&cgroup, &host).unwrap().is_empty());
            let after = crate::cgroup::stats::read(&cgroup, shim.pid());
            assert_eq!(
                (after.memory.limit, after.pids.limit),
                ((megabytes as u64) << 20, megabytes as u64)
            );
        }
        shim.signal(libc::SIGKILL, true).await.unwrap();
        assert_eq!(shim.wait().await.unwrap().code, 137);
        assert!(crate::cgroup::pids(&cgroup).is_err(), "the cgroup is gone");
    });
}

#[test]
#[ignore = "needs root"]
fn an_unsupported_blkio_weight_is_a_warning() {
    let mut fixture = fixture(&["sleep", "60"]);
    fixture.launch.inputs.create.host.blkio_weight = 300;
    let dir = crate::cgroup::controller_dir(&fixture.launch.inputs.cgroup_path, "blkio");
    let shim = fixture.start();
    let files = [
        "blkio.weight",
        "blkio.bfq.weight",
        "io.bfq.weight",
        "io.weight",
    ];
    let is_supported = files.iter().any(|file| dir.join(file).exists());
    let mut warnings = shim.warnings().iter();
    let has_warning = warnings.any(|w| w.contains("does not support Block I/O weight"));
    assert_eq!(has_warning, !is_supported, "{:?}", shim.warnings());
    smol::future::block_on(async {
        shim.signal(libc::SIGKILL, false).await.unwrap();
        shim.wait().await.unwrap();
    });
}

/// On a hybrid host the tests above use cgroup v1. This reruns them in a mount namespace with only
/// a v2 hierarchy, which has no controllers there. That simulates a node without the memory
/// controller.
#[test]
#[ignore = "needs root"]
fn version_two_without_controllers_works_too() {
    skep_compat::require_root();
    let script =
        "umount -l /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && exec \"$0\" \"$@\"";
    // This test itself, and those that need a controller.
    let skipped = [
        "version_two_without_controllers_works_too",
        "a_container_may_have_one_process_and_no_more",
        "memory_kills_are_named",
        "limits_show_change_and_are_counted",
    ];
    let ran = std::process::Command::new("unshare")
        .args(["-m", "sh", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .arg("--include-ignored")
        .args(["tests::isolation", "tests::lifecycle", "tests::streams"])
        .args(skipped.map(|name| format!("--skip={name}")))
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{output}");
    assert!(!output.contains(" 0 passed"), "{output}");
}
