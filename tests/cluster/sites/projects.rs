//! `sites release` packs a project, and publishes nothing private.

use super::assert_serves;
use skep_tests::sites::Channel;
use skep_tests::{CmdOutput, Dockerd, dir_contains, sample, until};

const PROJECT: &str = r#"
name: shop
x-skep-site: [CITY]
services:
  web:
    image: busybox
    init: true
    restart: always
    env_file: app.env
    environment: {CITY: '${CITY}'}
    command: [sh, -c, 'echo $$CITY $$DB ${WORD} $$(cat /run/secrets/token) $$(ls /app) >index.html; exec httpd -f -p 8000']
    ports: ['${PORT}:8000']
    secrets: [token]
    volumes: ['./app:/app:ro']
secrets: {token: {file: token.txt}}
"#;

#[test]
fn a_project_reaches_a_site_without_its_passwords_in_the_channel() {
    let channel = Channel::start_shared();
    channel.write("compose.yaml", PROJECT);
    channel.write(".env", "WORD=from-dot-env\nPORT=8000\n");
    channel.write("app.env", "DB=from-env-file\n");
    channel.write("token.txt", "of-the-project");
    channel.sites("add", "berlin --set CITY=Bonn").ok();
    channel
        .sh("mkdir app; touch app/page; cp -a shops app/shops")
        .ok();
    let before = channel
        .sh("find srv -type f | sort | xargs sha256sum")
        .ok()
        .to_owned();
    assert!(
        channel
            .release_project("--dry-run")
            .ok()
            .contains("web  new")
    );
    assert_eq!(
        channel.sh("find srv -type f | sort | xargs sha256sum").ok(),
        before
    );

    let released = channel.release_project("");
    assert!(
        released.ok().contains("shop.1.skep is in wave 1"),
        "{released}"
    );
    assert!(
        released.err.contains("values of env files: PORT:"),
        "{released}"
    );
    let board = channel.boot("berlin");
    assert_serves(
        &board,
        "Bonn from-env-file from-dot-env of-the-project page",
    );
    for private in ["from-dot-env", "from-env-file", "of-the-project", "Bonn"] {
        assert!(!dir_contains(&channel.path("srv"), private), "{private}");
    }
    channel.wait_for("berlin", &["running"]);
    assert!(
        channel
            .release_project("")
            .ok()
            .contains("shop.1.skep is in wave 1")
    );

    channel.write("app.env", "DB=second\n");
    let released = channel.release_project("--set CITY=unused");
    assert!(released.ok().contains("shop.2.skep"), "{released}");
    assert!(
        released.ok().contains("web  new settings or files"),
        "{released}"
    );
    assert_serves(&board, "Bonn second from-dot-env of-the-project page");
    channel.sites("rollback", "").ok();
    assert_serves(
        &board,
        "Bonn from-env-file from-dot-env of-the-project page",
    );

    channel.write(
        "compose.yaml",
        "{name: shop, services: {web: {image: busybox, restart: always, volumes: ['./.env:/.env:ro']}}}",
    );
    channel
        .release_project("")
        .fails_with("has the env file .env");
    let allowed = channel.release_project("--dry-run --public .env");
    assert!(
        allowed
            .exits(0)
            .err
            .contains("WORD: an image or a mounted file"),
        "{allowed}"
    );

    channel.write(
        "compose.yaml",
        "{name: mon, services: {graphs: {image: busybox, restart: always}}}",
    );
    channel
        .release_project("")
        .fails_with("A site has one stack");
    let plan = channel.release_project("-p shop --dry-run");
    assert!(plan.ok().contains("web     REMOVED"), "{plan}");
}

