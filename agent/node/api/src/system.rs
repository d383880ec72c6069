//! System routes: ping, version, info and disk usage.

use crate::http::request::Call;
use crate::http::response::{self, Body, Reply};
use crate::http::router::Router;
use crate::{API_VERSION, API_VERSION_MIN, containers, time};
use hyper::Method;
use hyper::header::{CACHE_CONTROL, HeaderValue, PRAGMA};
use skep_backend::{
    ContainerStatus, Containers, Controllers, Images, Membership, NodeInfo, Peers, Replicas,
    SwarmState, SwarmView, System, Volumes,
};
use skep_base::VERSION;
use skep_base::error::{Error, Result};
use skep_model::Labels;
use skep_registry::Registries;
use skep_types::condition::{AgentWarning, Topic};
use skep_types::system::{
    Component, DiskUsage, IndexInfo, Info, ManagerAddress, Platform, Plugins, RegistryConfig,
    Runtime, SwarmInfo, Version,
};
use std::collections::BTreeMap;

/// How the `User-Agent` begins if a program uses Docker's Go library without naming itself.
const GO_LIBRARY_AGENTS: [&str; 2] = ["Go-http-client/", "moby-client/"];
/// The `ServerVersion` for those programs. cAdvisor refuses a daemon before 1.0.0. From 1.10.0 on it
/// ignores each container that has no file in dockerd's layer database, which skep does not keep.
const VERSION_FOR_GO_LIBRARY: &str = "1.0.0-skep";

pub(crate) fn routes<B: Containers + Images + Membership + Peers + Replicas + System + Volumes>(
    router: &mut Router<B>,
) {
    router.get("/_ping", ping);
    router.add(Method::HEAD, "/_ping", |call| async {
        let mut reply = ping(call).await?;
        *reply.body_mut() = Body::Buffered(None);
        Ok(reply)
    });
    router.get("/version", version);
    router.get("/info", info);
    router.get("/system/df", disk_usage);
}

async fn ping<B: System>(call: Call<B>) -> Result<Reply> {
    let swarm = call.node.info().await.swarm;
    let role = match (swarm.state, swarm.manager) {
        (SwarmState::Active, true) => "active/manager",
        (SwarmState::Active, false) => "active/worker",
        (state, _) => state.as_str(),
    };
    let mut reply = response::text("OK");
    let headers = reply.headers_mut();
    headers.insert("Swarm", HeaderValue::from_static(role));
    headers.insert(
        CACHE_CONTROL,
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );
    headers.insert(PRAGMA, HeaderValue::from_static("no-cache"));
    Ok(reply)
}

/// Returns Go's name for this architecture.
fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

async fn version<B: System>(call: Call<B>) -> Result<Reply> {
    let mut version = Version {
        api_version: API_VERSION.into(),
        arch: go_arch().into(),
        kernel_version: call.node.info().await.kernel_version,
        min_api_version: API_VERSION_MIN.into(),
        os: "linux".into(),
        platform: Platform {
            name: "skep".into(),
        },
        version: VERSION.into(),
        ..Version::default()
    };
    let details = version.engine_details().into_iter();
    let details: Labels = details
        .chain([
            ("Experimental", "false"),
            ("KernelVersion", &version.kernel_version),
        ])
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    version.components.push(Component {
        details,
        name: Component::ENGINE.into(),
        version: VERSION.into(),
    });
    Ok(response::json(&version))
}

async fn info<B: Containers + Images + Membership + Peers + System>(
    call: Call<B>,
) -> Result<Reply> {
    let mut warnings = call.node.warnings().await;
    let node = call.node.info().await;
    let disk = call.node.disk_error().await;
    warnings.extend(disk.map(|text| Topic::Disk.warning(text)));
    let registries = call.node.registries();
    let proxies = registries.proxies().masked();
    let mut info = Info {
        http_proxy: proxies.http,
        https_proxy: proxies.https,
        no_proxy: proxies.no_proxy,
        registry_config: registry_config(registries),
        server_version: server_version(call.user_agent.as_ref()).into(),
        swarm: swarm_info(&call.node, &node).await,
        ..host_info(&node, warnings)
    };
    if !call.query.flag("topics") {
        info.agent_warnings = None;
    }
    for container in call.node.containers(false).await {
        info.containers += 1;
        match container.state.status {
            ContainerStatus::Running | ContainerStatus::Restarting => info.containers_running += 1,
            ContainerStatus::Paused => info.containers_paused += 1,
            _ => info.containers_stopped += 1,
        }
    }
    // This can block: writers hold the image table's lock during fsync on a slow disk.
    let images = call.node.images().clone();
    info.images = skep_base::threads::unblock(move || images.count()).await;
    Ok(response::json(&info))
}

