//! Tests images through the API socket: every archive format loads, saved images have the same
//! bytes, dockerd accepts them, and errors use Docker's messages.
//!
//! skopeo and umoci convert the sample web server to other formats, because users have the output
//! of these tools. dockerd 20.10 runs with a fresh store, because it does not verify layers that it
//! already has.

use crate::containers::with_both_clients;
use skep_tests::{Client, CmdOutput, Dockerd, Node, docker, run, run_with_input, sample, until};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A node and a directory of archives that is removed with the node.
struct Fixture {
    node: Node,
    dir: PathBuf,
}

impl Fixture {
    fn new() -> Self {
        let node = Node::start("one");
        let dir = node.dir().join("images");
        fs::create_dir_all(&dir).expect("a folder for archives");
        Self { node, dir }
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    #[track_caller]
    fn sh(&self, line: &str) -> CmdOutput {
        let output = run(Command::new("sh").args(["-c", line]).current_dir(&self.dir));
        output.ok();
        output
    }

    /// Converts the sample image to an OCI layout in `L`, tagged `web`.
    fn create_layout(&self) {
        let from = sample("web1");
        self.sh(&format!(
            "skopeo copy -q docker-archive:{} oci:L:web",
            from.display()
        ));
    }

    #[track_caller]
    fn docker(&self, args: &[&str]) -> CmdOutput {
        self.node.docker(args)
    }
}

#[test]
fn every_archive_format_loads_as_the_same_image() {
    let fixture = Fixture::new();
    fixture.create_layout();
    fixture.sh("skopeo copy -q oci:L:web docker-archive:old.tar:form/old:1");
    fixture.sh("skopeo copy -q oci:L:web oci-archive:gzip.tar:form/gzip:1");
    fixture.sh(
        "skopeo copy -q --dest-compress-format zstd oci:L:web oci-archive:zstd.tar:form/zstd:1",
    );
    fixture.sh("gzip -k old.tar && xz -k0 old.tar && bzip2 -k1 old.tar && tar -C L -cf bare.tar .");
    for (file, message) in [
        ("old.tar", "Loaded image: form/old:1"),
        ("gzip.tar", "Loaded image: form/gzip:1"),
        ("zstd.tar", "Loaded image: form/zstd:1"),
        ("old.tar.gz", "Loaded image: form/old:1"),
        ("old.tar.xz", "Loaded image: form/old:1"),
        ("old.tar.bz2", "Loaded image: form/old:1"),
        ("bare.tar", "Loaded image ID: sha256:"),
    ] {
        let output = fixture.docker(&["load", "-i", &fixture.path(file)]);
        assert!(output.ok().contains(message), "{file}: {output}");
    }
    let dir = fixture.node.skep(&["load", "-i", &fixture.path("L")]);
    assert_eq!(dir.ok(), "Loaded image: l:web");
    let other = fixture.node.skep(&["load", "-i", &fixture.path("L/blobs")]);
    other.fails_with("is not an OCI layout: index.json");
    let ids = fixture.docker(&["images", "-q", "--no-trunc", "form/*"]);
    let mut ids = ids.lines();
    assert_eq!(ids.len(), 3, "three names: {ids:?}");
    ids.dedup();
    assert_eq!(ids.len(), 1, "one image: {ids:?}");
    let layers = fs::read_dir(fixture.node.data_dir().join("layers")).expect("the store's layers");
    assert_eq!(layers.count(), 1, "unpacked once");
}

#[test]
fn whiteouts_hide_the_files_of_lower_layers() {
    let fixture = Fixture::new();
    fixture.create_layout();
    fixture.sh("umoci unpack --image L:web b && mkdir -p b/rootfs/old b/rootfs/kept && touch b/rootfs/old/x b/rootfs/kept/a");
    fixture.sh("umoci repack --image L:web b && rm -rf b && umoci unpack --image L:web b");
    fixture.sh("rm -rf b/rootfs/old b/rootfs/kept/a && touch b/rootfs/kept/b && umoci repack --image L:web b");
    fixture.sh("skopeo copy -q oci:L:web docker-archive:w.tar:layered:1");
    fixture.docker(&["load", "-i", &fixture.path("w.tar")]).ok();
    let history = fixture.docker(&["history", "-q", "layered:1"]);
    assert!(history.lines().len() >= 3, "{history}");
    let listing = fixture.docker(&[
        "run",
        "--rm",
        "layered:1",
        "sh",
        "-c",
        "ls -d /old; ls /kept",
    ]);
    assert_eq!(listing.out.trim(), "b", "{listing}");
}

#[test]
fn both_clients_tag_save_load_import_and_prune_images() {
    for client in Client::BOTH {
        check_image_commands(client);
    }
}

fn check_image_commands(client: Client) {
    let fixture = Fixture::new();
    let cli = |args: &[&str]| fixture.node.client(client, args);
    let names = |more: &[&str]| {
        let args = [&["images", "--format", "{{.Repository}}:{{.Tag}}"], more].concat();
        let mut lines: Vec<String> = cli(&args).lines().into_iter().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    fixture.node.load("web1");
    let id = cli(&["images", "-q", "--no-trunc", "web"]).ok().to_owned();
    cli(&["tag", "web:1", "localhost:5000/team/web"]).ok();
    assert_eq!(names(&[]), ["localhost:5000/team/web:latest", "web:1"]);
    assert_eq!(names(&["-f", "reference=web"]), ["web:1"]);
    cli(&["rmi", &id[..19]]).fails_with("image is referenced in multiple repositories");
    fixture.node.load("busybox");
    cli(&["rmi", "alpine:3.10"]).ok();
    cli(&["create", "--name", "user", "busybox", "echo", "whole"]).ok();
    cli(&["rmi", "busybox"]).fails_with("is using its referenced image");
    cli(&["rmi", "-f", "busybox"]).ok();
    cli(&["image", "prune", "-f"]).ok();
    assert_eq!(cli(&["start", "-a", "user"]).ok(), "whole");
    cli(&["rm", "user"]).ok();
    cli(&["image", "prune", "-f"]).ok();

    let tar = fixture.path("saved.tar");
    cli(&["save", "-o", &tar, "web:1", "localhost:5000/team/web"]).ok();
    cli(&["rmi", "-f", &id]).ok();
    assert!(names(&[]).is_empty());
    cli(&["load", "-i", &tar]).ok();
    assert_eq!(cli(&["images", "-q", "--no-trunc", "web"]).ok(), id);
    assert_eq!(names(&[]), ["localhost:5000/team/web:latest", "web:1"]);

    let root = Command::new("tar")
        .args(["-C", "/etc", "-c", "hostname"])
        .output()
        .expect("tar");
    let args = [
        "import",
        "-c",
        "CMD [\"/x\"]",
        "-c",
        "ENV A=b",
        "-",
        "own/root:1",
    ];
    let imported = fixture.node.client_with_input(client, &args, &root.stdout);
    assert!(imported.ok().starts_with("sha256:"), "{imported}");
    let config = cli(&[
        "inspect",
        "-f",
        "{{json .Config.Cmd}} {{json .Config.Env}}",
        "own/root:1",
    ]);
    assert_eq!(config.ok(), "[\"/x\"] [\"A=b\"]");

    cli(&["tag", "own/root:1", "web:1"]).ok();
    cli(&["tag", "own/root:1", "localhost:5000/team/web"]).ok();
    let pruned = cli(&["image", "prune", "-f"]);
    assert!(
        pruned.ok().contains(&id),
        "the one without a name: {pruned}"
    );
    let pruned = cli(&["image", "prune", "-af"]);
    assert!(pruned.ok().contains("own/root:1"), "{pruned}");
    assert!(names(&["-a"]).is_empty());
    let blobs =
        fs::read_dir(fixture.node.data_dir().join("blobs/sha256")).expect("the store's blobs");
    assert_eq!(blobs.count(), 0, "nothing stays of what was removed");
}

#[test]
fn commit_turns_container_changes_into_an_image() {
    with_both_clients(|session| {
        let line = "echo new >/etc/new; rm /etc/group; rm -r /var; mkdir /var; \
                    echo x >/data/x; exec sleep 1d";
        let name = session.run_detached("changes", &["-e", "A=1", "-v", "/data"], line);
        until("all is changed", || {
            let changed = session.run(&["exec", &name, "test", "-s", "/data/x"]);
            (changed.code == 0).then_some(())
        });
        let image = session.unique_name("own/made");
        // Prints exactly "new" only if the image has the expected files.
        let check_cmd = "CMD ls /var /data | grep -v :; test -e /etc/group || cat /etc/new";
        let commit = [
            "commit", "-a", "me", "-m", "why", "-c", check_cmd, &name, &image,
        ];
        let id = session.run(&commit).ok().to_owned();
        let format = "{{.Id}} {{.Author}} {{.Comment}} {{.Config.Env}}";
        let details = session.run(&["inspect", "-f", format, &image]);
        assert!(
            details.ok().starts_with(&format!("{id} me why [")),
            "{details}"
        );
        assert!(details.ok().contains("A=1"), "{details}");
        assert_eq!(session.run(&["run", "--rm", &image]).ok(), "new");

        let state = ["inspect", "-f", "{{.State.Status}}", &name];
        assert_eq!(
            session.run(&state).ok(),
            "running",
            "the container keeps running"
        );
        session.run(&["stop", "-t", "0", &name]).ok();
        let again = session.run(&["container", "commit", "--pause=false", &name]);
        let shown = session.run(&["run", "--rm", again.ok(), "cat", "/etc/new"]);
        assert_eq!(shown.ok(), "new");

        session
            .run(&["commit", "none"])
            .fails_with("No such container: none");
        session
            .run(&["commit", &name, "Upper"])
            .fails_with("must be lowercase");
        session
            .run(&["commit", "-c", "RUN x", &name])
            .fails_with("RUN is not a valid change command");
    });
}

#[test]
fn interrupted_commit_does_not_leave_the_container_paused() {
    let mut node = Node::start("one");
    node.load("busybox");
    // A sparse file: slow to read, but uses no disk space.
    let big = "dd if=/dev/zero of=/big bs=1 count=0 seek=16G; touch /made; exec sleep 1d";
    for (name, line) in [("held", big), ("paused", "exec sleep 1d")] {
        let run = ["run", "-d", "--name", name, "busybox", "sh", "-c", line];
        node.docker(&run).ok();
    }
    node.docker(&["pause", "paused"]).ok();
    until("its file is there", || {
        let image = node.docker(&["exec", "held", "test", "-e", "/made"]);
        (image.code == 0).then_some(())
    });
    let status = |node: &Node, name: &str| {
        let inspect = ["inspect", "-f", "{{.State.Status}}", name];
        node.docker(&inspect).ok().to_owned()
    };
    let commit = node.spawn_client(Client::Docker, &["commit", "held"]);
    until("the commit pauses it", || {
        (status(&node, "held") == "paused").then_some(())
    });
    node.kill_agent();
    drop(commit);
    node.start_agent();
    assert_eq!(status(&node, "held"), "running");
    assert_eq!(
        status(&node, "paused"),
        "paused",
        "a container that the user paused stays paused"
    );

    let mut commit = node.spawn_client(Client::Docker, &["commit", "held"]);
    until("the commit pauses it again", || {
        (status(&node, "held") == "paused").then_some(())
    });
    node.docker(&["rm", "-f", "held"]).ok();
    until("the commit fails", || commit.has_exited().then_some(()));
    let output = commit.output();
    assert!(output.contains("was removed meanwhile"), "{output}");
}

#[test]
fn saved_images_round_trip_through_dockerd() {
    let fixture = Fixture::new();
    fixture.create_layout();
    fixture.sh("skopeo copy -q --dest-compress-format zstd oci:L:web oci-archive:z.tar:packed:1");
    fixture.docker(&["load", "-i", &fixture.path("z.tar")]).ok();
    fixture.node.load("busybox");
    let ours = fixture.path("ours.tar");
    fixture
        .docker(&["save", "-o", &ours, "packed:1", "busybox"])
        .ok();
    let peer = Dockerd::start();
    peer.docker(&["load", "-i", &ours]).ok();
    let id = |output: CmdOutput| output.ok().to_owned();
    let inspect = [
        "inspect",
        "-f",
        "{{.Id}} {{.Size}} {{.RootFS.Layers}} {{.Config.Cmd}}",
        "packed:1",
    ];
    assert_eq!(id(peer.docker(&inspect)), id(fixture.docker(&inspect)));
    let theirs = fixture.path("theirs.tar");
    peer.docker(&["save", "-o", &theirs, "packed:1", "busybox:latest"])
        .ok();
    let other = Fixture::new();
    let message = other.docker(&["load", "-i", &theirs]);
    assert!(message.ok().contains("Loaded image: packed:1"), "{message}");
    assert_eq!(id(other.docker(&inspect)), id(fixture.docker(&inspect)));
}

#[test]
fn rejects_broken_archives_and_invalid_names() {
    let fixture = Fixture::new();
    let archive = fs::read(sample("web1")).expect("the sample");
    fs::write(fixture.path("cut.tar"), &archive[..archive.len() / 2]).expect("a cut archive");
    fixture
        .docker(&["load", "-i", &fixture.path("cut.tar")])
        .fails_with("unexpected EOF");
    fixture.sh("mkdir e && echo x > e/x && tar -C e -cf - --transform 's,^,../../,' -P x > up.tar");
    let output = fixture.docker(&["import", &fixture.path("up.tar"), "up:1"]);
    output.fails_with("entry \"../../x\"");
    fixture
        .docker(&["tag", "none", "x"])
        .fails_with("No such image: none:latest");
    fixture
        .docker(&["rmi", "none"])
        .fails_with("No such image: none:latest");
    fixture
        .docker(&["save", "-o", &fixture.path("n.tar"), "none"])
        .fails_with("No such image: none");
    fixture.docker(&["search", "x"]).fails_with("not supported");
    let reply = fixture.node.api("GET", "/images/Upper/json", None);
    let args = "invalid reference format: repository name (library/Upper) must be lowercase";
    assert_eq!(
        (reply.status, reply.json["message"].as_str()),
        (400, Some(args))
    );
    assert!(fixture.docker(&["images", "-aq"]).ok().is_empty());
    for dir in ["layers", "blobs/sha256", "blobs/ingest"] {
        let left = fs::read_dir(fixture.node.data_dir().join(dir)).expect("the store's folder");
        assert_eq!(left.count(), 0, "{dir} is not clean");
    }
}

#[test]
fn without_a_network_pull_fails_and_keeps_the_local_image() {
    let fixture = Fixture::new();
    fixture.node.load("web1");
    fixture
        .docker(&["pull", "absent"])
        .fails_with("without a registry, add images with \"load\"");
    fixture
        .docker(&["pull", "web:1"])
        .fails_with("registry-1.docker.io");
    let session = fixture.node.api("GET", "/distribution/web:1/json", None);
    let digest = session.json["Descriptor"]["digest"]
        .as_str()
        .expect("a digest")
        .to_owned();
    // Pin the image by digest, as a service does.
    let pinned = format!("web:1@{digest}");
    let id = fixture.docker(&["inspect", "-f", "{{.Id}}", &pinned]);
    assert_eq!(
        id.ok(),
        fixture.docker(&["inspect", "-f", "{{.Id}}", "web:1"]).ok()
    );
}

#[test]
fn agent_crash_during_load_leaves_no_partial_image() {
    let mut fixture = Fixture::new();
    let archive = fs::read(sample("web1")).expect("the sample");
    let half = archive.len() / 2;
    // Keep stdin open so that the load is in progress when the agent is killed.
    let mut load = fixture.node.client_command(Client::Docker);
    let mut load = load
        .arg("load")
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("the docker client");
    let mut input = load.stdin.take().expect("its stdin");
    std::io::Write::write_all(&mut input, &archive[..half]).expect("half an archive");
    skep_tests::until("the load has begun", || {
        let mut temp_files = fs::read_dir(fixture.node.data_dir().join("blobs/ingest")).ok()?;
        temp_files.next().map(drop)
    });
    fixture.node.kill_agent();
    drop(input);
    let _ = load.wait();
    fixture.node.start_agent();
    assert!(fixture.docker(&["images", "-aq"]).ok().is_empty());
    for dir in ["layers", "blobs/sha256", "blobs/ingest"] {
        let left = fs::read_dir(fixture.node.data_dir().join(dir)).expect("the store's folder");
        assert_eq!(left.count(), 0, "{dir} is not clean");
    }
    let load = fixture
        .node
        .client_with_input(Client::Docker, &["load"], &archive);
    assert!(load.ok().contains("Loaded image: web:1"), "{load}");
    fixture.node.kill_agent();
    fixture.node.start_agent();
    fixture.docker(&["inspect", "web:1"]).ok();
    let saved = run_with_input(
        Command::new("sh").arg("-c").arg(format!(
            "{} -H {} save web:1 | tar -t | grep -c blobs/sha256/.",
            docker().display(),
            fixture.node.host()
        )),
        b"",
    );
    assert_eq!(saved.ok(), "3", "config, manifest and layer");
}

#[test]
fn a_root_file_system_is_imported_in_every_compression() {
    let fixture = Fixture::new();
    // The first name in this archive starts like a bzip2 stream.
    fixture.sh("echo hello > BZh9 && tar -cf root.tar BZh9 && xz -k root.tar && bzip2 -k root.tar");
    let mut layers = ["root.tar", "root.tar.xz", "root.tar.bz2"]
        .map(|file| {
            let id = fixture.docker(&["import", &fixture.path(file)]);
            let layers = fixture.docker(&["inspect", "-f", "{{.RootFS.Layers}}", id.ok()]);
            layers.ok().to_owned()
        })
        .to_vec();
    layers.dedup();
    assert_eq!(layers.len(), 1, "{layers:?}");
}

#[test]
fn error_names_the_format_of_a_file_that_is_not_a_tar_archive() {
    let fixture = Fixture::new();
    let text = "words ".repeat(200);
    for (start, what) in [
        (&b"PK\x03\x04"[..], "zip file"),
        (b"\xff\xfe", "PowerShell"),
        (b"", "not a tar archive"),
    ] {
        let path = fixture.path("file");
        fs::write(&path, [start, text.as_bytes()].concat()).expect("the file is written");
        fixture.node.skep(&["load", "-i", &path]).fails_with(what);
        fixture.node.skep(&["import", &path]).fails_with(what);
        fixture
            .node
            .skep(&["bundle", "deploy", &path])
            .fails_with(what);
    }
    fixture.sh("gzip file");
    let gzipped = fixture
        .node
        .skep(&["bundle", "deploy", &fixture.path("file.gz")]);
    gzipped.fails_with("compressed with gzip: decompress it first");
}
