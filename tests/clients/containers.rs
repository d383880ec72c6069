//! Tests operations on a single container.
//!
//! Each scenario runs once per client (docker and skep). Container names include the client's name.

use crate::told::Told;
use serde_json::json;
use skep_tests::{Board, Client, run, run_with_input, until};
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Prints 20 lines per second, forever.
pub(crate) const COUNTER: &str = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.05; done";

/// Runs a scenario with both clients on one node that has the busybox image.
pub(crate) fn by_both(story: impl Fn(&Told)) {
    let board = Board::start("one");
    board.load("busybox");
    Told::by_both(&board, story);
}

impl Told<'_> {
    /// Runs a shell command with `run -d` and returns the container's name.
    #[track_caller]
    pub(crate) fn runs(&self, what: &str, flags: &[&str], line: &str) -> String {
        let name = self.name(what);
        let head = ["run", "-d", "--name", &name];
        let words = [&head[..], flags, &["busybox", "sh", "-c", line]].concat();
        assert_eq!(self.say(&words).ok().len(), 64);
        name
    }

    #[track_caller]
    fn inspect(&self, name: &str, format: &str) -> String {
        self.say(&["inspect", "--format", format, name])
            .ok()
            .to_owned()
    }

    #[track_caller]
    pub(crate) fn removed(&self, name: &str) {
        assert_eq!(self.say(&["rm", "-f", name]).ok(), name);
    }
}

#[test]
fn hanging_health_check_times_out() {
    by_both(|told| {
        let flags = "--health-cmd=sleep 60;--health-interval=300ms;--health-timeout=1s";
        let flags: Vec<&str> = flags.split(';').chain(["--health-retries=1"]).collect();
        let name = told.runs("hangs", &flags, "sleep 1d");
        until("it is unhealthy", || {
            let status = told.inspect(&name, "{{.State.Health.Status}}");
            (status == "unhealthy").then_some(())
        });
        let log = told.inspect(&name, "{{(index .State.Health.Log 0).Output}}");
        assert_eq!(log, "Health check exceeded timeout (1s)");
        told.removed(&name);
    });
}

#[test]
fn pauses_and_unpauses_a_container() {
    by_both(|told| {
        let name = told.runs("counts", &[], COUNTER);
        let count = || told.say(&["logs", &name]).lines().len();
        until("it counts", || (count() > 3).then_some(()));
        assert_eq!(told.say(&["pause", &name]).ok(), name);
        assert_eq!(
            told.inspect(&name, "{{.State.Status}} {{.State.Paused}}"),
            "paused true"
        );
        let row = told.say(&["ps", "--format", "{{.Status}}", "--filter", "status=paused"]);
        assert!(row.ok().ends_with(" (Paused)"), "{row}");
        let before = count();
        std::thread::sleep(std::time::Duration::from_millis(300));
        assert_eq!(count(), before, "a paused container counts on");
        told.say(&["pause", &name]).refuses("is already paused");
        told.say(&["exec", &name, "true"])
            .refuses("is paused, unpause the container before exec");
        assert_eq!(told.say(&["unpause", &name]).ok(), name);
        until("it counts on", || (count() > before).then_some(()));
        told.say(&["unpause", &name]).refuses("is not paused");
        // A paused container can be force-removed.
        told.say(&["pause", &name]).ok();
        told.removed(&name);
        told.say(&["pause", &name]).refuses("No such container");
    });
}

#[test]
fn rename_keeps_the_container_and_updates_dns_and_links() {
    let mut board = Board::start("one");
    board.load("busybox");
    Told::by_both(&board, renamed);
    Told::by_both(&board, linked);
    board.kill_agent();
    board.start_agent();
    for client in Client::BOTH {
        let name = format!("new-{client:?}").to_lowercase();
        let inspect = ["inspect", "--format", "{{.Name}} {{.State.Status}}", &name];
        assert_eq!(
            board.client(client, &inspect).ok(),
            format!("/{name} running"),
            "the name outlives the agent"
        );
    }
}

