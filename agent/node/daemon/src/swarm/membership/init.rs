//! `swarm init`: creates a single-node swarm.
//!
//! The cluster state is written before the certificate. A node that crashes in between restarts as
//! a manager without a certificate, and issues one then.

use crate::swarm::autolock::not_a_manager;
use crate::swarm::peer::advertise_addr::NodeAddrs;
use crate::swarm::{Swarm, already_in_swarm, lock};
use skep_base::error::{Error, Result};
use skep_control::engine::{BootstrapCa, Input, Request, RequestReply, SwarmInit};
use skep_model::CaConfig;
use skep_transport::identity::RootCa;

impl Swarm {
    /// Creates a swarm or, with `--force-new-cluster`, recovers one from this manager's state.
    pub(crate) async fn init(&self, mut init: Box<SwarmInit>) -> Result<RequestReply> {
        self.wait_for_restore().await;
        if lock(&self.shared.joining).is_pending() {
            return Err(already_in_swarm());
        }
        let addrs = NodeAddrs::for_init(&init, &self.shared.flags)?;
        init.advertise_addr = addrs.addr.to_string();
        if let Some(ip) = addrs.data_path {
            // The user may have specified an interface name.
            init.data_path_addr = ip.to_string();
        }
        if init.data_path_port == 0 {
            init.data_path_port = self.shared.flags.data_path_port.into();
        }
        let member = self.membership();
        if member.is_none() {
            init.founding = self.bootstrap_ca(&mut init.spec.ca_config)?;
            // Open the port before committing anything, so that a port in use fails the request.
            self.open(addrs.listen, None)?;
        } else if !init.force_new_cluster {
            return Err(already_in_swarm());
        } else if !self.shared.engine.view(|view| view.is_manager()).await {
            return Err(not_a_manager());
        }
        let result = self.shared.engine.request(Request::SwarmInit(init)).await;
        // If a concurrent `swarm init` made this node a member, its port must stay open.
        let is_member = self.shared.engine.view(|view| view.is_member()).await;
        if result.is_err() && member.is_none() && !is_member {
            self.close().await;
        }
        let answer = result?;
        self.complete_init(addrs).await?;
        self.wait_for_keys().await?;
        Ok(answer)
    }

    /// Creates or loads the CA for a new cluster, and removes its certificate and key from the
    /// spec.
    fn bootstrap_ca(&self, config: &mut CaConfig) -> Result<BootstrapCa> {
        let certificate = std::mem::take(&mut config.signing_ca_cert);
        let key = std::mem::take(&mut config.signing_ca_key);
        let ca = match (certificate.as_str(), key.as_str()) {
            ("", _) => RootCa::create(self.clock().now())?,
            (_, "") => {
                return Err(Error::invalid(
                    "swarm init needs the CA's key; switch to an external CA afterwards with \
                     \"docker swarm ca --rotate --ca-cert FILE --external-ca …\"",
                ));
            }
            _ => RootCa::load(&certificate, &key)?,
        };
        Ok(BootstrapCa {
            node: lock(&self.shared.identity).node.clone(),
            ca_cert_pem: ca.certificate_pem().to_owned(),
            ca_key_pem: ca.key_pem().to_owned(),
            ca_digest: ca.digest(),
        })
    }

    /// Stores this manager's addresses, issues its certificate and notifies the engine.
    async fn complete_init(&self, addrs: NodeAddrs) -> Result<()> {
        let addr = addrs.addr;
        self.store_addrs(addrs).await?;
        self.issue_first_certificate(addr).await?;
        self.send_input(Input::Moved(addr)).await;
        Ok(())
    }

    /// Completes a `swarm init` or a restore that crashed after writing the cluster state but
    /// before the certificate.
    pub(crate) async fn resume_init(&self) -> Result<()> {
        let is_manager = self.shared.engine.view(|view| view.is_manager()).await;
        if !is_manager || self.membership().is_some() {
            return Ok(());
        }
        // Prefer stored addresses: this early in a boot, the host may have none.
        let stored = lock(&self.shared.addresses).clone();
        let addrs =
            stored.map_or_else(|| NodeAddrs::resolve("", "", &self.shared.flags, None), Ok)?;
        self.open(addrs.listen, None)?;
        self.complete_init(addrs).await?;
        let member = lock(&self.shared.identity).engine_member()?;
        if let Some(member) = member {
            self.send_input(Input::Joined(Box::new(member))).await;
        }
        log::info!("finished an interrupted swarm init: this node now has its certificate");
        Ok(())
    }

    /// Stores this node's addresses durably.
    pub(crate) async fn store_addrs(&self, addrs: NodeAddrs) -> Result<()> {
        let data_dir = self.shared.flags.data_dir.clone();
        let saved = addrs.clone();
        skep_base::threads::unblock(move || saved.save(&data_dir)).await?;
        *lock(&self.shared.addresses) = Some(addrs);
        Ok(())
    }
}
