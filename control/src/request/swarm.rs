//! Creates, updates and leaves a cluster.

use super::*;
use skep_model::subnet::Subnet;
use std::net::{IpAddr, SocketAddr};

/// Minimum lifetime of a node certificate, as in Docker.
const CERT_NANOS_MIN: i64 = 3600 * SECOND;
/// Docker's default certificate lifetime: 2160 h.
const CERT_NANOS: i64 = 2160 * 3600 * SECOND;
/// Docker's defaults, in log entries.
const SNAPSHOT_INTERVAL: u64 = 10_000;
const SLOW_FOLLOWER_ENTRIES: u64 = 500;
/// Docker's defaults, in ticks.
const ELECTION_TICK: i64 = 10;
const HEARTBEAT_TICK: i64 = 1;
/// VXLAN's port.
const DATA_PATH_PORT: u32 = 4789;
/// Docker's default prefix length of subnets taken from the pool.
const SUBNET_SIZE: u32 = 24;
/// Lengths of the two parts of a join token, in digits.
const TOKEN_DIGEST_LEN: usize = 50;
const TOKEN_SECRET_LEN: usize = 25;
/// Maximum number of previous CAs that stay trusted. There is more than one only if a rotation
/// starts before the previous one ends.
const RETIRING_MAX: usize = 3;

/// The body of `POST /swarm/init`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInit {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u32,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    pub force_new_cluster: bool,
    /// Ignored in favor of `spec.encryption_config`, as in Docker.
    pub auto_lock_managers: bool,
    /// `active`, `pause`, `drain`; empty is `active`.
    pub availability: String,
    pub spec: ClusterSpec,
    /// Filled in by the node itself, never by a user.
    #[serde(skip)]
    pub founding: BootstrapCa,
}

/// The key material for a new cluster, which the agent generates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapCa {
    /// The id derived from this node's key. Generated randomly if empty.
    pub node: NodeId,
    /// The CA certificate, PEM.
    pub ca_cert_pem: String,
    /// The CA key, PEM.
    pub ca_key_pem: String,
    /// The first part of every join token: 50 base 36 digits. Generated randomly if empty.
    pub ca_digest: String,
}

/// The new CA for a rotation, prepared by the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaRotate {
    /// PEM. If it equals the current certificate, only the stored key is set or removed.
    pub ca_cert_pem: String,
    /// PEM. Empty if only external CAs hold the key.
    pub ca_key_pem: String,
    /// As in [`BootstrapCa`]. Both join tokens change with it.
    pub ca_digest: String,
    /// The new CA's subject and key, cross-signed by the current CA, PEM. Empty if cross-signing
    /// was not possible.
    pub ca_cross_pem: String,
}

pub(crate) fn already_in_swarm() -> ApiError {
    ApiError::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
    )
}

/// Returns the initial changes of a new cluster: the cluster object, this node and the ingress
/// network.
///
/// # Errors
/// The request is invalid.
pub(crate) fn new_cluster(
    init: &SwarmInit,
    node: &NodeId,
    raft_id: u64,
    description: &NodeDescription,
    random: &mut Random,
) -> Result<Vec<Change>, ApiError> {
    let mut spec = with_defaults(init.spec.clone());
    // The labels are public, so the token must not stay in them.
    let preset_token = spec.labels.remove(PRESET_TOKEN_LABEL);
    spec.set_default_worker_access();
    check(&spec)?;
    let availability = availability(init)?;
    let data_path_port = match init.data_path_port {
        0 => DATA_PATH_PORT,
        port @ 1024..=49151 => port,
        port => {
            let message =
                format!("Datapath port number is not in valid range (1024-49151) : {port}");
            return Err(ApiError::invalid(message));
        }
    };
    let (pools, subnet_size) = super::ipam::check_pools(&init.default_addr_pool, init.subnet_size)?;
    let mut cluster = Cluster {
        id: random.id().into(),
        spec,
        data_path_port,
        default_addr_pool: pools,
        subnet_size,
        ..Cluster::default()
    };
    let ca = &init.founding;
    cluster.ca_cert_pem.clone_from(&ca.ca_cert_pem);
    cluster.ca_key_pem.clone_from(&ca.ca_key_pem);
    // Without a CA, use a random value that is unique to this cluster.
    let digest = match ca.ca_digest.as_str() {
        "" => random.digits(TOKEN_DIGEST_LEN),
        digest => digest.to_owned(),
    };
    set_first_tokens(&mut cluster, &digest, preset_token, random)?;
    let node = Node {
        id: node.clone(),
        spec: NodeSpec {
            role: NodeRole::Manager,
            availability,
            ..NodeSpec::default()
        },
        description: description.clone(),
        raft_id: Some(raft_id),
        addr: init.advertise_addr.clone(),
        ..Node::default()
    };
    let ingress = super::network::ingress(&cluster, &lans(init), random)?;
    let autolock = cluster.spec.encryption_config.auto_lock_managers;
    let lock = unlock_key_change(&Lock::default(), autolock, false, random);
    let mut changes = vec![
        Change::PutCluster(Box::new(cluster)),
        Change::PutNode(Box::new(node)),
        Change::PutNetwork(Box::new(ingress)),
    ];
    changes.extend(lock);
    Ok(changes)
}

