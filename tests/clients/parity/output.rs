//! Checks that the same commands print the same text with dockerd and the skep engine, and with the
//! docker and skep clients.
//!
//! Both engines get the same setup commands. Each command in a table is then compared after masking
//! values that vary (IDs, times, addresses) and intentional differences. [`Side::mask`] and the
//! tables give the reason for each difference.

use super::normalize;
use skep_tests::{Client, CmdOutput, Dockerd, Node, within};
use std::time::Duration;

/// Timeout for starting five services on each of two engines.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Which outputs of a command must match.
#[derive(Clone, Copy)]
pub(crate) enum MustMatch {
    /// Both engines match, and both clients match against the skep engine.
    All,
    /// Both clients match. The engines differ intentionally, for the given reason.
    Clients(&'static str),
    /// Both engines match. The clients differ intentionally, for the given reason.
    Engines(&'static str),
}

use MustMatch::{All, Clients, Engines};

pub(crate) const OLDER_WORDING: &str =
    "Docker 20.10 worded it otherwise than 28 does, which skep follows";
const FEWER_PLUGINS: &str = "skep has fewer plugins than dockerd";

/// Commands compared before the swarm exists.
const STANDALONE_COMMANDS: &[(&str, MustMatch)] = &[
    ("node ls", All),
    ("service ls", All),
    ("service ps x", All),
    ("swarm leave", All),
    ("swarm ca", All),
    ("swarm unlock", All),
    ("swarm join-token worker", All),
    (
        "swarm init --advertise-addr eth0 --data-path-addr nope",
        Clients("skep explains why the address is invalid"),
    ),
    ("swarm init --advertise-addr eth0 --data-path-port 80", All),
    ("swarm init --availability foo", All),
    ("swarm join --token foo ADDRESS:2377", All),
    ("info --format '{{json .Swarm}}'", All),
    (
        "images --format '{{.Repository}}:{{.Tag}} {{.ID}} {{.Size}}' web",
        All,
    ),
    ("images --filter reference=web:* -q", All),
    ("images --no-trunc web", All),
    ("images none", All),
    ("images --filter nope=1", All),
    (
        "image inspect --format '{{.Os}}/{{.Architecture}} {{.Config.Cmd}} {{.RootFS.Type}}' web:1",
        All,
    ),
    ("history --format '{{.CreatedBy}} {{.Size}}' web:1", All),
    ("rmi nope", All),
    ("tag nope x", All),
    ("inspect nope", All),
    ("logs nope", All),
    ("top nope", All),
    ("stats --no-stream nope", All),
    ("cp nope:/x -", All),
    ("exec nope true", All),
    ("kill nope", All),
    ("stop nope", All),
    ("start nope", All),
    ("rm nope", All),
    ("wait nope", All),
    ("diff nope", All),
    ("port nope", All),
    ("ps --filter nope=1", All),
    ("ps --filter status=foo", All),
    ("volume inspect nope", All),
    ("network inspect nope", All),
    (
        "system df --format '{{.Type}} {{.TotalCount}} {{.Active}}'",
        All,
    ),
    (
        "events --since 1s --until 0s --filter nope=1",
        Clients("dockerd ignores filters that it does not know"),
    ),
];

/// Commands that create the same containers on both engines.
const CONTAINER_SETUP: &[&str] = &[
    "run -d --name one -p 127.0.0.1:7000:80 -v data:/data -e A=1 -l k=v --restart on-failure:3 --memory 64m --cpus 0.5 --hostname hh --stop-signal KILL busybox sleep 1000",
    "run --name gone --init=false --stop-timeout 0 busybox sh -c 'echo out; exit 4'",
];

/// Commands compared once the containers exist.
const CONTAINER_COMMANDS: &[(&str, MustMatch)] = &[
    ("ps --filter name=one", All),
    ("ps --filter name=one --format json", All),
    (
        "ps --filter name=one --format 'table {{.Names}}\\t{{.Image}}\\t{{.Command}}\\t{{.Ports}}\\t{{.Mounts}}\\t{{.Networks}}\\t{{.Labels}}\\t{{.State}}\\t{{.LocalVolumes}}'",
        All,
    ),
    (
        "ps -a --filter exited=4 --format '{{.Names}} {{upper .Image}} {{.Label \"k\"}}'",
        All,
    ),
    ("ps -aq --filter volume=data --no-trunc", All),
    ("ps --format '{{.Nope}}'", All),
    ("ps --format '{{.Names'", All),
    ("inspect --format '{{json .Config}}' one", All),
    (
        "inspect --format '{{json .HostConfig.PortBindings}} {{json .NetworkSettings.Ports}}' one",
        All,
    ),
    (
        "inspect --format '{{.HostConfig.Memory}} {{.HostConfig.NanoCpus}} {{.HostConfig.RestartPolicy}} {{.HostConfig.Binds}}' one",
        All,
    ),
    (
        "inspect --format '{{range .Mounts}}{{.Type}} {{.Name}} {{.Destination}} {{.RW}}{{end}}' one",
        All,
    ),
    (
        "inspect --format '{{.State.Status}} {{.State.ExitCode}} {{.State.OOMKilled}} {{.Path}} {{.Args}}' gone",
        All,
    ),
    (
        "inspect --format '{{json .HostConfig.Init}} {{json .Config.StopTimeout}}' gone",
        All,
    ),
    (
        "inspect --format '[{{.Config.MacAddress}}] {{.Config.NetworkDisabled}} {{.HostConfig.Mounts}} {{.HostConfig.Tmpfs}}' gone",
        All,
    ),
    ("inspect --format '{{.Nope}}' one", All),
    ("network connect bridge one", All),
    ("network connect bridge gone", All),
    ("logs gone", All),
    ("logs --tail 0 gone", All),
    ("port one", All),
    ("port one 81", All),
    ("top one -o cmd", All),
    ("top one bad", All),
    ("exec one sh -c 'echo $A; exit 5'", All),
    ("exec -w /nope one true", Clients(OLDER_WORDING)),
    ("exec -u nobody9 one true", All),
    ("exec gone true", All),
    ("kill gone", All),
    ("kill --signal FOO one", Clients(OLDER_WORDING)),
    ("rm one", Clients(OLDER_WORDING)),
    ("cp one:/nope -", All),
    ("update --memory 1m one", All),
    ("update --cpuset-cpus 8000 one", All),
    ("rename one gone", Clients(OLDER_WORDING)),
    ("run --name one busybox true", All),
    ("run --rm --cap-add FOO busybox true", All),
    ("run --rm --volumes-from nope busybox true", All),
    ("run --rm --ipc container:nope busybox true", All),
    ("run --rm --user nobody9 busybox true", All),
    ("run --rm --mount type=foo,target=/y busybox true", All),
    ("run --rm --log-driver foo busybox true", All),
    ("run --rm --memory 1m busybox true", All),
    ("run --rm --cpuset-cpus 8000 busybox true", All),
    ("run --rm --cpuset-mems 8000 busybox true", All),
    ("run --rm -w rel busybox true", All),
    ("run --rm busybox sh -c 'id; pwd; exit 3'", All),
    ("volume ls --filter name=data", All),
    (
        "volume inspect --format '{{.Name}} {{.Driver}} {{.Scope}}' data",
        All,
    ),
    (
        "events --since 1h --until 0s --filter container=gone --format '{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{.Actor.Attributes.nope}}'",
        All,
    ),
];

/// Commands that set up the same services in both swarms.
const SERVICE_SETUP: &[&str] = &[
    "service create -d --name web --replicas 2 -p 8000:8000 -p 8001:8001/udp --label tier=front --stop-signal KILL web:1",
    "service create -d --name full --mode global -e A=1 --label x=y --container-label c=d --constraint node.role==manager --publish published=9090,target=90,mode=host --mount type=volume,source=kept,target=/v --mount type=bind,source=/tmp,target=/t,readonly --mount type=tmpfs,target=/z,tmpfs-size=1m --limit-memory 64m --limit-cpu 0.5 --reserve-memory 32m --hostname h --user 0:0 --workdir /tmp --group 1 --host a:1.2.3.4 --dns 1.1.1.1 --dns-search x.y --dns-option ndots:1 --log-driver json-file --log-opt max-size=1m --restart-condition on-failure --restart-delay 3s --restart-max-attempts 4 --restart-window 1m --update-parallelism 2 --update-delay 1s --update-monitor 2s --update-failure-action rollback --update-max-failure-ratio 0.1 --update-order start-first --rollback-parallelism 2 --stop-grace-period 1s --health-cmd true --health-interval 1s --health-retries 2 --health-timeout 1s --health-start-period 1s --cap-add NET_ADMIN --cap-drop MKNOD --ulimit nofile=100:200 --limit-pids 50 --endpoint-mode dnsrr busybox:latest sleep 1000",
    "service create -d --name rest --mode replicated-job --replicas 3 --max-concurrent 2 --generic-resource slot=2 --placement-pref spread=node.labels.a --replicas-max-per-node 2 --init --tty --read-only --isolation default --stop-signal INT --sysctl net.ipv4.ip_forward=1 --env N={{.Task.Slot}} --hostname {{.Node.Hostname}}-{{.Task.Slot}} --mount type=volume,source=of-{{.Task.Slot}},target=/v,volume-label=a=b,volume-nocopy,volume-driver=local,volume-opt=type=tmpfs,volume-opt=device=tmpfs,volume-opt=o=size=1m --mount type=bind,source=/tmp,target=/t,bind-propagation=rslave --mount type=tmpfs,target=/z,tmpfs-mode=1770 --no-healthcheck --log-driver syslog --log-opt tag=x --reserve-cpu 0.1 --entrypoint 'sh -c' busybox:latest 'echo done'",
    "service create -d --name once --restart-condition none busybox:latest sh -c 'echo out; exit 3'",
    "service create -d --name nowhere --constraint node.labels.nope==1 web:1",
    "service create -d --name toolarge --reserve-memory 900g web:1",
    "node update --label-add disk=ssd HOST",
];

/// Commands compared once the services exist.
const SERVICE_COMMANDS: &[(&str, MustMatch)] = &[
    // First, because dockerd keeps only 256 events, and each health check adds three.
    (
        "events --since 1h --until 0s --filter type=service --filter event=create --format '{{.Scope}} {{.Action}} {{.Actor.Attributes.name}}'",
        All,
    ),
    ("node ls", All),
    ("node ls -q", All),
    ("node ls --format json", All),
    (
        "node ls --format '{{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}} {{.TLSStatus}} {{.Self}}'",
        All,
    ),
    ("node ls --filter role=manager -q", All),
    ("node ls --filter role=foo", All),
    ("node ls --filter membership=foo", All),
    ("node ls --filter nope=1", All),
    ("node ls --format '{{.Nope}}'", All),
    ("node inspect --format '{{json .Spec}}' self", All),
    (
        "node inspect --format '{{.ManagerStatus.Leader}} {{.ManagerStatus.Addr}} {{.Status.State}} {{.Status.Addr}} {{.Description.Platform.OS}}' self",
        All,
    ),
    ("node inspect --pretty self", Clients(FEWER_PLUGINS)),
    ("node inspect nope", All),
    (
        "node ps --filter name=web --format '{{.Name}} {{.Image}} {{.DesiredState}}' self",
        All,
    ),
    ("node ps nope", All),
    ("node update", All),
    ("node update nope", All),
    (
        "node update --availability foo HOST",
        Clients("skep lists the valid values"),
    ),
    (
        "node update --role foo HOST",
        Clients("skep lists the valid values"),
    ),
    ("node update --label-rm nope HOST", All),
    ("node promote HOST", All),
    ("node demote HOST", All),
    ("node rm HOST", All),
    ("node rm nope", All),
    ("swarm join-token worker", All),
    ("swarm join-token -q manager", All),
    ("swarm join-token foo", All),
    ("swarm ca", All),
    ("swarm ca --cert-expiry 1h", All),
    ("swarm init", All),
    ("swarm join --token foo ADDRESS:2377", All),
    ("swarm leave", All),
    ("swarm unlock-key", All),
    ("swarm unlock", All),
    ("swarm update --task-history-limit 4", All),
    ("swarm update --cert-expiry 1m", All),
    // Only skep's spec has a label, for the workers' access.
    (
        "info --format '{{with .Swarm.Cluster.Spec}}[{{json .Name}},{{json .Orchestration}},\
         {{json .Raft}},{{json .Dispatcher}},{{json .CAConfig}},{{json .TaskDefaults}},\
         {{json .EncryptionConfig}}]{{end}}'",
        All,
    ),
    ("service ls", All),
    ("service ls --format json", All),
    (
        "service ls --filter mode=global --format '{{.Name}} {{.Mode}} {{.Replicas}}'",
        All,
    ),
    ("service ls --filter label=tier=front -q", All),
    ("service ls --filter nope=1", All),
    ("service ps web", All),
    ("service ps web once", All),
    ("service ps once --no-trunc", All),
    ("service ps nowhere toolarge --no-trunc", All),
    ("service ps web -q", All),
    ("service ps --format json once", All),
    (
        "service ps full --format '{{.Name}} {{.DesiredState}} {{.Ports}}'",
        Clients("dockerd lists a port of IPv4 and of IPv6 apart"),
    ),
    ("service ps --filter desired-state=foo web", All),
    ("service ps --filter nope=1 web", All),
    ("service ps nope", All),
    ("service ps web nope", All),
    ("service inspect --format '{{json .Spec}}' web", All),
    ("service inspect --format '{{json .Spec}}' full", All),
    ("service inspect --format '{{json .Spec}}' rest", All),
    (
        "service inspect --format '{{json .Endpoint.Spec}}' web",
        All,
    ),
    ("service inspect --format '{{json .Endpoint}}' once", All),
    (
        "service inspect --format '{{range .Endpoint.Ports}}{{.PublishedPort}} {{end}}{{.UpdateStatus}}' web",
        All,
    ),
    ("service inspect --pretty web", All),
    ("service inspect --pretty full", All),
    ("service inspect --pretty rest", All),
    ("service inspect nope", All),
    ("service logs once", All),
    ("service logs --raw once", All),
    ("service logs --no-task-ids --details once", All),
    ("service logs --tail foo once", All),
    ("service logs nope", All),
    ("service create -d --name web web:1", All),
    ("service create -d --name 'bad name' web:1", All),
    ("service create -d --mode foo web:1", All),
    ("service create -d UPPER", All),
    ("service create -d --limit-memory 1m web:1", All),
    ("service create -d --constraint foo web:1", All),
    (
        "service create -d --endpoint-mode dnsrr -p 80:80 web:1",
        All,
    ),
    ("service create -d -p 80-81:80-81 -p 80:82 web:1", All),
    (
        "service create -d --mount type=foo,source=a,target=/x web:1",
        All,
    ),
    (
        "service create -d --restart-condition foo web:1",
        Clients("skep lists the valid values"),
    ),
    ("service create -d --update-max-failure-ratio 2 web:1", All),
    ("service create -d --health-interval 1us web:1", All),
    ("service create -d --secret nope web:1", All),
    ("service create -d --network nope web:1", All),
    ("service create -d --env-file /nope web:1", All),
    ("secret create x", All),
    ("secret create x /nope", All),
    ("config create x /nope", All),
    ("service scale", All),
    ("service scale web", All),
    ("service scale web=-1", All),
    ("service scale -d nope=1 web=2", All),
    ("service scale -d full=2", All),
    ("service update -d --publish-rm 81 web", All),
    ("service update -d --constraint-add foo web", All),
    ("service update nope", All),
    ("service rollback nope", All),
    ("service rm nope", All),
    (
        "inspect --type service --format '{{.Spec.Name}} {{truncate (print .Spec.Mode) 9}}' full",
        Engines("Go prints its own types' pointers"),
    ),
];

/// Runs a client with the given arguments.
type RunFn<'a> = Box<dyn Fn(&[&str]) -> CmdOutput + 'a>;

/// A client and engine pair, with the values to mask in its output.
pub(crate) struct Side<'a> {
    client: RunFn<'a>,
    version: String,
    host: String,
    address: String,
}

impl<'a> Side<'a> {
    pub(crate) fn new(address: String, client: impl Fn(&[&str]) -> CmdOutput + 'a) -> Self {
        let info = |format: &str| client(&["info", "--format", format]).ok().to_owned();
        Self {
            version: info("{{.ServerVersion}}"),
            host: info("{{.Name}}"),
            address,
            client: Box::new(client),
        }
    }

