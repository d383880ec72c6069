//! Asks the swarm before this node removes an image.
//!
//! Invariant: without an answer, an image stays. Only a full disk relies on gossip instead.

use super::ImageSharing;
use super::authorization::authorization_name;
use super::protocol::ImageRequest;
use super::resolve::{LOOKUP_TIMEOUT, is_designated_holder, live_managers};
use skep_base::clock::monotonic;
use skep_base::threads::unblock;
use skep_control::distribution::copies::Removal;
use skep_control::distribution::needs::needed_images;
use skep_control::engine::View;
use skep_images::Digest;
use skep_model::NodeId;

impl ImageSharing {
    /// Returns why this node must keep the image or tag `name`, or `None` if it may remove it now.
    pub(crate) async fn release_image(&self, name: &str, removal: Removal) -> Option<String> {
        match self.ask_for_release(name, removal).await {
            Ok(service) => service.map(|service| match removal {
                Removal::Unused => format!("the swarm keeps this copy for service {service}"),
                _ => format!("service {service} needs it, and no other node has confirmed a copy"),
            }),
            Err(doubt) => Some(doubt.to_owned()),
        }
    }

    /// Returns whether garbage collection must keep an image.
    pub(crate) async fn must_keep_image(&self, image: Digest, removal: Removal) -> bool {
        match self.ask_for_release(&image.to_string(), removal).await {
            Ok(service) => service.is_some(),
            Err(_) if removal == Removal::Unused => true,
            Err(_) => {
                let store = self.shared.store.clone();
                let id = unblock(move || store.id_instead(&image)).await;
                let read = move |view: View<'_>| is_designated_holder(view, &image, id.as_ref());
                self.shared.engine.view(read).await
            }
        }
    }

    /// Returns the service for which this node must keep an image, or why that is not known.
    async fn ask_for_release(
        &self,
        name: &str,
        removal: Removal,
    ) -> Result<Option<String>, &'static str> {
        let store = self.shared.store.clone();
        let name = name.to_owned();
        let (names, target) =
            unblock(move || (store.names_lost_with(&name), store.target_of(&name))).await;
        let own = self.shared.engine.node_id().await;
        let Some(own) = own else {
            return Ok(None);
        };
        let Some(target) = target else {
            return Ok(None);
        };
        if let Some(service) = self.decide_release(own, names.clone(), removal).await {
            return Ok(service);
        }
        let request = ImageRequest::Release(names.clone(), removal);
        if let Ok(Some(service)) = self.query_leader(&request, LOOKUP_TIMEOUT).await {
            return Ok(service);
        }
        // No leader has answered. Any manager knows which images are needed at all.
        let read = move |view: View<'_>| (is_needed(view, &names), live_managers(view));
        let (mut needed, managers) = self.shared.engine.view(read).await;
        if needed.is_none() {
            let request = ImageRequest::InUse(target);
            let responses = self.query_nodes(&managers, &request, 1, LOOKUP_TIMEOUT);
            needed = responses.await.pop().map(|(_, needed)| needed);
        }
        match needed {
            Some(false) => Ok(None),
            Some(true) => Err("a service needs it, and no leader confirms another copy"),
            None => Err("no manager answers whether a service needs it"),
        }
    }

    /// Returns the leader's decision, or `None` if this node is not the leader.
    pub(super) async fn decide_release(
        &self,
        node: NodeId,
        names: Vec<String>,
        removal: Removal,
    ) -> Option<Option<String>> {
        let decision = self.with_keepers(move |keepers, view, access| {
            keepers.release(monotonic(), view, access, &node, &names, removal)
        });
        decision.await
    }
}

/// Returns whether the swarm needs an image under any of `names`, or `None` on a worker.
pub(super) fn is_needed(view: View<'_>, names: &[String]) -> Option<bool> {
    let needed = view
        .is_manager()
        .then(|| needed_images(view, authorization_name))?;
    Some(names.iter().any(|name| needed.contains_key(name)))
}
