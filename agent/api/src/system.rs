//! System routes: ping, version, info and disk usage.

use crate::http::request::Call;
use crate::http::response::{self, Body, Reply};
use crate::http::router::Router;
use crate::{API_VERSION, API_VERSION_MIN, containers, time};
use hyper::Method;
use hyper::header::{CACHE_CONTROL, HeaderValue, PRAGMA};
use serde_json::{Value, json};
use skep_backend::{Backend, ContainerStatus, Controllers, NodeInfo, SwarmState};
use skep_base::VERSION;
use skep_base::error::{Error, Result};
use skep_images::registry::Registries;

pub(crate) fn routes<B: Backend>(router: &mut Router<B>) {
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

async fn ping<B: Backend>(call: Call<B>) -> Result<Reply> {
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

async fn version<B: Backend>(call: Call<B>) -> Result<Reply> {
    let info = call.node.info().await;
    let engine = json!({
        "ApiVersion": API_VERSION,
        "Arch": go_arch(),
        "BuildTime": "",
        "Experimental": "false",
        "GitCommit": "",
        "GoVersion": "",
        "KernelVersion": info.kernel_version,
        "MinAPIVersion": API_VERSION_MIN,
        "Os": "linux",
    });
    Ok(response::json(&json!({
        "Platform": {"Name": "skep"},
        "Components": [{"Name": "Engine", "Version": VERSION, "Details": engine}],
        "Version": VERSION,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": API_VERSION_MIN,
        "GitCommit": "",
        "GoVersion": "",
        "Os": "linux",
        "Arch": go_arch(),
        "KernelVersion": info.kernel_version,
        "BuildTime": "",
    })))
}

async fn info<B: Backend>(call: Call<B>) -> Result<Reply> {
    let mut info = call.node.info().await;
    let disk = call.node.disk_error().await;
    info.warnings
        .extend(disk.map(|text| format!("{}{text}", skep_base::error::DISK_WARNING)));
    let mut counts = Counts::default();
    for container in call.node.containers(false).await {
        counts.total += 1;
        match container.state.status {
            ContainerStatus::Running | ContainerStatus::Restarting => counts.running += 1,
            ContainerStatus::Paused => counts.paused += 1,
            _ => counts.stopped += 1,
        }
    }
    // This can block: writers hold the image table's lock during fsync on a slow disk.
    let images = call.node.images().clone();
    counts.images = skep_base::threads::unblock(move || images.count()).await;
    let mut value = info_json(&info, &counts);
    merge(&mut value, machine_json(&info));
    merge(&mut value, registries_json(call.node.images().registries()));
    merge(
        &mut value,
        json!({"Swarm": swarm_json(&call.node, &info).await}),
    );
    Ok(response::json(&value))
}

fn registries_json(registries: &Registries) -> Value {
    let mirrors: Vec<String> = registries.mirrors().collect();
    let (cidrs, hosts): (Vec<&String>, Vec<_>) = registries
        .insecure()
        .iter()
        .partition(|entry| entry.contains('/'));
    let mut indexes = json!({"docker.io": {
        "Name": "docker.io", "Mirrors": mirrors, "Secure": true, "Official": true
    }});
    for host in hosts {
        indexes[host] = json!({"Name": host, "Mirrors": [], "Secure": false, "Official": false});
    }
    let loopback = ["::1/128", "127.0.0.0/8"].into_iter();
    let cidrs: Vec<&str> = loopback
        .chain(cidrs.into_iter().map(String::as_str))
        .collect();
    let proxies = registries.proxies().masked();
    json!({"HttpProxy": proxies.http, "HttpsProxy": proxies.https, "NoProxy": proxies.no_proxy,
      "RegistryConfig": {
        "InsecureRegistryCIDRs": cidrs,
        "IndexConfigs": indexes,
        "Mirrors": (!mirrors.is_empty()).then_some(mirrors),
    }})
}

#[derive(Default)]
struct Counts {
    total: usize,
    running: usize,
    paused: usize,
    stopped: usize,
    images: usize,
}

fn merge(into: &mut Value, from: Value) {
    if let (Value::Object(into), Value::Object(from)) = (into, from) {
        into.extend(from);
    }
}

/// Returns the mostly constant fields of `info` and the object counts.
fn info_json(info: &NodeInfo, counts: &Counts) -> Value {
    json!({
        "ID": info.id,
        "Containers": counts.total,
        "ContainersRunning": counts.running,
        "ContainersPaused": counts.paused,
        "ContainersStopped": counts.stopped,
        "Images": counts.images,
        "Driver": "overlay2",
        "DriverStatus": [
            ["Backing Filesystem", info.backing_filesystem],
            ["Supports d_type", "true"],
            ["Using metacopy", "false"],
            ["Native Overlay Diff", "true"],
            ["userxattr", "false"],
        ],
        "Plugins": {
            "Volume": ["local"],
            "Network": skep_backend::NETWORK_DRIVERS,
            "Authorization": null,
            "Log": skep_backend::LOG_DRIVERS,
        },
        "Debug": log::max_level() >= log::LevelFilter::Debug,
        "NFd": std::fs::read_dir("/proc/self/fd").map_or(-1, |fds| fds.count() as i64),
        "NGoroutines": std::fs::read_dir("/proc/self/task").map_or(-1, |tasks| tasks.count() as i64),
        "NEventsListener": 0,
        "SystemTime": time::now(),
        "LoggingDriver": "json-file",
        "CgroupDriver": "cgroupfs",
        "IndexServerAddress": "https://index.docker.io/v1/",
        "GenericResources": null,
        "ExperimentalBuild": false,
        "ServerVersion": VERSION,
        "Runtimes": {"runc": {"path": "skep shim"}},
        "DefaultRuntime": "runc",
        // Containers always outlive the agent.
        "LiveRestoreEnabled": true,
        "Isolation": "",
        "InitBinary": "skep",
        "ContainerdCommit": {"ID": ""},
        "RuncCommit": {"ID": ""},
        "InitCommit": {"ID": ""},
        "SecurityOptions": security_options(info),
        "CDISpecDirs": null,
    })
}

fn security_options(info: &NodeInfo) -> Vec<&'static str> {
    let mut options = vec!["name=seccomp,profile=builtin"];
    if info.cgroup_version >= 2 {
        options.push("name=cgroupns");
    }
    options
}

fn machine_json(info: &NodeInfo) -> Value {
    let controllers = info.controllers;
    let labels: Vec<String> = info
        .labels
        .iter()
        .map(|(k, v)| format!("{k}={v}"))
        .collect();
    let mut warnings = info.warnings.clone();
    warnings.extend(
        missing_controller_warnings(controllers, info.cgroup_version)
            .into_iter()
            .map(str::to_owned),
    );
    if !info.ipv4_forwarding {
        warnings.push("WARNING: IPv4 forwarding is disabled".into());
    }
    json!({
        "MemoryLimit": controllers.memory,
        "SwapLimit": controllers.swap,
        "CpuCfsPeriod": controllers.cpu_quota,
        "CpuCfsQuota": controllers.cpu_quota,
        "CPUShares": controllers.cpu_shares,
        "CPUSet": controllers.cpuset,
        "PidsLimit": controllers.pids,
        "OomKillDisable": controllers.oom_kill_disable,
        "IPv4Forwarding": info.ipv4_forwarding,
        "CgroupVersion": info.cgroup_version.to_string(),
        "KernelVersion": info.kernel_version,
        "OperatingSystem": info.operating_system,
        "OSVersion": info.os_version,
        "OSType": "linux",
        "Architecture": info.machine,
        "NCPU": info.cpus,
        "MemTotal": info.memory,
        "DockerRootDir": info.data_dir,
        "Name": info.hostname,
        "Labels": labels,
        "Warnings": if warnings.is_empty() { Value::Null } else { json!(warnings) },
    })
}

/// Returns Docker's warnings for the limits that this kernel cannot enforce.
fn missing_controller_warnings(controllers: Controllers, cgroup_version: u8) -> Vec<&'static str> {
    let all = [
        (controllers.memory, "WARNING: No memory limit support"),
        (controllers.swap, "WARNING: No swap limit support"),
        (controllers.cpu_quota, "WARNING: No cpu cfs quota support"),
        (controllers.cpu_shares, "WARNING: No cpu shares support"),
        (controllers.cpuset, "WARNING: No cpuset support"),
        (controllers.pids, "WARNING: No pids limit support"),
        // Only cgroup v1 has this setting.
        (
            controllers.oom_kill_disable || cgroup_version >= 2,
            "WARNING: No oom kill disable support",
        ),
    ];
    all.into_iter()
        .filter(|(is_supported, _)| !is_supported)
        .map(|(_, text)| text)
        .collect()
}

