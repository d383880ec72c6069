//! Tests that no deploy or bundle takes a credential along, and that `doctor` finds one that did.

use skep_tests::Owner;
use skep_tests::{run, skep, until};
use std::fs;
use std::process::Command;
use std::time::Duration;

const LIST: &str = "find /www -type f -o -name modules";

/// Fills the project with all that must stay behind, and a few files that must not.
fn write_private_files(owner: &Owner) {
    fs::write(owner.laptop.path("phrase"), "open sesame\n").unwrap();
    for (name, text) in [
        ("index.html", "shop"),
        (".env", "A=1"),
        ("conf/prod.env", "A=2"),
        ("conf/.env.local", "A=3"),
        ("variables", "A=4"),
        ("named.env", "A=5"),
        ("debug.log", ""),
        ("modules/a", ""),
        ("notes/reminder", "open sesame"),
        (
            ".dockerignore",
            "*.log\nmodules\nDockerfile\n.dockerignore\ncompose.yaml",
        ),
    ] {
        owner.write(name, text);
    }
    owner
        .skep("fleet init fleet --passphrase-file ../phrase")
        .ok();
    owner
        .skep("swarm backup -o notes/monday --passphrase-file ../phrase")
        .ok();
    run(Command::new("minisign")
        .args(["-GW", "-p", "public", "-s", "notes/sign"])
        .current_dir(owner.path("")))
    .ok();
    for (from, to) in [
        ("admin.access", "logo.png"),
        ("founder/founder.pem", "ca"),
        ("member/join-token", "todo"),
    ] {
        fs::copy(owner.path("fleet").join(from), owner.path("notes").join(to)).unwrap();
    }
    fs::hard_link(owner.path(".env"), owner.path("notes/linked")).unwrap();
}

#[test]
fn no_way_of_deploying_packs_a_credential_under_any_name() {
    let mut owner = Owner::new(1, 0);
    let _dockerd = owner.start_docker();
    owner.cluster.load("busybox");
    write_private_files(&owner);
    let service = "command: [sleep, 1d], stop_signal: KILL, env_file: variables";
    let mounts = "volumes: ['.:/www:ro', './named.env:/named:ro', /www/modules]";
    owner.write(
        "compose.yaml",
        &format!("services: {{web: {{image: busybox, restart: always, {service}, {mounts}}}}}"),
    );
    let settings = "/www/fleet/founder/skep.toml /www/fleet/member/skep.toml";
    let files_of = |stack: &str| {
        let found = until("the task runs", || {
            Some(owner.skep(&format!("exec {stack}_web.1 {LIST}"))).filter(|found| found.code == 0)
        });
        let mut files = found.lines();
        files.sort_unstable();
        files.join(" ")
    };

    let created = owner.skep("bundle create --compose --stack c -o c.skep");
    for line in [
        "./notes/logo.png: it is an access key",
        "./notes/reminder: it is a passphrase",
        "./debug.log: .dockerignore",
    ] {
        assert!(
            created.err.contains(&format!("Not packed: {line}")),
            "{created}"
        );
    }
    for (stack, line) in [
        ("a", "up a"),
        ("b", "stack deploy --compose b"),
        ("c", "bundle deploy c.skep"),
    ] {
        owner.skep(line).ok();
        let expected =
            format!("{settings} /www/index.html /www/modules /www/named.env /www/public");
        assert_eq!(files_of(stack), expected, "{line}");
    }
    assert!(!owner.skep("doctor").out.contains("credential"));

    for name in ["c.skep", "notes/linked"] {
        fs::remove_file(owner.path(name)).unwrap();
    }
    owner.write("Dockerfile", "FROM busybox\nCOPY . /www");
    owner.write(
        "compose.yaml",
        &format!("services: {{web: {{build: ., {service}}}}}"),
    );
    let deployed = owner.skep("up d");
    assert!(
        deployed.code == 0 && deployed.err.contains("/.env, which may hold"),
        "{deployed}"
    );
    let built = files_of("d");
    assert!(
        built.contains(settings)
            && !built.contains("notes/")
            && !built.contains("token")
            && !built.contains("Dockerfile"),
        "{built}"
    );

    for keys in [
        "volumes: [./notes/ca:/ca]}}",
        "configs: [c]}}\nconfigs: {c: {file: notes/todo}}",
    ] {
        owner.write(
            "compose.yaml",
            &format!("services: {{web: {{image: busybox, {keys}"),
        );
        owner.skep("up e").fails_with("which skep never packs");
    }
}

#[test]
fn doctor_names_a_service_whose_packed_files_hold_a_key() {
    let owner = Owner::new(1, 0);
    owner.cluster.load("busybox");
    let work = owner.laptop.path("work");
    run(Command::new(skep())
        .env("SKEP_CONFIG", owner.laptop.path("config"))
        .args(["fleet", "init"])
        .arg(work.join("content/fleet")))
    .ok();
    // The image that an older client made of the project.
    let layer = work.join("layer.tar");
    run(Command::new("tar")
        .arg("-cf")
        .arg(&layer)
        .arg("-C")
        .arg(&work)
        .arg("content"))
    .ok();
    let mut images = skep_images::bundle::ProjectImages::default();
    let image = images.add(fs::read(&layer).unwrap()).unwrap();
    images
        .write_archive(fs::File::create(&layer).unwrap())
        .unwrap();
    let node = &owner.cluster[0];
    node.skep(&["load", "-i", &layer.to_string_lossy()]).ok();
    let options = format!(
        "volume-driver=skep-project,volume-opt=path=,volume-opt=image={image},volume-opt=immutable=true"
    );
    let mount = format!("src=shop_skep-project,dst=/www,ro,{options}");
    node.skep(&[
        "service", "create", "-d", "--name", "shop_web", "--mount", &mount, "busybox", "sleep",
        "1d",
    ])
    .ok();

    let report = owner.laptop.skep("admin", "doctor");
    assert_ne!(report.code, 0);
    for text in [
        "service shop_web has an access key among its packed files, at ./fleet/admin.access",
        "skep swarm ca --rotate",
    ] {
        assert!(report.out.contains(text), "{report}");
    }
    skep_tests::within(Duration::from_secs(90), "it is a condition", || {
        std::thread::sleep(Duration::from_secs(1));
        let listed = node.skep(&["alert", "ls"]);
        listed.out.contains("./fleet/admin.access").then_some(())
    });
}
