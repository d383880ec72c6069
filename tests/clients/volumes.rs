//! Volumes of the local driver that are a mount of something else.

use crate::containers::by_both;
use skep_tests::until;
use std::fs;

#[test]
fn a_volume_is_what_its_options_mount() {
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

        // Without a server the kernel refuses, in one way or another.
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

/// As a database's next version does, whose image has a volume in the same place.
#[test]
fn another_containers_volume_takes_the_place_of_the_images() {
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

/// A service brings the options along: its tasks find the volume on any node.
#[test]
fn tasks_make_their_volumes() {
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

/// A volume that somebody named holds something, until they say otherwise.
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
        // Left behind by a container that was removed without it.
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
fn a_volume_may_stay_empty_and_be_mounted_in_part() {
    by_both(|told| {
        let volume = told.name("part");
        let run = |options: &str, line: &str| {
            let mount = format!("type=volume,source={volume},{options}");
            // Debian's older client knows no parts of volumes.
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