    pub(crate) fn run(&self, line: &str) -> CmdOutput {
        let args: Vec<String> = split_args(line)
            .into_iter()
            .map(|arg| match arg.as_str() {
                "HOST" => self.host.clone(),
                _ => arg.replace("ADDRESS", &self.address),
            })
            .collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        (self.client)(&args)
    }

    fn masked_output(&self, line: &str) -> (i32, String, String) {
        let output = self.run(line);
        (output.code, self.mask(&output.out), self.mask(&output.err))
    }

    /// Masks the engine's version, except where its digits are part of an address.
    fn mask_version(&self, text: &str) -> String {
        let mut masked = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once(&self.version) {
            masked += before;
            let is_address = before.ends_with(|last: char| last.is_ascii_digit() || last == '.');
            masked += if is_address { &self.version } else { "VERSION" };
            rest = after;
        }
        masked + rest
    }

    /// Masks varying values and intentional differences in `text`.
    fn mask(&self, text: &str) -> String {
        let text = self
            .mask_version(text)
            .replace(&self.address, "ADDRESS")
            // skep's client prints its own program name.
            .replace("skep: ", "docker: ")
            .replace("skep ", "docker ")
            // Docker 28 starts these errors in lower case, unlike 20.10.
            .replace("daemon: Invalid filter", "daemon: invalid filter")
            .replace("daemon: Container ", "daemon: container ")
            .replace("daemon: Cannot kill", "daemon: cannot kill")
            .replace(": Container ", ": container ");
        normalize::replace_word(&normalize::mask_volatile(&text), &self.host, "HOST")
    }
}

/// Splits a command line at spaces, except inside single quotes.
fn split_args(line: &str) -> Vec<String> {
    let mut args = vec![String::new()];
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '\'' => quoted = !quoted,
            ' ' if !quoted => args.push(String::new()),
            c => {
                if let Some(arg) = args.last_mut() {
                    arg.push(c);
                }
            }
        }
    }
    args
}

