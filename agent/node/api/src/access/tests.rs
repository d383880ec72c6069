//! Compares the table of routes with the router and the manual, and tests the caller header.

use super::*;
use crate::proxy::tests::stub::Stub;
use skep_model::access_key::Role;
use std::collections::BTreeSet;

#[test]
fn each_route_has_one_row_and_a_route_without_one_is_refused() {
    let router = crate::router::<Stub>();
    let routes: BTreeSet<_> = router.declared().collect();
    let rows: BTreeSet<_> = ROWS.iter().map(|it| (it.method, it.pattern)).collect();
    let unmatched: Vec<_> = routes.symmetric_difference(&rows).collect();
    assert!(unmatched.is_empty(), "{unmatched:?}");
    assert_eq!(rows.len(), ROWS.len());
    assert!(
        check(
            "GET",
            "/new",
            "/new",
            Origin::Client,
            &Caller::local("root")
        )
        .is_err()
    );
}

#[test]
fn readers_only_read_and_get_all_that_a_reading_worker_gets() {
    for row in ROWS {
        // The query for an operation's status is too long for a URL.
        let is_safe =
            matches!(row.method, "GET" | "HEAD") || row.pattern == "/skep/v1/stacks/{name}/status";
        let is_read = matches!(row.workers, Workers::Read | Workers::ReadOrOwn);
        match row.role {
            Role::Reader => assert!(is_safe, "{}", row.pattern),
            _ => assert!(!is_read, "{}", row.pattern),
        }
    }
}

#[test]
fn a_restricted_request_never_gets_the_rights_of_the_node_that_forwards_it() {
    let path = format!("{RESTRICTED_PREFIX}/swarm");
    let node = Caller::Node("n1".into());
    assert!(check("GET", &path, "/swarm", Origin::Peer, &node).is_err());
}

#[test]
fn a_header_that_a_manager_has_only_passed_on_is_ignored() {
    let name = "ann".into();
    let role = Role::Operator;
    let key = Caller::Key { name, role };
    let mut headers = hyper::HeaderMap::new();
    headers.insert(CALLER_HEADER, "admin bob".parse().unwrap());
    assert_eq!(Caller::read(&headers, &"n1".into()), None);
    key.write(&mut headers);
    headers.insert("connection", CALLER_HEADER.parse().unwrap());
    assert_eq!(Caller::read(&headers, &"n1".into()), Some(key));
}

const INTRODUCTION: &str = "\
# Routes

The agent serves the Docker Engine API, and its own routes under `/skep/v1/`. *Role* is the least
role of an [access key](access.md) that may use a route. A node's own socket may use them all.

This page has the routes for your own programs. The other routes under `/skep/v1/` are for skep's client
and nodes, and may change with any release: run the `skep` command instead.

`/skep/v1/on/NODE` before a path sends a request about one node through a manager to that node, within
the caller's role. The response's header `Skep-Node` then has its host name.
";

#[test]
fn the_listing_has_every_route_and_the_book_those_for_users() {
    let mut page = INTRODUCTION.to_owned();
    let mut listing = String::new();
    for rows in ROWS.chunk_by(|a, b| a.section == b.section) {
        page += &format!("\n## {}\n\n", rows[0].section);
        page += "| route | role | purpose |\n|---|---|---|\n";
        for row in rows {
            let route = [row.method, row.pattern].join(" ");
            let role = row.role.as_str();
            if !row.is_internal {
                page += &format!("| `{route}` | {role} | {} |\n", row.summary);
            }
            listing += &format!("{role} {route}\n");
        }
    }
    skep_compat::add_to_book("routes.md", &page);
    skep_compat::check_generated("tests/cluster/remote/roles.txt", &listing);
}
