//! Tests volumes of the local driver, including those backed by another mount.

use crate::containers::by_both;
use skep_tests::until;
use std::fs;

#[test]
fn volume_options_select_a_bind_tmpfs_or_nfs_mount() {
    by_both(|told| {
        let folder = told.board.folder().join(told.name("own"));
        fs::create_dir_all(&folder).expect("a folder can be made");
        fs::write(folder.join("a"), "from here").expect("a file can be written");
        let device = format!("device={}", folder.display());
        let volume = |what: &str, options: &[&str]| {
            let name = told.name(what);
            let options = options.iter().flat_map(|option| ["--opt", option]);
            let words = ["volume", "create", "--driver", "local"].into_iter();
            let words: Vec<&str> = words.chain(options).chain([&*name]).collect();
            assert_eq!(told.say(&words).ok(), name);
            name
        };
        let inside = |volume: &str, line: &str| {
            let mount = format!("{volume}:/v");
            told.say(&["run", "--rm", "-v", &mount, "busybox", "sh", "-c", line])
        };

        let bind = volume("bind", &["type=none", &device, "o=bind"]);
        assert_eq!(inside(&bind, "cat /v/a; echo x >/v/b").ok(), "from here");
        assert!(folder.join("b").is_file(), "it is the same folder");
        let fixed = volume("fixed", &["type=none", &device, "o=bind,ro"]);
        inside(&fixed, "cat /v/a >/v/c").refuses("Read-only file system");

        let memory = volume("memory", &["type=tmpfs", "device=tmpfs", "o=size=1m,uid=7"]);
        let line = "grep ' /v tmpfs ' /proc/mounts; ls /v; echo x >/v/d";
        let first = inside(&memory, line);
        assert!(
            first.ok().contains("size=1024k") && first.out.contains("uid=7"),
            "{first}"
        );
        let second = inside(&memory, line);
        assert_eq!(
            second.lines().len(),
            1,
            "it ends with who used it: {second}"
        );

        // Without an NFS server the mount fails. The kernel's error varies.
        let nfs = volume(
            "nfs",
            &[
                "type=nfs",
                "device=:/shared",
                "o=addr=127.0.0.1,vers=4,soft,ro",
            ],
        );
        let path = told.say(&["volume", "inspect", "--format", "{{.Mountpoint}}", &nfs]);
        let path = path.ok();
        inside(&nfs, "true").exits(125).refuses(&format!(
            "error while mounting volume '{path}': failed to mount local volume: \
             mount :/shared:{path}, flags: 0x1, data: addr=127.0.0.1,vers=4,soft: "
        ));
        for name in [bind, fixed, memory, nfs] {
            assert_eq!(told.say(&["volume", "rm", &name]).ok(), name);
        }
        assert!(folder.join("a").is_file(), "what was mounted is left alone");
    });
}

/// This happens in a database upgrade, where the new image declares a volume at the same path.
#[test]
fn volumes_from_replaces_an_anonymous_volume_at_the_same_path() {
    by_both(|told| {
        let old = told.name("old");
        let write = ["-v", "/kept", "busybox", "sh", "-c", "echo x >/kept/a"];
        told.say(&[&["run", "--name", &old], &write[..]].concat())
            .ok();
        let read = ["-v", "/kept", "busybox", "cat", "/kept/a"];
        let read = [&["run", "--rm", "--volumes-from", &old], &read[..]].concat();
        assert_eq!(told.say(&read).ok(), "x");
        told.say(&["rm", "-v", &old]).ok();
    });
}

/// The service spec contains the volume options, so a task can create the volume on any node.
#[test]
fn tasks_create_their_volumes() {
    by_both(|told| {
        told.say(&["swarm", "init"]);
        let name = told.name("s");
        let mount = format!(
            "type=volume,source={name},target=/v,volume-driver=local,volume-opt=type=tmpfs,\
             volume-opt=device=tmpfs,\"volume-opt=o=size=2m,mode=700\",volume-label=a=b"
        );
        let words = [
            "service", "create", "-d", "-q", "--name", &name, "--mount", &mount,
        ];
        let line = "grep ' /v ' /proc/mounts; exec sleep 1d";
        let does = ["--stop-signal", "KILL", "busybox", "sh", "-c", line];
        told.say(&[&words[..], &does].concat()).ok();
        until("it has its volume", || {
            let said = told.say(&["service", "logs", "--raw", &name]).out;
            (said.contains("size=2048k") && said.contains("mode=700")).then_some(())
        });
        let label = [
            "volume",
            "inspect",
            "--format",
            "{{.Labels.a}} {{.Options.o}}",
            &name,
        ];
        assert_eq!(told.say(&label).ok(), "b size=2m,mode=700");
        told.say(&["service", "rm", &name]).ok();
    });
}

/// Named volumes are assumed to hold data worth keeping.
#[test]
fn named_volumes_are_pruned_only_with_all() {
    by_both(|told| {
        let volumes = || {
            let listed = told.say(&["volume", "ls", "-q"]);
            let mut names: Vec<String> = listed.lines().into_iter().map(Into::into).collect();
            names.sort_unstable();
            names
        };
        let creates = |mount: &str| {
            let container = told.say(&["create", "-v", mount, "busybox", "true"]);
            container.ok().to_owned()
        };
        let prunes = |flags: &[&str], gone: &str| {
            let ran = told.say(&[&["volume", "prune", "--force"], flags].concat());
            let wanted = format!("Deleted Volumes:\n{gone}\n\nTotal reclaimed space: ");
            assert!(ran.ok().starts_with(&wanted), "{ran}");
        };
        let (idle, used) = (told.name("idle"), told.name("used"));
        told.say(&["volume", "create", &idle]).ok();
        let user = creates(&format!("{used}:/v"));
        // Leave an anonymous volume behind by removing its container without `-v`.
        told.say(&["rm", &creates("/v")]).ok();
        let all = volumes();
        let nameless = all.iter().find(|name| ![&idle, &used].contains(name));
        prunes(&[], nameless.expect("a third one"));
        assert_eq!(volumes(), [idle.clone(), used.clone()]);
        prunes(&["--all"], &idle);
        assert_eq!(volumes(), [used.as_str()]);
        let nothing = told.say(&["volume", "prune", "--force", "--all"]);
        assert_eq!(nothing.ok(), "Total reclaimed space: 0B");
        told.say(&["rm", &user]).ok();
        told.say(&["volume", "rm", &used]).ok();
    });
}

#[test]
fn volume_mounts_support_nocopy_and_subpath() {
    by_both(|told| {
        let volume = told.name("part");
        let run = |options: &str, line: &str| {
            let mount = format!("type=volume,source={volume},{options}");
            // Debian's older docker client does not support `volume-subpath`.
            let words = [
                "run", "--rm", "--mount", &mount, "busybox", "sh", "-c", line,
            ];
            match options.contains("subpath") {
                true => told.board.skep(&words),
                false => told.say(&words),
            }
        };
        assert_eq!(
            run("target=/etc,volume-nocopy", "ls /etc | grep -c passwd")
                .out
                .trim(),
            "0"
        );
        run(
            "target=/v",
            "mkdir /v/in && echo here >/v/in/a && ln -s / /v/out",
        )
        .ok();
        assert_eq!(run("target=/v,volume-subpath=in", "cat /v/a").ok(), "here");
        for hostile in ["out/etc", "../..", "absent"] {
            let ran = run(
                &format!("target=/v,volume-subpath={hostile}"),
                "echo started",
            );
            assert!(ran.code != 0 && ran.out.is_empty(), "{ran}");
        }
        told.say(&["volume", "rm", &volume]).ok();
    });
}
