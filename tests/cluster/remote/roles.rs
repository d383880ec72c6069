//! What each role may do and see. The laptop talks to a follower, so requests are forwarded.

use super::*;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

const ROLES: [&str; 3] = ["reader", "operator", "admin"];

/// Sends an invalid body, and a claim to be an admin. Returns the status.
fn status(laptop: &Laptop, role: &str, request: &str) -> String {
    let mut socket = UnixStream::connect(laptop.path(&format!("{role}.sock"))).unwrap();
    socket
        .set_read_timeout(Some(std::time::Duration::from_secs(60)))
        .unwrap();
    let claim = "Skep-Caller: admin root\r\nConnection: skep-caller";
    let text = format!("{request} HTTP/1.1\r\nHost: x\r\n{claim}\r\nContent-Length: 1\r\n\r\n[");
    socket.write_all(text.as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line).expect(request);
    line.split(' ').nth(1).expect(request).to_owned()
}

#[test]
fn every_route_admits_exactly_the_roles_that_the_listing_names() {
    let cluster = Cluster::start(2, 0);
    let laptop = laptop_at(&cluster, 1 - cluster.leader(), &ROLES);
    let _proxies = ROLES.map(|role| laptop.proxy(role));
    // A unit test of the API writes this listing from its table of routes.
    let rows: Vec<&str> = include_str!("roles.txt").lines().collect();
    assert!(rows.len() > 150);
    let mut wrong = Vec::new();
    for row in rows {
        let (least_role, route) = row.split_once(' ').unwrap();
        // No image has a name in capitals, so no registry is asked.
        let parts = route
            .split('/')
            .map(|it| if it.starts_with('{') { "NOSUCH" } else { it });
        let request = parts.collect::<Vec<_>>().join("/");
        let least = ROLES.iter().position(|it| *it == least_role).unwrap();
        // Only refusals are tried on routes that reboot, or whose handlers serve only nodes.
        let special = ["reboot", "/order", "/catalog"];
        let is_for_refusal = special.iter().any(|it| request.contains(it));
        for (rank, role) in ROLES
            .iter()
            .enumerate()
            .take(if is_for_refusal { least } else { 3 })
        {
            let status = status(&laptop, role, &request);
            if (status == "403") != (rank < least) {
                wrong.push(format!("{role}: {request}: {status}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(
        status(&laptop, "reader", "GET /skep/v1/restricted/secrets"),
        "404"
    );
}

#[test]
fn readers_see_no_secret_and_operators_only_scale_restart_and_drain() {
    let cluster = Cluster::start(2, 0);
    cluster.load("busybox");
    let leader = &cluster[cluster.leader()];
    let laptop = laptop_at(&cluster, 1 - cluster.leader(), &ROLES);
    let admin = |line: &str| laptop.skep("admin", line).ok().to_owned();
    let host = leader.hostname();
    admin(&format!(
        "service create -q --name web -e PASS=hunter2 --stop-signal KILL --update-monitor 1ms \
         -p 82:82 -p 81:81 --mount dst=/b --mount dst=/a --constraint node.hostname=={host} \
         busybox env X=hunter2 sleep 999"
    ));
    admin("run -d --name own -e PASS=hunter2 busybox env X=hunter2 sleep 999");
    admin("exec own echo hunter2");
    admin("volume create -o type=tmpfs -o device=tmpfs -o o=password=hunter2 share");
    let task = format!("inspect --type task {}", admin("service ps -q web"));
    for line in [
        "inspect web",
        &task,
        "container inspect web.1",
        "container inspect own",
        "ps --no-trunc",
        "volume inspect share",
        "events --since 1 --until 0s",
        "system df -v --format json",
    ] {
        assert!(admin(line).contains("hunter2"), "{line}");
        for role in ["reader", "operator"] {
            assert!(
                !laptop.skep(role, line).ok().contains("hunter2"),
                "{role}: {line}"
            );
        }
    }
    let token = laptop.skep("operator", "swarm join-token worker");
    assert!(token.code != 0 && !token.out.contains("SWMTKN"));
    for line in [
        "node ls",
        "service ls",
        "service ps web",
        "stack ls",
        "network ls",
        "images",
    ] {
        laptop.skep("reader", line).ok();
    }
    assert!(!laptop.skep("reader", "doctor").out.contains("refused"));
    laptop
        .skep("reader", "service logs web")
        .fails_with("the role operator");
    laptop
        .skep("reader", "service inspect nosuch")
        .fails_with("no such service");
    check_operator(&laptop, host);
}

fn check_operator(laptop: &Laptop, host: &str) {
    let _proxy = laptop.proxy("operator");
    let show = |field: &str| {
        let mut inspect = laptop.command("admin", "service inspect web -f");
        run(inspect.arg(format!("{{{{json .Spec.{field}}}}}")))
            .ok()
            .to_owned()
    };
    let before = show("TaskTemplate.ContainerSpec");
    let both = |line: &str| {
        [
            laptop.skep("operator", line),
            run(&mut laptop.docker("operator", line)),
        ]
    };
    for line in [
        "service logs web",
        "logs web.1",
        "service scale -d web=2",
        "service update -d --force web",
        &format!("node update --availability drain {host}"),
    ] {
        both(line).iter().for_each(|it| _ = it.ok());
    }
    for line in [
        "service update -d --env-add A=b web",
        "service update -d --replicas 3 --user 1 web",
        "service update -d --mount-add type=bind,src=/tmp,dst=/c web",
        "service rollback -d web",
        "service update -d --label-add a=b web",
        "exec own true",
        &format!("node update --label-add a=b {host}"),
        &format!("node demote {host}"),
    ] {
        both(line)
            .iter()
            .for_each(|it| it.fails_with("the role admin"));
    }
    laptop
        .skep("operator", "service update -d --env-rm PASS web")
        .fails_with("the role admin");
    assert_eq!(show("TaskTemplate.ContainerSpec"), before);
    assert_eq!(show("TaskTemplate.ForceUpdate"), "2");
    assert_eq!(show("Mode.Replicated.Replicas"), "2");
}