#[test]
fn a_release_names_its_changes_and_no_way_back_revives_a_secret() {
    let channel = Channel::start_shared();
    let service = "{image: busybox, init: true, restart: always, command: [httpd, -f], \
        environment: {DB: 'db://${DB_PASSWORD}@db'}, secrets: [token]}";
    channel.write(
        "compose.yaml",
        &format!(
            "{{name: shop, services: {{web: {service}}}, secrets: {{token: {{file: token.txt}}}}}}"
        ),
    );
    channel.write(".env", "DB_PASSWORD=hunter2\n");
    channel.write("token.txt", "leaked");
    channel.sites("add", "berlin").ok();
    channel.release_project("").ok();
    let _board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    channel.sh("rm .env; echo newer >token.txt").ok();
    let refusal = "DB_PASSWORD is not set: service web: variable DB changed, at site berlin";
    channel.release_project("").fails_with(refusal);
    let create = format!(
        "skep bundle create --compose --stack shop -o shop.9.skep --from docker-archive:{} compose.yaml",
        sample("busybox").display()
    );
    channel.sh(&create).exits(0);
    channel
        .sites("release", "shop.9.skep --secret token=token.txt")
        .fails_with(refusal);

    let assert_says = |output: CmdOutput, words: &str| {
        assert!(output.exits(0).out.contains(words), "{output}");
    };
    channel.write(".env", "DB_PASSWORD=hunter2\n");
    assert_says(channel.release_project(""), "web  secret token changed");
    let stored = || {
        channel
            .sh("find srv -type f ! -path '*/reports/*' | sort | xargs sha256sum")
            .out
    };
    let before = stored();
    assert_says(
        channel.sites("rollback", "--dry-run"),
        "The newer secret token stays at site berlin",
    );
    assert_says(
        channel.sites("rollback", "--dry-run --old-secrets"),
        "secret token changed",
    );
    assert_says(
        channel.sites("set", "--all --secret token=.env --dry-run"),
        "secret token changed",
    );
    assert_says(
        channel.sites("pin", "berlin --dry-run"),
        "nothing was changed",
    );
    assert_eq!(stored(), before);

    channel.sites("set", "--all --secret token=.env").ok();
    channel.sites("rollback", "").fails_with("--old-secrets");
    assert_says(
        channel.sites("rollback", "--release"),
        "Back to shop.1.skep",
    );
}

#[test]
fn a_release_names_a_file_that_is_held_back_and_a_mount_that_it_drops() {
    let channel = Channel::start_shared();
    let write_project = |mounts: &str| {
        let command = "[sh, -c, 'echo own >/db/index.html; exec httpd -f -p 8000 -h /db']";
        let service = format!(
            "{{image: busybox, init: true, restart: always, ports: ['8000:8000'], command: {command}, volumes: [{mounts}]}}"
        );
        let project =
            format!("{{name: shop, services: {{web: {service}}}, volumes: {{sales: {{}}}}}}");
        channel.write("compose.yaml", &project);
    };
    write_project("'./db:/db', 'sales:/data'");
    channel.sh("mkdir db; echo first >db/index.html").ok();
    channel.sites("add", "berlin").ok();
    channel.release_project("").ok();
    let board = channel.boot("berlin");
    assert_serves(&board, "own");
    channel.write("db/index.html", "second");
    assert!(!channel.release_project("").ok().contains("LOSES"));
    until("the list names the file", || {
        let listed = channel.sites("ls", "");
        listed
            .out
            .contains("held back ./db/index.html")
            .then_some(())
    });

    for (mounts, path) in [
        ("'./db:/db'", "/data"),
        ("'./db:/db', 'sales:/date'", "/data"),
        ("'sales:/data'", "/db"),
    ] {
        write_project(mounts);
        let plan = channel.release_project("--dry-run");
        let line = format!("LOSES its writable mount at {path};");
        assert!(plan.ok().contains(&line), "{plan}");
    }
    write_project("'./db:/db', 'sales:/data', '/receipts'");
    channel.release_project("").ok();
    let undone = channel.sites("rollback", "");
    assert!(
        undone.exits(0).err.contains("mount at /receipts;"),
        "{undone}"
    );
}

