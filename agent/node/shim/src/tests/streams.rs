//! Attach, terminals and exec.

use super::*;

#[test]
#[ignore = "needs root"]
fn attach_carries_stdin_and_both_outputs() {
    let mut fixture = fixture(&["sh", "-c", "cat; echo done >&2"]);
    fixture.launch.inputs.create.config.open_stdin = true;
    fixture.launch.inputs.create.config.stdin_once = true;
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let attached = shim
            .attach(AttachOptions {
                stdin: true,
                ..STDOUT_AND_STDERR
            })
            .await
            .unwrap();
        let mut stdin = attached.stdin.unwrap();
        let big: Vec<u8> = (0..200_000_u32)
            .flat_map(|n| format!("{n}\n").into_bytes())
            .collect();
        let expected = big.len();
        let reader = smol::spawn(attached.output.into_stream().collect::<Vec<Chunk>>());
        stdin.write_all(&big).await.unwrap();
        drop(stdin);
        let chunks = reader.await;
        let out = text(&chunks, Source::Stdout);
        assert_eq!(out.len(), expected);
        assert!(out.ends_with("199999\n"));
        assert_eq!(text(&chunks, Source::Stderr), "done\n");
        assert_eq!(shim.wait().await.unwrap().code, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_can_be_stopped_with_the_maximum_of_attached_clients() {
    let fixture = fixture(&["sleep", "60"]);
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let mut clients = Vec::new();
        while let Ok(attached) = shim.attach(STDOUT_AND_STDERR).await {
            clients.push(attached);
        }
        shim.signal(libc::SIGKILL, false).await.unwrap();
        assert_eq!(shim.wait().await.unwrap().code, 137);
    });
}

