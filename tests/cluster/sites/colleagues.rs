//! Several directories share one roster through the channel.

use super::assert_serves;
use skep_tests::dir_contains;
use skep_tests::sites::{Channel, SHARED_URLS, manual_block};

/// Has six colleagues, each with only the key, add a site at the same time.
pub(super) fn add_sites_at_once(channel: &Channel) {
    let script = "for n in 1 2 3 4 5 6; do
            mkdir ci$n; cp shops/sites.key ci$n; skep sites add ci$n new-$n --set CITY=$n & pids=\"$pids $!\"
        done
        for pid in $pids; do wait $pid; done";
    channel.sh(script).ok();
    let names = channel.sites("ls", "-q --filter name=new-");
    assert_eq!(names.lines().len(), 6, "{names}");
    channel
        .sh("skep sites pull shops new-3; diff -r shops/sites/new-3 ci3/sites/new-3")
        .ok();
}

#[test]
fn commands_at_the_same_time_lose_nothing() {
    let channel = Channel::start_shared();
    add_sites_at_once(&channel);
    channel
        .sh("diff -r shops/public/orders srv/shops/orders")
        .ok();
    for private in ["PRIVATE KEY", "SWMTKN", "OWNER_PASSWORD", "CITY"] {
        assert!(!dir_contains(&channel.path("srv"), private), "{private}");
    }
}

#[test]
fn no_old_copy_and_no_old_file_brings_a_value_back() {
    let channel = Channel::start_shared();
    (1..=3).for_each(|number| channel.web_bundle(number));
    channel.sites("add", "berlin --set CITY=revoked").ok();
    channel.sites("release", "shop.1.skep").ok();
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    channel
        .sh("cp -a shops copy; cp -a shops stale; cp -a srv/shops backup; rm -r copy/public")
        .ok();
    channel.sites("set", "berlin CITY=new").ok();
    assert_serves(&board, "1 new");
    let released = channel.sh("skep sites release copy shop.2.skep");
    assert!(
        released.ok().contains("Delta from shop.1.skep"),
        "{released}"
    );
    assert_serves(&board, "2 new");

    // The server returns to its backup, and hides what the site has reported since.
    channel
        .sh("mv srv/shops newest; cp -a backup srv/shops")
        .ok();
    board.disconnect();
    channel
        .sh("cp backup/reports/berlin srv/shops/reports; skep sites release stale shop.3.skep")
        .ok();
    board.reconnect();
    skep_tests::until("the site refuses the order", || {
        board
            .info("{{.Warnings}}")
            .contains("from a directory that is older")
            .then_some(())
    });
    assert_serves(&board, "2 new");
    skep_tests::until("the site's report reaches the directory", || {
        let step = channel.sh("skep sites step stale");
        step.err
            .contains("is older than the orders of berlin")
            .then(|| step.fails())
            .map(drop)
    });
    channel
        .sh("skep sites step copy")
        .fails_with("move copy/roster.json away");

    // Without that change, the newest directory repairs the server.
    channel
        .sh("rm -r srv/shops/*; skep sites set copy berlin CITY=last")
        .ok();
    assert_serves(&board, "2 last");
    channel.wait_for("berlin", &["running runs shop.2.skep"]);
}

#[test]
fn a_restored_server_and_a_wrong_removal_need_no_visit() {
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin --set CITY=old").ok();
    channel.sites("add", "paris").ok();
    channel.sites("release", "shop.1.skep").ok();
    // An alert is one more revision of `step`, also if its webhook is down.
    channel
        .sites("set", "--all --webhook http://$SERVER:9/alerts")
        .ok();
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    let restore_after = |city: &str| {
        channel
            .sh("rm -rf cron backup; cp -a shops cron; cp -a srv/shops backup")
            .ok();
        channel.sites("set", &format!("berlin CITY={city}")).ok();
        assert_serves(&board, &format!("1 {city}"));
        channel.sh("rm -r srv/shops/roster srv/shops/orders; cp -a backup/roster backup/orders srv/shops").ok();
        skep_tests::until("cron's directory is known to be outdated", || {
            let shown = channel.sh("skep sites step cron || skep sites ls cron").out;
            shown.contains("older than").then_some(())
        });
    };

    restore_after("new");
    for decision in [
        "set cron paris CITY=any",
        "add cron rome",
        "run cron paris -- ps",
        "ls cron paris --doctor",
    ] {
        channel
            .sh(&format!("skep sites {decision}"))
            .fails_with("older than the orders of berlin");
    }
    channel.sites("set", "--all --webhook ''").ok();
    channel.wait_for("berlin", &["running"]);
    assert!(
        channel
            .sh("skep sites ls cron berlin")
            .out
            .contains("CITY=\"new\"")
    );

    restore_after("newer");
    channel
        .sh("skep sites set cron paris CITY=forced --force")
        .ok();
    channel.sites("step", "").fails_with("(for berlin)");
    channel.sh("rm shops/roster.json").ok();
    channel.sites("set", "berlin --force").ok();
    assert_serves(&board, "1 new");
    channel.sites("set", "berlin CITY=again").ok();
    assert_serves(&board, "1 again");

    channel.sh("mkdir ci later; cp shops/sites.key ci; skep sites rm ci berlin; skep sites rm ci --undo berlin").ok();
    assert!(channel.sites("ls", "berlin").out.contains("CITY=\"again\""));
    channel.sites("set", "berlin CITY=back").ok();
    assert_serves(&board, "1 back");

    channel
        .sh("rm -r backup; cp -a srv/shops backup; skep sites rekey shops shops/recovery.key")
        .ok();
    channel
        .sh("skep sites add shops rome; rm -r srv/shops/*; cp -a backup/* srv/shops")
        .ok();
    channel.sites("set", "berlin CITY=last").ok();
    assert_serves(&board, "1 last");
    channel
        .sh("cp shops/sites.key later; skep sites pull later berlin rome")
        .ok();
}

