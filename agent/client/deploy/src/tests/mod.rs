//! Fails each request of each kind of deploy in turn, in every way, and checks three laws:
//!
//! 1. A deploy succeeds only if the swarm has exactly what the deploy without a fault gives it.
//! 2. A deploy that succeeds has repeated the failed request, or has warned that it went on without.
//! 3. The same deploy, run again, finishes the job.

mod images;
mod moves;
mod node;
mod owner;

use crate::look::WARNINGS;
use node::{Node, OTHER, REACHED};
use owner::{Owner, Way};
use skep_client::scripted::{Fault, Request, ScriptedNode};

const STACK: &str = "shop";

/// Checks the laws for one deploy, and returns the node after it, or the deploy's refusal.
fn fail_each_request(owner: &Owner, before: &Node) -> Result<Node, String> {
    let deploy =
        |node: &ScriptedNode<Node>| owner.deploy(&node.client()).map_err(|exit| exit.message);
    let sound = ScriptedNode::start(before.clone());
    let expected_result = deploy(&sound);
    let expected = sound.script().clone();
    assert_eq!(WARNINGS.take(), 0);
    let is_finished = |node: &Node| {
        node.state == expected.state
            && node.images.tagged == expected.images.tagged
            && node.looks_until_verdict == 0
    };
    let mut resumed = vec![before.clone()];
    let mut violations = Vec::new();
    for index in 0..sound.requests().len() {
        for fault in Fault::ALL {
            let node = ScriptedNode::start(before.clone());
            node.fail(index, fault);
            let has_succeeded = deploy(&node).is_ok();
            let has_warned = WARNINGS.take() > 0;
            let requests = node.requests();
            let failed = &requests[index];
            let mut check = |holds: bool, what: &str| {
                if !holds {
                    violations.push(format!(
                        "{fault:?} at request {index}, {}: {what}",
                        failed.path
                    ));
                }
            };
            if has_succeeded && looks_like_registry_failure(owner, failed, fault) {
                let mut after = node.script();
                let images = after
                    .state
                    .services
                    .values()
                    .map(|spec| &spec.task_template.container_spec.image);
                let unpinned = images.filter(|image| *image == images::IMAGE).count();
                check(
                    unpinned == 1,
                    "not exactly one service is left without a digest",
                );
                // The next deploy pins that service, in a revision of its own.
                after.state.revision = before.state.revision;
            } else if has_succeeded {
                check(
                    expected_result.is_ok() && is_finished(&node.script()),
                    "success with another result",
                );
                let is_repeated = requests
                    .get(index + 1)
                    .is_some_and(|next| next.path == failed.path && next.node == failed.node);
                check(is_repeated || has_warned, "the failure passed in silence");
            }
            // The client keeps nothing between two runs, so each state of the node needs only one.
            let left = node.script().clone();
            if resumed.contains(&left) {
                continue;
            }
            resumed.push(left);
            node.heal();
            check(
                deploy(&node) == expected_result && is_finished(&node.script()),
                "a second run does not finish the job",
            );
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    expected_result.map(|()| expected)
}

/// The one exception to the first law. A daemon reports an unreachable registry with status 500, and
/// `stack deploy` then warns and deploys the tag without a digest, as Docker's client does.
fn looks_like_registry_failure(owner: &Owner, failed: &Request, fault: Fault) -> bool {
    owner.way == Way::Stack && fault == Fault::Error && failed.path.starts_with("/distribution/")
}

/// Checks the laws for a first and a second deploy, and returns the node after them.
fn check_two_releases(mut owner: Owner, mut node: Node) -> Node {
    for release in [1, 2] {
        owner.write_release(release);
        if owner.way == Way::Stack {
            node.images.build(release);
        }
        node = fail_each_request(&owner, &node).unwrap();
        let names: Vec<&String> = node.state.services.keys().collect();
        assert_eq!(names, ["shop_web", &format!("shop_worker{release}")]);
        let mut built = images::Images::default();
        built.build(node.docker_node.map_or(release, |_| node::DOCKERS_RELEASE));
        let running = &node.state.services["shop_web"]
            .task_template
            .container_spec
            .image;
        assert_eq!(
            *running,
            format!("{}@{}", images::IMAGE, built.tagged.unwrap())
        );
    }
    node
}

#[test]
fn compose_from_a_laptop_to_a_new_board() {
    let node = Node {
        is_in_no_swarm: true,
        ..Node::default()
    };
    check_two_releases(Owner::new(Way::Compose), node);
}

#[test]
fn compose_with_a_running_image_that_the_node_has_not_gathered() {
    let node = Node {
        gathers_nothing: true,
        sees_project: true,
        ..Node::default()
    };
    check_two_releases(Owner::new(Way::Compose), node);
}

fn check_move_from_docker(docker_node: &'static str) {
    let node = Node {
        docker_node: Some(docker_node),
        sees_project: true,
        ..Node::default()
    };
    let after = check_two_releases(Owner::new(Way::Compose), node);
    assert_eq!(after.state.volumes["shop_data"], docker_node);
}

#[test]
fn compose_with_data_in_the_boards_docker() {
    check_move_from_docker(REACHED);
}

#[test]
fn compose_with_data_in_another_boards_docker() {
    check_move_from_docker(OTHER);
}

/// The boards are asked at the same time, so an index does not choose between them.
#[test]
fn another_boards_unreadable_docker_holds_up_only_a_volume_that_would_start_empty() {
    let mut owner = Owner::new(Way::Compose);
    owner.write_release(1);
    let node = ScriptedNode::start(Node {
        docker_node: Some(OTHER),
        is_docker_unreadable: true,
        ..Node::default()
    });
    let refusal = owner.deploy(&node.client()).unwrap_err().message;
    assert!(
        refusal.contains("skep volume create shop_data"),
        "{refusal}"
    );
    assert_eq!(node.script().state.revision, 0);

    node.script()
        .state
        .volumes
        .insert("shop_data".to_owned(), REACHED.to_owned());
    owner.deploy(&node.client()).unwrap();
    assert_eq!(WARNINGS.take(), 1);
}

#[test]
fn up_with_another_copy_of_the_running_image() {
    let mut owner = Owner::new(Way::Up);
    owner.write_release(1);
    let node = ScriptedNode::start(Node::default());
    owner.deploy(&node.client()).unwrap();
    let before = node.script().clone();
    owner.computer.images.rewrite_manifest();
    assert_eq!(
        fail_each_request(&owner, &before).unwrap().state,
        before.state
    );
}

#[test]
fn a_reproducible_build_is_deployed_although_its_date_is_no_later() {
    let mut owner = Owner::new(Way::Compose);
    owner.write_release(2);
    let node = ScriptedNode::start(Node::default());
    owner.deploy(&node.client()).unwrap();
    owner.computer.images.build_with_date_of(3, 2);
    owner.deploy(&node.client()).unwrap();
    assert_eq!(node.script().images.tagged, owner.computer.images.tagged);
}

/// The swarm runs release 2, and containerd's store has another image under its name.
#[test]
fn only_the_registry_tells_a_download_from_a_build_in_containerds_store() {
    // The way, Docker's release, the registry's releases, and the release that is then deployed.
    let cases: [(Way, u32, Option<&[u32]>, u32); 7] = [
        (Way::Compose, 3, Some(&[]), 3),
        (Way::Compose, 3, Some(&[3]), 2),
        (Way::Compose, 3, None, 3),
        (Way::Compose, 1, Some(&[]), 2),
        (Way::Up, 1, Some(&[]), 1),
        (Way::Up, 1, Some(&[1, 2]), 2),
        (Way::Up, 1, None, 2),
    ];
    for (way, in_docker, in_registry, expected) in cases {
        let mut owner = Owner::new(way);
        owner.write_release(2);
        let node = ScriptedNode::start(Node::default());
        owner.deploy(&node.client()).unwrap();
        owner.computer.images.build(in_docker);
        owner.computer.has_containerd_store = true;
        owner.computer.registry = in_registry.map(|releases| {
            let mut registry = images::Images::default();
            releases.iter().for_each(|release| registry.build(*release));
            registry
        });
        owner.deploy(&node.client()).unwrap();
        let mut wanted = images::Images::default();
        wanted.build(expected);
        let tagged = node.script().images.tagged;
        assert_eq!(tagged, wanted.tagged, "{way:?} {in_docker} {in_registry:?}");
    }
}

#[test]
fn compose_with_a_directory_that_has_changed_since_its_adoption() {
    let mut owner = Owner::new(Way::Compose);
    owner.replicates = true;
    owner.write_release(1);
    let mut node = Node {
        sees_project: true,
        ..Node::default()
    };
    node.state
        .volumes
        .insert("shop_skep-project.html".to_owned(), REACHED.to_owned());
    let refusal = fail_each_request(&owner, &node).err().unwrap();
    assert!(
        refusal.contains("has changed since skep copied it"),
        "{refusal}"
    );
}

#[test]
fn up_with_data_in_a_directory_that_was_bound_in_place() {
    let owner = Owner::new(Way::Up);
    let directory = owner.path("html");
    let node = Node {
        bound_path: Some(directory.clone()),
        sees_project: true,
        ..Node::default()
    };
    let after = check_two_releases(owner, node);
    let mounts = &after.state.services["shop_web"]
        .task_template
        .container_spec
        .mounts;
    assert!(mounts.iter().any(|mount| mount.source == directory));
}

#[test]
fn stack_deploy() {
    check_two_releases(Owner::new(Way::Stack), Node::default());
}

#[test]
fn bundle_deploy() {
    check_two_releases(Owner::new(Way::Bundle), Node::default());
}
