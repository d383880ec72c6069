//! Tests what `skep compose` does beyond Compose, which therefore is no oracle for it.

use super::up::SERVE;
use skep_tests::{Background, Owner, run, sample, until};
use std::process::Command;

pub(super) const SLEEP: &str = "image: busybox, command: [sleep, 1d], stop_signal: KILL";

/// Returns the owner of a swarm that has the image `busybox`, and of this project.
pub(super) fn owner_of(workers: usize, project: &str) -> Owner {
    let owner = Owner::new(1, workers);
    owner.cluster.load("busybox");
    owner.write("compose.yaml", project);
    owner
}

#[test]
fn a_plan_names_each_change_and_a_registry_is_asked_only_for_a_pull() {
    let owner = Owner::new(1, 1);
    let registry = owner.start_registry();
    owner.push(&sample("web1"), "web");
    let service = "image: '127.0.0.1:5000/web', stop_signal: KILL";
    owner.write(
        "compose.yaml",
        &format!(
            "services:
  web: {{{service}, ports: ['8080:8000'], environment: [TOKEN], secrets: [key]}}
  db: {{{service}}}
secrets: {{key: {{file: key.txt}}}}"
        ),
    );
    let page = || {
        let served = until("it serves", || {
            Some(owner.get(8080, "")).filter(|page| page.code == 0)
        });
        served.ok().to_owned()
    };
    owner.write(".env", "TOKEN=first-value");
    owner.write("key.txt", "first-secret");
    owner.skep("compose up -d").ok();
    assert_eq!(page(), "web 1");
    let db = owner.tasks("shop_db");
    let web = owner.tasks("shop_web");

    owner.push(&sample("web2"), "web");
    let manifests_fetched = || {
        registry
            .output()
            .matches("\"GET /v2/web/manifests/")
            .count()
    };
    let fetched = manifests_fetched();
    let unchanged = owner.skep("compose up -d");
    unchanged.ok();
    assert!(unchanged.err.contains("nothing has changed"), "{unchanged}");
    assert_eq!(manifests_fetched(), fetched);

    owner.write(".env", "TOKEN=second-value");
    owner.write("key.txt", "second-secret");
    let plan = owner.skep("compose up -d --dry-run --pull always web");
    plan.ok();
    for named in ["Recreating shop-web-1", "image", "TOKEN", "key"] {
        assert!(plan.err.contains(named), "{named}: {plan}");
    }
    assert!(
        !plan.err.contains("second-") && !plan.err.contains("first-"),
        "{plan}"
    );
    assert_eq!(owner.tasks("shop_web"), web);

    drop(registry);
    owner.skep("compose up -d").ok();
    assert_eq!(
        owner
            .skep("compose exec web env")
            .lines()
            .iter()
            .find_map(|line| line.strip_prefix("TOKEN="))
            .unwrap(),
        "second-value"
    );
    assert_eq!(page(), "web 1");
    owner.skep("compose pull").fails_with("127.0.0.1:5000/web");
    let released = owner.skep("up");
    released.ok();
    assert!(
        released.err.contains("the running image stays"),
        "{released}"
    );
    assert_eq!(owner.tasks("shop_db"), db);
}

#[test]
fn a_named_target_is_used_or_refused() {
    let production = owner_of(
        0,
        &format!("services: {{web: {{{SLEEP}, pull_policy: never}}}}"),
    );
    let staging = owner_of(0, "");
    production.skep("compose up -d").ok();
    let task = production.tasks("shop_web");
    let skep = |docker_host: Option<&str>, line: &str| {
        let mut command = production.command("admin", line);
        command.env_remove("SKEP_HOST").env_remove("DOCKER_HOST");
        run(command.envs(docker_host.map(|host| ("DOCKER_HOST", host))))
    };
    skep(None, "use admin").ok();
    let host = staging.cluster[0].host();
    let context = format!("context create staging --docker host={host}");
    run(production
        .laptop
        .docker("none", &context)
        .env_remove("DOCKER_HOST"))
    .ok();
    for verbs in [["up", "down"], ["compose up -d", "compose down"]] {
        for (docker_host, flag) in [(None, "--context staging"), (Some(host.as_str()), "")] {
            for (verb, expected) in verbs.into_iter().zip(["shop_web", ""]) {
                let output = skep(docker_host, &format!("{flag} {verb}"));
                output.ok();
                let mut lines = output.err.lines();
                let first = lines
                    .find(|line| !line.starts_with("Using "))
                    .unwrap_or_default();
                assert!(first.ends_with(&format!("shop on {host}")), "{output}");
                assert_eq!(staging.skep("service ls --format {{.Name}}").ok(), expected);
            }
        }
    }
    skep(Some("unix:///nowhere.sock"), "compose down").fails_with("/nowhere.sock");
    production
        .skep("--context staging compose down")
        .fails_with("name only one");
    assert_eq!(production.tasks("shop_web"), task);
}