/// Generates the join tokens. A preset token replaces the generated worker token.
fn set_first_tokens(
    cluster: &mut Cluster,
    digest: &str,
    preset: Option<String>,
    random: &mut Random,
) -> Result<(), ApiError> {
    cluster.worker_token = new_token(digest, random);
    cluster.manager_token = new_token(digest, random);
    let Some(token) = preset else {
        return Ok(());
    };
    let secret = token.strip_prefix(&format!("SWMTKN-1-{digest}-"));
    let is_digit = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
    if !secret.is_some_and(|it| it.len() == TOKEN_SECRET_LEN && it.bytes().all(is_digit)) {
        let message = format!("{PRESET_TOKEN_LABEL} is not a join token of this swarm's CA");
        return Err(ApiError::invalid(message));
    }
    cluster.worker_token = token;
    Ok(())
}

/// Returns the availability that the first manager asks for.
pub(super) fn availability(init: &SwarmInit) -> Result<Availability, ApiError> {
    match init.availability.as_str() {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(ApiError::invalid(format!(
            "invalid Availability: {other:?}"
        ))),
    }
}

/// Applies the settings of `init --force-new-cluster` to the existing cluster. Settings that the
/// request leaves at their default are unchanged.
///
/// # Errors
/// The resulting spec is invalid.
pub(crate) fn force_new_changes(
    state: &State,
    init: &SwarmInit,
    random: &mut Random,
) -> Result<Vec<Change>, ApiError> {
    let Some(before) = state.cluster() else {
        return Ok(Vec::new());
    };
    let spec = merged_spec(before, init)?;
    if spec == before.spec {
        return Ok(Vec::new());
    }
    let lock = unlock_key_change(
        state.lock(),
        spec.encryption_config.auto_lock_managers,
        false,
        random,
    );
    let cluster = Change::PutCluster(Box::new(Cluster {
        spec,
        ..before.clone()
    }));
    Ok(std::iter::once(cluster).chain(lock).collect())
}

/// Returns the spec of `cluster` with the settings of `init`, and validates it if they change it.
pub(super) fn merged_spec(cluster: &Cluster, init: &SwarmInit) -> Result<ClusterSpec, ApiError> {
    let spec = merge_spec(cluster.spec.clone(), with_defaults(init.spec.clone()));
    if spec != cluster.spec {
        check(&spec)?;
    }
    Ok(spec)
}

/// Returns `spec` with the settings of `asked` that differ from the defaults.
fn merge_spec(mut spec: ClusterSpec, asked: ClusterSpec) -> ClusterSpec {
    let default = with_defaults(ClusterSpec::default());
    macro_rules! take {
        ($($field:ident).+) => {
            if asked.$($field).+ != default.$($field).+ {
                spec.$($field).+ = asked.$($field).+;
            }
        };
    }
    take!(orchestration);
    take!(dispatcher);
    take!(task_defaults);
    take!(encryption_config);
    take!(raft.snapshot_interval);
    take!(raft.keep_old_snapshots);
    take!(ca_config.node_cert_expiry);
    take!(ca_config.external_cas);
    spec.labels.extend(asked.labels);
    spec
}

/// Returns the assumed LANs of the first node's advertised and data path addresses.
fn lans(init: &SwarmInit) -> Vec<Subnet> {
    let addr = init.advertise_addr.parse::<SocketAddr>();
    let data_path = init.data_path_addr.parse::<IpAddr>();
    super::ipam::lans(addr.map(|addr| addr.ip()).into_iter().chain(data_path))
}

/// Returns the change that creates, rotates or removes the unlock key, if any. Rotation does
/// nothing while autolock is off, as in Swarm.
fn unlock_key_change(
    current: &Lock,
    autolock: bool,
    rotates: bool,
    random: &mut Random,
) -> Option<Change> {
    match (autolock, &current.key) {
        (true, key) if key.is_none() || rotates => {
            let key = UnlockKey::new(random.key());
            Some(Change::SetUnlockKey(Some(key)))
        }
        (false, Some(_)) => Some(Change::SetUnlockKey(None)),
        _ => None,
    }
}

