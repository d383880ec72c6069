//! Tests where the verbs take variables from.

use super::{NOTHING, Shop, assert_fails_with, keys};
use crate::compose::{BuildOptions, CreateOptions, Orphans, PsOptions, RunOptions, UpOptions};

const NAMES: &str = "SHOP_TARGET SHOP_UNSET SHOP_STATED=flag";

#[test]
fn a_bare_name_takes_its_value_from_the_projects_environment() {
    let shop = Shop::new(
        "services: {job: {image: busybox, environment: {SHOP_TARGET: production, SHOP_UNSET: own}}}",
    );
    shop.write(".env", "SHOP_TARGET=scratch\nSHOP_STATED=file");
    let compose = shop.compose();

    let mut run = RunOptions::default();
    run.overrides.environment = keys(NAMES);
    compose.run_detached("job", &run).unwrap();
    assert_eq!(
        shop.one_off().unwrap().task_template.container_spec.env,
        ["SHOP_STATED=flag", "SHOP_TARGET=scratch", "SHOP_UNSET=own"]
    );

    assert_eq!(
        compose.complete_variables(&keys(NAMES)).unwrap(),
        ["SHOP_TARGET=scratch", "SHOP_UNSET", "SHOP_STATED=flag"]
    );

    let build = BuildOptions {
        includes_dependencies: false,
        arguments: keys(NAMES),
        docker_options: Vec::new(),
    };
    let (files, _) = compose.open_to_deploy(&[]).unwrap();
    assert_eq!(
        build.for_docker(&files.environment).unwrap(),
        [
            "--build-arg=SHOP_TARGET=scratch",
            "--build-arg=SHOP_STATED=flag"
        ]
    );
}

#[test]
fn the_projects_environment_removes_orphans_only_where_no_flag_decides() {
    let shop = Shop::new("services: {web: {image: busybox}}");
    shop.write(".env", "COMPOSE_REMOVE_ORPHANS=true");
    let compose = shop.compose();
    let (files, _) = compose.open_to_deploy(&[]).unwrap();
    for (orphans, expected) in [(Orphans::AsInEnvironment, true), (Orphans::Keep, false)] {
        let create = CreateOptions {
            orphans,
            ..CreateOptions::default()
        };
        let deploy = compose.deploy_options(&files, "shop", &[], &create);
        assert_eq!(deploy.removes_orphans, expected);
    }
}

#[test]
fn a_missing_env_file_stops_only_the_creation_of_its_service() {
    let shop = Shop::new(
        "services:
  web: {image: busybox, env_file: [{path: spare.env, required: false}]}
  mail: {image: busybox, env_file: ./settings/../mail.env}
  news: {image: busybox, depends_on: [mail]}",
    );
    let compose = shop.compose();
    let up = |named| compose.up(&keys(named), &UpOptions::default());
    for named in ["", "mail", "news"] {
        assert_fails_with(up(named), "services.mail.env_file: open ");
    }
    assert_fails_with(
        compose.run_detached("mail", &RunOptions::default()),
        "services.mail.env_file: open ",
    );
    assert_eq!(shop.take_changes(), NOTHING);
    up("web").unwrap();
    assert_eq!(shop.take_changes(), ["deploy shop_web"]);
    let listed = compose.ps(&[], &PsOptions::default()).unwrap();
    assert_eq!(listed.containers.len(), 1);

    shop.write(
        "compose.yaml",
        "services: {web: {image: busybox, label_file: web.labels}}",
    );
    assert_fails_with(up("web"), "web.labels");
}

#[test]
fn a_missing_secret_or_config_stops_only_the_services_that_mount_it() {
    for (section, source, problem) in [
        ("secrets", "file: absent", "absent: "),
        (
            "secrets",
            "environment: SHOP_UNSET",
            "SHOP_UNSET is not set",
        ),
        ("configs", "file: absent", "absent: "),
    ] {
        let shop = Shop::new(&format!(
            "services: {{web: {{image: busybox}}, mail: {{image: busybox, {section}: [key]}}}}
{section}: {{key: {{{source}}}}}"
        ));
        let up = |named| {
            shop.compose()
                .up(&keys(named), &UpOptions::default())
                .map(drop)
        };
        assert_fails_with(up(""), problem);
        up("web").unwrap();
        assert_eq!(shop.take_changes(), ["deploy shop_web"]);
    }
}

#[test]
fn a_secret_or_config_may_be_empty() {
    for section in ["secrets", "configs"] {
        let shop = Shop::new(&format!(
            "services: {{web: {{image: busybox, {section}: [key]}}}}\n{section}: {{key: {{file: key}}}}"
        ));
        shop.write("key", "");
        shop.deploy();
    }
}