#[test]
fn a_directory_of_rclone_becomes_shared_and_then_moves() {
    let mut channel = Channel::start();
    channel.web_bundle(1);
    channel.sites("add", "berlin --set CITY=Bonn").ok();
    channel.publish("release", "shop.1.skep");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    // A checkout without the large files must not make rclone delete them.
    channel.sh("rm -r shops/public/blobs; skep sites step shops; diff -r shops/public/blobs srv/shops/blobs").ok();

    let guide =
        manual_block("guides/sites.md", "nginx").replace("listen 443", "listen 80; listen 443");
    let open = guide
        .replace("auth_basic shops;", "")
        .replace("server_name", "# ");
    let locations = &guide[guide.find("    location /shops/ ").unwrap()..];
    let both = format!(
        "{} {}",
        open.trim_end().trim_end_matches('}'),
        locations.replace("/shops/", "/new/")
    );
    channel.serve(&both);
    channel
        .sh(&manual_block("guides/sites.md", "sh").replace("/etc/nginx/", ""))
        .ok();
    channel.sh("cp -a shops unshared").ok();
    channel
        .sites("set", "--all --upload https://$SERVER/shops")
        .ok();
    channel
        .sh("skep sites set unshared --all --upload https://$SERVER/shops")
        .fails_with("get the present sites.key");
    channel
        .sh("mkdir colleague; cp shops/sites.key colleague")
        .ok();

    let new_urls = SHARED_URLS.replace("/shops", "/new");
    channel
        .sh(&format!("skep sites set colleague --all {new_urls}"))
        .ok();
    channel.sites("set", "berlin CITY=Ulm").ok();
    assert_serves(&board, "1 Ulm");
    skep_tests::until("the site reports to the new server", || {
        channel
            .path("srv/new/reports/berlin")
            .exists()
            .then_some(())
    });
    channel
        .sh("rm -r srv/shops; skep sites rekey shops shops/recovery.key")
        .ok();
    channel
        .sh("skep sites step colleague")
        .fails_with("get the present sites.key");
    channel.sh("cp shops/sites.key colleague; skep sites pull colleague; skep sites set colleague berlin CITY=Kiel").ok();
    assert_serves(&board, "1 Kiel");
}

#[test]
fn a_project_that_may_lack_a_colleagues_release_is_stopped_once() {
    let channel = Channel::start_shared();
    let write_project = |word: &str| {
        let service = format!("{{image: busybox, restart: always, command: [echo, {word}]}}");
        channel.write(
            "compose.yaml",
            &format!("{{name: shop, services: {{web: {service}}}}}"),
        );
    };
    channel.sites("add", "berlin").ok();
    write_project("old");
    channel.release_project("").ok();
    channel.sh("cp -a shops unaware").ok();
    write_project("new");
    channel.release_project("").ok();

    channel.sh("rm -r shops; mv unaware shops").ok();
    write_project("old");
    let reminder = "another directory has released shop.2.skep";
    assert!(channel.sites("ls", "-q").out.contains("berlin"));
    assert!(
        channel
            .release_project("--dry-run")
            .exits(0)
            .err
            .contains(reminder)
    );
    channel.release_project("").fails_with(reminder);
    assert!(
        channel
            .sites("ls", "--format {{.Wanted}}")
            .out
            .contains("shop.2.skep")
    );
    channel.release_project("").ok();
}

#[test]
fn a_change_for_all_names_the_sites_that_it_has_not_reached() {
    let channel = Channel::start_shared();
    channel.sites("add", "berlin --set CITY=Bonn").ok();
    let mut board = channel.boot("berlin");
    channel.wait_for("berlin", &["idle"]);
    let changed = channel.sites("set", "--all CITY=Ulm");
    assert!(
        changed
            .exits(0)
            .err
            .contains("the new CITY does not reach site berlin"),
        "{changed}"
    );

    board.stop_agent();
    channel
        .sh("echo next:$(openssl passwd -apr1 NEW) >>shops-all")
        .ok();
    let reminder = "site berlin may still use them";
    let changed = channel.sites("set", "--all --url https://next:NEW@$SERVER/shops");
    assert!(changed.exits(0).err.contains(reminder), "{changed}");
    assert!(channel.sites("ls", "").err.contains(reminder));
    board.start_agent();
    skep_tests::until("the site has the new password", || {
        (!channel.sites("ls", "").err.contains(reminder)).then_some(())
    });
    channel.sh("sed -i /^site:/d shops-all").ok();
    assert!(channel.run_at("berlin", "node ls").contains("Leader"));
}