fn renamed(told: &Told) {
    let net = told.name("net");
    told.say(&["network", "create", &net]).ok();
    let old = told.runs("old", &["--network", &net], "sleep 1d");
    let asker = told.runs("asker", &["--network", &net], "sleep 1d");
    let id = told.inspect(&old, "{{.Id}}");
    let new = told.name("new");
    assert_eq!(told.say(&["rename", &old, &new]).ok(), "");
    assert_eq!(
        told.inspect(&new, "{{.Id}} {{.Name}}"),
        format!("{id} /{new}")
    );
    told.say(&["rm", &old])
        .refuses(&format!("No such container: {old}"));
    let names = told.say(&["ps", "--format", "{{.Names}}"]);
    assert!(names.lines().contains(&new.as_str()), "{names}");
    let asks = |name: &str| told.say(&["exec", &asker, "getent", "hosts", name]);
    until("the new name resolves", || {
        (asks(&new).code == 0).then_some(())
    });
    asks(&old).exits(2);
    told.say(&["rename", &new, &asker]).refuses(&format!(
        "Conflict. The container name \"/{asker}\" is already in use by container"
    ));
    told.say(&["rename", &new, &new])
        .refuses("Renaming a container with the same name as its current name");
    told.say(&["rename", &new, "a/b"])
        .refuses("Invalid container name (a/b), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed");
    // The old name is free.
    told.say(&["run", "--rm", "--name", &old, "busybox", "true"])
        .ok();
}

/// Checks links, which are the only name resolution on the default bridge.
fn linked(told: &Told) {
    let db = told.name("db");
    let create = ["create", "--name", &db, "busybox", "sleep", "1d"];
    told.say(&create).ok();
    let web = told.runs("web", &["--link", &format!("{db}:data")], "sleep 1d");
    assert_eq!(
        told.inspect(&web, "{{json .HostConfig.Links}}"),
        format!("[\"/{db}:/{web}/data\"]")
    );
    // Each restart gives the container a new address.
    for _ in 0..2 {
        told.say(&["restart", "-t", "0", &db]).ok();
        let address = told.inspect(&db, "{{.NetworkSettings.Networks.bridge.IPAddress}}");
        until("the other is known where it is", || {
            let line = told.say(&["exec", &web, "grep", "-w", "data", "/etc/hosts"]);
            let mut words = line.out.split_whitespace();
            let found = words.next() == Some(address.as_str());
            (found && words.any(|word| word == db)).then_some(())
        });
    }
    let new = told.name("sql");
    told.say(&["rename", &db, &new]).ok();
    until("the other is known by its new name", || {
        let found = told.say(&["exec", &web, "grep", "-w", &new, "/etc/hosts"]);
        (found.code == 0).then_some(())
    });
    let link = format!("{web}/data");
    assert_eq!(told.say(&["rm", "--link", &link]).ok(), link);
    assert_eq!(told.inspect(&web, "{{json .HostConfig.Links}}"), "null");
    told.say(&["exec", &web, "grep", "-w", &new, "/etc/hosts"])
        .exits(1);
    told.say(&["rm", "--link", &link])
        .refuses(&format!("No such container: {link}"));
    told.say(&["rm", "--link", &web])
        .refuses("cannot remove the default link name");
    told.say(&["run", "--rm", "--link", "nobody", "busybox", "true"])
        .exits(125)
        .refuses("could not get container for nobody: No such container: nobody");
}

