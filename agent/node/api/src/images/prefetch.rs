//! `/skep/v1/images/prefetch`: distributes an image to nodes before their tasks need it, so that a
//! rollout over slow links does not wait for downloads.

use super::registry::resolve;
use super::with_store;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use skep_backend::{Images, SwarmImages, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::Contact;
use skep_images::{Platform, Reference, Store};
use skep_model::{NodeDescription, Placement};
use skep_registry::Login;
use skep_types::image::ProgressMessage;
use smol::channel::{Sender, bounded};
use std::collections::BTreeSet;

/// Maximum lines queued for a slow client.
const LINES_MAX: usize = 64;

/// A target node and its address, or `None` if it is down.
type TargetNode = (NodeDescription, Option<Contact>);

pub(super) fn routes<B: SwarmImages + SwarmView>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.post("/skep/v1/images/prefetch", prefetch);
    });
}

/// Streams one line per node as it succeeds or fails, then an error if any failed. `constraint` has
/// the syntax of a service's placement constraints.
async fn prefetch<B: SwarmImages + SwarmView>(call: Call<B>) -> Result<Reply> {
    let reference = call.query.text("image").parse::<Reference>()?.tagged();
    let constraints = call.query.all("constraint").into_iter();
    let mut placement = Placement {
        constraints: constraints.map(str::to_owned).collect(),
        ..Placement::default()
    };
    let node = call.node.clone();
    let login = call.login()?;
    if eligible_nodes(&node, &placement).await?.is_empty() {
        return Err(Error::not_found(
            "no node meets these constraints and accepts tasks",
        ));
    }
    let image = resolve(&node, reference.familiar(), login.clone()).await;
    let resolved = image.map_err(|(not_found, registry)| match registry {
        Some(reason) => Error::not_found(format!("{not_found}: {reason}")),
        None => not_found,
    })?;
    let image = resolved.image;
    let needs_pull = resolved.is_only_in_registry;
    let platforms = image.platforms.iter().map(|p| skep_model::Platform {
        architecture: p.architecture.clone(),
        os: p.os.clone(),
    });
    placement.platforms = platforms.collect();
    let nodes = eligible_nodes(&node, &placement).await?;
    if nodes.is_empty() {
        let all: Vec<String> = image.platforms.iter().map(Platform::to_string).collect();
        return Err(Error::not_found(format!(
            "the image is for {}, but no node that meets these constraints has such a platform",
            all.join(", ")
        )));
    }
    // Pin the digest so that all nodes get the same image, whatever their tag points to.
    let pinned = Reference {
        digest: Some(image.descriptor.digest),
        ..reference
    };
    let pinned = pinned.familiar();
    let (progress, lines) = bounded::<Result<ProgressMessage>>(LINES_MAX);
    skep_base::threads::spawn(async move {
        let fetched = if needs_pull {
            pull_for_nodes(&node, &nodes, &pinned, login, &progress).await
        } else {
            Ok(())
        };
        let sent = match fetched {
            Ok(()) => distribute(&node, nodes, &pinned, &progress).await,
            failed => failed,
        };
        if let Err(error) = sent {
            let _ = progress.send(Err(error)).await;
        }
    })
    .detach();
    Ok(response::ndjson(lines))
}

/// Returns the nodes on which the scheduler could run tasks with this placement. Other nodes do not
/// need the image, and one that cannot run it would hold up the rest.
async fn eligible_nodes<B: SwarmView>(node: &B, placement: &Placement) -> Result<Vec<TargetNode>> {
    let placement = placement.clone();
    let nodes = node.view(move |view| {
        view.managed()?;
        view.nodes_for(&placement)
    });
    Ok(nodes.await?)
}

/// Pulls the image from the registry once per platform of `nodes`. They then fetch it from this
/// node.
async fn pull_for_nodes<B: Images>(
    node: &B,
    nodes: &[TargetNode],
    name: &str,
    login: Option<Login>,
    progress: &Sender<Result<ProgressMessage>>,
) -> Result<()> {
    let status =
        format!("Pulling {name} from its registry to one node for distribution to the others");
    let _ = progress.send(Ok(ProgressMessage::status(status))).await;
    let platforms: BTreeSet<Platform> = nodes
        .iter()
        .map(|(description, _)| node_platform(description))
        .collect();
    let name = name.to_owned();
    let registries = node.registries().clone();
    with_store(node, move |store| {
        let all = platforms.iter().map(|platform| {
            let pulled = pull(&registries, store, &name, platform, login.as_ref());
            pulled.inspect_err(|reason| log::info!("image {name} for {platform}: {reason}"))
        });
        let (succeeded, failed): (Vec<_>, Vec<_>) = all.partition(Result::is_ok);
        // Nodes whose platform is missing report that themselves.
        match failed.into_iter().next() {
            Some(reason) if succeeded.is_empty() => reason,
            _ => Ok(()),
        }
    })
    .await
}

fn node_platform(description: &NodeDescription) -> Platform {
    let platform = Platform {
        os: description.platform.os.clone(),
        architecture: description.platform.architecture.clone(),
        variant: String::new(),
    };
    platform.normalised()
}

fn pull(
    registries: &skep_registry::Registries,
    store: &Store,
    name: &str,
    platform: &Platform,
    login: Option<&Login>,
) -> skep_images::Result<()> {
    let pulled = registries.pull(store, name, Some(platform), login, &mut |_| Ok(()))?;
    if pulled.was_brought {
        Ok(())
    } else {
        store.came_from_registry(&pulled.target, &name.parse()?)
    }
}

/// Makes each node fetch the image from the nodes that have it.
async fn distribute<B: SwarmImages>(
    node: &B,
    nodes: Vec<TargetNode>,
    name: &str,
    progress: &Sender<Result<ProgressMessage>>,
) -> Result<()> {
    let transfers = nodes.into_iter().map(|(description, contact)| {
        let node = node.clone();
        let name = name.to_owned();
        let progress = progress.clone();
        skep_base::threads::spawn(async move {
            let (sent, status) = match contact {
                // The node fetches the image when it is back and a task needs it.
                None => (Ok(()), "is not there".to_owned()),
                Some(contact) => match node.send_image(&contact, &name).await {
                    Ok(()) => (Ok(()), "has the image".to_owned()),
                    Err(error) => (Err(()), format!("failed to fetch the image: {error}")),
                },
            };
            let line = ProgressMessage::status_of(description.hostname, status);
            // The transfers continue even if the client has disconnected.
            let _ = progress.send(Ok(line)).await;
            sent.is_ok()
        })
    });
    let transfers: Vec<_> = transfers.collect();
    let all = transfers.len();
    let mut failures = 0;
    for sent in transfers {
        failures += usize::from(!sent.await);
    }
    match failures {
        0 => Ok(()),
        failures => Err(Error::unavailable(format!(
            "{failures} of {all} nodes did not receive the image"
        ))),
    }
}