fn server_version(user_agent: Option<&HeaderValue>) -> &'static str {
    let user_agent = user_agent.map(HeaderValue::as_bytes).unwrap_or_default();
    let mut prefixes = GO_LIBRARY_AGENTS.iter();
    if prefixes.any(|prefix| user_agent.starts_with(prefix.as_bytes())) {
        VERSION_FOR_GO_LIBRARY
    } else {
        VERSION
    }
}

fn registry_config(registries: &Registries) -> RegistryConfig {
    let mirrors: Vec<String> = registries.mirrors().collect();
    let hub = IndexInfo {
        mirrors: mirrors.clone(),
        name: "docker.io".into(),
        official: true,
        secure: true,
    };
    let mut config = RegistryConfig {
        index_configs: BTreeMap::from([(hub.name.clone(), hub)]),
        insecure_registry_cidrs: vec!["::1/128".into(), "127.0.0.0/8".into()],
        mirrors,
    };
    for entry in registries.insecure() {
        if entry.contains('/') {
            config.insecure_registry_cidrs.push(entry.clone());
        } else {
            let index = IndexInfo {
                name: entry.clone(),
                ..IndexInfo::default()
            };
            config.index_configs.insert(entry.clone(), index);
        }
    }
    config
}

/// Returns the members of `info` that describe the agent process and are the same on every host.
fn agent_info() -> Info {
    let count_entries = |dir| std::fs::read_dir(dir).map_or(-1, |entries| entries.count() as i64);
    let runtime = Runtime {
        path: "skep shim".into(),
    };
    Info {
        cgroup_driver: "cgroupfs".into(),
        debug: log::max_level() >= log::LevelFilter::Debug,
        default_runtime: "runc".into(),
        driver: "overlay2".into(),
        file_descriptors: count_entries("/proc/self/fd"),
        goroutines: count_entries("/proc/self/task"),
        index_server_address: "https://index.docker.io/v1/".into(),
        init_binary: "skep".into(),
        // Containers always outlive the agent.
        live_restore_enabled: true,
        logging_driver: "json-file".into(),
        os_type: "linux".into(),
        plugins: Plugins {
            authorization: Vec::new(),
            log: skep_backend::LOG_DRIVERS.map(String::from).into(),
            network: skep_backend::NETWORK_DRIVERS.map(String::from).into(),
            volume: vec!["local".into()],
        },
        runtimes: BTreeMap::from([("runc".into(), runtime)]),
        system_time: time::now().to_string(),
        ..Info::default()
    }
}

/// Returns [`agent_info`] with the members that describe the host and its kernel. What that
/// kernel lacks is added to `warnings`.
fn host_info(node: &NodeInfo, mut warnings: Vec<AgentWarning>) -> Info {
    let controllers = node.controllers;
    let missing = missing_controller_warnings(controllers, node.cgroup_version);
    warnings.extend(
        missing
            .into_iter()
            .map(|text| Topic::KernelLimit.warning(text)),
    );
    if !node.ipv4_forwarding {
        warnings.push(Topic::Setup.warning("IPv4 forwarding is disabled"));
    }
    let mut security_options = vec!["name=seccomp,profile=builtin".to_owned()];
    if node.cgroup_version >= 2 {
        security_options.push("name=cgroupns".into());
    }
    let driver_status = [
        ("Backing Filesystem", node.backing_filesystem.as_str()),
        ("Supports d_type", "true"),
        ("Using metacopy", "false"),
        ("Native Overlay Diff", "true"),
        ("userxattr", "false"),
    ];
    Info {
        architecture: node.machine.clone(),
        cgroup_version: node.cgroup_version.to_string(),
        cpu_cfs_period: controllers.cpu_quota,
        cpu_cfs_quota: controllers.cpu_quota,
        cpu_set: controllers.cpuset,
        cpu_shares: controllers.cpu_shares,
        cpus: node.cpus,
        docker_root_dir: node.data_dir.clone(),
        driver_status: driver_status.map(|(k, v)| (k.into(), v.into())).into(),
        id: node.id.clone(),
        ipv4_forwarding: node.ipv4_forwarding,
        kernel_version: node.kernel_version.clone(),
        labels: node
            .labels
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect(),
        mem_total: node.memory,
        memory_limit: controllers.memory,
        name: node.hostname.clone(),
        oom_kill_disable: controllers.oom_kill_disable,
        operating_system: node.operating_system.clone(),
        os_version: node.os_version.clone(),
        pids_limit: controllers.pids,
        security_options,
        swap_limit: controllers.swap,
        warnings: warnings.iter().map(ToString::to_string).collect(),
        agent_warnings: Some(warnings),
        ..agent_info()
    }
}

