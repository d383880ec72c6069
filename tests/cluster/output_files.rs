//! Tests that only a complete file replaces an existing one, for each command that downloads one.

use crate::api_proxy::{self, cut_response, response};
use skep_tests::{Cluster, CmdOutput, Node, run, skep};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

const GOOD: &[u8] = b"the file of yesterday";
const BACKUP: &str = "swarm backup --with-volumes --with-images --passphrase-file phrase";
const COMMANDS: [&str; 5] = [
    "save busybox",
    "export box",
    "volume export data",
    "bundle create --from socket stack.yml",
    BACKUP,
];

/// Returns a swarm with the image `busybox`, the container `box` and the volume `data`.
fn start() -> Cluster {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    node.load("busybox");
    node.skep(&[
        "create",
        "--name=box",
        "-v",
        "data:/data",
        "busybox",
        "true",
    ])
    .ok();
    node.skep(&["service", "create", "-d", "--replicas=0", "busybox"])
        .ok();
    fs::write(
        node.data_dir().join("volumes/data/_data/sales"),
        [1; 100_000],
    )
    .unwrap();
    fs::write(node.dir().join("phrase"), "correct horse").unwrap();
    fs::write(
        node.dir().join("stack.yml"),
        "services: {web: {image: busybox}}",
    )
    .unwrap();
    fs::create_dir(node.dir().join("out")).unwrap();
    fs::write(node.dir().join("out/file"), GOOD).unwrap();
    cluster
}

/// Runs a command that is to replace `out/file`, after the shell commands in `setup`.
fn replace_file(node: &Node, setup: &str, host: &str, command: &str) -> CmdOutput {
    fs::write(node.dir().join("out/file"), GOOD).unwrap();
    let script = format!("{setup}\nexec \"$0\" -H {host} {command} -o out/file");
    let mut shell = node.in_netns(&["sh", "-ec", &script]);
    shell.arg(skep()).env("SKEP_CONFIG", "config");
    run(shell.current_dir(node.dir()))
}

fn is_untouched(node: &Node) -> bool {
    fs::read(node.dir().join("out/file")).unwrap() == GOOD
}

fn file_count(node: &Node) -> usize {
    fs::read_dir(node.dir().join("out")).unwrap().count()
}

/// Returns a response whose cut only its content reveals.
fn unannounced_cut(body: &[u8]) -> Vec<u8> {
    response(200, &body[..body.len() / 2])
}

