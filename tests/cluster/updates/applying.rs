//! `x-skep-update: apply` with a good image, one that migrates the data and crashes, and one that
//! crashes late.

use super::*;
use skep_tests::shop::printed_command;

const SERVES: &str = "psql -c 'create table if not exists sales (n int)'; exec sleep 1d";
const MIGRATES_AND_CRASHES: &str =
    "psql -c 'alter table sales rename to receipts'; echo spoilt > /files/state; sync; exit 1";
const CRASHES_LATE: &str = "until [ -e /files/trigger ]; do sleep 0.2; done; exit 1";
const PHRASE: &str = "--passphrase-file ../passphrase";

const PROJECT: &str = "
x-skep-update: apply
x-quick: &quick {stop_signal: KILL, deploy: {update_config: {monitor: 3s}}}
services:
  app:
    <<: *quick
    image: IMAGE
    pull_policy: every_5s
    user: root
    environment: {PGHOST: db, PGUSER: postgres, PGPASSWORD: secret}
    volumes: ['files:/files']
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:sample
    secrets: [password]
    volumes: ['db:/var/lib/postgresql/data']
    healthcheck: {test: 'PGPASSWORD=secret psql -h 127.0.0.1 -U postgres -c select', interval: 1s, start_period: 2m}
volumes: {files: {}, db: {}}
secrets: {password: {file: password}}
";

impl Publisher {
    fn open_shop(managers: usize, more: &str) -> Self {
        let shop = Self::start(managers, "postgres");
        shop.publish("1", SERVES);
        shop.write("compose.yaml", &format!("{PROJECT}{more}"));
        shop.write("password", "secret");
        shop.write("../passphrase", "correct horse");
        let base = sample("postgres");
        shop.skep(&format!("load -q -i {}", base.display())).ok();
        shop.skep("compose up -d --wait").ok();
        shop.in_service("app", "echo sound > /files/state");
        shop.sell(1);
        shop
    }

    #[track_caller]
    fn in_service(&self, service: &str, script: &str) -> String {
        within(PATIENCE, &format!("{service} runs {script}"), || {
            let output = self.skep(&format!("compose exec -T {service} sh -c \"{script}\""));
            (output.code == 0).then(|| output.out.trim().to_owned())
        })
    }

    fn sell(&self, number: usize) {
        self.in_service(
            "app",
            &format!("psql -c 'insert into sales values ({number})'"),
        );
    }

    fn sales(&self) -> String {
        let lines = self.in_service("app", "psql -Atc 'select n from sales order by n'");
        lines.replace('\n', " ")
    }

    fn takes_a_good_image_and_keeps_it(&self) {
        self.wait_for_version("2");
        self.wait_for_text("compose history", "current (update of");
        self.sell(2);
        let again = self.skep("compose up -d --wait");
        again.ok();
        assert!(!text(&again).contains("Recreating"), "{again}");
        let one_off = self.skep("compose run --rm -T app sh -c 'echo $VERSION'");
        assert_eq!(one_off.ok().trim(), "2");
    }

    /// `meanwhile` runs once the release has begun, and has no verdict yet.
    fn takes_a_failed_migration_back(&mut self, meanwhile: fn(&mut Self)) {
        self.publish("3", MIGRATES_AND_CRASHES);
        self.wait_for_text("compose history", "deploying, current");

        meanwhile(self);
        self.wait_for_text("status", "taken back with its data");
        self.wait_for_version("2");
        assert_eq!(self.sales(), "1 2");
        assert_eq!(self.in_service("app", "cat /files/state"), "sound");

        self.wait_for_text("compose history", "shop_db.before-restore-1");
        let displaced = "skep volume export shop_files.before-restore-1 | tar -xO ./state";
        assert_eq!(self.run(displaced).ok().trim(), "spoilt");
        self.wait_for_alerts("UpdateFailed", 1);
        self.wait_for_text("compose pull --dry-run app", "not tried again");
        self.skep("compose up -d --wait").ok();
        self.wait_for_version("2");
    }

    fn keeps_the_data_after_a_late_crash(&self, alerts: usize) {
        self.publish("4", CRASHES_LATE);
        self.wait_for_version("4");
        self.sell(3);
        self.in_service("app", "touch /files/trigger");
        self.wait_for_text("status", "its new image stays");
        self.wait_for_text("compose history", "failed, current");

        let alerts = self.wait_for_alerts("UpdateFailed", alerts);

        let alert = alerts.iter().rfind(|alert| alert.contains("UpdateFailed"));
        let command = printed_command(alert.unwrap(), "shop");
        self.run(&format!("{command} --force")).ok();
        self.wait_for_version("2");
        assert_eq!(self.sales(), "1 2");
    }
}

#[test]
fn with_restore_points_and_a_new_leader() {
    let mut shop = Publisher::open_shop(3, "x-skep-replicate: {max-pause: 10s}");
    shop.publish("2", SERVES);
    shop.takes_a_good_image_and_keeps_it();
    shop.takes_a_failed_migration_back(|shop| {
        let leader = shop.boards.leader();
        shop.boards[leader].kill_agent();
        shop.boards.leader_except(&[leader]);
        shop.boards[leader].start_agent();
    });
    shop.keeps_the_data_after_a_late_crash(2);

    shop.run("skep compose down; skep compose up -d --wait")
        .ok();
    shop.wait_for_version("2");
    assert_eq!(shop.sales(), "1 2");
}

