//! An update takes data back only while no customer can have been told of a write.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};

/// `app` and `till` both reach `db` by its name alone. A customer's sale goes through `till`.
const PROJECT: &str = r##"
x-skep-update: apply
x-skep-replicate: {max-pause: 10s}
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
    fn with_till(first_script: &str) -> Self {
        let shop = Self::start(1, "busybox");
        shop.skep(&format!("load -q -i {}", sample("busybox").display()))
            .ok();
        shop.write("compose.yaml", PROJECT);
        shop.publish("1", first_script);
        shop.skep("compose up -d --wait").ok();
        shop.wait_for_text("compose history", "point");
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
fn a_failed_migration_goes_back_and_every_confirmed_sale_stays() {
    let shop = Publisher::with_till(SERVES);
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
    let displaced = shop.run("skep volume export shop_data.before-restore-1 | tar -xO ./rows");
    assert!(displaced.ok().contains("migrated"), "{displaced}");
}

#[test]
fn a_project_that_needs_its_network_runs_again_and_is_not_isolated_twice() {
    let calls_out = format!("ping -c 1 -W 1 10.77.0.1; {SERVES}");
    let shop = Publisher::with_till(&calls_out);
    shop.publish("2", &calls_out);
    shop.wait_for_text("status", "the old image fails without a network too");
    shop.wait_for_version("1");
    shop.wait_until_open();

    shop.publish("3", &calls_out);
    shop.wait_for_version("3");
    shop.wait_until_open();
}