#[test]
fn exec_applies_its_options() {
    by_both(|told| {
        let name = told.runs("host", &["-e", "BASE=1", "--user", "daemon"], "sleep 1d");
        let exec = |flags: &[&str], command: &[&str]| {
            told.say(&[&["exec"], flags, &[name.as_str()], command].concat())
        };
        assert_eq!(exec(&[], &["id", "-u"]).ok(), "1");
        assert_eq!(
            exec(&["-u", "app:extra"], &["sh", "-c", "id -u; id -g"]).lines(),
            ["1000", "500"]
        );
        let ran = exec(&["-u", "nobody-here"], &["true"]);
        let words = "unable to find user nobody-here: no matching entries in passwd file";
        assert!(ran.exits(126).out.contains(words), "{ran}");
        let ran = exec(
            &["-e", "BASE=2", "--env", "MORE=two words", "-w", "/var/opt"],
            &["sh", "-c", "echo $BASE; echo $MORE; pwd"],
        );
        assert_eq!(ran.lines(), ["2", "two words", "/var/opt"], "{ran}");
        assert_eq!(exec(&[], &["sh", "-c", "echo $BASE"]).ok(), "1");
        let ran = exec(&["-w", "/nowhere"], &["true"]);
        let words =
            "chdir to cwd (\"/nowhere\") set in config.json failed: no such file or directory";
        assert!(ran.exits(127).out.contains(words), "{ran}");
        let ran = exec(&["-t"], &["sh", "-c", "test -t 0 && test -t 1 && tty"]);
        assert!(ran.ok().starts_with("/dev/pts/"), "{ran}");
        exec(&[], &["sh", "-c", "test -t 1"]).exits(1);
        let ran = told.say_with(
            &["exec", "-i", &name, "sh", "-c", "cat; exit 5"],
            b"from here",
        );
        assert_eq!((ran.code, ran.out.as_str()), (5, "from here"), "{ran}");

        let ran = exec(
            &["-d", "-u", "root"],
            &["sh", "-c", "echo done > /var/opt/mark"],
        );
        assert_eq!(ran.ok(), "", "{ran}");
        until("the detached one has run", || {
            (exec(&[], &["cat", "/var/opt/mark"]).out.trim() == "done").then_some(())
        });
        let ran = exec(
            &["--privileged", "-u", "root"],
            &["cat", "/proc/self/status"],
        );
        let own = fs::read_to_string("/proc/self/status").expect("status");
        let line = own.lines().find(|line| line.starts_with("CapEff:"));
        assert!(ran.ok().lines().any(|seen| Some(seen) == line), "{ran}");
        told.removed(&name);
    });
}

#[test]
fn attach_forwards_streams_and_signals() {
    by_both(|told| {
        let line = "while read line; do echo got $line; echo told >&2; done; exit 3";
        let name = told.runs("reader", &["-i"], line);
        let mut attach = told.board.client_command(told.client);
        let mut attach = attach
            .args(["attach", &name])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the client runs");
        // Keep stdin open: the container does not have `StdinOnce`, so EOF would detach the client.
        let mut input = attach.stdin.take().expect("its stdin");
        input.write_all(b"these words\n").expect("written");
        until("they came through", || {
            (told.say(&["logs", &name]).ok() == "got these words").then_some(())
        });
        told.say(&["kill", &name]).ok();
        let ran = attach.wait_with_output().expect("it ends");
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        assert_eq!(
            (ran.status.code(), said(&ran.stdout), said(&ran.stderr)),
            (Some(137), "got these words".to_owned(), "told".to_owned())
        );
        drop(input);
        told.say(&["attach", &name])
            .refuses("cannot attach to a stopped container, start it first");
        told.removed(&name);
        // With `start -a -i`, stdin belongs to one client, and that client's EOF closes it.
        let words = ["create", "-i", "--name", &name, "busybox", "sh", "-c", line];
        told.say(&words).ok();
        let ran = told.say_with(&["start", "-a", "-i", &name], b"others\n");
        assert_eq!((ran.code, ran.out.trim()), (3, "got others"), "{ran}");
        told.removed(&name);
        let words = ["run", "--rm", "-i", "busybox", "cat"];
        let ran = told.say_with(&words, &[b'x'; 100_000]);
        assert_eq!(ran.ok().len(), 100_000);
        // The client forwards signals to the container.
        let line = "trap 'exit 9' TERM; while :; do echo tick; sleep 0.1; done";
        let name = told.runs("signalled", &[], line);
        let heard = told.board.folder().join("heard");
        let file = fs::File::create(&heard).expect("a file");
        let mut attach = told.board.client_command(told.client);
        let mut attach = attach
            .args(["attach", "--no-stdin", &name])
            .stdin(Stdio::null())
            .stdout(file)
            .spawn()
            .expect("the client runs");
        until("the client is attached", || {
            fs::metadata(&heard)
                .is_ok_and(|file| file.len() > 0)
                .then_some(())
        });
        run(Command::new("kill").args(["-TERM", &attach.id().to_string()])).ok();
        assert_eq!(attach.wait().expect("it ends").code(), Some(9));
        told.removed(&name);
    });
}

