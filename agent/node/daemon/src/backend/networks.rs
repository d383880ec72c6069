//! Implements [`Networks`] with the executor.

use super::Node;
use skep_backend::{NetworkSnapshot, Networks};
use skep_base::error::Result;
use skep_model::{EndpointSettings, Network, NetworkId, NetworkSpec};

impl Networks for Node {
    async fn networks(&self) -> Vec<NetworkSnapshot> {
        self.executor().networks().list().await
    }

    async fn known_network(&self, reference: &str) -> Option<Network> {
        let view = self.executor().network().network(reference).await.ok()?;
        Some(view.network).filter(|it| it.id.as_str() == reference || it.spec.name == reference)
    }

    async fn network_create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        self.executor().networks().create(spec).await
    }

    async fn network_remove(&self, network: &str) -> Result<()> {
        self.executor().networks().remove(network).await
    }

    async fn network_connect(
        &self,
        network: &str,
        container: &str,
        endpoint: EndpointSettings,
    ) -> Result<()> {
        self.executor()
            .networks()
            .connect(network, container, endpoint)
            .await
    }

    async fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<()> {
        self.executor()
            .networks()
            .disconnect(network, container, force)
            .await
    }
}