#[test]
#[ignore = "needs root"]
fn clients_attached_before_the_start_get_all_output() {
    let mut fixture = fixture(&["echo", "first"]);
    fixture.launch.early_clients = vec![
        STDOUT_AND_STDERR,
        AttachOptions {
            stderr: true,
            ..AttachOptions::default()
        },
    ];
    smol::future::block_on(async {
        let (shim, attachments) = launch(fixture.launch.clone(), Vec::new()).await.unwrap();
        let mut outputs = Vec::new();
        for attached in attachments {
            let chunks: Vec<Chunk> = attached.output.into_stream().collect().await;
            outputs.push(text(&chunks, Source::Stdout));
        }
        assert_eq!(outputs, ["first\n", ""]);
        assert_eq!(shim.wait().await.unwrap().code, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_terminal_can_be_resized_and_merges_stdout_and_stderr() {
    let mut fixture = fixture(&[
        "sh",
        "-c",
        "sleep 0.2; tty; echo mine >/dev/pts/0; stty size; read line; stty size; echo got $line >&2; exit 5",
    ]);
    let create = &mut fixture.launch.inputs.create;
    create.config.tty = true;
    create.config.open_stdin = true;
    create.config.user = "web".to_owned();
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let attached = shim
            .attach(AttachOptions {
                stdin: true,
                ..STDOUT_AND_STDERR
            })
            .await
            .unwrap();
        shim.resize(33, 101).await.unwrap();
        let mut stdin = attached.stdin.unwrap();
        stdin.write_all(b"hello\n").await.unwrap();
        let chunks: Vec<Chunk> = attached.output.into_stream().collect().await;
        assert_eq!(shim.wait().await.unwrap().code, 5);
        assert_eq!(text(&chunks, Source::Stderr), "");
        let log = fixture.log(true);
        assert!(log.contains("/dev/pts/0"), "{log}");
        assert!(log.contains("mine"), "{log}");
        assert!(log.contains("33 101"), "{log}");
        assert!(log.contains("got hello"), "{log}");
    });
}

async fn exec(shim: &Shim, spec: ExecSpec) -> (i32, Vec<Chunk>) {
    let id = spec.id.clone();
    let exec = shim.exec(spec).await.unwrap();
    let chunks = exec.streams.output.into_stream().collect().await;
    (shim.wait_exec(&id).await.unwrap(), chunks)
}

/// Returns an exec that runs a shell script.
fn shell_exec(id: &str, script: &str) -> ExecSpec {
    ExecSpec {
        id: id.to_owned(),
        args: ["sh", "-c", script].map(str::to_owned).to_vec(),
        env: vec!["B=2".to_owned()],
        attach: STDOUT_AND_STDERR,
        ..ExecSpec::default()
    }
}

#[test]
#[ignore = "needs root"]
fn execs_run_in_the_container_and_are_confined() {
    let mut fixture = fixture(&["sleep", "60"]);
    fixture.launch.inputs.create.config.env = vec!["A=1".to_owned()];
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let (code, chunks) = exec(
            &shim,
            shell_exec(
                "one",
                "env; cat /proc/self/status; ls /proc/self/fd; id >&2; exit 3",
            ),
        )
        .await;
        let out = text(&chunks, Source::Stdout).replace('\t', " ");
        assert_eq!(code, 3);
        for line in [
            "A=1",
            "B=2",
            "Seccomp: 2",
            "NoNewPrivs: 0",
            "CapEff: 00000000a80425fb",
            "CapPrm: 00000000a80425fb",
        ] {
            assert!(out.lines().any(|l| l == line), "{line}\n{out}");
        }
        assert!(!out.lines().any(|l| l == "4"), "{out}");
        assert!(text(&chunks, Source::Stderr).starts_with("uid=0(root)"));

        let user = ExecSpec {
            user: "web:staff".to_owned(),
            working_dir: "/tmp".to_owned(),
            ..shell_exec("two", "id; pwd")
        };
        let (code, chunks) = exec(&shim, user).await;
        assert_eq!(
            (code, text(&chunks, Source::Stdout).as_str()),
            (0, "uid=33(web) gid=50(staff) groups=50(staff)\n/tmp\n")
        );

        let privileged = ExecSpec {
            privileged: true,
            ..shell_exec("three", "grep CapEff /proc/self/status")
        };
        let (_, chunks) = exec(&shim, privileged).await;
        let all = format!("CapEff:\t{:016x}\n", crate::cgroup::bounding_set().bits);
        assert_eq!(text(&chunks, Source::Stdout), all);

        shim.signal(libc::SIGKILL, false).await.unwrap();
        shim.wait().await.unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn execs_have_their_own_stdio_and_failures() {
    let fixture = fixture(&["sleep", "60"]);
    smol::future::block_on(async {
        let shim = launch(fixture.launch.clone(), Vec::new()).await.unwrap().0;
        let tty = ExecSpec {
            tty: true,
            height: 11,
            width: 22,
            ..shell_exec("four", "sleep 0.1; tty; stty size")
        };
        let (_, chunks) = exec(&shim, tty).await;
        assert!(
            text(&chunks, Source::Stdout).contains("11 22"),
            "{chunks:?}"
        );

        let missing = ExecSpec {
            id: "five".to_owned(),
            args: vec!["nosuch".to_owned()],
            ..ExecSpec::default()
        };
        let Err(failure) = shim.exec(missing).await else {
            panic!("ran")
        };
        assert_eq!(failure.exit_code, 127);
        assert_eq!(
            failure.message,
            "OCI runtime exec failed: exec failed: unable to start container process: \
             exec: \"nosuch\": executable file not found in $PATH: unknown"
        );

        let stdin = ExecSpec {
            attach: AttachOptions {
                stdin: true,
                ..STDOUT_AND_STDERR
            },
            ..shell_exec("six", "cat")
        };
        let running = shim.exec(stdin).await.unwrap();
        let mut input = running.streams.stdin.unwrap();
        input.write_all(b"through").await.unwrap();
        drop(input);
        let chunks: Vec<Chunk> = running.streams.output.into_stream().collect().await;
        assert_eq!(text(&chunks, Source::Stdout), "through");
        assert!(shim.wait_exec("nosuch").await.is_err());

        shim.signal(libc::SIGKILL, false).await.unwrap();
        let record = shim.wait().await.unwrap();
        assert_eq!(
            (record.code, record.signal, record.oom_killed),
            (137, 9, false)
        );
    });
}
