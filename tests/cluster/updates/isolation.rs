//! An update takes data back only while no customer can have got a confirmation of a write.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};

/// `app` and `till` both reach `db` by its name alone. A customer's sale goes through `till`.
const PROJECT: &str = r##"
x-skep-update: apply
x-server: &server
  image: busybox
  restart: always
  stop_signal: KILL
  deploy: {update_config: {monitor: 2s}}
  command: [sh, -ec, 'mkdir -p /www/cgi-bin; cd /www/cgi-bin; echo "$$CGI" >do; chmod +x do; exec httpd -f -h /www']
services:
  app:
    <<: *server
    image: IMAGE
    pull_policy: every_5s
    command: null
    ports: ['8081:80']
  till:
    <<: *server
    ports: ['8080:80']
    environment:
      CGI: "#!/bin/sh\necho; wget -qO- http://db/cgi-bin/do?$$QUERY_STRING"
  db:
    <<: *server
    volumes: ['data:/data']
    environment:
      CGI: "#!/bin/sh\necho $$QUERY_STRING >>/data/rows; sync /data/rows; echo; echo stored"
volumes: {data: {}}
"##;
const SERVES: &str = "mkdir -p /www; echo open >/www/index.html; exec httpd -f -h /www";

impl Publisher {
    /// `data` is the source of the database's mount.
    fn open_till(self, first_script: &str, data: &str, is_replicated: bool) -> Self {
        let shop = self;
        shop.skep(&format!("load -q -i {}", sample("busybox").display()))
            .ok();
        let replication = if is_replicated {
            "x-skep-replicate: {max-pause: 10s}"
        } else {
            ""
        };
        shop.write(
            "compose.yaml",
            &format!(
                "{replication}{}",
                PROJECT.replace("'data:", &format!("'{data}:"))
            ),
        );
        shop.publish("1", first_script);
        shop.skep("compose up -d --wait").ok();
        shop.wait_for_text(
            "compose history",
            if is_replicated { "point" } else { "deployed" },
        );
        shop
    }

    fn get(&self, port: u16, path: &str) -> String {
        let url = format!("http://{}:{port}/{path}", self.boards[0].address());
        self.laptop.node.run(&["curl", "-sm2", &url]).out
    }

    fn wait_until_open(&self) {
        within(PATIENCE, "both ports answer", || {
            let is_open = self.get(8081, "").contains("open")
                && self.get(8080, "cgi-bin/do?probe").contains("stored");
            is_open.then_some(())
        });
    }
}

#[test]
fn a_failed_migration_goes_back_from_a_replicated_volume() {
    let shop = Publisher::start(1, "busybox").open_till(SERVES, "data", true);
    every_confirmed_sale_stays(&shop);
    let displaced = shop.run("skep volume export shop_data.before-restore-1 | tar -xO ./rows");
    assert!(displaced.ok().contains("migrated"), "{displaced}");
}

#[test]
fn a_failed_migration_goes_back_from_a_directory_of_the_board() {
    let shop = Publisher::start(1, "busybox");
    let dir = shop.boards[0].dir().join("sales");
    fs::create_dir(&dir).unwrap();
    let shop = shop.open_till(SERVES, &dir.to_string_lossy(), false);
    every_confirmed_sale_stays(&shop);
    let displaced = fs::read_to_string(dir.with_file_name("sales.before-restore-1").join("rows"));
    assert!(displaced.unwrap().contains("migrated"));
}

fn every_confirmed_sale_stays(shop: &Publisher) {
    let is_closing = AtomicBool::new(false);
    let ledger = std::thread::scope(|scope| {
        let customer = scope.spawn(|| {
            let numbers = (0..10_000).take_while(|_| !is_closing.load(Ordering::Relaxed));
            let sales = numbers.map(|number| format!("sale{number}"));
            let confirmed = sales.filter(|sale| {
                std::thread::sleep(std::time::Duration::from_millis(50));
                shop.get(8080, &format!("cgi-bin/do?{sale}"))
                    .contains("stored")
            });
            confirmed.collect::<Vec<_>>()
        });
        shop.publish(
            "2",
            "wget -qO- http://db/cgi-bin/do?migrated; sleep 1; exit 1",
        );
        shop.wait_for_text("status", "was taken back with its data");
        shop.wait_until_open();
        shop.publish("3", SERVES);
        shop.wait_for_version("3");
        shop.wait_until_open();
        is_closing.store(true, Ordering::Relaxed);
        customer.join().unwrap()
    });

    let rows = shop.skep("compose exec -T db cat /data/rows");
    let rows = rows.lines();
    let lost: Vec<_> = ledger
        .iter()
        .filter(|sale| !rows.contains(&sale.as_str()))
        .collect();
    assert!(
        ledger.len() > 10 && lost.is_empty(),
        "{lost:?} of {}",
        ledger.len()
    );
    assert!(!rows.contains(&"migrated"));
}

#[test]
fn a_project_that_needs_its_network_runs_again_and_is_not_isolated_twice() {
    let calls_out = format!("ping -c 1 -W 1 10.77.0.1; {SERVES}");
    let shop = Publisher::start(1, "busybox").open_till(&calls_out, "data", false);
    shop.publish("2", &calls_out);
    shop.wait_for_text("status", "the old image fails without a network too");
    shop.wait_for_version("1");
    shop.wait_until_open();

    shop.publish("3", &calls_out);
    shop.wait_for_version("3");
    shop.wait_until_open();
}
