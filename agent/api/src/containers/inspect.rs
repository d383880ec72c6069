//! `GET /containers/{id}/json`, with the same fields and omissions as Docker.

use crate::http::request::Call;
use crate::http::response::{self, Reply, null_empty, omit_empty};
use serde_json::{Map, Value, json};
use skep_backend::{Backend, Container, ContainerStatus, Health, MountPoint};
use skep_base::error::Result;
use skep_control::model::{EndpointSettings, HostConfig};

pub(super) async fn inspect<B: Backend>(call: Call<B>) -> Result<Reply> {
    let size = call.query.flag("size");
    let container = call.node.container(call.param("id"), size).await?;
    Ok(response::json(&container_json(&container)))
}

fn container_json(c: &Container) -> Value {
    let mut value = json!({
        "Id": c.id,
        "Created": c.created,
        "Path": c.path,
        "Args": c.args,
        "State": state_json(c),
        "Image": c.image_id,
        "ResolvConfPath": c.files.resolv_conf,
        "HostnamePath": c.files.hostname,
        "HostsPath": c.files.hosts,
        "LogPath": c.files.log,
        "Name": format!("/{}", c.name),
        "RestartCount": c.restart_count,
        "Driver": "overlay2",
        "Platform": c.platform.split('/').next().filter(|os| !os.is_empty()).unwrap_or("linux"),
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": "",
        "ExecIDs": if c.exec_ids.is_empty() { Value::Null } else { json!(c.exec_ids) },
        "HostConfig": host_json(&c.create.host),
        "GraphDriver": {"Data": c.files.overlay, "Name": "overlay2"},
        "Mounts": c.mounts.iter().map(mount_json).collect::<Vec<_>>(),
        "Config": config_json(c),
        "NetworkSettings": network_json(c),
    });
    if let (Some(size), Some(members)) = (c.size, value.as_object_mut()) {
        members.insert("SizeRw".into(), size.writable.into());
        members.insert("SizeRootFs".into(), size.root.into());
    }
    value
}

fn state_json(c: &Container) -> Value {
    let state = &c.state;
    let mut value = json!({
        "Status": state.status.as_str(),
        "Running": state.status.is_running() || state.status == ContainerStatus::Restarting,
        "Paused": state.status == ContainerStatus::Paused,
        "Restarting": state.status == ContainerStatus::Restarting,
        "OOMKilled": state.oom_killed,
        "Dead": state.status == ContainerStatus::Dead,
        "Pid": state.pid,
        "ExitCode": state.exit_code,
        "Error": state.error,
        "StartedAt": state.started_at,
        "FinishedAt": state.finished_at,
    });
    if let (Some(health), Some(members)) = (&state.health, value.as_object_mut()) {
        members.insert("Health".into(), health_json(health));
    }
    value
}

fn health_json(health: &Health) -> Value {
    let log: Vec<Value> = health
        .log
        .iter()
        .map(|probe| {
            json!({
                "Start": probe.start,
                "End": probe.end,
                "ExitCode": probe.exit_code,
                "Output": probe.output,
            })
        })
        .collect();
    json!({
        "Status": health.status.as_str(),
        "FailingStreak": health.failing_streak,
        "Log": log,
    })
}

/// Converts a model value to JSON. Serializing the model's types cannot fail.
fn to_json(value: &impl serde::Serialize) -> Value {
    serde_json::to_value(value).unwrap_or(Value::Null)
}

fn config_json(c: &Container) -> Value {
    let mut value = omit_empty(
        to_json(&c.create.config),
        &[
            "ExposedPorts",
            "Healthcheck",
            "NetworkDisabled",
            "StopSignal",
            "Shell",
        ],
    );
    if let (Some(address), Some(members)) = (requested_mac_address(c), value.as_object_mut()) {
        members.insert("MacAddress".into(), address.into());
    }
    let mut value = omit_null(value, &["StopTimeout"]);
    if let Some(health) = value.get_mut("Healthcheck") {
        let names = [
            "Test",
            "Interval",
            "Timeout",
            "StartPeriod",
            "StartInterval",
            "Retries",
        ];
        *health = omit_empty(health.take(), &names);
    }
    null_empty(value, &["Env", "Cmd", "Entrypoint", "Volumes", "OnBuild"])
}