/// Returns Docker's warnings for the limits that this kernel cannot enforce.
fn missing_controller_warnings(controllers: Controllers, cgroup_version: u8) -> Vec<&'static str> {
    let all = [
        (controllers.memory, "No memory limit support"),
        (controllers.swap, "No swap limit support"),
        (controllers.cpu_quota, "No cpu cfs quota support"),
        (controllers.cpu_shares, "No cpu shares support"),
        (controllers.cpuset, "No cpuset support"),
        (controllers.pids, "No pids limit support"),
        // Only cgroup v1 has this setting.
        (
            controllers.oom_kill_disable || cgroup_version >= 2,
            "No oom kill disable support",
        ),
    ];
    all.into_iter()
        .filter(|(is_supported, _)| !is_supported)
        .map(|(_, text)| text)
        .collect()
}

async fn swarm_info<B: Membership + SwarmView>(node: &B, info: &NodeInfo) -> SwarmInfo {
    let swarm = &info.swarm;
    let managers = swarm.managers.iter().cloned();
    let summary = crate::swarm::summary(node).await;
    SwarmInfo {
        control_available: swarm.manager,
        error: swarm.error.clone(),
        local_node_state: swarm.state.as_str().into(),
        node_addr: swarm.node_addr.clone(),
        node_id: swarm.node_id.clone(),
        remote_managers: managers
            .map(|(node_id, addr)| ManagerAddress { addr, node_id })
            .collect(),
        managers: summary.as_ref().map(|summary| summary.managers),
        nodes: summary.as_ref().map(|summary| summary.nodes),
        cluster: summary.map(|summary| summary.swarm),
    }
}

/// Reports disk usage for the types named in `type=`, or for all types.
async fn disk_usage<B: Containers + Images + Replicas + Volumes>(call: Call<B>) -> Result<Reply> {
    let types = call.query.all("type");
    if let Some(bad) = types
        .iter()
        .find(|t| !["container", "image", "volume", "build-cache"].contains(t))
    {
        return Err(Error::invalid(format!("unknown object type: {bad}")));
    }
    let is_requested = |name: &str| types.is_empty() || types.contains(&name);
    let mut usage = DiskUsage::default();
    if is_requested("image") {
        usage = crate::images::disk_usage(&call.node, call.version).await?;
    }
    if is_requested("container") {
        usage.containers = Some(containers::summaries_with_sizes(&call.node).await);
    }
    if is_requested("volume") {
        usage.volumes = Some(crate::volumes::usage_list(&call.node).await);
        // The other figures matter most on a disk that is failing.
        match call.node.copy_usage().await {
            Ok(copies) => usage.skep_copies = copies,
            Err(error) => log::warn!("cannot measure this node's restore points: {error}"),
        }
    }
    if is_requested("build-cache") {
        usage.build_cache = Some(Vec::new());
    }
    if !call.origin.is_trusted() {
        let containers = usage.containers.iter_mut();
        let volumes = usage.volumes.iter_mut();
        containers.flatten().for_each(|it| it.command.clear());
        volumes.flatten().for_each(|it| it.options.clear());
    }
    Ok(response::json(&usage))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn machine_json(node: &NodeInfo) -> Value {
        serde_json::to_value(host_info(node, Vec::new())).unwrap()
    }

    #[test]
    fn only_unnamed_go_programs_get_the_version_that_cadvisor_accepts() {
        for (user_agent, expected) in [
            (Some("Go-http-client/1.1"), "1.0.0-skep"),
            (Some("Docker-Client/28.2.2 (linux)"), VERSION),
            (Some("skep/0.4.0"), VERSION),
            (None, VERSION),
        ] {
            let header = user_agent.map(HeaderValue::from_static);
            assert_eq!(server_version(header.as_ref()), expected);
        }
    }

    #[test]
    fn warns_about_a_missing_memory_controller() {
        let mut info = NodeInfo {
            ipv4_forwarding: true,
            cgroup_version: 2,
            ..Default::default()
        };
        info.controllers = Controllers {
            swap: true,
            cpu_shares: true,
            cpu_quota: true,
            cpuset: true,
            pids: true,
            ..Controllers::default()
        };
        let value = machine_json(&info);
        assert_eq!(
            value["Warnings"],
            json!(["WARNING: No memory limit support"])
        );
        assert_eq!(value["MemoryLimit"], false);
        info.controllers.memory = true;
        assert_eq!(machine_json(&info)["Warnings"], Value::Null);
    }
}
