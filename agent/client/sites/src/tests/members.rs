//! Sites are added, removed and enrolled, and `public` follows the roster.

use super::assert_fails;
use super::owner::{Owner, files_in, value};
use crate::directory::Directory;
use crate::{members, removal};
use skep_client::scripted::{Reply, Request, Script, ScriptedNode};
use skep_types::site::SiteStatus;
use std::fs;

#[test]
fn a_removed_site_comes_back_with_its_keys_and_a_new_one_gets_others() {
    let owner = Owner::with_sticks(&["berlin"]);
    let berlin = ["berlin".to_owned()];
    let key = owner.enrolment("berlin").key;
    owner.set("berlin", &value("CITY", "Bonn")).unwrap();
    removal::remove(&owner.dir, &berlin).unwrap();
    assert!(owner.public("orders").is_empty());

    owner.add("berlin").unwrap();
    assert_ne!(owner.enrolment("berlin").key, key);
    assert_fails(
        removal::undo(&owner.dir, &berlin, owner.preview()),
        "no removal to undo",
    );
    removal::remove(&owner.dir, &berlin).unwrap();
    removal::undo(&owner.dir, &["berlin.1".to_owned()], owner.preview()).unwrap();
    assert_eq!(owner.enrolment("berlin").key, key);
    assert_eq!(
        owner.roster().sites["berlin"].settings.values["CITY"],
        "Bonn"
    );
}

#[test]
fn any_command_repairs_what_a_killed_one_has_left() {
    let owner = Owner::with_sticks(&["berlin", "paris"]);
    owner.release(1).unwrap();
    let before = files_in(&owner.dir, "public");
    let public = owner.dir.join("public");
    let damage = || {
        fs::remove_file(public.join("orders/paris")).unwrap();
        for path in ["orders/berlin", "orders/a.partial", "blobs/delta.partial"] {
            fs::write(public.join(path), "").unwrap();
        }
    };
    let count_written = || Directory::open(&owner.dir).unwrap().write_public().unwrap();
    damage();
    owner.step().unwrap();
    assert!(files_in(&owner.dir, "public") == before);
    assert_eq!(count_written(), 0);
    damage();
    assert_eq!(count_written(), 2);
}

struct Swarm {
    status: SiteStatus,
}

impl Script for Swarm {
    fn answer(&mut self, request: &Request) -> Reply {
        if request.method == "POST" {
            let text = String::from_utf8_lossy(&request.body);
            self.status.name = skep_channel::parse_enrolment(&text).unwrap().name;
        } else if request.method == "DELETE" {
            self.status.name.clear();
        }
        Reply::json(&self.status)
    }
}

#[test]
fn a_swarm_becomes_another_site_only_after_it_has_left() {
    let owner = Owner::with_sticks(&["berlin", "paris"]);
    let node = ScriptedNode::start(Swarm {
        status: SiteStatus::default(),
    });
    let join = |site| members::join(&node.client(), &owner.dir, site);
    join("berlin").unwrap();
    join("berlin").unwrap();
    assert_fails(join("paris"), "is the site berlin");
    assert_eq!(node.script().status.name, "berlin");
    members::leave(&node.client()).unwrap();
    join("paris").unwrap();
    assert_eq!(node.script().status.name, "paris");
}