/// Returns the MAC address requested on the container's first network. Clients older than API 1.44
/// read it from `Config`, and Docker reports it there for all versions.
fn requested_mac_address(c: &Container) -> Option<&str> {
    let endpoints = &c.create.networking.endpoints_config;
    let endpoint = endpoints.get(c.create.host.network_mode.as_str())?;
    Some(endpoint.mac_address.as_str()).filter(|address| !address.is_empty())
}

/// Removes the named members if they are null. This matches Go's `omitempty` on pointers, which
/// keeps `false` and 0.
fn omit_null(mut object: Value, names: &[&str]) -> Value {
    if let Value::Object(members) = &mut object {
        members.retain(|name, value| !value.is_null() || !names.contains(&name.as_str()));
    }
    object
}

fn host_json(host: &HostConfig) -> Value {
    // Docker's Go client cannot decode an interface's name as `HostIp`. The interface's
    // addresses are in `NetworkSettings.Ports`.
    let mut host = host.clone();
    for binding in host.port_bindings.values_mut().flatten() {
        if skep_control::model::interface(&binding.host_ip).is_some() {
            binding.host_ip.clear();
        }
    }
    let value = omit_empty(
        to_json(&host),
        &["Annotations", "StorageOpt", "Tmpfs", "Sysctls", "Mounts"],
    );
    let mut value = omit_null(value, &["Init"]);
    if let Some(Value::Array(mounts)) = value.get_mut("Mounts") {
        for mount in mounts {
            *mount = crate::http::omitempty::without_empty(mount.take());
        }
    }
    let mut value = null_empty(
        value,
        &[
            "Binds",
            "VolumesFrom",
            "CapAdd",
            "CapDrop",
            "ExtraHosts",
            "GroupAdd",
            "Links",
            "SecurityOpt",
            "DeviceCgroupRules",
            "DeviceRequests",
            "BlkioDeviceReadBps",
            "BlkioDeviceWriteBps",
            "BlkioDeviceReadIOps",
            "BlkioDeviceWriteIOps",
            "Ulimits",
        ],
    );
    if let Some(members) = value.as_object_mut() {
        for windows in [
            "CpuCount",
            "CpuPercent",
            "IOMaximumIOps",
            "IOMaximumBandwidth",
        ] {
            members.insert(windows.into(), 0.into());
        }
    }
    value
}

pub(super) fn mount_json(mount: &MountPoint) -> Value {
    omit_empty(
        json!({
            "Type": mount.kind,
            "Name": mount.name,
            "Source": mount.source,
            "Destination": mount.destination,
            "Driver": mount.driver,
            "Mode": mount.mode,
            "RW": mount.writable,
            "Propagation": mount.propagation,
        }),
        &["Name", "Driver"],
    )
}

/// Returns the JSON for one of a container's network endpoints.
pub(super) fn endpoint_json(endpoint: &EndpointSettings) -> Value {
    let mut value = null_empty(
        to_json(endpoint),
        &["Links", "Aliases", "DriverOpts", "DNSNames"],
    );
    if let Some(ipam) = value.get_mut("IPAMConfig").filter(|ipam| ipam.is_object()) {
        *ipam = omit_empty(ipam.take(), &["IPv4Address", "IPv6Address", "LinkLocalIPs"]);
    }
    value
}

