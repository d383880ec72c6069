//! `swarm init`: creates a single-node swarm.
//!
//! The cluster state is written before the certificate. A node that crashes in between restarts as
//! a manager without a certificate, and issues one then.

use super::advertise_addr::Place;
use super::autolock::not_a_manager;
use super::{Swarm, already, lock};
use crate::error::{Error, Result};
use crate::identity::Authority;
use skep_control::engine::{Answer, Founding, Input, Request, SwarmInit};
use skep_control::model::CaConfig;

impl Swarm {
    /// Creates a swarm or, with `--force-new-cluster`, recovers one from this manager's state.
    pub(in super::super) async fn found(&self, mut init: Box<SwarmInit>) -> Result<Answer> {
        if lock(&self.0.joining).is_pending() {
            return Err(already());
        }
        let place = Place::of(&init.listen_addr, &init.advertise_addr, &self.0.flags, None)?
            .with_data_path(&init.data_path_addr)?;
        init.advertise_addr = place.addr.to_string();
        if let Some(ip) = place.data_path {
            // The user may have specified an interface name.
            init.data_path_addr = ip.to_string();
        }
        if init.data_path_port == 0 {
            init.data_path_port = self.0.flags.data_path_port.into();
        }
        let member = self.member();
        if member.is_none() {
            init.founding = self.founding(&mut init.spec.ca_config)?;
            // Open the port before committing anything, so that a port in use fails the request.
            self.open(place.listen, None)?;
        } else if !init.force_new_cluster {
            return Err(already());
        } else if !self.0.spine.view(|view| view.is_manager()).await {
            return Err(not_a_manager());
        }
        let answered = self.0.spine.request(Request::SwarmInit(init)).await;
        // If a concurrent `swarm init` made this node a member, its port must stay open.
        let is_member = self.0.spine.view(|view| view.is_member()).await;
        if answered.is_err() && member.is_none() && !is_member {
            self.close().await;
        }
        let answer = answered?;
        self.settle(place).await?;
        self.sealed().await?;
        Ok(answer)
    }

    /// Creates or loads the CA for a new cluster, and removes its certificate and key from the
    /// spec.
    fn founding(&self, wish: &mut CaConfig) -> Result<Founding> {
        let certificate = std::mem::take(&mut wish.signing_ca_cert);
        let key = std::mem::take(&mut wish.signing_ca_key);
        let authority = match (certificate.as_str(), key.as_str()) {
            ("", _) => Authority::create(self.clock().now())?,
            (_, "") => {
                return Err(Error::invalid(
                    "a swarm begins with the key of its CA: go over to one without it by \
                     \"docker swarm ca --rotate --ca-cert FILE --external-ca …\"",
                ));
            }
            _ => Authority::load(&certificate, &key)?,
        };
        Ok(Founding {
            node: lock(&self.0.identity).node.clone(),
            ca_cert_pem: authority.certificate_pem().to_owned(),
            ca_key_pem: authority.key_pem().to_owned(),
            ca_digest: authority.digest(),
        })
    }

    /// Stores this manager's addresses, issues its certificate and notifies the engine.
    async fn settle(&self, place: Place) -> Result<()> {
        let addr = place.addr;
        self.keep_place(place).await?;
        self.certify_itself(addr).await?;
        self.tell(Input::Moved(addr)).await;
        Ok(())
    }

    /// Completes a `swarm init` that crashed after writing the cluster state but before the
    /// certificate.
    pub(super) async fn finish_founding(&self) -> Result<()> {
        let is_manager = self.0.spine.view(|view| view.is_manager()).await;
        if !is_manager || self.member().is_some() {
            return Ok(());
        }
        let place = Place::of("", "", &self.0.flags, None)?;
        self.open(place.listen, None)?;
        self.settle(place).await?;
        log::info!("finished an interrupted swarm init: this node now has its certificate");
        Ok(())
    }

    /// Stores this node's addresses durably.
    pub(super) async fn keep_place(&self, place: Place) -> Result<()> {
        let data_dir = self.0.flags.data_dir.clone();
        let saved = place.clone();
        crate::threads::unblock(move || saved.save(&data_dir)).await?;
        *lock(&self.0.place) = Some(place);
        Ok(())
    }
}
