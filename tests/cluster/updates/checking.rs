//! `pull --dry-run`, and `x-skep-update: notify`.

use super::*;

const SERVES: &str = "exec sleep 1d";

fn project(more: &str) -> String {
    format!(
        "services:
  app: {{image: 'IMAGE', restart: always, pull_policy: every_5s, stop_signal: KILL, deploy: {{update_config: {{monitor: 1s}}}}}}
  worker: {{image: 'IMAGE', restart: always, stop_signal: KILL, deploy: {{update_config: {{monitor: 1s}}}}}}
{more}"
    )
}

#[test]
fn a_dry_run_names_the_stale_services_and_reads_no_layer() {
    let shop = Publisher::start(1, "busybox");
    shop.publish("1", SERVES);
    shop.write("compose.yaml", &project(""));
    // The same image has another digest after `docker save`.
    shop.run(&format!(
        "skopeo copy -q oci:../layout:next docker-archive:../app.tar:{}
         skep load -q -i ../app.tar; skep compose up -d",
        shop.image
    ))
    .ok();
    let current = shop.skep("compose pull --dry-run");
    assert!(current.ok().is_empty(), "{current}");
    assert!(current.err.contains("is up to date"), "{current}");

    shop.publish("2", SERVES);
    let blobs = shop.requests("GET", "blobs");
    let stale = shop.skep("compose pull --dry-run");
    let named = stale
        .ok()
        .lines()
        .filter(|line| line.contains("a newer image"));
    let named: Vec<_> = named.filter_map(|line| line.split(':').next()).collect();
    assert_eq!(named, ["app", "worker"], "{stale}");
    assert_eq!(shop.requests("GET", "blobs"), blobs + 1, "only the config");
    shop.skep("compose up -d").ok();
    shop.wait_for_version("1");

    shop.run("rm ../docker/config.json").ok();
    shop.skep("compose pull --dry-run").fails_with("skep login");
}

#[test]
fn notify_tells_once_and_costs_no_pull() {
    let mut shop = Publisher::start(3, "busybox");
    shop.publish("1", SERVES);
    shop.write("compose.yaml", &project("x-skep-update: notify"));
    let deployed = shop.skep("compose up -d --wait");
    deployed.ok();
    assert!(!deployed.err.contains("pull_policy"), "{deployed}");
    let checks = shop.requests("HEAD", "manifests");
    let pulls = shop.requests("GET", "");
    within(PATIENCE, "the leader checks twice", || {
        (shop.requests("HEAD", "manifests") >= checks + 2).then_some(())
    });
    assert_eq!(shop.requests("GET", ""), pulls);

    shop.registry = None;
    within(PATIENCE, "a check fails", || {
        let leader = &shop.boards[shop.boards.leader()];
        leader
            .log()
            .contains("update of project shop")
            .then_some(())
    });
    shop.start_registry();
    shop.publish("2", SERVES);
    shop.wait_for_text("status", "has a newer image");
    shop.wait_for_alerts("ImageOutdated", 1);

    let leader = shop.boards.leader();
    shop.boards[leader].reboot();
    let checks = shop.requests("HEAD", "manifests");
    within(PATIENCE, "the next leader checks for half a minute", || {
        (shop.requests("HEAD", "manifests") >= checks + 6).then_some(())
    });
    shop.wait_for_text("status", "has a newer image");
    let alerts = shop.webhook.firing_alerts();
    let notices = alerts
        .iter()
        .filter(|alert| alert.contains("ImageOutdated"));
    assert_eq!(notices.count(), 1, "{alerts:#?}");
    assert_eq!(shop.requests("GET", ""), 0);
    shop.wait_for_version("1");

    shop.run("skep compose pull; skep compose up -d --wait")
        .ok();
    shop.wait_for_version("2");
    shop.wait_for("status", |shown| !shown.contains("newer image"));
    for number in 0..3 {
        assert!(!shop.boards[number].log().contains(PASSWORD));
    }
}

#[test]
fn an_image_that_adds_a_volume_is_not_applied() {
    let shop = Publisher::start(1, "busybox");
    shop.publish("1", SERVES);
    shop.write("compose.yaml", &project("x-skep-update: apply"));
    shop.skep("compose up -d --wait").ok();
    shop.run("umoci config --image ../layout:base --config.volume /var/lib/app/")
        .ok();
    shop.publish("2", SERVES);
    shop.wait_for_text("status", "adds or drops the volume /var/lib/app,");
    shop.wait_for_version("1");
}