#[test]
fn a_deploy_names_the_paused_board_that_keeps_its_container() {
    let project = |release: u32| {
        format!(
            "services: {{web: {{{SLEEP}, environment: [V={release}], deploy: {{mode: global}}}}}}"
        )
    };
    let owner = owner_of(1, &project(1));
    owner.skep("compose up -d --wait").ok();
    for (release, board) in [(2, "n1"), (3, "n0")] {
        owner
            .skep(&format!("node update --availability pause {board}"))
            .ok();
        owner.write("compose.yaml", &project(release));
        let deployed = owner.skep("compose up -d");
        deployed.ok();
        assert!(
            deployed.err.contains(&format!("{board} is paused")),
            "{deployed}"
        );
    }
}

#[test]
fn on_each_board_a_global_containers_name_means_that_boards_container() {
    let project = format!("services: {{agent: {{{SLEEP}, deploy: {{mode: global}}}}}}");
    let owner = owner_of(1, &project);
    owner.skep("compose up -d --wait").ok();
    for board in [&owner.cluster[0], &owner.cluster[1]] {
        let own = board.skep(&["ps", "-q", "--no-trunc"]);
        let named = board.skep(&["inspect", "--format", "{{.Id}}", "shop-agent-1"]);
        assert_eq!(named.ok(), own.ok());
    }
}

#[test]
fn a_habit_of_compose_starts_no_second_database() {
    let owner = owner_of(
        0,
        &format!("services: {{db: {{{SLEEP}, container_name: db}}}}"),
    );
    owner.skep("compose up -d").ok();
    owner
        .skep("up -d db")
        .fails_with("\"skep compose up -d db\"");
    owner.skep("down db").fails_with("\"skep compose down db\"");
    owner
        .skep("compose up --menu")
        .fails_with("--menu is not supported");
    let renamed = format!("services: {{database: {{{SLEEP}, container_name: db}}}}");
    owner.write("compose.yaml", &renamed);
    for line in ["compose up -d", "stack deploy --compose"] {
        owner.skep(line).fails_with("used by both");
    }
    owner
        .skep("compose -p second up -d")
        .fails_with("the container name db is already in use by service shop_db");
    assert_eq!(owner.skep("service ls --format {{.Name}}").ok(), "shop_db");

    let as_docker = "create --name twin -l com.docker.compose.project=shop \
        -l com.docker.compose.service=db -l com.docker.compose.config-hash=1 busybox true";
    owner.skep(as_docker).fails_with("would be a second copy");
    owner.skep("compose -p shop down").ok();
    until("the node knows that the service is gone", || {
        (owner.skep(as_docker).code == 0).then_some(())
    });
    owner.write("compose.yaml", &format!("services: {{db: {{{SLEEP}}}}}"));
    owner
        .skep("compose up -d")
        .fails_with("has made the container twin");
}

#[test]
fn a_slip_of_the_directory_destroys_no_project() {
    let project = |service: &str| {
        format!(
            "services: {{{service}: {{{SLEEP}, volumes: ['data:/data']}}}}\nvolumes: {{data: }}"
        )
    };
    let owner = owner_of(0, "");
    let compose =
        |dir: &str, verb: &str| owner.skep(&format!("compose -f {dir}/compose.yaml {verb}"));
    owner.write("live/till/compose.yaml", &project("db"));
    owner.write("checkout/till/compose.yaml", &project("db"));
    owner.write("experiments/till/compose.yaml", &project("toy"));
    compose("checkout/till", "up -d").ok();
    compose("live/till", "up -d").ok();
    compose("live/till", "exec db touch /data/sales").ok();
    for verb in ["down -v", "up -d", "stop", "rm -fsv", "rollback"] {
        compose("experiments/till", verb).fails_with("is another application");
    }
    for line in ["down -f", "up -f", "stack deploy --compose -c"] {
        owner
            .skep(&format!("{line} experiments/till/compose.yaml"))
            .fails_with("is another application");
    }

    compose("live/till", "down").ok();
    compose("experiments/till", "down -v").fails_with("is another application");
    std::fs::rename(owner.path("live/till"), owner.path("live/kiosk")).unwrap();
    compose("live/kiosk", "up -d").fails_with("`name: till`");
    owner.write(
        "live/kiosk/compose.yaml",
        &format!("name: till\n{}", project("db")),
    );
    compose("live/kiosk", "up -d").ok();
    compose("live/kiosk", "exec db test -e /data/sales").ok();
}

