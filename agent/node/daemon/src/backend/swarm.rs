//! Implements [`SwarmView`], [`SwarmRequests`] and [`Membership`] with the engine and `swarm`.

use super::Node;
use skep_backend::{JoinRequest, Membership, SwarmRequests, SwarmView};
use skep_base::error::Result;
use skep_control::engine::{Request, RequestReply, View};
use skep_model::{Cluster, TlsDescription};

impl SwarmView for Node {
    async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        self.subsystems.engine.view(read).await
    }
}

impl SwarmRequests for Node {
    async fn request(&self, request: Request) -> Result<RequestReply> {
        self.perform(request).await
    }
}

impl Membership for Node {
    fn tls(&self, cluster: &Cluster) -> TlsDescription {
        crate::swarm::tls_description(&cluster.ca_certs_pem(), &cluster.ca_cert_pem)
            .unwrap_or_default()
    }

    async fn swarm_join(&self, join: JoinRequest) -> Result<()> {
        self.subsystems.swarm.join(join).await
    }

    async fn swarm_unlock(&self, key: &str) -> Result<()> {
        self.subsystems.swarm.unlock(key).await
    }
}

impl Node {
    /// Performs a request, with the local work that some need besides the engine's.
    async fn perform(&self, request: Request) -> Result<RequestReply> {
        let subsystems = &self.subsystems;
        if request.publishes() {
            subsystems.condition.refresh_ports().await;
        }
        if let Request::NetworkCreate(spec) = &request {
            let network = self.executor().network();
            network
                .check_no_overlap((**spec).clone(), &subsystems.swarm.hostname())
                .await?;
        }
        match request {
            Request::SwarmInit(init) => subsystems.swarm.init(init).await,
            Request::Restore(restore) => subsystems.swarm.restore(restore, self).await,
            Request::SwarmLeave { force } => {
                crate::provision::leave(subsystems.provision.as_ref(), &subsystems.swarm, force)
                    .await
            }
            request @ Request::SwarmUpdate { .. } => subsystems.swarm.update_swarm(request).await,
            request => subsystems.engine.request(request).await,
        }
    }
}
