//! Translates a service's task into a container create request, as dockerd's swarm executor does.

use skep_model::{
    Address, Argv, CONTAINER_NAME_LABEL, ComposeNames, Condition, Config, ContainerCreate,
    ContainerOptions, Dependency, DeviceMapping, EXPOSE_LABEL, Empty, EndpointSettings, HostConfig,
    IPC_LABEL, Labels, LogConfig, MAC_OPTION, NETWORK_MODE_LABEL, NetworkAttachmentConfig,
    NetworkingConfig, OWNER_PREFIX, PID_LABEL, PROJECT_LABEL, PROJECT_SERVICE_LABEL, PortBinding,
    PortConfig, SECOND, ServiceSpec, device_rules, exposed_port_names, is_one_off, is_privileged,
};
use std::collections::BTreeMap;

/// The default time between SIGTERM and SIGKILL, in nanoseconds.
const STOP_GRACE_DEFAULT: i64 = 10 * SECOND;

/// The label that holds the ID of a container's service.
pub const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";

/// The label that holds its name.
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

pub const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";
const NODE_ID_LABEL: &str = "com.docker.swarm.node.id";

/// Compose's label that is `True` for a container of `compose run`.
pub const ONE_OFF_CONTAINER_LABEL: &str = "com.docker.compose.oneoff";
/// Compose's label for the services that a container depends on, as `SERVICE:CONDITION:RESTART,...`.
pub const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";

/// Returns whether these are the labels of a container of `compose run`.
pub fn is_one_off_container(labels: &Labels) -> bool {
    labels
        .get(ONE_OFF_CONTAINER_LABEL)
        .is_some_and(|value| value == "True")
}

/// The identifiers from which a task's container name and labels are built.
#[derive(Clone, Copy, Debug)]
pub struct TaskIdentity<'a> {
    pub service_id: &'a str,
    pub service_name: &'a str,
    pub task_id: &'a str,
    /// 0 for a global service's task, which is named after its node, as in Swarm.
    pub slot: u64,
    pub node_id: &'a str,
}

impl TaskIdentity<'_> {
    /// Returns `SERVICE.SLOT.TASK`, or `SERVICE.NODE.TASK` for a global service.
    pub(crate) fn container_name(&self) -> String {
        if self.slot == 0 {
            format!("{}.{}.{}", self.service_name, self.node_id, self.task_id)
        } else {
            format!("{}.{}.{}", self.service_name, self.slot, self.task_id)
        }
    }

    /// Returns the user's labels plus Swarm's task labels, which take precedence.
    fn labels(&self, user: &Labels, of_service: &Labels) -> Labels {
        let mut labels = user.clone();
        if let Some(names) = ComposeNames::of(self.service_name, of_service) {
            for (key, value) in [
                (PROJECT_LABEL, names.project.to_owned()),
                (PROJECT_SERVICE_LABEL, names.service.to_owned()),
                (
                    "com.docker.compose.container-number",
                    self.slot.max(1).to_string(),
                ),
                (ONE_OFF_CONTAINER_LABEL, "False".to_owned()),
                (DEPENDS_ON_LABEL, depends_on(of_service)),
                (CONTAINER_NAME_LABEL, names.container(self.slot)),
            ] {
                labels.entry(key.to_owned()).or_insert(value);
            }
        }
        for (key, value) in [
            ("com.docker.swarm.task", String::new()),
            ("com.docker.swarm.task.id", self.task_id.to_owned()),
            (TASK_NAME_LABEL, self.container_name()),
            (NODE_ID_LABEL, self.node_id.to_owned()),
            (SERVICE_ID_LABEL, self.service_id.to_owned()),
            (SERVICE_NAME_LABEL, self.service_name.to_owned()),
        ] {
            labels.insert(key.to_owned(), value);
        }
        labels
    }
}

/// Returns true for the container of a global service, whose task has its node's ID in place of a slot.
pub fn is_global_task(labels: &Labels) -> bool {
    let names = labels.get(TASK_NAME_LABEL).zip(labels.get(NODE_ID_LABEL));
    names.is_some_and(|(task, node)| task.rsplit('.').nth(1) == Some(node))
}

fn depends_on(of_service: &Labels) -> String {
    let dependencies = Dependency::all(of_service).unwrap_or_default();
    let entries = dependencies.iter().map(|dependency| {
        let condition = match dependency.condition {
            Condition::Started => "service_started",
            Condition::Healthy => "service_healthy",
            Condition::Completed => "service_completed_successfully",
        };
        format!("{}:{condition}:false", dependency.service)
    });
    entries.collect::<Vec<_>>().join(",")
}