#[test]
fn stats_top_and_wait_report_usage_and_exit_code() {
    by_both(|told| {
        let name = told.runs("worker", &["--memory", "64m"], "sleep 1d & wait");
        let format = "{{.Name}} {{.PIDs}} {{.MemUsage}}";
        let stats = told.say(&["stats", "--no-stream", "--format", format, &name]);
        let words: Vec<&str> = stats.ok().split(' ').collect();
        assert_eq!((words[0], words[1]), (name.as_str(), "2"), "{stats}");
        assert_eq!(words.last(), Some(&"64MiB"), "{stats}");
        let top = told.say(&["top", &name]);
        assert!(
            top.lines()[0].starts_with("UID") && top.ok().contains("sleep 1d"),
            "{top}"
        );
        let top = told.say(&["top", &name, "-o", "pid,comm"]);
        let heads: Vec<&str> = top.lines()[0].split_whitespace().collect();
        assert_eq!(
            (heads, top.lines().len()),
            (vec!["PID", "COMMAND"], 3),
            "{top}"
        );

        let mut wait = told.board.client_command(told.client);
        let wait = wait
            .args(["wait", &name])
            .stdout(Stdio::piped())
            .spawn()
            .expect("the client runs");
        assert_eq!(told.say(&["kill", "-s", "KILL", &name]).ok(), name);
        let waited = wait.wait_with_output().expect("it ends");
        assert_eq!(waited.stdout, b"137\n");
        let other = told.runs("other", &[], "exit 4");
        let both = told.say(&["wait", &name, &other]);
        assert_eq!(both.lines(), ["137", "4"], "{both}");
        told.say(&["kill", &name]).refuses("is not running");
        told.removed(&name);
        told.removed(&other);
    });
}

#[test]
fn update_changes_the_limits_of_a_running_container() {
    by_both(|told| {
        let name = told.runs("limited", &["--memory", "64m"], "sleep 1d");
        let ran = told.say(&[
            "update",
            "--memory",
            "96m",
            "--memory-swap",
            "192m",
            "--cpus",
            "0.25",
            "--cpuset-cpus",
            "0",
            "--pids-limit",
            "77",
            "--restart",
            "on-failure:3",
            &name,
        ]);
        assert_eq!(ran.ok(), name, "{ran}");
        let format = "{{.HostConfig.Memory}} {{.HostConfig.NanoCpus}} {{.HostConfig.CpusetCpus}} \
                      {{.HostConfig.PidsLimit}} {{.HostConfig.RestartPolicy.Name}}";
        let wanted = "100663296 250000000 0 77 on-failure";
        assert_eq!(told.inspect(&name, format), wanted);
        let limits =
            |controller: &str, v1: &str, v2: &str| told.board.limit(&name, controller, v1, v2);
        let kernel = || {
            assert_eq!(
                limits("memory", "memory.limit_in_bytes", "memory.max"),
                "100663296"
            );
            assert_eq!(limits("pids", "pids.max", "pids.max"), "77");
            assert_eq!(limits("cpuset", "cpuset.cpus", "cpuset.cpus"), "0");
            let cpu = limits("cpu", "cpu.cfs_quota_us", "cpu.max");
            assert!(cpu == "25000" || cpu == "25000 100000", "{cpu}");
        };
        kernel();
        // The new limits survive a restart.
        told.say(&["restart", "-t", "0", &name]).ok();
        kernel();
        told.say(&["update", "--memory", "1m", &name])
            .refuses("Minimum memory limit allowed is 6MB");
        told.say(&["update", "--cpu-quota", "20000", &name])
            .refuses("CPU Quota cannot be updated as NanoCPUs has already been set");
        // A memory limit above the swap limit would prevent the next start. A kernel without swap
        // has no swap limit.
        if told.inspect(&name, "{{.HostConfig.MemorySwap}}") != "-1" {
            told.say(&["update", "--memory", "256m", &name])
                .refuses("update the memoryswap at the same time");
        }
        assert_eq!(told.inspect(&name, format), wanted);
        told.removed(&name);
    });
}

