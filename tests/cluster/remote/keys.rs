//! Creating, importing and revoking keys, and the streams that a key opens.

use super::*;
use skep_tests::{Fleet, dir_contains, run_with_input};

#[test]
fn revoking_closes_the_streams_on_every_manager() {
    let cluster = Cluster::start(2, 0);
    let first = laptop_at(&cluster, 0, &["admin", "reader"]);
    let second = laptop_at(&cluster, 1, &[]);
    fs::copy(first.path("reader.access"), second.path("reader.access")).unwrap();
    second.skep("", "access import reader.access").ok();
    let _proxy = second.proxy("reader");
    let mut streams = [&first, &second]
        .map(|it| Background::start(&mut it.command("reader", "events --since 1")));
    wait("both streams run", || {
        streams.iter().all(|it| it.output().contains("node"))
    });
    first.skep("admin", "access rm reader").ok();
    for stream in &mut streams {
        wait("the stream ends", || {
            stream.has_exited() && stream.output().contains("revoked")
        });
    }
    second.skep("reader", "node ls").fails_with("revoked");
    run(&mut second.docker("reader", "ps")).fails_with("revoked");
    let leader = &cluster[cluster.leader()];
    assert!(leader.log().contains("key admin revoked the key reader"));
    wait("the history names the key", || {
        let history = first.skep("admin", "events --since 1 --until 0s").out;
        history.contains("(by=key admin, name=reader, role=reader)")
    });

    // The name is free again, but not for the old key.
    let follower = &cluster[1 - cluster.leader()];
    first
        .skep(
            "",
            &format!("-H {} access create reader -o new", follower.host()),
        )
        .ok();
    assert!(
        leader
            .log()
            .contains(&format!("root on {} created", follower.hostname()))
    );
    first.skep("reader", "node ls").fails_with("revoked");
    first
        .skep("admin", "access rm admin")
        .fails_with("last admin key");
    first.skep("admin", "access rm --force admin reader").ok();
    assert_eq!(leader.skep(&["access", "ls", "-q"]).ok(), "");
}

#[test]
fn mistakes_are_explained_and_lose_no_key() {
    let cluster = Cluster::start(1, 0);
    let laptop = laptop_at(&cluster, 0, &["admin", "reader"]);
    let key = fs::read_to_string(laptop.path("admin.access")).unwrap();
    fs::write(laptop.path("cut"), &key[..key.len() / 2]).unwrap();
    for (line, error) in [
        ("access create x -o admin.access", "not a new file"),
        ("access create admin -o twin", "already exists"),
        ("access create x -o no/dir", "no/dir"),
        ("access create x --role root", "invalid role"),
        ("access create ../x", "invalid name"),
        ("access rm x", "not found"),
        ("access import cut", "damaged"),
        ("access import reader.access --name admin", "another key"),
        ("access import reader.access --address a:b", "HOST:PORT"),
        ("-H skep://shop node ls", "one of: admin, reader"),
        ("-H skep://../admin node ls", "invalid name"),
        ("proxy admin.access", "cannot listen"),
    ] {
        laptop.skep("admin", line).fails_with(error);
    }
    let of_node = serde_json::json!({"ID": cluster.id_of(0), "Name": "node", "Role": "admin"});
    assert_eq!(
        cluster[0]
            .api("POST", "/skep/v1/access", Some(&of_node))
            .status,
        400
    );
    assert_eq!(
        laptop.skep("admin", "access ls -q").lines(),
        ["admin", "reader"]
    );
    assert!(!laptop.path("twin").exists());
    for file in ["admin.access", "config/fleets/admin.access"] {
        assert_eq!(fs::read_to_string(laptop.path(file)).unwrap(), key);
        assert_eq!(mode(&laptop.path(file)), 0o600);
    }
    assert!(!dir_contains(&cluster[0].data_dir(), private_part(&key)));
}

pub(super) fn private_part(key: &str) -> &str {
    &key.split_once("BEGIN PRIVATE KEY-----\\n").unwrap().1[..64]
}

#[test]
fn streams_uploads_and_the_dashboard_work_through_a_key() {
    let cluster = Cluster::start(1, 0);
    let laptop = laptop_at(&cluster, 0, &["admin", "reader"]);
    let admin = |line: &str| laptop.skep("admin", line).ok().to_owned();
    let _proxy = laptop.proxy("admin");
    assert_eq!(mode(&laptop.path("admin.sock")), 0o600);
    admin(&format!(
        "load -i {}",
        skep_tests::sample("busybox").display()
    ));
    admin("run -d --name box busybox sleep 999");
    let data = vec![7; 3_000_000];
    // `wc` answers only after the end of its input.
    for line in ["exec -i box wc -c", "run -i --rm busybox wc -c"] {
        for mut client in [laptop.command("admin", line), laptop.docker("admin", line)] {
            assert_eq!(run_with_input(&mut client, &data).ok(), "3000000");
        }
    }
    laptop.skep("admin", "exec box false").exits(1);
    fs::write(laptop.path("up"), &data).unwrap();
    admin("cp up box:/file");
    admin("cp box:/file down");
    assert!(fs::read(laptop.path("down")).unwrap() == data);
    laptop
        .skep("reader", "load -i up")
        .fails_with("the role admin");

    let fleet = Fleet::with_web_bundle();
    admin(&format!(
        "bundle deploy {}",
        fleet.path("shop.skep").display()
    ));
    wait("the page is served", || {
        cluster[0].http_get(8000).out.contains("web 1")
    });
    check_dashboard(&laptop);
}

fn check_dashboard(laptop: &Laptop) {
    let ui = Background::start(&mut laptop.command("reader", "ui"));
    let link = until("the dashboard prints its link", || {
        let output = ui.output();
        output
            .split_whitespace()
            .find(|it| it.starts_with("http://"))
            .map(str::to_owned)
    });
    let jar = laptop.path("cookies").display().to_string();
    let curl = ["curl", "-sLN", "--noproxy", "*", "-b", &jar, "-c", &jar];
    let page = laptop.node.run(
        &[
            &curl[..],
            &["-o", "/dev/null", "-w", "%{url_effective}", &link],
        ]
        .concat(),
    );
    let state = laptop
        .node
        .spawn(&[&curl[..], &[&format!("{}api/events", page.ok())]].concat());
    wait("the dashboard has the service", || {
        state.output().contains("shop_web")
    });
}