/// Builds the create request for a task of `spec`. Networks are keyed by their targets in the spec,
/// and `addresses` holds the addresses that the leader assigned. The executor adds secrets and
/// configs separately, as files.
pub fn container_create(
    spec: &ServiceSpec,
    task: TaskIdentity<'_>,
    addresses: &[Address],
) -> ContainerCreate {
    let container = &spec.task_template.container_spec;
    let config = Config {
        hostname: container.hostname.clone(),
        domainname: ContainerOptions::of(&spec.labels).domainname,
        user: container.user.clone(),
        env: container.env.clone(),
        tty: container.tty,
        open_stdin: container.open_stdin,
        // The command of a one-off must see the end of the input that is piped to it.
        stdin_once: container.open_stdin && is_one_off(&spec.labels),
        image: container.image.clone(),
        entrypoint: argv(&container.command),
        cmd: argv(&container.args),
        working_dir: container.dir.clone(),
        labels: task.labels(&container.labels, &spec.labels),
        healthcheck: container.healthcheck.clone(),
        stop_signal: container.stop_signal.clone(),
        stop_timeout: Some(container.stop_grace_period.unwrap_or(STOP_GRACE_DEFAULT) / SECOND),
        exposed_ports: exposed_ports(spec),
        ..Config::default()
    };
    ContainerCreate {
        config,
        host: host_config(spec),
        networking: match joined_network(spec) {
            Some(_) => NetworkingConfig::default(),
            None => networking(spec, task.slot, addresses),
        },
    }
}

fn argv(args: &[String]) -> Option<Argv> {
    (!args.is_empty()).then(|| Argv(args.to_vec()))
}

fn ports(spec: &ServiceSpec) -> impl Iterator<Item = &PortConfig> {
    let endpoint = spec.endpoint_spec.iter();
    endpoint.flat_map(|endpoint| &endpoint.ports)
}

/// Returns the container-side name of a port, such as `80/tcp`.
fn port_key(port: &PortConfig) -> String {
    let protocol = match port.protocol.as_str() {
        "" => "tcp",
        protocol => protocol,
    };
    format!("{}/{protocol}", port.target_port)
}

fn exposed_ports(spec: &ServiceSpec) -> BTreeMap<String, Empty> {
    let list = spec.labels.get(EXPOSE_LABEL).map_or("", String::as_str);
    // A port that is only exposed changes nothing for the container, so a bad one does not fail it.
    let unpublished = exposed_port_names(list).unwrap_or_default();
    let all = ports(spec).map(port_key).chain(unpublished);
    all.map(|port| (port, Empty::default())).collect()
}

/// Returns the bindings for ports in `host` mode, which are published with the container as in
/// `docker run`.
fn port_bindings(spec: &ServiceSpec) -> BTreeMap<String, Vec<PortBinding>> {
    let mut bindings: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    for port in ports(spec).filter(|port| port.publish_mode == "host") {
        let host_port = match port.published_port {
            // Any free port.
            0 => String::new(),
            number => number.to_string(),
        };
        let binding = PortBinding {
            // A service label may specify the host IP.
            host_ip: port.clone().filled_in(&spec.labels).host_ip,
            host_port,
        };
        bindings.entry(port_key(port)).or_default().push(binding);
    }
    bindings
}

fn host_config(spec: &ServiceSpec) -> HostConfig {
    let template = &spec.task_template;
    let container = &template.container_spec;
    let label_value = |label: &str| spec.labels.get(label).cloned().unwrap_or_default();
    let options = ContainerOptions::of(&spec.labels);
    let mut host = HostConfig {
        cgroupns_mode: options.cgroup,
        cpu_shares: options.cpu_shares,
        cpuset_cpus: options.cpuset,
        oom_kill_disable: options.oom_kill_disable.then_some(true),
        uts_mode: options.uts,
        mounts: container.mounts.clone(),
        readonly_rootfs: container.read_only,
        init: container.init,
        sysctls: container.sysctls.clone(),
        cap_add: container.capability_add.clone(),
        cap_drop: container.capability_drop.clone(),
        ulimits: container.ulimits.clone(),
        oom_score_adj: container.oom_score_adj,
        group_add: container.groups.clone(),
        isolation: container.isolation.clone(),
        extra_hosts: extra_hosts(&container.hosts),
        port_bindings: port_bindings(spec),
        network_mode: joined_network(spec)
            .cloned()
            .unwrap_or_else(|| network_mode(spec)),
        pid_mode: label_value(PID_LABEL),
        ipc_mode: label_value(IPC_LABEL),
        // The executor finds the container of each service.
        volumes_from: skep_model::volume_owners(&spec.labels)
            .map(|owner| {
                let mode = if owner.is_read_only { "ro" } else { "" };
                format!("{OWNER_PREFIX}{}:{mode}", owner.service)
            })
            .collect(),
        privileged: is_privileged(&spec.labels),
        // Invalid values were rejected when the spec was submitted.
        devices: DeviceMapping::of_service(&spec.labels).unwrap_or_default(),
        device_cgroup_rules: device_rules(&spec.labels).unwrap_or_default(),
        ..HostConfig::default()
    };
    if let Some(dns) = &container.dns_config {
        host.dns.clone_from(&dns.nameservers);
        host.dns_search.clone_from(&dns.search);
        host.dns_options.clone_from(&dns.options);
    }
    if let Some(driver) = &template.log_driver {
        host.log_config = LogConfig {
            kind: driver.name.clone(),
            config: driver.options.clone(),
        };
    }
    if let Some(resources) = &template.resources {
        if let Some(limits) = &resources.limits {
            host.memory = limits.memory_bytes;
            host.nano_cpus = limits.nano_cpus;
            host.pids_limit = (limits.pids > 0).then_some(limits.pids);
        }
        if let Some(reservations) = &resources.reservations {
            host.memory_reservation = reservations.memory_bytes;
        }
        // Swarm's value is swap alone, while the container's is memory plus swap.
        match resources.swap_bytes {
            Some(-1) => host.memory_swap = -1,
            Some(swap) => host.memory_swap = host.memory.saturating_add(swap),
            None => {}
        }
        host.memory_swappiness = resources.memory_swappiness;
    }
    if let Some(privileges) = &container.privileges {
        host.security_opt = security_options(privileges);
    }
    host
}