/// Returns the requested subnet prefix length, or the default if it is 0.
pub(super) fn subnet_size(requested: u32) -> u32 {
    if requested == 0 {
        SUBNET_SIZE
    } else {
        requested
    }
}

pub(super) struct RotateFlags {
    pub(super) worker: bool,
    pub(super) manager: bool,
    pub(super) unlock_key: bool,
}

pub(super) fn update(
    context: &mut Context<'_>,
    version: u64,
    spec: ClusterSpec,
    rotate: RotateFlags,
) -> Outcome {
    let cluster = current_cluster(context)?;
    check_version(version, cluster.meta.version)?;
    let mut spec = spec;
    if spec.name.is_empty() {
        spec.name.clone_from(&cluster.spec.name);
    }
    // A client that drops labels must not open the swarm to its workers.
    if let Some(access) = cluster.spec.labels.get(WORKER_ACCESS_LABEL) {
        let label = spec.labels.entry(WORKER_ACCESS_LABEL.to_owned());
        label.or_insert_with(|| access.clone());
    }
    let ledgers = join_limits::update(context.state, &cluster.spec.labels, &mut spec.labels)?;
    let spec = with_defaults(spec);
    check(&spec)?;
    let mut cluster = cluster.clone();
    cluster.spec = spec;
    let digest = cluster.worker_token.split('-').nth(2).unwrap_or_default();
    let digest = digest.to_owned();
    if rotate.worker {
        cluster.worker_token = new_token(&digest, context.random);
    }
    if rotate.manager {
        cluster.manager_token = new_token(&digest, context.random);
    }
    let autolock = cluster.spec.encryption_config.auto_lock_managers;
    let current = context.state.lock();
    let rotates = rotate.unlock_key;
    let lock = unlock_key_change(current, autolock, rotates, context.random);
    let cluster = Change::PutCluster(Box::new(cluster));
    Ok(Accepted {
        changes: [cluster].into_iter().chain(lock).chain(ledgers).collect(),
        reply: RequestReply::Done,
    })
}

/// The manager counts as seen by a manager that wants to leave.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManagerCounts {
    /// Includes this node.
    pub(crate) reachable: usize,
    pub(crate) total: usize,
}

/// Returns the error for a locked manager that tries to leave without `--force`.
pub(crate) fn locked_leave_error() -> ApiError {
    ApiError::unavailable(
        "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.",
    )
}

/// Checks whether a manager may leave the swarm.
///
/// # Errors
/// Returns Docker's warning unless `force` is set.
pub(crate) fn check_leave(force: bool, managers: ManagerCounts) -> Result<(), ApiError> {
    if force {
        return Ok(());
    }
    let mut message =
        "You are attempting to leave the swarm on a node that is participating as a manager. "
            .to_owned();
    if managers.total <= 1 {
        message.push_str("Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message.");
        return Err(ApiError::unavailable(message));
    }
    let remaining = managers.reachable.saturating_sub(1);
    if remaining < managers.total / 2 + 1 {
        message.push_str(&format!(
            "Removing this node leaves {remaining} managers out of {}. Without a Raft quorum your swarm will be inaccessible. ",
            managers.total
        ));
    }
    message.push_str("The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.");
    Err(ApiError::unavailable(message))
}

pub(super) fn rotate_ca(context: &mut Context<'_>, rotate: CaRotate) -> Outcome {
    let mut cluster = current_cluster(context)?.clone();
    if rotate.ca_digest.len() != TOKEN_DIGEST_LEN {
        return Err(ApiError::internal("invalid CA digest length"));
    }
    cluster.ca_key_pem = rotate.ca_key_pem;
    let mut lineage = None;
    if rotate.ca_cert_pem != cluster.ca_cert_pem {
        let before = std::mem::replace(&mut cluster.ca_cert_pem, rotate.ca_cert_pem);
        cluster.ca_certs_retiring.insert(0, before);
        cluster.ca_certs_retiring.truncate(RETIRING_MAX);
        if !rotate.ca_cross_pem.is_empty() {
            lineage = super::access_keys::record_rotation(context.state, &rotate.ca_cross_pem);
            cluster.ca_crosses_pem.insert(0, rotate.ca_cross_pem);
            cluster.ca_crosses_pem.truncate(RETIRING_MAX);
        }
        cluster.worker_token = new_token(&rotate.ca_digest, context.random);
        cluster.manager_token = new_token(&rotate.ca_digest, context.random);
    }
    let mut changes = vec![Change::PutCluster(Box::new(cluster))];
    changes.extend(lineage);
    Ok(Accepted {
        changes,
        reply: RequestReply::Done,
    })
}