/// Runs every command in `table` and describes each result that violates its `MustMatch` value.
pub(crate) fn compare(
    table: &[(&str, MustMatch)],
    peer: &Side<'_>,
    ours: &Side<'_>,
    own: &Side<'_>,
) -> Vec<String> {
    let modern = has_modern_client(peer);
    let mut mismatches = Vec::new();
    for (line, must_match) in table {
        let theirs = peer.masked_output(line);
        let by_docker = ours.masked_output(line);
        match must_match {
            Clients(reason) if theirs == by_docker => {
                mismatches.push(format!("{line}\n  the engines no longer differ: {reason}"));
            }
            All | Engines(_) if theirs != by_docker => {
                mismatches.push(format!(
                    "{line}\n  dockerd {theirs:?}\n  skep    {by_docker:?}"
                ));
            }
            _ => {}
        }
        let by_skep = own.masked_output(line);
        match must_match {
            Engines(reason) if by_skep == by_docker => {
                mismatches.push(format!("{line}\n  the clients no longer differ: {reason}"));
            }
            All | Clients(_) if modern && by_skep != by_docker => {
                mismatches.push(format!(
                    "{line}\n  by docker {by_docker:?}\n  by skep   {by_skep:?}"
                ));
            }
            _ => {}
        }
    }
    mismatches
}

