//! A laptop finds the fleet that it prepared, and runs it.

use crate::wine::Laptop;
use skep_tests::{Background, Fleet, Node, until};

#[track_caller]
fn wait_for(program: &mut Background, text: &str) -> String {
    until(text, || {
        assert!(!program.has_exited(), "{}", program.output());
        program
            .output()
            .lines()
            .find(|it| it.contains(text))
            .map(str::to_owned)
    })
}

#[test]
fn windows_finds_and_runs_a_fleet() {
    let mut pc = Laptop::start();
    pc.create_bundle().ok();
    pc.sh("skep fleet init shop").ok();
    let _boards = ["shop/founder", "shop/member"].map(|role| {
        let mut board = Fleet::prepare().flash(&pc.lan, &pc.path(role).to_string_lossy());
        board.start_agent();
        board
    });
    pc.sh("skep fleet status --wait 50s shop").ok();
    pc.sh(r"skep access import 'shop\admin.access'").ok();
    pc.sh("ls wine/drive_c/users/*/AppData/Roaming/skep/fleets/shop*")
        .ok();
    pc.variables.push(("SKEP_HOST", "skep://shop".into()));
    until("both boards are listed", || {
        (pc.sh("skep node ls -q").lines().len() == 2).then_some(())
    });

    pc.sh("skep bundle deploy shop.skep").ok();
    pc.sh(r"skep stack deploy --compose -c 'W:\my shop\compose.yaml' direct")
        .ok();
    for service in ["shop_web", "direct_web"] {
        until("the service has read its files", || {
            let logs = pc.sh(&format!("skep service logs {service}"));
            logs.out.contains("hello from Windows").then_some(())
        });
    }
    streams(&pc);
    dashboard(&pc);
    proxy(&pc);
}

#[test]
fn windows_reaches_a_node_over_tls() {
    let mut pc = Laptop::start();
    let mut node = Node::prepare(&pc.lan, "one");
    pc.sh(&format!(
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=one -keyout key.pem -out cert.pem \
         -addext subjectAltName=IP:{} -addext basicConstraints=CA:FALSE; cp cert.pem ca.pem",
        node.address()
    ))
    .ok();
    let [cert, key] = ["cert.pem", "key.pem"].map(|it| pc.path(it).display().to_string());
    let local = node.host();
    let remote = format!("tcp://{}:2376", node.address());
    let tls = ["--tlscacert", &cert, "--tlscert", &cert, "--tlskey", &key];
    node.set_flags(&[&["--host", &local, "--host", &remote][..], &tls].concat());
    node.start_agent();
    pc.variables = vec![
        ("DOCKER_HOST", remote),
        ("DOCKER_TLS_VERIFY", "1".into()),
        ("DOCKER_CERT_PATH", r"W:\".into()),
    ];
    pc.sh("skep load -i busybox.tar").ok();
    streams(&pc);
    copies(&pc);
}

/// Leaves the container `box` running.
fn streams(pc: &Laptop) {
    pc.sh("skep run -d --name box busybox sleep 3600").ok();
    pc.sh("cat busybox.tar | skep exec -i box cat | cmp - busybox.tar")
        .ok();
    pc.sh("skep exec box sh -c 'exit 7'").exits(7);
    let created = pc.sh("skep ps --format '{{.CreatedAt}}'");
    assert!(created.ok().contains("+0530"), "{created}");

    pc.put(
        "trap",
        "trap 'echo interrupted; exit' INT; echo ready; while sleep 1; do :; done",
    );
    pc.sh("skep create --name trap busybox sh /trap; skep cp trap trap:/")
        .ok();
    let mut attached = pc.spawn("start -a trap");
    wait_for(&mut attached, "ready");
    assert!(attached.interrupt().contains("interrupted"));

    // The detach keys arrive without Enter only in raw mode.
    let console = pc.sh(
        r#"shown() { until grep -qs "$1" screen; do sleep 0.2; done; }
        { shown '#'; printf 'stty size | tr " " x\r'; shown 33x99; printf '\20\21'; shown ended; } |
            script -qfc 'stty rows 33 cols 99; wine skep.exe exec -it box sh; echo ended' screen"#,
    );
    assert!(console.ok().contains("33x99"), "{console}");
}

fn copies(pc: &Laptop) {
    pc.sh(
        r"skep cp 'W:\my shop\www' box:/; skep cp box:/www 'W:\back'; diff -r back 'my shop/www'",
    )
    .ok();
    pc.sh("skep exec box sh -c 'cd /www; ln -s / link; ln site/bin/start twin'")
        .ok();
    let linked = pc.sh("skep cp box:/www/. back; cmp back/twin back/site/bin/start");
    assert!(linked.exits(0).err.contains("symbolic link"), "{linked}");
    for name in [r"..\up", "W:up"] {
        let script = format!(
            "skep exec box rm -rf /odd; skep exec box mkdir -p '/odd/{name}'; skep cp box:/odd/. back"
        );
        pc.sh(&script).fails_with("Windows does not allow");
        assert!(!pc.path("up").exists());
    }
    pc.sh("tar -C back -c site | skep volume import data -; skep volume export data -o data.tar")
        .ok();
    assert!(pc.sh("tar -tf data.tar").ok().contains("site/bin/start"));
}

fn dashboard(pc: &Laptop) {
    let mut ui = pc.spawn("ui --listen 127.0.0.1:8080");
    let link = wait_for(&mut ui, "?token=");
    let base = link.split('?').next().unwrap();
    let curl = |rest: String| {
        pc.sh(&format!(
            "curl -fsSL -b jar -c jar -H 'Origin: http://127.0.0.1:8080' {rest}"
        ))
    };
    assert!(curl(format!("'{link}'")).ok().contains("<html"));
    until("the dashboard shows the service", || {
        curl(format!("-m 3 {base}api/events"))
            .out
            .contains("shop_web")
            .then_some(())
    });
    let dropped = curl(format!(
        "--data-binary @shop.skep '{base}api/bundles?stack=dropped'"
    ));
    assert!(dropped.ok().contains(r#"{"stack":"#), "{dropped}");
    assert_eq!(pc.sh("find wine/drive_c -name 'skep-*.tmp'").ok(), "");
}

/// The proxy stands in for Docker Desktop, whose pipe `bundle create` finds by itself.
fn proxy(pc: &Laptop) {
    let pipe = "//./pipe/docker_engine";
    let host = "npipe:////./pipe/docker_engine";
    let mut proxy = pc.spawn(&format!("proxy {pipe}"));
    wait_for(&mut proxy, host);
    pc.sh(&format!(
        "cat busybox.tar | skep -H {host} exec -i box cat | cmp - busybox.tar"
    ))
    .ok();
    let delta =
        pc.sh("SKEP_HOST= skep bundle create 'my shop/compose.yaml' --base shop.skep -o next.skep");
    assert!(delta.exits(0).err.contains(host), "{delta}");
}