#[test]
fn a_key_reaches_the_container_or_refuses_the_deploy() {
    let project = |keys: &str| format!("services: {{app: {{{SLEEP}, {keys}}}}}");
    let platform = format!("platform: linux/{}", std::env::consts::ARCH);
    let keys = format!(
        "cpuset: 0, cpu_shares: 512, domainname: home.lan, networks: [talk.lan], {platform}"
    );
    let owner = owner_of(0, &format!("{}\nnetworks: {{talk.lan: }}", project(&keys)));
    owner.skep("compose up -d").ok();
    let seen = owner.skep("compose exec app cat /proc/sys/kernel/domainname /proc/self/status");
    assert!(seen.ok().starts_with("home.lan\n"), "{seen}");
    assert!(seen.out.contains("Cpus_allowed_list:\t0\n"), "{seen}");
    let shares = owner.skep("inspect --format {{.HostConfig.CpuShares}} shop-app-1");
    assert_eq!(shares.ok(), "512");

    for (keys, refusal) in [
        ("runtime: runsc", "services.app.runtime is not supported"),
        ("platform: linux/riscv64", "its platform is linux/riscv64"),
        ("mac_address: '02:00:00:00:00:01'", "use a macvlan network"),
    ] {
        owner.write("compose.yaml", &project(keys));
        for line in ["compose up -d", "stack deploy --compose"] {
            owner.skep(line).fails_with(refusal);
        }
        owner.skep("compose exec app true").ok();
    }

    let lan = "lan: {driver: macvlan, driver_opts: {parent: eth0}, ipam: {config: [{subnet: 10.77.0.0/24}]}}";
    let keys =
        "uts: host, mac_address: '02:00:00:00:00:35', networks: {lan: {ipv4_address: 10.77.0.200}}";
    owner.write(
        "compose.yaml",
        &format!("{}\nnetworks: {{{lan}}}", project(keys)),
    );
    owner.skep("compose up -d").ok();
    let address = owner.skep("compose exec app cat /sys/class/net/eth0/address");
    assert_eq!(address.ok(), "02:00:00:00:00:35");
    let uts = owner.skep("inspect --format {{.HostConfig.UTSMode}} shop-app-1");
    assert_eq!(uts.ok(), "host");
}

#[test]
fn no_way_to_deploy_empties_a_password_because_dot_env_is_missing() {
    let service =
        format!("{SLEEP}, restart: always, environment: ['URL=db://me:${{PASSWORD}}@db']");
    let owner = owner_of(0, &format!("services: {{db: {{{service}}}}}"));
    owner.write(".env", "PASSWORD=hush");
    owner.skep("compose up -d").ok();
    std::fs::remove_file(owner.path(".env")).unwrap();
    owner.skep("bundle create --compose -o shop.skep").ok();
    for line in [
        "compose up -d",
        "up",
        "stack deploy --compose",
        "bundle deploy shop.skep",
    ] {
        owner.skep(line).fails_with("not set: PASSWORD");
    }
    let variables = || owner.skep("compose exec db env").ok().to_owned();
    assert!(variables().contains("URL=db://me:hush@db"));
    owner.write(".env", "PASSWORD=");
    owner.skep("compose up -d").ok();
    assert!(variables().contains("URL=db://me:@db"));
}

