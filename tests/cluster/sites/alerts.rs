//! What `step` sends to the webhook, and what `ls` shows of new cards.

use skep_tests::sites::{Channel, manual_block};
use skep_tests::within;
use std::time::Duration;

/// Logs the body of each request to `/hook`. nginx reads a body only to pass it on.
const WEBHOOK: &str = "log_format body escape=none $request_body;
    server {
        listen 9000;
        location /hook { access_log hook.log body; proxy_pass http://127.0.0.1:9000/taken; }
        location /taken { return 204; }
    }";

fn alerts(channel: &Channel) -> Vec<String> {
    channel
        .sh("jq -c .text hook.log")
        .lines()
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// Runs two steps at a time, each in a new directory as CI does, until an alert has `text`.
#[track_caller]
fn step_until_alert(channel: &Channel, text: &str) {
    let steps = "for ci in one two; do rm -rf $ci; mkdir $ci; cp shops/sites.key $ci; skep sites step $ci & done; wait; sleep 1";
    within(Duration::from_secs(200), text, || {
        channel.sh(steps).ok();
        alerts(channel)
            .iter()
            .any(|alert| alert.contains(text))
            .then_some(())
    });
    channel.sh(steps).ok();
    let sent = alerts(channel);
    assert_eq!(
        sent.iter().filter(|alert| alert.contains(text)).count(),
        1,
        "{sent:?}"
    );
}

#[test]
fn a_dead_site_a_new_card_and_a_twin_are_each_sent_once() {
    let mut channel = Channel::start_shared();
    channel
        .sites("set", "--all --webhook http://$SERVER:9000/hook")
        .ok();
    channel.bundle("shop.1.skep", "sleep 9999", "volumes: ['/data']");
    channel.sh("sed -i \"s|\\['/data'\\]|['sales:/data'], restart: always|\" stack.yml; printf '\\nvolumes: {sales: {}}' >>stack.yml").ok();
    channel.sites("add", "berlin not-installed").ok();
    channel.release_project("-f stack.yml -p shop").ok();
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    channel.sites("ls", "--filter state!=silent").ok();
    channel
        .sites("ls", "--filter state=dead")
        .fails_with("state is one of");
    channel.sites("step", "").ok();

    drop(board);
    channel.wait_for("berlin", &["silent"]);
    channel
        .sites("step", "")
        .fails_with("has not taken an alert");
    channel.serve(&(manual_block("guides/sites.md", "nginx") + WEBHOOK));
    step_until_alert(&channel, ": site berlin is silent:");

    let _new_card = channel.boot("berlin");
    step_until_alert(&channel, "site berlin is replaced");
    step_until_alert(&channel, "resolved: site berlin is silent");
    let shown = channel.sites("ls", "berlin");
    let remedy = shown
        .exits(1)
        .out
        .split('`')
        .find(|part| part.starts_with("skep sites set"));
    channel.sh(remedy.expect("ls prints a remedy")).ok();
    channel.wait_for("berlin", &["running"]);

    let twin = channel.boot("berlin");
    step_until_alert(&channel, "site berlin is duplicated");
    drop(twin);
    // The site is `replaced` first if the twin has lived long enough to report data.
    within(Duration::from_secs(300), "the site runs again", || {
        let _ = channel.sites("set", "berlin --accept-new-card");
        (channel.sites("ls", "berlin").code == 0).then_some(())
    });
}