#[test]
fn stop_and_kill_use_the_configured_signal_and_timeout() {
    by_both(|told| {
        let line = "trap 'exit 5' USR1; while :; do sleep 0.1; done";
        let name = told.runs("polite", &["--stop-signal", "USR1"], line);
        assert_eq!(told.say(&["stop", &name]).ok(), name);
        assert_eq!(told.inspect(&name, "{{.State.ExitCode}}"), "5");
        told.removed(&name);
        // PID 1 ignores signals for which it has no handler.
        let name = told.runs("deaf", &["--stop-timeout", "1"], "exec sleep 1d");
        told.say(&["stop", &name]).ok();
        assert_eq!(
            told.inspect(&name, "{{.State.ExitCode}} {{.Config.StopTimeout}}"),
            "137 1"
        );
        told.say(&["start", &name]).ok();
        told.say(&["stop", "-t", "0", &name]).ok();
        told.removed(&name);
        let name = told.runs(
            "told",
            &[],
            "trap 'exit 6' HUP; while :; do sleep 0.1; done",
        );
        until("the signal is handled", || {
            told.say(&["kill", "-s", "SIGHUP", &name]);
            (told.inspect(&name, "{{.State.ExitCode}} {{.State.Status}}") == "6 exited")
                .then_some(())
        });
        told.say(&["start", &name]).ok();
        told.say(&["kill", "-s", "NOSUCH", &name])
            .refuses("invalid signal: NOSUCH");
        told.removed(&name);
    });
}

#[test]
fn files_are_copied_both_ways() {
    by_both(|told| {
        let name = told.runs("box", &[], "sleep 1d");
        let folder = told.board.folder().join(told.name("files"));
        fs::create_dir_all(folder.join("tree/inner")).expect("a folder");
        fs::write(folder.join("tree/inner/a"), "content a").expect("a file");
        std::os::unix::fs::symlink("inner/a", folder.join("tree/link")).expect("a link");
        let here = |name: &str| folder.join(name).display().to_string();
        let there = |path: &str| format!("{name}:{path}");
        let cp = |words: &[&str]| told.say(&[&["cp"], words].concat());
        let inside = |line: &str| told.say(&["exec", &name, "sh", "-c", line]);

        // A missing destination directory is created. If it exists, the source is copied into it.
        cp(&[&here("tree"), &there("/new")]).ok();
        cp(&[&here("tree"), &there("/new")]).ok();
        let ran = inside(
            "cat /new/inner/a /new/tree/inner/a; readlink /new/link; stat -c %u /new/inner/a",
        );
        assert_eq!(ran.ok(), "content acontent ainner/a\n0", "{ran}");
        inside("chown -R 1000:500 /new && chmod 640 /new/inner/a").ok();
        cp(&["-a", &there("/new/."), &here("back")]).ok();
        let stat = run(Command::new("stat").args(["-c", "%u:%g %a", &here("back/inner/a")]));
        // The docker client accepts `-a` but ignores it here.
        let owner = match told.client {
            Client::Skep => "1000:500",
            Client::Docker => "0:0",
        };
        assert_eq!(stat.ok(), format!("{owner} 640"));
        assert_eq!(
            fs::read_link(here("back/link")).expect("a link"),
            PathBuf::from("inner/a")
        );
        cp(&["-L", &there("/new/link"), &here("followed")]).ok();
        assert_eq!(
            fs::read_to_string(here("followed")).expect("a file"),
            "content a"
        );

        // With `-`, the client writes or reads a plain tar stream.
        let out = run(Command::new("sh").arg("-c").arg(format!(
            "{} cp {} - | tar -t",
            shell(told),
            there("/new/inner")
        )));
        assert_eq!(out.lines(), ["inner/", "inner/a"], "{out}");
        let tar = tar_of(&folder);
        told.say_with(&["cp", "-", &there("/tmp")], &tar).ok();
        assert_eq!(inside("cat /tmp/tree/inner/a").ok(), "content a");

        cp(&[&there("/nosuch"), &here("x")]).refuses(&format!(
            "Could not find the file /nosuch in container {name}"
        ));
        cp(&[&here("tree"), &there("/etc/passwd")]).fails();
        told.say(&["stop", "-t", "0", &name]).ok();
        cp(&[&there("/new/inner/a"), &here("stopped")]).ok();
        assert_eq!(
            fs::read_to_string(here("stopped")).expect("a file"),
            "content a"
        );
        told.removed(&name);
    });
}