fn security_options(privileges: &skep_model::Privileges) -> Vec<String> {
    let mut options = Vec::new();
    if privileges.no_new_privileges {
        options.push("no-new-privileges=true".to_owned());
    }
    if let Some(seccomp) = &privileges.seccomp {
        match seccomp.mode.as_str() {
            "unconfined" => options.push("seccomp=unconfined".to_owned()),
            "custom" => options.push(format!("seccomp={}", decode_base64(&seccomp.profile))),
            _ => {}
        }
    }
    options
}

/// Decodes a profile, which the API's JSON carries in base64. Returns other text unchanged.
fn decode_base64(text: &str) -> String {
    let digit = |c: u8| {
        let at = match c {
            b'A'..=b'Z' => c - b'A',
            b'a'..=b'z' => c - b'a' + 26,
            b'0'..=b'9' => c - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        Some(u32::from(at))
    };
    let mut bytes = Vec::new();
    let mut bits = 0_u32;
    let mut count = 0;
    for c in text.trim_end_matches('=').bytes() {
        let Some(value) = digit(c) else {
            return text.to_owned();
        };
        bits = bits << 6 | value;
        count += 6;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
        }
    }
    String::from_utf8(bytes).unwrap_or_else(|_| text.to_owned())
}

/// Converts /etc/hosts lines (`ip name alias`) into one `name:ip` entry per name.
fn extra_hosts(hosts: &[String]) -> Vec<String> {
    let mut list = Vec::new();
    for line in hosts {
        let mut fields = line.split_whitespace();
        if let Some(address) = fields.next() {
            list.extend(fields.map(|name| format!("{name}:{address}")));
        }
    }
    list
}

fn networks(spec: &ServiceSpec) -> &[NetworkAttachmentConfig] {
    match &spec.task_template.networks[..] {
        [] => &spec.networks,
        networks => networks,
    }
}

/// Returns the mode `service:NAME`, if the task has it. The executor finds that service's container.
fn joined_network(spec: &ServiceSpec) -> Option<&String> {
    spec.labels
        .get(NETWORK_MODE_LABEL)
        .filter(|mode| mode.starts_with(OWNER_PREFIX))
}

/// Returns `host` if the service uses the host network. That mode also gives the container the
/// node's hostname, unless the spec sets one.
fn network_mode(spec: &ServiceSpec) -> String {
    if networks(spec)
        .iter()
        .any(|network| network.target == "host")
    {
        "host".to_owned()
    } else {
        String::new()
    }
}

