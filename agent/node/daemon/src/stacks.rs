//! The leader's local work for a deploy: checks against its host, and a bundle's encrypted secrets.

use super::backend::Node;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_bundle::passphrase::Passphrase;
use skep_control::engine::Operation;
use skep_control::model::stack::{BundlePassphrase, StackReport, StackRequest};
use skep_control::request::AnyReply;
use std::collections::BTreeMap;

pub(super) async fn change(node: &Node, request: StackRequest) -> Result<StackReport> {
    let node = &node.subsystems;
    if let StackRequest::Deploy(deploy) = &request {
        let mut endpoints = deploy.services.iter().flat_map(|spec| &spec.endpoint_spec);
        if endpoints.any(|endpoint| !endpoint.ports.is_empty()) {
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
    let decrypt = move || Passphrase::new(passphrase.text.as_bytes()).decrypt(encrypted.as_bytes());
    unblock(decrypt).await.map_err(Error::invalid)
}
