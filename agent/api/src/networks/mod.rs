//! The `/networks` routes, which list local and swarm networks together. A new network's driver and
//! scope determine which kind it is.

pub(crate) mod attachments;
mod peers;

use crate::http::filters::Filters;
use crate::http::omitempty::without_empty;
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply, created, empty, no_content};
use crate::http::router::{RouteTarget, Router};
use crate::{proxy, time};
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_backend::{Backend, NetworkMember, NetworkSnapshot};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::{Request, RequestReply};
use skep_control::model::{EndpointSettings, Network, NetworkId, NetworkSpec};
use std::collections::BTreeMap;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Node-to-node route for swarm networks.
const SWARM_NETWORKS_PATH: &str = "/skep/v1/networks";
/// Networks that each node creates itself.
const BUILTIN: &[&str] = &["bridge", "host", "none"];

pub(crate) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/networks", list);
    router.post("/networks/create", create);
    router.post("/networks/prune", prune);
    router.get("/networks/{id}", inspect);
    router.delete("/networks/{id}", remove);
    router.post("/networks/{id}/connect", connect);
    router.post("/networks/{id}/disconnect", disconnect);
    // Other nodes use these routes for the swarm part of their clients' requests.
    router.with_target(RouteTarget::Leader, |router| {
        router.get(SWARM_NETWORKS_PATH, |call: Call<B>| async move {
            Ok(response::json(&cached_swarm_networks(&call.node).await))
        });
        router.post(SWARM_NETWORKS_PATH, |mut call: Call<B>| async move {
            let spec = call.json().await?;
            let id = create_in_swarm(&call.node, spec).await?;
            Ok(created(&id))
        });
        router.delete("/skep/v1/networks/{id}", |call: Call<B>| async move {
            remove_from_swarm(&call.node, call.param("id")).await?;
            Ok(no_content())
        });
    });
}

/// Returns all local and swarm networks visible on this node.
pub(super) async fn all_networks<B: Backend>(node: &B) -> Vec<NetworkSnapshot> {
    let mut networks = node.networks().await;
    let indexes = networks.iter().enumerate();
    let indexes: BTreeMap<NetworkId, usize> = indexes
        .map(|(index, n)| (n.network.id.clone(), index))
        .collect();
    for swarm in swarm_networks(node).await {
        // For a swarm network in use here, keep the containers from the local record.
        match indexes
            .get(&swarm.id)
            .and_then(|index| networks.get_mut(*index))
        {
            Some(local) => local.network = swarm,
            None => {
                networks.push(NetworkSnapshot {
                    network: swarm,
                    ..NetworkSnapshot::default()
                });
            }
        }
    }
    networks
}

/// Returns the swarm's networks from the leader, or from the last received state if the leader is
/// unreachable.
async fn swarm_networks<B: Backend>(node: &B) -> Vec<Network> {
    match proxy::get_json_from_leader(node, SWARM_NETWORKS_PATH).await {
        Ok(Some(networks)) => networks,
        Ok(None) => cached_swarm_networks(node).await,
        Err(error) => {
            log::debug!("failed to get swarm networks from the leader: {error}");
            cached_swarm_networks(node).await
        }
    }
}

async fn cached_swarm_networks<B: Backend>(node: &B) -> Vec<Network> {
    node.view(|view| view.networks().into_iter().cloned().collect())
        .await
}

/// Finds a network by full ID, then by name, then by unique ID prefix.
pub(super) fn find_network(
    networks: Vec<NetworkSnapshot>,
    reference: &str,
    scope: &str,
) -> Result<NetworkSnapshot> {
    let mut networks: Vec<NetworkSnapshot> = networks
        .into_iter()
        .filter(|n| scope.is_empty() || n.network.spec.scope == scope)
        .collect();
    let position = networks
        .iter()
        .position(|n| n.network.id.as_str() == reference)
        .or_else(|| {
            networks
                .iter()
                .position(|n| n.network.spec.name == reference)
        });
    if let Some(position) = position {
        return Ok(networks.swap_remove(position));
    }
    networks.retain(|n| !reference.is_empty() && n.network.id.as_str().starts_with(reference));
    match networks.len() {
        0 => Err(Error::not_found(format!("network {reference} not found"))),
        1 => Ok(networks.swap_remove(0)),
        count => Err(Error::invalid(format!(
            "network {reference} is ambiguous ({count} matches found based on ID prefix)"
        ))),
    }
}