pub(super) fn retire_ca(context: &mut Context<'_>) -> Outcome {
    let mut cluster = current_cluster(context)?.clone();
    let is_rotating = !std::mem::take(&mut cluster.ca_certs_retiring).is_empty();
    cluster.ca_crosses_pem.clear();
    let change = is_rotating.then(|| Change::PutCluster(Box::new(cluster)));
    Ok(Accepted {
        changes: change.into_iter().collect(),
        reply: RequestReply::Done,
    })
}

pub(super) fn current_cluster<'a>(context: &Context<'a>) -> Result<&'a Cluster, ApiError> {
    let cluster = context.state.cluster();
    cluster.ok_or_else(|| ApiError::unavailable(skep_model::error::NOT_A_MANAGER))
}

pub(super) fn with_defaults(mut spec: ClusterSpec) -> ClusterSpec {
    fn fill<T: Default + PartialEq>(field: &mut T, default: T) {
        if *field == T::default() {
            *field = default;
        }
    }
    fill(&mut spec.name, "default".to_owned());
    fill(
        &mut spec.orchestration.task_history_retention_limit,
        Some(5),
    );
    fill(&mut spec.raft.snapshot_interval, SNAPSHOT_INTERVAL);
    fill(&mut spec.raft.keep_old_snapshots, Some(0));
    fill(
        &mut spec.raft.log_entries_for_slow_followers,
        SLOW_FOLLOWER_ENTRIES,
    );
    fill(&mut spec.raft.election_tick, ELECTION_TICK);
    fill(&mut spec.raft.heartbeat_tick, HEARTBEAT_TICK);
    fill(&mut spec.dispatcher.heartbeat_period, HEARTBEAT_NANOS);
    fill(&mut spec.ca_config.node_cert_expiry, CERT_NANOS);
    spec
}

fn check(spec: &ClusterSpec) -> Result<(), ApiError> {
    if spec.name != "default" {
        return Err(ApiError::invalid("swarm spec must be named \"default\""));
    }
    if spec.ca_config.node_cert_expiry < CERT_NANOS_MIN {
        let message = "minimum certificate expiry time is: 1h0m0s";
        return Err(ApiError::invalid(message));
    }
    for server in &spec.ca_config.external_cas {
        let protocol = &server.protocol;
        let url = &server.url;
        if !protocol.eq_ignore_ascii_case("cfssl") {
            let message =
                format!("invalid protocol: {protocol:?}: external CAs must use \"cfssl\"");
            return Err(ApiError::invalid(message));
        }
        if !url.starts_with("https://") {
            let message =
                format!("the URL of an external CA must begin with https://, got {url:?}");
            return Err(ApiError::invalid(message));
        }
    }
    if let Some(access) = spec.labels.get(WORKER_ACCESS_LABEL) {
        access.parse::<WorkerAccess>().map_err(ApiError::invalid)?;
    }
    join_limits::check(&spec.labels)?;
    if spec.dispatcher.heartbeat_period < 0 {
        let message = "heartbeat time period cannot be a negative duration";
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

fn new_token(digest: &str, random: &mut Random) -> String {
    format!("SWMTKN-1-{digest}-{}", random.digits(TOKEN_SECRET_LEN))
}

#[cfg(test)]
mod preset_tests {
    use super::*;

    #[test]
    fn a_preset_token_must_be_of_the_ca_and_leaves_the_labels() {
        let take = |token: &str| {
            let mut init = SwarmInit::default();
            init.founding.ca_digest = "ca".to_owned();
            let labels = &mut init.spec.labels;
            labels.insert(PRESET_TOKEN_LABEL.to_owned(), token.to_owned());
            let node = NodeId::from("n");
            let random = &mut Random::new([0; 32]);
            let changes = new_cluster(&init, &node, 1, &NodeDescription::default(), random);
            changes.map(|mut changes| match changes.remove(0) {
                Change::PutCluster(cluster) => cluster,
                other => panic!("{other:?}"),
            })
        };
        let token = format!("SWMTKN-1-ca-{}", "7".repeat(TOKEN_SECRET_LEN));
        let cluster = take(&token).unwrap();
        assert_eq!(cluster.worker_token, token);
        assert!(!cluster.spec.labels.contains_key(PRESET_TOKEN_LABEL));
        for bad in ["", "SWMTKN-1-ca-7", &token.replace("ca", "other")] {
            assert!(take(bad).is_err(), "{bad}");
        }
    }
}
