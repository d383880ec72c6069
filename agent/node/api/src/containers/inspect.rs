//! `GET /containers/{id}/json`: `docker inspect` for a container.

use super::create::fill_unset;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use skep_backend::{
    Container, ContainerState, ContainerStatus, Containers, Health, MountPoint, NetworkState,
    System,
};
use skep_base::error::{Error, Result};
use skep_model::{ContainerCreate, HostConfig};
use skep_types::container::{self as body, ContainerInspect};
use std::sync::OnceLock;

/// The storage driver that containers report.
const DRIVER: &str = "overlay2";

pub(super) async fn inspect<B: Containers + System>(call: Call<B>) -> Result<Reply> {
    let size = call.query.flag("size");
    let name = call.param("id");
    let mut container = call.node.container(name, size).await?;
    // `docker inspect` looks for a task only after a 404 here. A node adds `strict` if it asks for
    // a client, and not for itself.
    let is_strict = !call.origin.is_node() || call.query.flag("strict");
    if is_strict && !call.query.flag("task") && is_task_id(name, &container) {
        return Err(Error::not_found(format!(
            "No such container: {name}: that is a task, whose container is {}",
            container.name
        )));
    }
    super::compose_view::apply(&mut container);
    if !call.origin.is_trusted() {
        crate::swarm::redact::container(&mut container);
    }
    // A task's container is stored without the defaults.
    fill_unset(&mut container.create.host, has_cgroup_v2(&call.node).await);
    Ok(response::json(&inspect_body(container)))
}

/// Returns whether `name` found the container only as the ID of its task, or a prefix of that.
fn is_task_id(name: &str, container: &Container) -> bool {
    let name = name.trim_prefix('/');
    let labels = &container.create.config.labels;
    let task = labels.get("com.docker.swarm.task.id");
    let is_task = match &container.project {
        // Such a container has had other tasks too. The names of tasks and slots have a dot.
        Some(project) => !name.contains('.') && name != project.compose_name,
        None => task.is_some_and(|task| task.starts_with(name)),
    };
    is_task && container.name != name && !container.id.as_str().starts_with(name)
}

/// Asks only once, because `info` visits every container.
async fn has_cgroup_v2<B: System>(node: &B) -> bool {
    static IS_V2: OnceLock<bool> = OnceLock::new();
    if let Some(is_v2) = IS_V2.get() {
        return *is_v2;
    }
    let version = node.info().await.cgroup_version;
    *IS_V2.get_or_init(|| version >= 2)
}

fn inspect_body(c: Container) -> ContainerInspect {
    let os = c.platform.split('/').next().filter(|os| !os.is_empty());
    ContainerInspect {
        app_armor_profile: String::new(),
        args: c.args,
        config: body::InspectConfig {
            mac_address: requested_mac_address(&c.create),
            settings: c.create.config,
        },
        created: c.created,
        driver: DRIVER.to_owned(),
        exec_ids: c.exec_ids,
        graph_driver: body::GraphDriver {
            data: c.files.overlay,
            name: DRIVER.to_owned(),
        },
        host_config: reported_host_config(c.create.host),
        hostname_path: c.files.hostname,
        hosts_path: c.files.hosts,
        id: c.id.0,
        image: c.image_id,
        log_path: c.files.log,
        mount_label: String::new(),
        mounts: c.mounts.iter().map(mount_body).collect(),
        name: format!("/{}", c.name),
        network_settings: network_body(c.network),
        path: c.path,
        platform: os.unwrap_or("linux").to_owned(),
        process_label: String::new(),
        resolv_conf_path: c.files.resolv_conf,
        restart_count: c.restart_count,
        size_root_fs: c.size.map(|size| size.root),
        size_rw: c.size.map(|size| size.writable),
        state: state_body(c.state),
    }
}

fn state_body(state: ContainerState) -> body::ContainerState {
    let restarting = state.status == ContainerStatus::Restarting;
    body::ContainerState {
        dead: state.status == ContainerStatus::Dead,
        error: state.error,
        exit_code: state.exit_code,
        finished_at: state.finished_at,
        health: state.health.map(health_body),
        oom_killed: state.oom_killed,
        paused: state.status == ContainerStatus::Paused,
        pid: state.pid.into(),
        restarting,
        running: state.status.is_running() || restarting,
        started_at: state.started_at,
        status: state.status.as_str().to_owned(),
    }
}

fn health_body(health: Health) -> body::Health {
    let log = health.log.into_iter().map(|probe| body::HealthProbe {
        end: probe.end,
        exit_code: probe.exit_code,
        output: probe.output,
        start: probe.start,
    });
    body::Health {
        failing_streak: health.failing_streak,
        log: log.collect(),
        status: health.status.as_str().to_owned(),
    }
}

/// Returns the MAC address requested on the container's first network, or an empty string.
fn requested_mac_address(create: &ContainerCreate) -> String {
    let endpoints = &create.networking.endpoints_config;
    let endpoint = endpoints.get(&create.host.network_mode);
    endpoint.map_or_else(String::new, |endpoint| endpoint.mac_address.clone())
}

/// Returns the host configuration without the values that the response leaves out.
fn reported_host_config(mut host: HostConfig) -> HostConfig {
    // Docker's Go client cannot decode an interface's name as `HostIp`. The interface's
    // addresses are in `NetworkSettings.Ports`.
    for binding in host.port_bindings.values_mut().flatten() {
        if skep_model::interface(&binding.host_ip).is_some() {
            binding.host_ip.clear();
        }
    }
    host
}

pub(super) fn mount_body(mount: &MountPoint) -> body::MountPoint {
    body::MountPoint {
        destination: mount.destination.clone(),
        driver: mount.driver.clone(),
        mode: mount.mode.clone(),
        name: mount.name.clone(),
        propagation: mount.propagation.clone(),
        writable: mount.writable,
        source: mount.source.clone(),
        kind: mount.kind.clone(),
    }
}

fn network_body(state: NetworkState) -> body::NetworkSettings {
    let bridge = state.endpoints.get("bridge").cloned().unwrap_or_default();
    body::NetworkSettings {
        endpoint_id: bridge.endpoint_id,
        gateway: bridge.gateway,
        global_ipv6_address: bridge.global_ipv6_address,
        global_ipv6_prefix_len: bridge.global_ipv6_prefix_len,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        ipv6_gateway: bridge.ipv6_gateway,
        mac_address: bridge.mac_address,
        networks: state.endpoints,
        ports: state.ports,
        sandbox_id: state.sandbox_id,
        sandbox_key: state.sandbox_key,
        ..body::NetworkSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_model::{Argv, EndpointSettings, Mount, PortBinding, SECOND, WallTime};

    fn container_json(c: &Container) -> Value {
        json!(inspect_body(c.clone()))
    }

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
    fn the_client_decodes_the_response() {
        let mut c = container();
        c.create.config.tty = true;
        let decoded: ContainerInspect = skep_types::decode(container_json(&c)).unwrap();
        assert_eq!(decoded.config.settings, c.create.config);
        assert_eq!(decoded.host_config, c.create.host);
        assert_eq!(decoded.network_settings.networks, c.network.endpoints);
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

    #[test]
    fn volume_labels_and_options_without_a_value_are_reported() {
        let options = json!({"Labels": {"a": ""}, "DriverConfig": {"Options": {"b": ""}}});
        let mut c = container();
        c.create.host.mounts[0].volume_options = skep_types::decode(options.clone()).unwrap();
        let mounts = &container_json(&c)["HostConfig"]["Mounts"];
        assert_eq!(mounts[0]["VolumeOptions"], options);
    }
}