/// Returns swarm-scoped copies of the predefined networks, which clients look up before attaching a
/// service to one. Only their names are the same on all nodes, so the name serves as the ID.
fn predefined_in_swarm_scope(networks: &[NetworkSnapshot]) -> Vec<NetworkSnapshot> {
    let predefined = networks.iter().map(|n| &n.network);
    let predefined = predefined.filter(|n| BUILTIN.contains(&n.spec.name.as_str()));
    predefined
        .map(|network| {
            let mut network = network.clone();
            network.id = network.spec.name.as_str().into();
            network.spec.scope = "swarm".to_owned();
            NetworkSnapshot {
                network,
                ..NetworkSnapshot::default()
            }
        })
        .collect()
}

async fn list<B: Backend>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    if let Some(bad) = filters
        .values("type")
        .iter()
        .find(|t| !["custom", "builtin"].contains(&t.as_str()))
    {
        return Err(Error::invalid(format!("invalid filter: 'type'='{bad}'")));
    }
    let dangling = filters.flag("dangling").map_err(|_| {
        Error::invalid(
            "invalid value for filter 'dangling', must be \"true\" (or \"1\"), or \"false\" (or \"0\")",
        )
    })?;
    let mut networks = all_networks(&call.node).await;
    networks
        .retain(|n| matches_filters(&filters, n) && dangling.is_none_or(|d| d == is_dangling(n)));
    networks.sort_by(|a, b| a.network.spec.name.cmp(&b.network.spec.name));
    let bare = |n: NetworkSnapshot| {
        network_json(&NetworkSnapshot {
            containers: Default::default(),
            ..n
        })
    };
    Ok(response::json(
        &networks.into_iter().map(bare).collect::<Vec<_>>(),
    ))
}

fn is_builtin(network: &Network) -> bool {
    BUILTIN.contains(&network.spec.name.as_str()) || network.spec.ingress
}

fn is_dangling(snapshot: &NetworkSnapshot) -> bool {
    !is_builtin(&snapshot.network) && snapshot.users == 0 && snapshot.containers.is_empty()
}

fn matches_filters(filters: &Filters, snapshot: &NetworkSnapshot) -> bool {
    let network = &snapshot.network;
    let kind = if is_builtin(network) {
        "builtin"
    } else {
        "custom"
    };
    filters.matches_exact("driver", &network.spec.driver)
        && filters.matches_prefix("id", network.id.as_str())
        && filters.matches_labels("label", &network.spec.labels)
        && filters.matches_pattern("name", &network.spec.name)
        && filters.matches_exact("scope", &network.spec.scope)
        && filters.matches_exact("type", kind)
}

async fn inspect<B: Backend>(call: Call<B>) -> Result<Reply> {
    let scope = call.query.text("scope");
    let mut networks = all_networks(&call.node).await;
    if scope == "swarm" && call.node.view(|view| view.is_member()).await {
        networks.extend(predefined_in_swarm_scope(&networks));
    }
    let found = find_network(networks, call.param("id"), scope)?;
    let mut value = network_json(&found);
    if !found.network.is_overlay() {
        return Ok(response::json(&value));
    }
    let is_verbose = call.query.flag("verbose");
    let details = call.node.view(move |view| {
        let peers = peers::peers(&view, &found);
        (peers, is_verbose.then(|| peers::services(&view, &found)))
    });
    let (peers, services) = details.await;
    if let Some(members) = value.as_object_mut() {
        if !peers.is_empty() {
            members.insert("Peers".into(), peers.into());
        }
        if let Some(services) = services.filter(|services| !services.is_empty()) {
            members.insert("Services".into(), services.into());
        }
    }
    Ok(response::json(&value))
}

/// Returns true if every node joins the network, whatever tasks it runs.
pub(super) fn is_on_every_node(network: &Network) -> bool {
    network.spec.ingress
}

async fn create<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let spec: NetworkSpec = call.json().await?;
    if spec.name.trim().is_empty() {
        return Err(Error::invalid("network name can't be empty"));
    }
    // Otherwise a swarm network would shadow each node's predefined network.
    if ["bridge", "host", "none"].contains(&spec.name.as_str()) {
        return Err(Error::forbidden(format!(
            "operation is not permitted on predefined {} network ",
            spec.name
        )));
    }
    let is_swarm = is_swarm_scoped(&call.node, &spec).await?;
    let id = if is_swarm {
        let body = serde_json::to_value(&spec).unwrap_or_default();
        match proxy::request_leader(&call.node, Method::POST, SWARM_NETWORKS_PATH, Some(&body))
            .await?
        {
            Some(id) => serde_json::from_slice(&id)
                .map_err(|e| Error::internal(format!("invalid response from the leader: {e}")))?,
            None => create_in_swarm(&call.node, spec).await?,
        }
    } else {
        call.node.network_create(spec).await?
    };
    Ok(created(&json!({"Id": id, "Warning": ""})))
}

