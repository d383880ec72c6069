//! Tests what a verb does to the services beside the named ones.

use super::{Shop, assert_fails_with, keys};
use crate::compose::{RunOptions, UpOptions, WaitOptions};

const CHAIN: &str = "services:
  db: {image: busybox, command: first}
  api: {image: busybox, depends_on: {db: {condition: service_started, restart: true}}}
  web: {image: busybox, depends_on: {api: {condition: service_started, restart: true}}}
  mail: {image: busybox, depends_on: {db: {condition: service_started, restart: false}}}";

#[test]
fn a_dependant_restarts_with_its_dependency_if_it_asks_to() {
    let shop = Shop::deployed(CHAIN);
    let compose = shop.compose();
    let wait = WaitOptions::default();
    compose.restart(&keys("db"), wait).unwrap();
    assert_eq!(
        shop.take_changes(),
        ["restart shop_api", "restart shop_db", "restart shop_web"]
    );
    compose.restart_alone(&keys("db"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["restart shop_db"]);

    compose.stop(&keys("api"), wait).unwrap();
    compose.restart(&keys("db"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["stop shop_api", "restart shop_db"]);
}

#[test]
fn no_deps_leaves_out_every_kind_of_dependency() {
    for relation in ["depends_on: [db]", "links: [db]", "links: ['db:store']"] {
        let shop = Shop::new(&format!(
            "services: {{db: {{image: busybox}}, web: {{image: busybox, {relation}}}}}"
        ));
        let mut up = UpOptions::default();
        up.create.omits_dependencies = true;
        shop.compose().up(&keys("web"), &up).unwrap();
        let mut run = RunOptions::default();
        run.create.omits_dependencies = true;
        shop.compose().run_detached("web", &run).unwrap();
        assert!(!shop.swarm().services.contains_key("shop_db"), "{relation}");
    }
}

#[test]
fn no_deps_cannot_leave_out_the_owner_of_a_namespace() {
    let shop = Shop::new(
        "services: {vpn: {image: busybox}, web: {image: busybox, network_mode: 'service:vpn'}}",
    );
    let mut up = UpOptions::default();
    up.create.omits_dependencies = true;
    let compose = shop.compose();
    assert_fails_with(
        compose.up(&keys("web"), &up),
        "shop_vpn, which is not deployed",
    );
    compose.up(&keys("vpn"), &up).unwrap();
    compose.up(&keys("web"), &up).unwrap();
}

#[test]
fn no_recreate_changes_only_the_scale() {
    let shop = Shop::deployed("services: {web: {image: busybox}}");
    shop.write(
        "compose.yaml",
        "services: {web: {image: busybox, command: other, scale: 3}}",
    );
    let mut up = UpOptions::default();
    up.create.keeps_existing = true;
    shop.compose().up(&[], &up).unwrap();
    let spec = shop.swarm().services["shop_web"].spec.clone();
    assert_eq!(spec.mode.replicas(), 3);
    assert!(spec.task_template.container_spec.args.is_empty());
}