/// Returns true if the docker client is version 28 or later, whose output skep's client follows.
/// With an older client, such as Debian's, only the engines can be compared.
fn has_modern_client(side: &Side<'_>) -> bool {
    let version = side.run("version --format '{{.Client.Version}}'");
    let major = version.ok().split('.').next();
    let is_modern = major.and_then(|major| major.parse().ok()).unwrap_or(0) >= 28;
    if !is_modern {
        // Write to stderr directly, because the test runner captures the output of passing tests.
        let warning = "NOT COMPARED: skep's client with docker's, which is older than 28 here\n";
        std::io::Write::write_all(&mut std::io::stderr(), warning.as_bytes())
            .expect("write to stderr");
    }
    is_modern
}

#[test]
fn both_engines_and_both_clients_print_the_same_output() {
    let peer = Dockerd::start();
    let node = Node::start("hive");
    for sample in ["busybox", "web1"] {
        peer.load(sample);
        node.load(sample);
    }
    let theirs = Side::new(peer.address().to_string(), |args| peer.docker(args));
    let [ours, own] = Client::BOTH.map(|client| {
        let node = &node;
        Side::new(node.address().to_string(), move |args| {
            node.client(client, args)
        })
    });
    let setup = |lines: &[&str]| {
        for line in lines {
            for side in [&theirs, &ours] {
                side.run(line);
            }
        }
    };
    let mut mismatches = compare(STANDALONE_COMMANDS, &theirs, &ours, &own);
    setup(CONTAINER_SETUP);
    mismatches.extend(compare(CONTAINER_COMMANDS, &theirs, &ours, &own));
    setup(&["swarm init --advertise-addr eth0"]);
    setup(SERVICE_SETUP);
    for side in [&theirs, &ours] {
        within(CONVERGE_TIMEOUT, "the services converge", || {
            let list = side.run("service ls --format '{{.Name}} {{.Replicas}}'");
            let once = side.run("service ps once --format '{{.CurrentState}}'");
            let settled = ["web 2/2", "full 1/1", "once 0/1"];
            let all = settled.iter().all(|line| list.lines().contains(line));
            (all && once.out.starts_with("Failed")).then_some(())
        });
    }
    mismatches.extend(compare(SERVICE_COMMANDS, &theirs, &ours, &own));
    let count = mismatches.len();
    let mismatches = mismatches.join("\n");
    assert!(count == 0, "{count} lines differ:\n{mismatches}");
}