#[test]
fn a_board_stops_and_boots_in_order_and_leaves_a_stopped_service_stopped() {
    // The database is slow to start, and the web server slow to stop.
    let script = |name: &str, before_start: &str, before_stop: &str| {
        format!(
            "image: busybox, restart: always, volumes: ['journal:/journal'], command: [sh, -c, \
             'trap \"{before_stop}; echo {name} stops >>/journal/lines; exit\" TERM; {before_start}; \
             echo {name} starts | tee -a /journal/lines; touch /ready; sleep 1d & wait']"
        )
    };
    let project = format!(
        "services:
  db: {{{}, healthcheck: {{test: 'test -e /ready', interval: 1s, retries: 60}}}}
  web: {{{}, depends_on: {{db: {{condition: service_healthy}}}}}}
  spare: {{{SLEEP}, restart: always}}
volumes: {{journal: }}",
        script("db", "rm -f /ready; sleep 2", ":"),
        script("web", ":", "sleep 2")
    );
    let mut owner = owner_of(0, &project);
    let mut journal = "db starts\nweb starts".to_owned();
    let mut expect = |owner: &Owner, more: &str| {
        journal += more;
        let lines = until("both have started", || {
            let read = owner.skep("compose exec web cat /journal/lines");
            (read.out.lines().count() >= journal.lines().count()).then_some(read)
        });
        assert_eq!(lines.ok(), journal);
    };
    owner.skep("compose up -d").ok();
    expect(&owner, "");
    owner.skep("compose stop").ok();
    owner.skep("compose start web").ok();
    expect(&owner, "\nweb stops\ndb stops\ndb starts\nweb starts");
    owner.cluster[0].power_cycle();
    owner.cluster[0].start_agent();
    expect(&owner, "\ndb starts\nweb starts");
    assert_eq!(owner.skep("compose ps --services").ok(), "db\nweb");
    assert_eq!(
        owner.skep("compose logs --no-log-prefix db").lines(),
        ["db starts"; 3]
    );
    let status = until("all is well", || {
        Some(owner.skep("status")).filter(|status| status.code == 0)
    });
    assert!(!status.out.contains("spare"), "{status}");
    owner.skep("compose start").ok();
    assert_eq!(owner.skep("compose ps --services").ok(), "db\nspare\nweb");
}

#[test]
fn the_log_keeps_the_run_before_a_crash_loop() {
    let script = "echo >>/data/runs; echo run $$(wc -l </data/runs); [ $$(wc -l </data/runs) -gt 4 ] && exec sleep 1d; exit 3";
    let project = format!(
        "services: {{web: {{image: busybox, volumes: [/data], stop_signal: KILL, command: [sh, -c, '{script}'], \
         deploy: {{restart_policy: {{delay: 100ms}}}}}}}}"
    );
    let owner = owner_of(1, &project);
    owner.skep("swarm update --task-history-limit 2").ok();
    // The first revision stays, whatever its verdict.
    owner.skep("compose up -d");
    let expected: Vec<String> = (1..=5).map(|number| format!("run {number}")).collect();
    for line in [
        "compose logs --no-log-prefix web",
        "logs shop_web",
        "service logs --raw shop_web",
    ] {
        let log = until("the last run is logged", || {
            Some(owner.skep(line)).filter(|log| log.out.contains("run 5"))
        });
        assert_eq!(log.lines(), expected, "{line}");
    }
}

#[test]
fn each_verb_keeps_within_the_callers_role() {
    let owner = owner_of(1, &format!("services: {{web: {{{SLEEP}}}}}"));
    owner.skep("compose up -d").ok();
    let roles = ["reader", "operator"];
    for role in roles {
        owner.laptop.add_key(&owner.cluster[0], role);
        until("the manager knows the key", || {
            (owner.laptop.skep(role, "version").code == 0).then_some(())
        });
    }
    // Each verb has the number of the roles that may not use it.
    let verbs = [
        ("ps", 0),
        ("ls", 0),
        ("config -q", 0),
        ("logs", 1),
        ("stop", 1),
        ("start", 1),
        ("restart", 1),
        ("scale web=2", 1),
        ("exec web true", 2),
        ("run --rm web true", 2),
        ("kill", 2),
        ("up -d", 2),
        ("down", 2),
    ];
    for (verb, refused) in verbs {
        for (rank, role) in roles.into_iter().enumerate() {
            let output = run(&mut owner.command(role, &format!("compose {verb}")));
            assert_eq!(output.code == 0, rank >= refused, "{role}: {output}");
        }
    }
    assert_eq!(
        owner.skep("compose ps --format {{.State}}").lines(),
        ["running"; 2]
    );
    owner.skep("compose kill").ok();
    owner.skep("compose rm --force").ok();
    assert_eq!(owner.skep("service ls -q").ok(), "");
}