async fn swarm_json<B: Backend>(node: &B, info: &NodeInfo) -> Value {
    let swarm = &info.swarm;
    let managers: Vec<Value> = swarm
        .managers
        .iter()
        .map(|(id, addr)| json!({"NodeID": id, "Addr": addr}))
        .collect();
    let mut value = json!({
        "NodeID": swarm.node_id,
        "NodeAddr": swarm.node_addr,
        "LocalNodeState": swarm.state.as_str(),
        "ControlAvailable": swarm.manager,
        "Error": swarm.error,
        "RemoteManagers": if managers.is_empty() { Value::Null } else { Value::Array(managers) },
    });
    if let Some((cluster, nodes, managers)) = crate::swarm::summary(node).await {
        merge(
            &mut value,
            json!({"Cluster": cluster, "Nodes": nodes, "Managers": managers}),
        );
    }
    value
}

/// Reports disk usage for the types named in `type=`, or for all types.
async fn disk_usage<B: Backend>(call: Call<B>) -> Result<Reply> {
    let types = call.query.all("type");
    if let Some(bad) = types
        .iter()
        .find(|t| !["container", "image", "volume", "build-cache"].contains(t))
    {
        return Err(Error::invalid(format!("unknown object type: {bad}")));
    }
    let is_requested = |name: &str| types.is_empty() || types.contains(&name);
    let mut value = json!({});
    if is_requested("image") {
        merge(
            &mut value,
            crate::images::disk_usage(&call.node, call.version).await?,
        );
    }
    if is_requested("container") {
        merge(
            &mut value,
            json!({"Containers": containers::usage_list(&call.node).await}),
        );
    }
    if is_requested("volume") {
        merge(
            &mut value,
            json!({"Volumes": crate::volumes::usage_list(&call.node).await}),
        );
    }
    if is_requested("build-cache") {
        merge(&mut value, json!({"BuildCache": []}));
    }
    Ok(response::json(&value))
}

#[cfg(test)]
mod tests {
    use super::*;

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