/// Returns whether a new network is swarm-scoped rather than local.
async fn is_swarm_scoped<B: Backend>(node: &B, spec: &NetworkSpec) -> Result<bool> {
    let is_overlay = spec.driver == "overlay" && !spec.config_only;
    match spec.scope.as_str() {
        "" => Ok(is_overlay),
        "local" if is_overlay => Err(Error::forbidden(
            "cannot downgrade network scope for overlay networks",
        )),
        "local" => Ok(false),
        "swarm" if spec.config_only => Err(Error::forbidden(
            "configuration network can only contain network specific fields. Network operator fields like [ ingress | internal | attachable | scope ] are not supported.",
        )),
        "swarm" if is_overlay || node.view(|view| view.is_member()).await => Ok(true),
        "swarm" => Err(Error::forbidden(
            "cannot create a swarm scoped network when swarm is not active",
        )),
        other => Err(Error::invalid(format!(
            "invalid network scope \"{other}\": must be local or swarm"
        ))),
    }
}

async fn create_in_swarm<B: Backend>(node: &B, spec: NetworkSpec) -> Result<NetworkId> {
    match node.request(Request::NetworkCreate(Box::new(spec))).await? {
        RequestReply::Network(id) => Ok(id),
        other => Err(Error::internal(format!(
            "unexpected response to network create: {other:?}"
        ))),
    }
}

async fn remove_from_swarm<B: Backend>(node: &B, network: &str) -> Result<()> {
    let network = network.to_owned();
    node.request(Request::NetworkRemove { network }).await?;
    Ok(())
}

async fn remove<B: Backend>(call: Call<B>) -> Result<Reply> {
    let found = find_network(all_networks(&call.node).await, call.param("id"), "")?;
    remove_one(&call.node, &found.network).await?;
    Ok(no_content())
}

async fn remove_one<B: Backend>(node: &B, network: &Network) -> Result<()> {
    let id = network.id.as_str();
    if network.spec.scope != "swarm" {
        return node.network_remove(id).await;
    }
    // Release stale attachments first, so just-removed containers do not block the removal.
    attachments::release_orphaned_addresses(node).await;
    let uri = format!("{SWARM_NETWORKS_PATH}/{}", percent_encode(id));
    match proxy::request_leader(node, Method::DELETE, &uri, None).await? {
        Some(_) => Ok(()),
        None => remove_from_swarm(node, id).await,
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ConnectBody {
    container: String,
    endpoint_config: Option<EndpointSettings>,
    force: bool,
}

async fn connect<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let body: ConnectBody = call.json().await?;
    let endpoint = body.endpoint_config.unwrap_or_default();
    match find_overlay(&call).await {
        Some(network) => {
            let container = call.node.container(&body.container, false).await?.id;
            attachments::connect(&call.node, &container, (network, endpoint)).await?;
        }
        None => {
            call.node
                .network_connect(call.param("id"), &body.container, endpoint)
                .await?;
        }
    }
    Ok(empty(StatusCode::OK))
}

/// Returns the network named in the request if it is an overlay network.
async fn find_overlay<B: Backend>(call: &Call<B>) -> Option<Network> {
    let found = find_network(all_networks(&call.node).await, call.param("id"), "").ok()?;
    Some(found.network).filter(Network::is_overlay)
}

async fn disconnect<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let body: ConnectBody = call.json().await?;
    let container = call.node.container(&body.container, false).await;
    call.node
        .network_disconnect(call.param("id"), &body.container, body.force)
        .await?;
    if let (Ok(container), Some(network)) = (container, find_overlay(&call).await) {
        attachments::release_addresses(&call.node, &container.id, Some(&network.id)).await;
    }
    Ok(empty(StatusCode::OK))
}

async fn prune<B: Backend>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(&["until", "label", "label!"])?;
    let until = match filters.values("until") {
        [] => None,
        [one] => Some(time::parse_until(one, time::now())?),
        _ => return Err(Error::invalid("more than one until filter specified")),
    };
    let unused = |snapshot: &NetworkSnapshot| {
        let network = &snapshot.network;
        is_dangling(snapshot)
            && until.is_none_or(|until| network.meta.created_at <= until)
            && filters.matches_labels("label", &network.spec.labels)
            && filters.excludes_labels("label!", &network.spec.labels)
    };
    let mut removed = Vec::new();
    for snapshot in all_networks(&call.node).await.into_iter().filter(unused) {
        match remove_one(&call.node, &snapshot.network).await {
            Ok(()) => removed.push(snapshot.network.spec.name),
            // Skip a network that a service uses or that came into use in the meantime.
            Err(error)
                if matches!(
                    error.kind,
                    Kind::NotFound | Kind::Conflict | Kind::Forbidden | Kind::Invalid
                ) => {}
            Err(error) => return Err(error),
        }
    }
    let removed = (!removed.is_empty()).then_some(removed);
    Ok(response::json(&json!({"NetworksDeleted": removed})))
}