#[test]
fn a_build_is_deployed_when_asked_for_and_watch_syncs_a_saved_file() {
    let mut owner = Owner::new(1, 1);
    let _dockerd = owner.start_docker();
    let rules = "[{action: sync, path: www, target: /www}, {action: rebuild, path: Dockerfile}]";
    owner.write(
        "compose.yaml",
        &format!("services: {{web: {{build: ., user: '0:123', {SERVE}, ports: ['8080:80'], develop: {{watch: {rules}}}}}}}"),
    );
    owner.write("Dockerfile", "FROM busybox\nCOPY www /www");
    for (text, line, served) in [
        ("one", "up -d", "one"),
        ("two", "up -d", "one"),
        ("two", "build", "one"),
        ("two", "up -d", "two"),
        ("three", "up -d --build", "three"),
    ] {
        owner.write("www/page", text);
        owner.skep(&format!("compose {line}")).ok();
        owner.wait_for_page(served);
    }
    let task = owner.tasks("shop_web");
    let watch = Background::start(&mut owner.command("admin", "compose watch"));
    until("it watches", || {
        watch.output().contains("Watch enabled").then_some(())
    });
    owner.write("www/page", "four");
    owner.wait_for_page("four");
    assert_eq!(owner.tasks("shop_web"), task);
    let group = owner.skep("compose exec -T web stat -c %g /www/page");
    assert_eq!(
        group.ok(),
        "123",
        "the file belongs to the container's user"
    );
    owner.write(
        "Dockerfile",
        "FROM busybox\nRUN mkdir -p /www && echo five >/www/page",
    );
    owner.wait_for_page("five");
}

#[test]
fn replicas_and_one_offs_share_the_volume_and_a_stop_is_no_change() {
    let project = format!(
        "services: {{app: {{{SLEEP}, volumes: ['data:/data'], ports: ['8080:80']}}}}\nvolumes: {{data: }}"
    );
    let owner = owner_of(2, &project);
    owner.skep("compose up -d --wait").ok();
    owner.skep("compose exec app touch /data/sale").ok();
    let revisions = owner.skep("stack history shop").lines().len();
    for verb in ["stop", "start", "restart"] {
        owner.skep(&format!("compose {verb}")).ok();
    }
    let unchanged = owner.skep("compose up -d");
    assert!(unchanged.err.contains("nothing has changed"), "{unchanged}");
    assert_eq!(owner.skep("stack history shop").lines().len(), revisions);
    owner.skep("compose scale app=3").ok();
    for verb in ["exec --index 2", "exec --index 3", "run --rm"] {
        assert_eq!(
            owner.skep(&format!("compose {verb} app ls /data")).ok(),
            "sale"
        );
    }
}

#[test]
fn an_interrupted_wait_leaves_nothing_running() {
    let owner = owner_of(
        0,
        &format!(
            "services:
  db: {{{SLEEP}, healthcheck: {{test: 'false', interval: 1s, retries: 1000}}}}
  web: {{{SLEEP}, depends_on: {{db: {{condition: service_healthy}}}}}}"
        ),
    );
    for (verb, left) in [("run --rm web true", "db"), ("up", "")] {
        let mut command =
            Background::start(&mut owner.command("admin", &format!("compose {verb}")));
        until("it waits", || {
            command.output().contains("to be healthy").then_some(())
        });
        run(Command::new("kill").args(["-INT", &command.pid().to_string()])).ok();
        until("it has ended", || command.has_exited().then_some(()));
        assert_eq!(
            owner.skep("compose ps --services").ok(),
            left,
            "{}",
            command.output()
        );
        assert!(!owner.skep("service ls").ok().contains("-run-"));
    }
}

#[test]
fn a_sidecar_that_restarts_with_its_owner_fails_no_release() {
    let project = |version: u32| {
        format!(
            "services:
  vpn: {{{SLEEP}, environment: [VERSION={version}]}}
  side: {{{SLEEP}, restart: always, network_mode: 'service:vpn'}}
  once: {{{SLEEP}, network_mode: 'service:vpn'}}"
        )
    };
    let owner = owner_of(0, &project(1));
    owner.skep("compose up -d --wait").ok();
    owner.write("compose.yaml", &project(2));
    owner.skep("compose up -d --wait").ok();
    owner.skep("compose exec once true").ok();
    let tasks = owner.skep("service ps --no-trunc shop_side");
    assert!(
        tasks.ok().contains("whose namespace it had joined"),
        "{tasks}"
    );
    assert!(!tasks.out.contains("Failed"), "{tasks}");
}