/// Returns endpoints for the networks in the spec and for those on which the leader assigned
/// addresses. The latter include the ingress network, which the spec does not list.
fn networking(spec: &ServiceSpec, slot: u64, addresses: &[Address]) -> NetworkingConfig {
    // The spec has Compose's name for the first container among its aliases.
    let names = ComposeNames::of(&spec.name, &spec.labels);
    let own_alias = |alias: &String| match names {
        Some(names) if *alias == names.container(1) => names.container(slot),
        _ => alias.clone(),
    };
    let endpoint = |network: &NetworkAttachmentConfig| EndpointSettings {
        aliases: network.aliases.iter().map(own_alias).collect(),
        driver_opts: network.driver_opts.clone(),
        mac_address: network
            .driver_opts
            .get(MAC_OPTION)
            .cloned()
            .unwrap_or_default(),
        ..EndpointSettings::default()
    };
    let named = networks(spec)
        .iter()
        .map(|network| (network.target.clone(), endpoint(network)));
    let mut endpoints: BTreeMap<String, EndpointSettings> = named.collect();
    if endpoints.is_empty() && !addresses.is_empty() {
        // The default bridge provides external connectivity.
        endpoints.insert("bridge".into(), EndpointSettings::default());
    }
    for address in addresses {
        let endpoint = endpoints.entry(address.network.0.clone()).or_default();
        let ipam = endpoint.ipam_config.get_or_insert_default();
        let ip = address.ip.to_string();
        if address.ip.is_ipv4() {
            ipam.ipv4_address = ip;
        } else {
            ipam.ipv6_address = ip;
        }
    }
    NetworkingConfig {
        endpoints_config: endpoints,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{Limits, Privileges, ResourceRequirements, SeccompOpts};

    const TASK: TaskIdentity<'_> = TaskIdentity {
        service_id: "s1",
        service_name: "web",
        task_id: "t1",
        slot: 2,
        node_id: "n1",
    };

    #[test]
    fn names_and_labels_match_swarm() {
        assert_eq!(TASK.container_name(), "web.2.t1");
        assert_eq!(
            TaskIdentity { slot: 0, ..TASK }.container_name(),
            "web.n1.t1"
        );
        let create = container_create(&ServiceSpec::default(), TASK, &[]);
        assert_eq!(
            create.config.labels["com.docker.swarm.task.name"],
            "web.2.t1"
        );
        assert_eq!(create.config.labels["com.docker.swarm.task"], "");
        assert_eq!(create.config.labels.len(), 6);
        assert_eq!(create.config.stop_timeout, Some(10));
    }

    #[test]
    fn service_spec_is_translated_to_a_create_request() {
        let mut spec = ServiceSpec::default();
        let container = &mut spec.task_template.container_spec;
        container.image = "nginx".to_owned();
        container.command = vec!["/entry".to_owned()];
        container.args = vec!["-v".to_owned()];
        container.hosts = vec!["10.0.0.1 db cache".to_owned()];
        container.privileges = Some(Privileges {
            no_new_privileges: true,
            seccomp: Some(SeccompOpts {
                mode: "custom".to_owned(),
                profile: "e30=".to_owned(),
            }),
            ..Privileges::default()
        });
        spec.task_template.resources = Some(ResourceRequirements {
            limits: Some(Limits {
                memory_bytes: 64,
                nano_cpus: 5,
                pids: 7,
            }),
            swap_bytes: Some(36),
            ..ResourceRequirements::default()
        });
        spec.task_template.networks.push(NetworkAttachmentConfig {
            target: "net1".to_owned(),
            aliases: vec!["www".to_owned()],
            ..NetworkAttachmentConfig::default()
        });
        let port = |target_port, published_port, mode: &str| PortConfig {
            target_port,
            published_port,
            publish_mode: mode.to_owned(),
            ..PortConfig::default()
        };
        let endpoint = spec.endpoint_spec.get_or_insert_default();
        endpoint.ports = vec![
            port(80, 8080, "ingress"),
            port(81, 8081, "host"),
            port(82, 0, "host"),
        ];
        let create = container_create(&spec, TASK, &[]);
        assert_eq!(create.config.entrypoint.unwrap().0, ["/entry"]);
        assert_eq!(create.config.cmd.unwrap().0, ["-v"]);
        assert_eq!(create.host.extra_hosts, ["db:10.0.0.1", "cache:10.0.0.1"]);
        assert_eq!(
            create.host.security_opt,
            ["no-new-privileges=true", "seccomp={}"]
        );
        assert_eq!((create.host.memory, create.host.memory_swap), (64, 100));
        assert_eq!(create.host.pids_limit, Some(7));
        assert_eq!(create.networking.endpoints_config["net1"].aliases, ["www"]);
        assert!(create.config.exposed_ports.contains_key("80/tcp"));
        let bound = &create.host.port_bindings;
        assert!(
            !bound.contains_key("80/tcp"),
            "the node publishes ingress ports"
        );
        assert_eq!(bound["81/tcp"][0].host_port, "8081");
        assert_eq!(bound["82/tcp"][0].host_port, "", "any free port");
        assert_eq!(create.host.network_mode, "");
        spec.task_template.networks[0].target = "host".to_owned();
        spec.labels.insert(PID_LABEL.to_owned(), "host".to_owned());
        let host = container_create(&spec, TASK, &[]).host;
        assert_eq!((&*host.network_mode, &*host.pid_mode), ("host", "host"));
        assert_eq!(host.ipc_mode, "");
    }
}