#[test]
fn a_stream_that_is_cut_replaces_no_file() {
    let cluster = start();
    let node = &cluster[0];
    let mut failures = Vec::new();
    // Each case has the route that is cut, and whether what arrived is kept under another name.
    let cases = [
        ("save busybox", "/images/get", false),
        ("export box", "/export", false),
        ("volume export data", "/export", false),
        (BACKUP, "/backup/archive", false),
        (BACKUP, "/backup/recording", true),
    ];
    for (case, (command, route, is_kept)) in cases.into_iter().enumerate() {
        for (cut, attempt) in [cut_response, unannounced_cut].into_iter().zip(1..) {
            let socket = node.dir().join(format!("{case}-{attempt}.sock"));
            let host = api_proxy::start(node, &socket, move |request| {
                request
                    .path_ends_with(route)
                    .then(|| cut(&request.ask_node()))
            });
            let files_before = file_count(node);
            let output = replace_file(node, "", &host, command);
            let other_name = format!("out/file.incomplete-{attempt}");
            let is_named = output.err.contains(&other_name) && node.dir().join(other_name).exists();
            let has_no_litter = file_count(node) == files_before + usize::from(is_kept);
            if !(output.code == 1 && is_untouched(node) && is_named == is_kept && has_no_litter) {
                failures.push(format!("{route}, cut {attempt}: {output}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let doctor = node.skep(&["doctor"]);
    assert!(doctor.out.contains("none is recorded"), "{doctor}");
}

#[test]
fn a_file_is_replaced_only_once_all_of_it_is_written() {
    let cluster = start();
    let node = &cluster[0];
    // A write beyond 4 kB then fails, as on a full disk.
    let size_limit = "trap '' XFSZ; ulimit -f 8";
    for command in COMMANDS {
        let output = replace_file(node, size_limit, &node.host(), command);
        output.fails_with("too large");
        assert!(is_untouched(node) && file_count(node) == 1, "{output}");
        replace_file(node, "", &node.host(), command).ok();
        assert!(!is_untouched(node) && file_count(node) == 1, "{command}");
    }
    // An existing file may be the only copy of another key.
    replace_file(node, "", &node.host(), "access create guest --role reader")
        .fails_with("is not a new file");
    assert!(is_untouched(node) && file_count(node) == 1);
}

#[test]
fn a_symlink_stays_and_a_private_file_stays_private() {
    let cluster = start();
    let node = &cluster[0];
    let link = node.dir().join("out/file");
    fs::remove_file(&link).unwrap();
    symlink("../stick", &link).unwrap();
    for command in COMMANDS {
        replace_file(node, "chmod 600 stick", &node.host(), command).ok();
        assert!(link.is_symlink() && !is_untouched(node), "{command}");
        assert_eq!(link.metadata().unwrap().mode() & 0o777, 0o600, "{command}");
        replace_file(node, "rm stick", &node.host(), command)
            .fails_with("is a symlink to ../stick");
        assert!(link.is_symlink() && !link.exists(), "{command}");
    }
    let setup = "chown 1234:5678 stick; chmod 640 stick";
    replace_file(node, setup, &node.host(), "save busybox").ok();
    let replaced = link.metadata().unwrap();
    assert_eq!((replaced.uid(), replaced.gid()), (1234, 5678));
}

#[test]
fn an_output_does_not_replace_its_commands_input() {
    let cluster = start();
    let node = &cluster[0];
    let stack = "services: {web: {image: busybox}}\nconfigs: {page: {file: out/file}}";
    fs::write(node.dir().join("config.yml"), stack).unwrap();
    for command in [
        "swarm backup --passphrase-file out/file",
        "bundle create stack.yml --sign ./out/file",
        "bundle create stack.yml --env-file out/../out/file",
        "compose -f out/file config",
        "swarm backup <out/file",
        "compose -f config.yml config",
        "bundle create config.yml",
    ] {
        replace_file(node, "", &node.host(), command).fails_with("would replace");
        assert!(is_untouched(node), "{command}");
    }
}

#[test]
fn a_file_that_the_shell_appends_to_is_not_replaced() {
    let cluster = start();
    let node = &cluster[0];
    let run_with_output = |command: &str, output: &str| {
        let script = format!("exec \"$0\" -H {} {command} -o {output}", node.host());
        let mut shell = node.in_netns(&["sh", "-ec", &script]);
        shell.arg(skep()).env("SKEP_CONFIG", "config");
        run(shell.current_dir(node.dir()))
    };
    for command in COMMANDS {
        for output in ["/dev/stdout >>out/file", "/dev/fd/3 3>>out/file"] {
            run_with_output(command, output).fails_with("already open");
            // The shell appends what the command has printed.
            let content = fs::read(node.dir().join("out/file")).unwrap();
            assert!(content.starts_with(GOOD), "{command} -o {output}");
        }
    }
    run_with_output("bundle create --from socket stack.yml", "-").fails_with("standard output");
    assert!(!node.dir().join("-").exists());
}

#[test]
fn an_image_that_cannot_be_fetched_leaves_the_volumes_a_backup() {
    let cluster = start();
    let node = &cluster[0];
    let host = api_proxy::start(node, &node.dir().join("proxy.sock"), |request| {
        let is_fetch = request.is_post() && request.path_ends_with("/backup/images");
        is_fetch.then(|| response(500, br#"{"message": "a layer is damaged"}"#))
    });
    let output = replace_file(node, "", &host, BACKUP);
    output.fails_with("out/file.incomplete-1 was written, but lacks the images");
    assert!(is_untouched(node), "{output}");
}
