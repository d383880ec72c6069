//! Tests what a one-off mounts.

use super::{NOTHING, Shop, assert_fails_with, keys};
use crate::compose::RunOptions;
use crate::compose::fetch::describe_writes;
use skep_console::exit::CliResult;
use skep_types::volume::Location;

const DB: &str = "services: {db: {image: busybox, volumes: ['data:/data'], ports: ['8080:80']}}
volumes: {data: , spare: }";

fn run_with_volumes(shop: &Shop, volumes: &str) -> CliResult<String> {
    let mut options = RunOptions::default();
    let dir = shop.directory.path().display().to_string();
    options.overrides.volumes = keys(&volumes.replace("PROJECT", &dir));
    options.overrides.ports = keys("9090:90");
    shop.compose().run_detached("db", &options)
}

#[test]
fn a_one_off_gets_the_volumes_and_ports_of_its_flags() {
    let shop = Shop::deployed(DB);
    shop.write("seed.sql", "rows");
    let volumes = "spare:/data backup:/backup /srv/dumps:/dumps PROJECT/seed.sql:/seed.sql:ro";
    run_with_volumes(&shop, volumes).unwrap();
    let spec = shop.one_off().unwrap();
    let mounts = &spec.task_template.container_spec.mounts;
    let at = |target| mounts.iter().find(|mount| mount.target == target).unwrap();
    assert_eq!(mounts.len(), 4);
    assert_eq!(at("/data").source, "shop_spare");
    assert_eq!(at("/backup").source, "backup");
    assert_eq!(at("/dumps").source, "/srv/dumps");
    assert!(at("/seed.sql").project().unwrap().is_immutable);
    // With the project's label, `down -v` would remove a volume that the project does not have.
    assert!(
        at("/backup")
            .volume_options
            .as_ref()
            .unwrap()
            .labels
            .is_empty()
    );
    let spec = serde_json::to_value(spec).unwrap();
    let ports = spec["EndpointSpec"]["Ports"].as_array().unwrap();
    assert_eq!(ports.len(), 1);
    assert_eq!(ports[0]["PublishedPort"], 9090);
}

#[test]
fn a_mount_that_would_not_be_what_the_user_means_is_refused() {
    let shop = Shop::deployed(DB);
    shop.swarm().volumes.push(Location {
        name: "backup".to_owned(),
        node_id: "pi1".to_owned(),
        hostname: "pi1".to_owned(),
        ..Location::default()
    });
    for (volume, expected) in [
        ("PROJECT:/app:ro", "is the whole project"),
        ("../elsewhere:/in:ro", "outside the project"),
        ("backup:/backup", "volume backup is on board pi1"),
        ("data::ro", "invalid --volume"),
    ] {
        assert_fails_with(run_with_volumes(&shop, volume), expected);
    }
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn only_a_path_that_a_one_off_can_write_is_named_with_its_volume() {
    let shop = Shop::new(
        "services: {dump: {image: busybox, volumes: ['./out:/out', './in:/in:ro', '/srv/log:/log']}}",
    );
    shop.compose()
        .run_detached("dump", &RunOptions::default())
        .unwrap();
    let name = shop.one_off().unwrap().name;
    let warnings = describe_writes(&shop.swarm().services[&name]);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("writes to ./out stays"),
        "{warnings:?}"
    );
    assert!(
        warnings[0].contains("skep volume export shop_skep-project.out "),
        "{warnings:?}"
    );
}
