//! The routes of networks.

use crate::filters::Filters;
use crate::{Client, Query, RequestResult, percent_encode};
use serde::Serialize;
use serde::de::IgnoredAny;
use skep_model::EndpointSettings;
use skep_types::network::{
    ConnectRequest, CreateResponse, DisconnectRequest, Network, PruneResponse,
};

fn path(name: &str, rest: &str) -> String {
    format!("/networks/{}{rest}", percent_encode(name))
}

impl Client {
    pub fn networks(&self, filters: &Filters) -> RequestResult<Vec<Network>> {
        self.get_as(&Query::new().filters(filters).append_to("/networks"))
    }

    pub fn inspect_network(&self, name: &str) -> RequestResult<Network> {
        self.get_as(&path(name, ""))
    }

    /// Passes over a local network of the same name.
    pub fn inspect_swarm_network(&self, name: &str) -> RequestResult<Network> {
        self.get_as(&path(name, "?scope=swarm"))
    }

    pub fn create_network(&self, spec: &impl Serialize) -> RequestResult<CreateResponse> {
        self.post_as("/networks/create", spec)
    }

    pub fn remove_network(&self, name: &str) -> RequestResult<()> {
        self.delete(&path(name, "")).map(drop)
    }

    pub fn connect_network(
        &self,
        name: &str,
        container: &str,
        endpoint_config: EndpointSettings,
    ) -> RequestResult<()> {
        let (client, container) = self.at_container(container)?;
        let request = ConnectRequest {
            container,
            endpoint_config,
        };
        client
            .post_as::<IgnoredAny>(&path(name, "/connect"), &request)
            .map(drop)
    }

    pub fn disconnect_network(
        &self,
        name: &str,
        container: &str,
        force: bool,
    ) -> RequestResult<()> {
        let (client, container) = self.at_container(container)?;
        let request = DisconnectRequest { container, force };
        client
            .post_as::<IgnoredAny>(&path(name, "/disconnect"), &request)
            .map(drop)
    }

    pub fn prune_networks(&self, filters: &Filters) -> RequestResult<PruneResponse> {
        self.post_empty(&Query::new().filters(filters).append_to("/networks/prune"))
    }
}
