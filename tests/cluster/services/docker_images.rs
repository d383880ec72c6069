//! Tests `bundle create` on a PC, against a mock of Docker's containerd image store.

use skep_images::Platform;
use skep_tests::{CmdOutput, Lan, Node, sample};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::sync::Arc;

/// Has one variant of `web:1`, and saves it only if the request names its platform.
fn serve(listener: &UnixListener, archive: &[u8]) {
    for mut stream in listener.incoming().map_while(Result::ok) {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        let platform = format!("architecture%22%3A%22{}", Platform::host().architecture);
        let (status, body): (u16, &[u8]) = match head.contains("/images/get") {
            true if head.contains(&platform) => (200, archive),
            true => (404, br#"{"message":"content digest: not found"}"#),
            false => (200, b""),
        };
        let head = format!(
            "HTTP/1.1 {status} X\r\nApi-Version: 1.52\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    }
}

/// Runs the client with a private, empty `/run`, so that it cannot reach the machine's daemons.
fn create(pc: &Node, socket: &str, flags: &str) -> CmdOutput {
    let script = format!(
        "set -e; cd {}; mount -t tmpfs none /run; test /run -ef /var/run; mkdir /run/user
         ln -s /proc/self/cwd/mock.sock /run/{socket}
         env -i DOCKER_CONFIG=none XDG_RUNTIME_DIR=/run/user {} bundle create stack.yml -o app.skep {flags}",
        pc.dir().display(), pc.binary().display());
    pc.run(&["unshare", "--mount", "sh", "-c", &script])
}

#[test]
fn bundle_create_finds_docker_and_passes_the_platform_on() {
    let pc = Node::prepare(&Arc::new(Lan::new()), "desk");
    std::fs::write(
        pc.dir().join("stack.yml"),
        "services: {web: {image: 'web:1'}}",
    )
    .unwrap();
    let listener = UnixListener::bind(pc.dir().join("mock.sock")).unwrap();
    let archive = std::fs::read(sample("web1")).unwrap();
    std::thread::spawn(move || serve(&listener, &archive));
    let platform = format!("--platform {}", Platform::host());
    let output = create(&pc, "other.sock", &platform);
    output.fails_with("--from");
    assert!(!output.err.contains("systemctl"), "{output}");
    for socket in ["docker.sock", "user/docker.sock"] {
        create(&pc, socket, &platform).ok();
    }
    for flags in ["", "--platform linux/s390x"] {
        create(&pc, "docker.sock", flags).fails_with("the same --platform");
    }
}
