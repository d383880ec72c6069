//! Tests images through the API socket: every archive format loads, saved images have the same
//! bytes, dockerd accepts them, and errors use Docker's messages.
//!
//! skopeo and umoci convert the sample web server to other formats, because users have the output
//! of these tools. dockerd 20.10 runs with a fresh store, because it does not verify layers that it
//! already has.

use crate::containers::by_both;
use skep_tests::{Board, Client, Peer, Ran, docker, run, run_with_input, sample, until};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// An offline node must give up on a registry within this time and use the local image. Swarm waits
/// 20 seconds per task.
const SOON: Duration = Duration::from_secs(12);
/// Time limit for looking up a local image, which must not contact a registry.
const AT_ONCE: Duration = Duration::from_secs(1);

/// A node and a directory of archives that is removed with the node.
struct Workshop {
    board: Board,
    folder: PathBuf,
}

impl Workshop {
    fn new() -> Self {
        let board = Board::start("one");
        let folder = board.folder().join("images");
        fs::create_dir_all(&folder).expect("a folder for archives");
        Self { board, folder }
    }

    fn path(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    #[track_caller]
    fn sh(&self, line: &str) -> Ran {
        let ran = run(Command::new("sh")
            .args(["-c", line])
            .current_dir(&self.folder));
        ran.ok();
        ran
    }

    /// Converts the sample image to an OCI layout in `L`, tagged `web`.
    fn layout(&self) {
        let from = sample("web1");
        self.sh(&format!(
            "skopeo copy -q docker-archive:{} oci:L:web",
            from.display()
        ));
    }

    #[track_caller]
    fn docker(&self, words: &[&str]) -> Ran {
        self.board.docker(words)
    }
}

#[test]
fn every_archive_format_loads_as_the_same_image() {
    let shop = Workshop::new();
    shop.layout();
    shop.sh("skopeo copy -q oci:L:web docker-archive:old.tar:form/old:1");
    shop.sh("skopeo copy -q oci:L:web oci-archive:gzip.tar:form/gzip:1");
    shop.sh(
        "skopeo copy -q --dest-compress-format zstd oci:L:web oci-archive:zstd.tar:form/zstd:1",
    );
    shop.sh("gzip -k old.tar && xz -k0 old.tar && bzip2 -k1 old.tar && tar -C L -cf bare.tar .");
    for (file, said) in [
        ("old.tar", "Loaded image: form/old:1"),
        ("gzip.tar", "Loaded image: form/gzip:1"),
        ("zstd.tar", "Loaded image: form/zstd:1"),
        ("old.tar.gz", "Loaded image: form/old:1"),
        ("old.tar.xz", "Loaded image: form/old:1"),
        ("old.tar.bz2", "Loaded image: form/old:1"),
        ("bare.tar", "Loaded image ID: sha256:"),
    ] {
        let ran = shop.docker(&["load", "-i", &shop.path(file)]);
        assert!(ran.ok().contains(said), "{file}: {ran}");
    }
    let folder = shop.board.skep(&["load", "-i", &shop.path("L")]);
    assert_eq!(folder.ok(), "Loaded image: l:web");
    let other = shop.board.skep(&["load", "-i", &shop.path("L/blobs")]);
    other.refuses("is no OCI layout: index.json");
    let ids = shop.docker(&["images", "-q", "--no-trunc", "form/*"]);
    let mut ids = ids.lines();
    assert_eq!(ids.len(), 3, "three names: {ids:?}");
    ids.dedup();
    assert_eq!(ids.len(), 1, "one image: {ids:?}");
    let layers = fs::read_dir(shop.board.data().join("layers")).expect("the store's layers");
    assert_eq!(layers.count(), 1, "unpacked once");
}

#[test]
fn whiteouts_hide_the_files_of_lower_layers() {
    let shop = Workshop::new();
    shop.layout();
    shop.sh("umoci unpack --image L:web b && mkdir -p b/rootfs/old b/rootfs/kept && touch b/rootfs/old/x b/rootfs/kept/a");
    shop.sh("umoci repack --image L:web b && rm -rf b && umoci unpack --image L:web b");
    shop.sh("rm -rf b/rootfs/old b/rootfs/kept/a && touch b/rootfs/kept/b && umoci repack --image L:web b");
    shop.sh("skopeo copy -q oci:L:web docker-archive:w.tar:layered:1");
    shop.docker(&["load", "-i", &shop.path("w.tar")]).ok();
    let history = shop.docker(&["history", "-q", "layered:1"]);
    assert!(history.lines().len() >= 3, "{history}");
    let seen = shop.docker(&[
        "run",
        "--rm",
        "layered:1",
        "sh",
        "-c",
        "ls -d /old; ls /kept",
    ]);
    assert_eq!(seen.out.trim(), "b", "{seen}");
}

#[test]
fn both_clients_tag_save_load_import_and_prune_images() {
    for client in Client::BOTH {
        keeps_images(client);
    }
}

fn keeps_images(client: Client) {
    let shop = Workshop::new();
    let say = |words: &[&str]| shop.board.client(client, words);
    let names = |more: &[&str]| {
        let words = [&["images", "--format", "{{.Repository}}:{{.Tag}}"], more].concat();
        let mut lines: Vec<String> = say(&words).lines().into_iter().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    shop.board.load("web1");
    let id = say(&["images", "-q", "--no-trunc", "web"]).ok().to_owned();
    say(&["tag", "web:1", "localhost:5000/team/web"]).ok();
    assert_eq!(names(&[]), ["localhost:5000/team/web:latest", "web:1"]);
    assert_eq!(names(&["-f", "reference=web"]), ["web:1"]);
    say(&["rmi", &id[..19]]).refuses("image is referenced in multiple repositories");
    shop.board.load("busybox");
    say(&["rmi", "alpine:3.10"]).ok();
    say(&["create", "--name", "user", "busybox", "echo", "whole"]).ok();
    say(&["rmi", "busybox"]).refuses("is using its referenced image");
    say(&["rmi", "-f", "busybox"]).ok();
    say(&["image", "prune", "-f"]).ok();
    assert_eq!(say(&["start", "-a", "user"]).ok(), "whole");
    say(&["rm", "user"]).ok();
    say(&["image", "prune", "-f"]).ok();

    let tar = shop.path("saved.tar");
    say(&["save", "-o", &tar, "web:1", "localhost:5000/team/web"]).ok();
    say(&["rmi", "-f", &id]).ok();
    assert!(names(&[]).is_empty());
    say(&["load", "-i", &tar]).ok();
    assert_eq!(say(&["images", "-q", "--no-trunc", "web"]).ok(), id);
    assert_eq!(names(&[]), ["localhost:5000/team/web:latest", "web:1"]);

    let root = Command::new("tar")
        .args(["-C", "/etc", "-c", "hostname"])
        .output()
        .expect("tar");
    let words = [
        "import",
        "-c",
        "CMD [\"/x\"]",
        "-c",
        "ENV A=b",
        "-",
        "own/root:1",
    ];
    let imported = shop.board.client_with_input(client, &words, &root.stdout);
    assert!(imported.ok().starts_with("sha256:"), "{imported}");
    let config = say(&[
        "inspect",
        "-f",
        "{{json .Config.Cmd}} {{json .Config.Env}}",
        "own/root:1",
    ]);
    assert_eq!(config.ok(), "[\"/x\"] [\"A=b\"]");

    say(&["tag", "own/root:1", "web:1"]).ok();
    say(&["tag", "own/root:1", "localhost:5000/team/web"]).ok();
    let pruned = say(&["image", "prune", "-f"]);
    assert!(
        pruned.ok().contains(&id),
        "the one without a name: {pruned}"
    );
    let pruned = say(&["image", "prune", "-af"]);
    assert!(pruned.ok().contains("own/root:1"), "{pruned}");
    assert!(names(&["-a"]).is_empty());
    let blobs = fs::read_dir(shop.board.data().join("blobs/sha256")).expect("the store's blobs");
    assert_eq!(blobs.count(), 0, "nothing stays of what was removed");
}

#[test]
fn commit_turns_container_changes_into_an_image() {
    by_both(|told| {
        let line = "echo new >/etc/new; rm /etc/group; rm -r /var; mkdir /var; \
                    echo x >/data/x; exec sleep 1d";
        let name = told.runs("changes", &["-e", "A=1", "-v", "/data"], line);
        until("all is changed", || {
            let changed = told.say(&["exec", &name, "test", "-s", "/data/x"]);
            (changed.code == 0).then_some(())
        });
        let made = told.name("own/made");
        // Prints exactly "new" only if the image has the expected files.
        let look = "CMD ls /var /data | grep -v :; test -e /etc/group || cat /etc/new";
        let commit = ["commit", "-a", "me", "-m", "why", "-c", look, &name, &made];
        let id = told.say(&commit).ok().to_owned();
        let format = "{{.Id}} {{.Author}} {{.Comment}} {{.Config.Env}}";
        let about = told.say(&["inspect", "-f", format, &made]);
        assert!(about.ok().starts_with(&format!("{id} me why [")), "{about}");
        assert!(about.ok().contains("A=1"), "{about}");
        assert_eq!(told.say(&["run", "--rm", &made]).ok(), "new");

        let state = ["inspect", "-f", "{{.State.Status}}", &name];
        assert_eq!(told.say(&state).ok(), "running", "it goes on");
        told.say(&["stop", "-t", "0", &name]).ok();
        let again = told.say(&["container", "commit", "--pause=false", &name]);
        let shown = told.say(&["run", "--rm", again.ok(), "cat", "/etc/new"]);
        assert_eq!(shown.ok(), "new");

        told.say(&["commit", "none"])
            .refuses("No such container: none");
        told.say(&["commit", &name, "Upper"])
            .refuses("must be lowercase");
        told.say(&["commit", "-c", "RUN x", &name])
            .refuses("RUN is not a valid change command");
    });
}

#[test]
fn interrupted_commit_does_not_leave_the_container_paused() {
    let mut board = Board::start("one");
    board.load("busybox");
    // A sparse file: slow to read, but uses no disk space.
    let big = "dd if=/dev/zero of=/big bs=1 count=0 seek=16G; touch /made; exec sleep 1d";
    for (name, line) in [("held", big), ("paused", "exec sleep 1d")] {
        let run = ["run", "-d", "--name", name, "busybox", "sh", "-c", line];
        board.docker(&run).ok();
    }
    board.docker(&["pause", "paused"]).ok();
    until("its file is there", || {
        let made = board.docker(&["exec", "held", "test", "-e", "/made"]);
        (made.code == 0).then_some(())
    });
    let status = |board: &Board, name: &str| {
        let inspect = ["inspect", "-f", "{{.State.Status}}", name];
        board.docker(&inspect).ok().to_owned()
    };
    let commit = board.beside(Client::Docker, &["commit", "held"]);
    until("it is held", || {
        (status(&board, "held") == "paused").then_some(())
    });
    board.kill_agent();
    drop(commit);
    board.start_agent();
    assert_eq!(status(&board, "held"), "running");
    assert_eq!(status(&board, "paused"), "paused", "a person wants it so");

    let mut commit = board.beside(Client::Docker, &["commit", "held"]);
    until("it is held again", || {
        (status(&board, "held") == "paused").then_some(())
    });
    board.docker(&["rm", "-f", "held"]).ok();
    until("the commit is given up", || commit.is_over().then_some(()));
    until("it says why", || {
        commit
            .said()
            .contains("was removed meanwhile")
            .then_some(())
    });
}

#[test]
fn saved_images_round_trip_through_dockerd() {
    let shop = Workshop::new();
    shop.layout();
    shop.sh("skopeo copy -q --dest-compress-format zstd oci:L:web oci-archive:z.tar:packed:1");
    shop.docker(&["load", "-i", &shop.path("z.tar")]).ok();
    shop.board.load("busybox");
    let ours = shop.path("ours.tar");
    shop.docker(&["save", "-o", &ours, "packed:1", "busybox"])
        .ok();
    let peer = Peer::start();
    peer.docker(&["load", "-i", &ours]).ok();
    let id = |ran: Ran| ran.ok().to_owned();
    let inspect = [
        "inspect",
        "-f",
        "{{.Id}} {{.Size}} {{.RootFS.Layers}} {{.Config.Cmd}}",
        "packed:1",
    ];
    assert_eq!(id(peer.docker(&inspect)), id(shop.docker(&inspect)));
    let theirs = shop.path("theirs.tar");
    peer.docker(&["save", "-o", &theirs, "packed:1", "busybox:latest"])
        .ok();
    let other = Workshop::new();
    let said = other.docker(&["load", "-i", &theirs]);
    assert!(said.ok().contains("Loaded image: packed:1"), "{said}");
    assert_eq!(id(other.docker(&inspect)), id(shop.docker(&inspect)));
}

#[test]
fn rejects_broken_archives_and_invalid_names() {
    let shop = Workshop::new();
    let whole = fs::read(sample("web1")).expect("the sample");
    fs::write(shop.path("cut.tar"), &whole[..whole.len() / 2]).expect("a cut archive");
    shop.docker(&["load", "-i", &shop.path("cut.tar")])
        .refuses("unexpected EOF");
    shop.sh("mkdir e && echo x > e/x && tar -C e -cf - --transform 's,^,../../,' -P x > up.tar");
    let ran = shop.docker(&["import", &shop.path("up.tar"), "up:1"]);
    ran.refuses("entry \"../../x\"");
    shop.docker(&["tag", "none", "x"])
        .refuses("No such image: none:latest");
    shop.docker(&["rmi", "none"])
        .refuses("No such image: none:latest");
    shop.docker(&["save", "-o", &shop.path("n.tar"), "none"])
        .refuses("No such image: none");
    shop.docker(&["search", "x"]).refuses("not supported");
    let reply = shop.board.api("GET", "/images/Upper/json", None);
    let words = "invalid reference format: repository name (library/Upper) must be lowercase";
    assert_eq!(
        (reply.status, reply.json["message"].as_str()),
        (400, Some(words))
    );
    assert!(shop.docker(&["images", "-aq"]).ok().is_empty());
    for folder in ["layers", "blobs/sha256", "blobs/ingest"] {
        let left = fs::read_dir(shop.board.data().join(folder)).expect("the store's folder");
        assert_eq!(left.count(), 0, "{folder} is not clean");
    }
}

#[test]
fn pull_gives_up_quickly_without_a_network() {
    let shop = Workshop::new();
    shop.board.load("web1");
    let start = Instant::now();
    shop.docker(&["pull", "absent"])
        .refuses("without a registry images come by \"load\"");
    let offline = shop.docker(&["pull", "web:1"]);
    assert!(
        offline
            .ok()
            .contains("Registry unreachable, kept the local image for web:1"),
        "{offline}"
    );
    assert!(start.elapsed() < SOON, "it took {:?}", start.elapsed());
    let start = Instant::now();
    let told = shop.board.api("GET", "/distribution/web:1/json", None);
    let digest = told.json["Descriptor"]["digest"]
        .as_str()
        .expect("a digest")
        .to_owned();
    assert!(start.elapsed() < AT_ONCE, "it took {:?}", start.elapsed());
    // Pin the image by digest, as a service does.
    let pinned = format!("web:1@{digest}");
    let id = shop.docker(&["inspect", "-f", "{{.Id}}", &pinned]);
    assert_eq!(
        id.ok(),
        shop.docker(&["inspect", "-f", "{{.Id}}", "web:1"]).ok()
    );
}

#[test]
fn agent_crash_during_load_leaves_no_partial_image() {
    let mut shop = Workshop::new();
    let whole = fs::read(sample("web1")).expect("the sample");
    let half = whole.len() / 2;
    // Keep stdin open so that the load is in progress when the agent is killed.
    let mut load = shop.board.client_command(Client::Docker);
    let mut load = load
        .arg("load")
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("the docker client");
    let mut input = load.stdin.take().expect("its stdin");
    std::io::Write::write_all(&mut input, &whole[..half]).expect("half an archive");
    skep_tests::until("the load has begun", || {
        let mut drafts = fs::read_dir(shop.board.data().join("blobs/ingest")).ok()?;
        drafts.next().map(drop)
    });
    shop.board.kill_agent();
    drop(input);
    let _ = load.wait();
    shop.board.start_agent();
    assert!(shop.docker(&["images", "-aq"]).ok().is_empty());
    for folder in ["layers", "blobs/sha256", "blobs/ingest"] {
        let left = fs::read_dir(shop.board.data().join(folder)).expect("the store's folder");
        assert_eq!(left.count(), 0, "{folder} is not clean");
    }
    let load = shop
        .board
        .client_with_input(Client::Docker, &["load"], &whole);
    assert!(load.ok().contains("Loaded image: web:1"), "{load}");
    shop.board.kill_agent();
    shop.board.start_agent();
    shop.docker(&["inspect", "web:1"]).ok();
    let saved = run_with_input(
        Command::new("sh").arg("-c").arg(format!(
            "{} -H {} save web:1 | tar -t | grep -c blobs/sha256/.",
            docker().display(),
            shop.board.host()
        )),
        b"",
    );
    assert_eq!(saved.ok(), "3", "config, manifest and layer");
}

#[test]
fn a_root_file_system_is_imported_in_every_compression() {
    let shop = Workshop::new();
    // The first name in this archive starts like a bzip2 stream.
    shop.sh("echo hello > BZh9 && tar -cf root.tar BZh9 && xz -k root.tar && bzip2 -k root.tar");
    let mut layers = ["root.tar", "root.tar.xz", "root.tar.bz2"]
        .map(|file| {
            let id = shop.docker(&["import", &shop.path(file)]);
            let layers = shop.docker(&["inspect", "-f", "{{.RootFS.Layers}}", id.ok()]);
            layers.ok().to_owned()
        })
        .to_vec();
    layers.dedup();
    assert_eq!(layers.len(), 1, "{layers:?}");
}

#[test]
fn error_names_the_format_of_a_file_that_is_not_a_tar_archive() {
    let shop = Workshop::new();
    let text = "words ".repeat(200);
    for (start, what) in [
        (&b"PK\x03\x04"[..], "zip file"),
        (b"\xff\xfe", "PowerShell"),
        (b"", "not a tar archive"),
    ] {
        let path = shop.path("file");
        fs::write(&path, [start, text.as_bytes()].concat()).expect("the file is written");
        shop.board.skep(&["load", "-i", &path]).refuses(what);
        shop.board.skep(&["import", &path]).refuses(what);
        shop.board.skep(&["bundle", "deploy", &path]).refuses(what);
    }
    shop.sh("gzip file");
    let gzipped = shop
        .board
        .skep(&["bundle", "deploy", &shop.path("file.gz")]);
    gzipped.refuses("compressed with gzip: decompress it first");
}