#[test]
fn without_replication() {
    let mut shop = Publisher::open_shop(1, "");
    shop.publish("2", SERVES);
    shop.takes_a_good_image_and_keeps_it();
    shop.takes_a_failed_migration_back(|shop| {
        shop.boards[0].kill_agent();
        shop.boards[0].start_agent();
    });
    shop.keeps_the_data_after_a_late_crash(2);
}

#[test]
fn a_restored_fleet_keeps_the_updated_image() {
    let old = Publisher::start(1, "busybox");
    let project = "x-skep-update: apply
services: {app: {image: 'IMAGE', pull_policy: every_5s, stop_signal: KILL}}";
    old.write("compose.yaml", project);
    old.publish("1", "exec sleep 1d");
    old.skep("compose up -d --wait").ok();
    old.publish("2", "exec sleep 1d");
    old.wait_for_version("2");
    old.write("../passphrase", "correct horse");
    old.skep(&format!("backup create {PHRASE} -o ../fleet.backup"))
        .ok();

    let new = Publisher::start(1, "busybox");
    assert_eq!(new.image, old.image);
    new.write("compose.yaml", project);
    new.write("../passphrase", "correct horse");
    let file = old.laptop.path("fleet.backup");
    new.skep(&format!("backup restore {PHRASE} {}", file.display()))
        .ok();
    new.skep("compose up -d --wait").ok();
    new.wait_for_version("2");
}

#[test]
fn no_container_is_replaced_without_its_restore_point() {
    replaces_no_container_without_room(true);
}

#[test]
fn no_container_is_replaced_without_its_local_point() {
    replaces_no_container_without_room(false);
}

fn replaces_no_container_without_room(is_replicated: bool) {
    let shop = Publisher::start_with(1, "busybox", |board| board.use_disk(200));
    let project = "x-skep-update: apply
services: {app: {image: 'IMAGE', pull_policy: every_5s, stop_signal: KILL, volumes: ['data:/data']}}
volumes: {data: {}}";
    shop.write(
        "compose.yaml",
        &format!("x-skep-replicate: {is_replicated}\n{project}"),
    );
    shop.publish("1", "exec sleep 1d");
    shop.skep("compose up -d --wait").ok();
    shop.wait_for_text(
        "compose history",
        if is_replicated { "point" } else { "deployed" },
    );
    let container = || shop.skep("inspect -f {{.Id}} shop-app-1");
    let before = container();

    // The card has no room for a second copy of this.
    shop.in_service(
        "app",
        "head -c 110000000 /dev/urandom > /data/large; sync /data/large",
    );
    shop.publish("2", "touch /data/migrated; exec sleep 1d");
    shop.wait_for_text("status", "restore point");
    shop.wait_for_version("1");
    assert_eq!(container().ok(), before.ok());
    assert_eq!(shop.in_service("app", "ls /data"), "large");
}

/// The card has no room for a second copy of the database, and the photos must not be fetched again.
#[test]
fn without_room_a_night_is_the_point() {
    let shop = Publisher::start_with(1, "busybox", |board| board.use_disk(200));
    let project = "x-skep-update: apply
services: {app: {image: 'IMAGE', pull_policy: every_5s, stop_signal: KILL, volumes: ['data:/data', 'photos:/photos']}}
volumes: {data: {}, photos: {}}";
    shop.write("compose.yaml", project);
    shop.write("../passphrase", "correct horse");
    shop.publish("1", "exec sleep 1d");
    shop.skep("compose up -d --wait").ok();
    let agent = shop.boards[0].agent_pid().to_string();
    let disk = shop.laptop.path("usb").display().to_string();
    let plug = format!("mkdir -p {disk} /srv/usb; mount --bind {disk} /srv/usb");
    shop.boards[0]
        .run(&["nsenter", "-t", &agent, "-m", "sh", "-ec", &plug])
        .ok();
    shop.skep(&format!(
        "backup schedule --keep last=1 {PHRASE} /srv/usb/skep"
    ))
    .ok();
    shop.in_service(
        "app",
        "head -c 110000000 /dev/urandom > /data/large; echo cat > /photos/one; sync",
    );
    let state = || {
        shop.in_service(
            "app",
            "ls /data; md5sum /data/large; stat -c %i /photos/one",
        )
    };
    let before = state();

    shop.publish(
        "2",
        "echo spoilt 1<> /data/large; touch /data/migrated; sync; exit 1",
    );
    shop.wait_for_text("status", "taken back with its data");
    shop.wait_for_version("1");
    assert_eq!(state(), before);

    // The owner can take back an update that has passed, and a night keeps what that displaces.
    shop.publish("3", "echo new 1<> /data/large; exec sleep 1d");
    shop.wait_for_version("3");
    shop.skep("backup schedule --now").ok();
    let returned = text(&shop.skep("compose rollback --with-data --force"));
    let (_, displaced) = returned
        .split_once("before the restore is backup ")
        .expect(&returned);
    shop.wait_for_version("1");
    assert_eq!(state(), before);
    let displaced = displaced.lines().next().unwrap().trim_end_matches('.');
    shop.skep(&format!(
        "backup extract {PHRASE} -o ../displaced {displaced} shop_data/large"
    ))
    .ok();
    assert_eq!(
        shop.run("head -n1 ../displaced/volumes/shop_data/large")
            .ok(),
        "new"
    );
    let shown = shop.skep("backup schedule --now");
    assert!(!text(&shown).contains("has been set back"), "{shown}");
}
