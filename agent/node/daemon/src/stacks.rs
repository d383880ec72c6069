//! The leader's local work for a deploy: checks against its host, and a bundle's encrypted secrets.

use crate::engine_handle::EngineHandle;
use crate::load_monitor::ConditionReporter;
use crate::swarm::Swarm;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_bundle::passphrase::Passphrase;
use skep_control::engine::Request;
use skep_control::request::RequestReply;
use skep_model::stack::{BundlePassphrase, StackReport, StackRequest};
use skep_network::Network;
use std::collections::BTreeMap;

#[derive(Clone)]
pub(super) struct StackDeployer {
    pub(super) engine: EngineHandle,
    pub(super) condition: ConditionReporter,
    pub(super) network: Network,
    pub(super) swarm: Swarm,
}

impl StackDeployer {
    pub(super) async fn change(&self, request: StackRequest) -> Result<StackReport> {
        if let StackRequest::Deploy(deploy) = &request {
            let mut endpoints = deploy.services.iter().flat_map(|spec| &spec.endpoint_spec);
            if endpoints.any(|endpoint| !endpoint.ports.is_empty()) {
                self.condition.refresh_ports().await;
            }
            for spec in &deploy.networks {
                let name = spec.name.clone();
                let is_new = self
                    .engine
                    .view(move |view| view.state().network_named(&name).is_none());
                if is_new.await {
                    let checked = self
                        .network
                        .check_no_overlap(spec.clone(), &self.swarm.hostname())
                        .await;
                    checked.map_err(|e| Error::invalid(format!("network {}: {e}", spec.name)))?;
                }
            }
        }
        match self
            .engine
            .request(Request::Stack(Box::new(request)))
            .await?
        {
            RequestReply::Stack(report) => Ok(*report),
            other => Err(Error::internal(format!(
                "unexpected response to a change of a stack: {other:?}"
            ))),
        }
    }

    pub(super) async fn decrypt_secrets(
        &self,
        encrypted: String,
    ) -> Result<BTreeMap<String, Vec<u8>>> {
        let kept = self
            .engine
            .view(|view| view.state().record::<BundlePassphrase>(""));
        let missing = || Error::not_found("this swarm keeps no passphrase for bundles");
        let passphrase = kept.await.ok_or_else(missing)?;
        let decrypt =
            move || Passphrase::new(passphrase.text.as_bytes()).decrypt(encrypted.as_bytes());
        unblock(decrypt).await.map_err(Error::invalid)
    }
}