#[test]
fn a_command_says_what_keeps_its_change_from_a_site() {
    let channel = Channel::start_shared();
    channel.write("compose.yaml", PROJECT);
    channel.write(".env", "WORD=word\nPORT=8000\n");
    channel
        .sh("mkdir app; touch app/page app.env; echo project >token.txt; echo common >shops/token")
        .ok();
    channel.sites("add", "berlin --set CITY=Bonn").ok();
    channel
        .sites("set", "--all --secret token=shops/token")
        .ok();
    let assert_warns = |output: CmdOutput, words: &str| {
        assert!(output.exits(0).err.contains(words), "{output}");
    };
    assert_warns(
        channel.release_project(""),
        "no site gets the project's secret token",
    );
    assert_warns(
        channel.sites("set", "berlin token=new"),
        "write --secret token=FILE",
    );
    let board = channel.boot("berlin");
    assert_serves(&board, "Bonn word common page");

    channel
        .sites("set", "berlin CITY=Ulm --window '0 2 29 2 *' --now")
        .ok();
    assert_serves(&board, "Ulm word common page");
    assert_warns(channel.sites("rollback", ""), "waits for the update window");
    channel.wait_for("berlin", &["waiting", "window"]);
    channel.sites("set", "--all --now").ok();
    assert_serves(&board, "Bonn word common page");

    for verb in ["pin", "rm", "rm --undo"] {
        channel.sites(verb, "berlin").ok();
    }
    channel.sites("set", "--all CITY=Jena").ok();
    let plan = channel.release_project("--dry-run --set CITY=Kiel");
    assert!(plan.ok().contains("Pinned, and left out: berlin"), "{plan}");
    channel.sites("set", "berlin --unset CITY").ok();
    channel.write(
        "compose.override.yaml",
        "services: {web: {labels: [new=1]}}",
    );
    channel
        .release_project("--set CITY=Kiel")
        .fails_with("with a pin, berlin would get the new");
}

/// Writes `leak.tar`: busybox with a further, compressed layer that has the file `$FILE`.
const ADD_LAYER: &str = "rm -rf layout root leak.tar; mkdir root; cp $FILE root/renamed
    skopeo copy -q docker-archive:$BUSYBOX oci:layout:leak; umoci insert --image layout:leak root /app
    skopeo copy -q oci:layout:leak oci-archive:leak.tar:docker.io/library/leak:1
    skep bundle create stack.yml -o shop.1.skep --from oci-archive:leak.tar";

#[test]
fn no_release_has_a_key_or_a_secret_in_a_compressed_layer() {
    let channel = Channel::start_shared();
    channel.write("short.txt", "hunter2\n");
    channel.sites("add", "berlin --secret short=short.txt").ok();
    channel.write("stack.yml", "services: {web: {image: 'leak:1'}}");
    let release = |file: &str, flags: &str| {
        let busybox = sample("busybox");
        channel
            .sh(&format!(
                "FILE={file}; BUSYBOX={}; {ADD_LAYER}",
                busybox.display()
            ))
            .ok();
        channel.sites("release", &format!("shop.1.skep {flags}"))
    };
    for (file, found) in [
        ("shops/roster.json", "the key that signs the orders"),
        ("short.txt", "the secret short of site berlin"),
    ] {
        println!("{file}");
        release(file, "").fails_with(&format!("the image leak:1 has {found}"));
    }
    assert!(!channel.path("srv/shops/blobs").exists());
    release("short.txt", "--public short").ok();
}

#[test]
fn a_build_that_copies_everything_gets_nothing_of_the_sites() {
    let channel = Channel::start_shared();
    let dockerd = Dockerd::start_in(&channel.internet);
    dockerd.load("busybox");
    channel.sh("mkdir project; mv shops project; ln -s project/shops shops; echo berlin-token >shops/token").ok();
    channel.publish("add", "berlin --secret token=shops/token");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["idle"]);
    let service = "{build: ., init: true, ports: ['8000:8000'], command: [httpd, -f, -p, '8000']}";
    channel.write(
        "project/compose.yaml",
        &format!("services: {{web: {service}}}"),
    );
    channel.write(
        "project/Dockerfile",
        "FROM busybox\nCOPY . /app\nRUN echo $(ls /app) >/index.html",
    );
    let release = || {
        channel.sh(&format!(
            "cd project; DOCKER_HOST={} skep sites release shops",
            dockerd.host()
        ))
    };
    release().ok();
    assert_serves(&board, "Dockerfile compose.yaml");

    channel.sh("cp shops/token project").ok();
    release().fails_with("has the secret token of site berlin");
    channel
        .sh("mv project/token project/page; echo page >project/page")
        .ok();
    assert!(release().ok().contains("web  new image"));
    assert_serves(&board, "Dockerfile compose.yaml page");
}
