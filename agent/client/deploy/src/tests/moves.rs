//! Checks what a move from Docker finds, and that a dry run finds the same as the deploy.

use super::images::IMAGE;
use super::node::{Node, REACHED};
use super::owner::{Owner, Way};
use super::{WARNINGS, fail_each_request};
use serde_json::{Value, json};
use skep_client::scripted::ScriptedNode;
use std::fs;

const PROJECT: &str = "services:
  web:
    image: app:latest
    ports: ['8080:80']
    volumes: [data:/data]
    networks: [proxy]
    secrets: [token]
volumes: {data: {}}
networks: {proxy: {external: true}}
secrets: {token: {file: token.txt}}";

fn owner() -> Owner {
    let mut owner = Owner::new(Way::Compose);
    owner.write_release(1);
    fs::write(owner.path("compose.yaml"), PROJECT).unwrap();
    owner
}

/// Returns a new board whose Docker has all that the project needs, with these `changes`.
fn board(changes: &Value) -> Node {
    let mut survey = json!({
        "Volumes": [{"Name": "shop_data", "Source": "shop_data", "Bytes": 2000}],
        "Images": [IMAGE],
        "Networks": [{"Name": "proxy", "Driver": "bridge", "Internal": true}],
    });
    for (key, value) in changes.as_object().unwrap() {
        survey[key] = value.clone();
    }
    Node {
        is_in_no_swarm: true,
        sees_project: true,
        docker_node: Some(REACHED),
        docker_survey: Some(survey),
        ..Node::default()
    }
}

fn container(is_of_project: bool, volume: &str, address: &str) -> Value {
    json!([{
        "Name": "theirs",
        "IsRunning": true,
        "IsOfProject": is_of_project,
        "Mounts": [{"Volume": volume}],
        "Ports": [{"IP": address, "PublicPort": 8080, "Type": "tcp"}],
    }])
}

#[test]
fn a_dry_run_changes_nothing_and_names_each_obstacle_of_the_deploy() {
    let macvlan = json!([{"Name": "proxy", "Driver": "macvlan", "Options": {"parent": "end0"}}]);
    let cases: [(Value, &[&str]); 7] = [
        (json!({}), &[]),
        (
            json!({"Containers": container(false, "", "127.0.0.1")}),
            &[],
        ),
        (
            json!({"Containers": container(false, "shop_data", "0.0.0.0"), "Networks": [], "RoomBytes": 1000}),
            &[
                "writes to volume shop_data, and has port 8080/tcp",
                "could not be found",
                "has room for 1kB",
            ],
        ),
        (json!({"Networks": macvlan}), &["parent: end0"]),
        (
            json!({"ShiftsOwners": true}),
            &["skep volume import shop_data"],
        ),
        (
            json!({"Volumes": [], "SocketFailure": "it is off"}),
            &["it is off", "skep volume create shop_data"],
        ),
        (json!({"Volumes": [], "Images": []}), &[]),
    ];
    for (changes, obstacles) in cases {
        let before = board(&changes);
        let node = ScriptedNode::start(before.clone());
        let mut owner = owner();
        for is_dry_run in [true, false] {
            assert!(*node.script() == before, "{changes}");
            owner.is_dry_run = is_dry_run;
            let refusal = owner.deploy(&node.client()).err().map(|exit| exit.message);
            assert_eq!(
                refusal.is_some(),
                !obstacles.is_empty(),
                "{changes}: {refusal:?}"
            );
            let refusal = refusal.unwrap_or_default();
            for obstacle in obstacles {
                assert!(refusal.contains(obstacle), "{changes}: {refusal}");
            }
        }
        assert_eq!(
            node.script().state == before.state,
            !obstacles.is_empty(),
            "{changes}"
        );
    }
}

#[test]
fn the_project_running_in_docker_fails_the_deploy_but_not_its_dry_run() {
    let node = ScriptedNode::start(board(
        &json!({"Containers": container(true, "shop_data", "::")}),
    ));
    let mut owner = owner();
    owner.is_dry_run = true;
    owner.deploy(&node.client()).unwrap();
    owner.is_dry_run = false;
    let refusal = owner.deploy(&node.client()).unwrap_err().message;
    assert!(refusal.contains("docker compose stop"), "{refusal}");
}

#[test]
fn an_external_network_comes_along_as_no_stacks_own() {
    let after = fail_each_request(&owner(), &board(&json!({}))).unwrap();
    let network = &after.state.objects[&("networks".to_owned(), "proxy".to_owned())];
    assert_eq!(network["Driver"], "overlay");
    assert_eq!(network["Internal"], true);
    assert_eq!(network["Labels"], json!({}));
}

#[test]
fn what_docker_cannot_save_comes_from_the_registry_in_the_same_version() {
    for is_on_board in [false, true] {
        let mut owner = owner();
        let pulled = owner.computer.images.clone();
        let digest = pulled.tagged.unwrap();
        owner.computer.saves_no_layers = true;
        let mut board = board(&json!({"Images": []}));
        if is_on_board {
            let survey = board.docker_survey.as_mut().unwrap();
            survey["Images"] = json!([IMAGE]);
            survey["ImageDigests"] = json!({IMAGE: digest});
            board.fails_image_copies = true;
        }
        let node = ScriptedNode::start(board);
        owner.deploy(&node.client()).unwrap_err();

        let mut registry = pulled;
        registry.build(2);
        owner.computer.registry = Some(registry);
        owner.deploy(&node.client()).unwrap();
        let script = node.script();
        let task = &script.state.services["shop_web"].task_template;
        assert_eq!(task.container_spec.image, format!("{IMAGE}@{digest}"));
        WARNINGS.take();
    }
}