fn network_json(c: &Container) -> Value {
    let state = &c.network;
    let endpoints: Map<String, Value> = state
        .endpoints
        .iter()
        .map(|(name, e)| (name.clone(), endpoint_json(e)))
        .collect();
    let ports: Map<String, Value> = state
        .ports
        .iter()
        .map(|(port, bindings)| {
            let bindings = if bindings.is_empty() {
                Value::Null
            } else {
                to_json(bindings)
            };
            (port.clone(), bindings)
        })
        .collect();
    // The old single-network fields describe the default bridge alone.
    let default = EndpointSettings::default();
    let bridge = state.endpoints.get("bridge").unwrap_or(&default);
    json!({
        "Bridge": "",
        "SandboxID": state.sandbox_id,
        "SandboxKey": state.sandbox_key,
        "Ports": ports,
        "HairpinMode": false,
        "LinkLocalIPv6Address": "",
        "LinkLocalIPv6PrefixLen": 0,
        "SecondaryIPAddresses": null,
        "SecondaryIPv6Addresses": null,
        "EndpointID": bridge.endpoint_id,
        "Gateway": bridge.gateway,
        "GlobalIPv6Address": bridge.global_ipv6_address,
        "GlobalIPv6PrefixLen": bridge.global_ipv6_prefix_len,
        "IPAddress": bridge.ip_address,
        "IPPrefixLen": bridge.ip_prefix_len,
        "IPv6Gateway": bridge.ipv6_gateway,
        "MacAddress": bridge.mac_address,
        "Networks": endpoints,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::{Argv, Mount, PortBinding, SECOND, WallTime};

    fn container() -> Container {
        let mut c = Container {
            id: "ab".repeat(32).as_str().into(),
            name: "web".into(),
            created: WallTime(1_700_000_000 * SECOND),
            image_id: "sha256:aa".into(),
            path: "sh".into(),
            ..Container::default()
        };
        c.create.config.cmd = Some(Argv(vec!["sh".into()]));
        c.create.config.image = "busybox".into();
        c.create.host.console_size = vec![0, 0];
        c.create.host.mounts.push(Mount {
            kind: "tmpfs".into(),
            target: "/t".into(),
            ..Mount::default()
        });
        c.network.ports.insert("80/tcp".into(), vec![]);
        c.network.ports.insert(
            "81/tcp".into(),
            vec![PortBinding {
                host_ip: "0.0.0.0".into(),
                host_port: "81".into(),
            }],
        );
        c.network.endpoints.insert(
            "bridge".into(),
            EndpointSettings {
                ip_address: "172.17.0.2".into(),
                ..EndpointSettings::default()
            },
        );
        c
    }

    #[test]
    fn omits_or_nulls_empty_fields_as_docker_does() {
        let value = container_json(&container());
        let config = &value["Config"];
        for omitted in [
            "ExposedPorts",
            "Healthcheck",
            "NetworkDisabled",
            "StopSignal",
            "Shell",
        ] {
            assert!(config.get(omitted).is_none(), "{omitted}");
        }
        for null in ["Env", "Volumes", "Entrypoint", "OnBuild"] {
            assert_eq!(config[null], Value::Null, "{null}");
        }
        assert_eq!(config["Labels"], json!({}));
        assert_eq!(config["Cmd"], json!(["sh"]));
        let host = &value["HostConfig"];
        assert_eq!(host["Binds"], Value::Null);
        assert_eq!(host["PortBindings"], json!({}));
        assert_eq!(host["Mounts"], json!([{"Type": "tmpfs", "Target": "/t"}]));
        assert!(host.get("Tmpfs").is_none());
        assert_eq!(value["State"]["FinishedAt"], "0001-01-01T00:00:00Z");
        assert!(value["State"].get("Health").is_none());
        assert_eq!(value["Created"], "2023-11-14T22:13:20.000000000Z");
        assert!(value.get("SizeRw").is_none());
    }

    #[test]
    fn reports_explicitly_set_fields_even_if_false_or_zero() {
        let mut c = container();
        let value = container_json(&c);
        assert!(value["HostConfig"].get("Init").is_none());
        for unset in ["StopTimeout", "MacAddress"] {
            assert!(value["Config"].get(unset).is_none(), "{unset}");
        }
        c.create.host.init = Some(false);
        c.create.config.stop_timeout = Some(0);
        c.create.host.network_mode = "bridge".into();
        let endpoint = EndpointSettings {
            mac_address: "02:42:ac:11:00:99".into(),
            ..EndpointSettings::default()
        };
        let endpoints = &mut c.create.networking.endpoints_config;
        endpoints.insert("bridge".into(), endpoint);
        let value = container_json(&c);
        assert_eq!(value["HostConfig"]["Init"], false);
        assert_eq!(value["Config"]["StopTimeout"], 0);
        assert_eq!(value["Config"]["MacAddress"], "02:42:ac:11:00:99");
    }

    #[test]
    fn reports_both_legacy_and_per_network_settings() {
        let value = container_json(&container());
        let settings = &value["NetworkSettings"];
        assert_eq!(settings["IPAddress"], "172.17.0.2");
        assert_eq!(settings["Networks"]["bridge"]["IPAddress"], "172.17.0.2");
        assert_eq!(settings["Networks"]["bridge"]["IPAMConfig"], Value::Null);
        assert_eq!(
            settings["Ports"],
            json!({"80/tcp": null, "81/tcp": [{"HostIp": "0.0.0.0", "HostPort": "81"}]})
        );
    }
}