/// Returns the shell command prefix that runs the client against the node.
fn shell(told: &Told) -> String {
    let command = told.board.client_command(told.client);
    let program = command.get_program().to_string_lossy().into_owned();
    format!("DOCKER_HOST={0} {program} -H {0}", told.board.host())
}

fn tar_of(folder: &std::path::Path) -> Vec<u8> {
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(folder).args(["-c", "tree"]);
    tar.output().expect("tar").stdout
}

#[test]
fn archive_upload_decompresses_bodies_and_rejects_bad_ones() {
    let board = Board::start("one");
    board.load("busybox");
    let run_words = ["run", "-d", "--name", "box", "busybox", "sleep", "1d"];
    board.docker(&run_words).ok();
    let folder = board.folder().join("files");
    fs::create_dir_all(folder.join("tree")).expect("a folder");
    // Large enough to cross the socket in several chunks.
    fs::write(folder.join("tree/data"), vec![b'd'; 3_000_000]).expect("a file");
    let tar = tar_of(&folder);
    let put = |name: &str, body: &[u8], path: &str| {
        let file = folder.join(name);
        fs::write(&file, body).expect("a body");
        board.put_file(&format!("/containers/box/archive?path={path}"), &file)
    };
    for (packer, at) in [
        ("cat", "/a"),
        ("gzip", "/b"),
        ("zstd", "/c"),
        ("xz", "/d"),
        ("bzip2", "/e"),
    ] {
        board.docker(&["exec", "box", "mkdir", at]).ok();
        let packed = packed_by(&folder, packer, &tar);
        let reply = put(packer, &packed, at);
        assert_eq!(reply.status, 200, "{packer}: {}", reply.text);
        let sum = format!("wc -c < {at}/tree/data");
        assert_eq!(
            board.docker(&["exec", "box", "sh", "-c", &sum]).ok(),
            "3000000"
        );
    }
    let mut cut = packed_by(&folder, "gzip", &tar);
    cut.truncate(cut.len() / 2);
    let reply = put("cut", &cut, "/var/tmp");
    assert!(
        reply.status >= 400 && reply.text.contains("unexpected EOF"),
        "{}",
        reply.text
    );
    let reply = put("noise", &[7; 4096], "/tmp");
    assert!(reply.status >= 400, "{}", reply.text);
    assert_eq!(board.docker(&["exec", "box", "ls", "/tmp"]).ok(), "");
    let reply = put("gone", &tar, "/nosuch");
    assert_eq!(
        (reply.status, &reply.json),
        (
            404,
            &json!({"message": "Could not find the file /nosuch in container box"})
        )
    );
}

fn packed_by(folder: &std::path::Path, packer: &str, tar: &[u8]) -> Vec<u8> {
    let to = folder.join("packed");
    let line = format!("{packer} > {}", to.display());
    run_with_input(Command::new("sh").args(["-c", &line]), tar).ok();
    fs::read(to).expect("a packed tar")
}
