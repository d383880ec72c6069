//! The leader's local work for a deploy: checks against its host, a bundle's encrypted secrets, and
//! the bundles that restricted workers pass on.

use super::backend::Node;
use super::bundle_watcher::{self, Client};
use skep_backend::WorkerBundle;
use skep_base::disk::{self, Durability, io_error};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::engine::Operation;
use skep_control::model::ClusterId;
use skep_control::model::stack::{BundlePassphrase, StackReport, StackRequest};
use skep_control::request::AnyReply;
use skep_images::bundle::Bundle;
use skep_provision::flags::Flags;
use smol::lock::Semaphore;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Subdirectory of the run directory that holds the workers' bundles while they are deployed.
const RELAY_DIR: &str = "relayed-bundles";
/// Maximum number of those at a time. Each takes a process, and up to 3 MB of memory for its file.
const RELAYED_MAX: usize = 4;

pub(super) async fn change(node: &Node, request: StackRequest) -> Result<StackReport> {
    let node = &node.subsystems;
    if let StackRequest::Deploy(deploy) = &request {
        let mut endpoints = deploy.services.iter().flat_map(|it| &it.endpoint_spec);
        if endpoints.any(|it| !it.ports.is_empty()) {
            node.condition.refresh_ports().await;
        }
        for spec in &deploy.networks {
            let name = spec.name.clone();
            let is_new = node
                .engine
                .view(move |view| view.state().network_named(&name).is_none());
            if is_new.await {
                let network = node.executor.network();
                let checked = network
                    .check_no_overlap(spec.clone(), &node.swarm.hostname())
                    .await;
                checked.map_err(|e| Error::invalid(format!("network {}: {e}", spec.name)))?;
            }
        }
    }
    match node
        .engine
        .operate(Operation::Stack(Box::new(request)))
        .await?
    {
        AnyReply::Stack(report) => Ok(*report),
        other => Err(Error::internal(format!(
            "unexpected response to a change of a stack: {other:?}"
        ))),
    }
}

pub(super) async fn decrypt_secrets(
    node: &Node,
    encrypted: String,
) -> Result<BTreeMap<String, Vec<u8>>> {
    let kept = node
        .subsystems
        .engine
        .view(|view| view.state().record::<BundlePassphrase>(""));
    let missing = || Error::not_found("this swarm keeps no passphrase for bundles");
    let passphrase = kept.await.ok_or_else(missing)?;
    let decrypt = move || skep_cli::decrypt_bundle_secrets(encrypted.as_bytes(), &passphrase.text);
    unblock(decrypt).await.map_err(Error::invalid)
}

/// Deploys the bundles of restricted workers, as if they were on a stick in this node.
pub(super) struct BundleRelay {
    pub(super) is_enabled: bool,
    client: Option<Client>,
    dir: PathBuf,
    permits: Arc<Semaphore>,
    next_number: AtomicU64,
}

impl BundleRelay {
    pub(super) fn new(flags: &Flags) -> Self {
        let dir = flags.run_dir.join(RELAY_DIR);
        // An agent that was killed may have left some.
        let _ = std::fs::remove_dir_all(&dir);
        Self {
            is_enabled: !flags.no_worker_requests,
            client: Client::new(flags),
            dir,
            permits: Arc::new(Semaphore::new(RELAYED_MAX)),
            next_number: AtomicU64::new(0),
        }
    }

    /// Returns the client's output.
    pub(super) async fn deploy(&self, node: &Node, bundle: WorkerBundle) -> Result<String> {
        let no_socket = || Error::unavailable("the leader has no unix:// address in --host");
        let client = self.client.clone().ok_or_else(no_socket)?;
        let busy = || Error::unavailable("the leader is deploying other bundles: try again later");
        let permit = self.permits.try_acquire_arc().ok_or_else(busy)?;
        let swarm = node
            .subsystems
            .engine
            .view(|view| view.managed().map(|it| it.id.clone()))
            .await?;
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let dir = self.dir.join(number.to_string());
        let deploy = unblock(move || {
            let outcome = deploy_from(&dir, client, &swarm, &bundle);
            let _ = std::fs::remove_dir_all(&dir);
            drop(permit);
            outcome
        });
        deploy.await
    }
}

/// Stores a bundle in the new directory `dir`, and deploys it. Blocks.
fn deploy_from(
    dir: &Path,
    mut client: Client,
    swarm: &ClusterId,
    bundle: &WorkerBundle,
) -> Result<String> {
    let name = &bundle.file_name;
    if name.is_empty()
        || name.starts_with('.')
        || name.contains(|c: char| c == '/' || c.is_control())
    {
        return Err(Error::invalid(format!("invalid file name {name:?}")));
    }
    super::create_dir(dir, super::DATA_MODE)?;
    let path = dir.join(name);
    std::fs::write(&path, &bundle.bytes).map_err(|e| io_error("write", &path, &e))?;
    Bundle::open(&path, &bundle.keys)?;
    if let Some(passphrase) = &bundle.passphrase {
        let file = client.passphrase_file.insert(dir.join(".passphrase"));
        disk::write(file, passphrase.as_bytes(), Durability::Cached)?;
    }
    let keys: Vec<String> = bundle.keys.iter().map(ToString::to_string).collect();
    let output = client.deploy_signed(&path, &keys).map_err(Error::invalid)?;
    // The worker cannot record that itself.
    let heading = bundle_watcher::heading_for(&path, swarm);
    client.create_marker(&bundle_watcher::marker_for(&path, &heading));
    Ok(output)
}