fn network_json(snapshot: &NetworkSnapshot) -> Value {
    let Network { id, meta, spec, .. } = &snapshot.network;
    let configs: Vec<Value> = spec
        .ipam
        .config
        .iter()
        .map(|config| without_empty(serde_json::to_value(config).unwrap_or(Value::Null)))
        .collect();
    let or = |text: &str, default: &str| {
        if text.is_empty() {
            default.to_owned()
        } else {
            text.to_owned()
        }
    };
    let containers: Map<String, Value> = snapshot
        .containers
        .iter()
        .map(|(id, member)| (id.to_string(), member_json(member)))
        .collect();
    json!({
        "Name": spec.name,
        "Id": id,
        "Created": meta.created_at,
        "Scope": or(&spec.scope, "local"),
        "Driver": spec.driver,
        "EnableIPv4": spec.enable_ipv4.unwrap_or(true),
        "EnableIPv6": spec.enable_ipv6.unwrap_or(false),
        "IPAM": {
            "Driver": or(&spec.ipam.driver, "default"),
            "Options": (!spec.ipam.options.is_empty()).then_some(&spec.ipam.options),
            "Config": configs,
        },
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": spec.settings_of().unwrap_or_default()},
        "ConfigOnly": spec.config_only,
        "Containers": containers,
        "Options": snapshot.network.driver_options(),
        "Labels": spec.labels,
    })
}

fn member_json(member: &NetworkMember) -> Value {
    json!({
        "Name": member.name,
        "EndpointID": member.endpoint_id,
        "MacAddress": member.mac_address,
        "IPv4Address": member.ipv4_address,
        "IPv6Address": member.ipv6_address,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::IpamConfig;

    fn network(id: &str, name: &str, scope: &str) -> NetworkSnapshot {
        let spec = NetworkSpec {
            name: name.into(),
            driver: "bridge".into(),
            scope: scope.into(),
            ..NetworkSpec::default()
        };
        let network = Network {
            id: id.into(),
            spec,
            ..Network::default()
        };
        NetworkSnapshot {
            network,
            ..NetworkSnapshot::default()
        }
    }

    #[test]
    fn inspect_has_dockers_fields() {
        let mut one = network("n1", "net", "local");
        one.network.spec.ipam.config.push(IpamConfig {
            subnet: "172.18.0.0/16".into(),
            gateway: "172.18.0.1".into(),
            ..IpamConfig::default()
        });
        one.containers.insert(
            "c1".into(),
            NetworkMember {
                name: "web".into(),
                ipv4_address: "172.18.0.2/16".into(),
                ..NetworkMember::default()
            },
        );
        let value = network_json(&one);
        assert_eq!(
            value["IPAM"],
            json!({
                "Driver": "default", "Options": null,
                "Config": [{"Subnet": "172.18.0.0/16", "Gateway": "172.18.0.1"}],
            })
        );
        assert_eq!(value["Containers"]["c1"]["IPv4Address"], "172.18.0.2/16");
        assert_eq!(value["ConfigFrom"], json!({"Network": ""}));
        assert_eq!(value["EnableIPv4"], true);
    }

    #[test]
    fn a_name_takes_precedence_over_an_id_prefix() {
        let all = || vec![network("abc", "x", "local"), network("abd", "ab", "swarm")];
        let id = |reference, scope| find_network(all(), reference, scope).map(|n| n.network.id.0);
        assert_eq!(id("ab", "").unwrap(), "abd");
        assert_eq!(id("abc", "").unwrap(), "abc");
        assert_eq!(
            id("abc", "swarm").unwrap_err().message,
            "network abc not found"
        );
        assert!(id("a", "").unwrap_err().message.contains("ambiguous"));
    }

    #[test]
    fn predefined_networks_are_found_in_swarm_scope() {
        let all = [network("a", "host", "local"), network("b", "x", "local")];
        let id = |reference| {
            find_network(predefined_in_swarm_scope(&all), reference, "swarm")
                .map(|n| n.network.id.0)
        };
        assert_eq!(id("host").unwrap(), "host");
        assert!(id("x").is_err(), "other nodes may have another one");
    }

    #[test]
    fn filters() {
        let reference = |raw: &str| {
            matches_filters(
                &Filters::parse(raw, FILTERS).unwrap(),
                &network("n1", "bridge", "local"),
            )
        };
        assert!(reference(
            r#"{"type":["builtin"],"scope":["local"],"name":["bri"]}"#
        ));
        assert!(!reference(r#"{"type":["custom"]}"#) && !reference(r#"{"driver":["overlay"]}"#));
    }
}
