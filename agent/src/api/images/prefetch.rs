//! `/skep/v1/images/prefetch`: distributes an image to nodes before their tasks need it, so that a
//! rollout over slow links does not wait for downloads.

use super::ask;
use super::registry::resolve;
use crate::api::call::Call;
use crate::api::reply::{self, Reply};
use crate::api::router::{Place, Router};
use crate::backend::Backend;
use crate::error::{Error, Result};
use serde_json::{Value, json};
use skep_control::engine::Contact;
use skep_control::model::{self, NodeDescription, Placement};
use skep_images::registry::Login;
use skep_images::{Platform, Reference, Store};
use smol::channel::{Sender, bounded};
use std::collections::BTreeSet;

/// Maximum lines queued for a slow client.
const LINES_MAX: usize = 64;

/// A target node and its address, or `None` if it is down.
type Wanting = (NodeDescription, Option<Contact>);

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.at(Place::Leader, |router| {
        router.post("/skep/v1/images/prefetch", prefetch);
    });
}

/// Streams one line per node as it succeeds or fails, then an error if any failed. `constraint` has
/// the syntax of a service's placement constraints.
async fn prefetch<B: Backend>(call: Call<B>) -> Result<Reply> {
    let reference = call.query.text("image").parse::<Reference>()?.tagged();
    let constraints = call.query.all("constraint").into_iter();
    let mut placement = Placement {
        constraints: constraints.map(str::to_owned).collect(),
        ..Placement::default()
    };
    let (node, login) = (call.node.clone(), call.login()?);
    if nodes_for(&node, &placement).await?.is_empty() {
        return Err(Error::not_found(
            "no node meets these constraints and takes tasks",
        ));
    }
    let named = resolve(&node, reference.familiar(), login.clone()).await;
    let resolved = named.map_err(|(absent, registry)| match registry {
        Some(why) => Error::not_found(format!("{absent}: {why}")),
        None => absent,
    })?;
    let (named, is_elsewhere) = (resolved.image, resolved.is_only_in_registry);
    let platforms = named.platforms.iter().map(|of| model::Platform {
        architecture: of.architecture.clone(),
        os: of.os.clone(),
    });
    placement.platforms = platforms.collect();
    let nodes = nodes_for(&node, &placement).await?;
    if nodes.is_empty() {
        let all: Vec<String> = named.platforms.iter().map(Platform::to_string).collect();
        return Err(Error::not_found(format!(
            "the image is for {}, and no node that meets these constraints is",
            all.join(", ")
        )));
    }
    // Pin the digest so that all nodes get the same image, whatever their tag points to.
    let pinned = Reference {
        digest: Some(named.descriptor.digest),
        ..reference
    };
    let pinned = pinned.familiar();
    let (to, lines) = bounded::<Result<Value>>(LINES_MAX);
    crate::threads::spawn(async move {
        let fetched = match is_elsewhere {
            true => fetch(&node, &nodes, &pinned, login, &to).await,
            false => Ok(()),
        };
        let sent = match fetched {
            Ok(()) => send(&node, nodes, &pinned, &to).await,
            failed => failed,
        };
        if let Err(error) = sent {
            let _ = to.send(Err(error)).await;
        }
    })
    .detach();
    Ok(reply::ndjson(lines))
}

/// Returns the nodes on which the scheduler could run tasks with this placement. Other nodes do not
/// need the image, and one that cannot run it would hold up the rest.
async fn nodes_for<B: Backend>(node: &B, placement: &Placement) -> Result<Vec<Wanting>> {
    let placement = placement.clone();
    let nodes = node.view(move |view| {
        view.managed()?;
        view.nodes_for(&placement)
    });
    Ok(nodes.await?)
}

/// Pulls the image from the registry once per platform of `nodes`. They then fetch it from this
/// node.
async fn fetch<B: Backend>(
    node: &B,
    nodes: &[Wanting],
    name: &str,
    login: Option<Login>,
    to: &Sender<Result<Value>>,
) -> Result<()> {
    let status =
        format!("Pulling {name} from its registry to one node for distribution to the others");
    let _ = to.send(Ok(json!({"status": status}))).await;
    let platforms: BTreeSet<Platform> = nodes.iter().map(|(about, _)| platform(about)).collect();
    let name = name.to_owned();
    ask(node, move |store| {
        let all = platforms.iter().map(|platform| {
            let pulled = pull(store, &name, platform, login.as_ref());
            pulled.inspect_err(|why| log::info!("image {name} for {platform}: {why}"))
        });
        let (came, failed): (Vec<_>, Vec<_>) = all.partition(Result::is_ok);
        // Nodes whose platform is missing report that themselves.
        match failed.into_iter().next() {
            Some(why) if came.is_empty() => why,
            _ => Ok(()),
        }
    })
    .await
}

fn platform(about: &NodeDescription) -> Platform {
    let platform = Platform {
        os: about.platform.os.clone(),
        architecture: about.platform.architecture.clone(),
        variant: String::new(),
    };
    platform.normalised()
}

fn pull(
    store: &Store,
    name: &str,
    platform: &Platform,
    login: Option<&Login>,
) -> skep_images::Result<()> {
    let pulled = store.pull(name, Some(platform), login, &mut |_| Ok(()))?;
    match pulled.was_brought {
        true => Ok(()),
        false => store.came_from_registry(&pulled.target, &name.parse()?),
    }
}

/// Makes each node fetch the image from the nodes that have it.
async fn send<B: Backend>(
    node: &B,
    nodes: Vec<Wanting>,
    name: &str,
    to: &Sender<Result<Value>>,
) -> Result<()> {
    let sending = nodes.into_iter().map(|(about, at)| {
        let (node, name, to) = (node.clone(), name.to_owned(), to.clone());
        crate::threads::spawn(async move {
            let (sent, status) = match at {
                // The node fetches the image when it is back and a task needs it.
                None => (Ok(()), "is not there".to_owned()),
                Some(at) => match node.image_send(&at, &name).await {
                    Ok(()) => (Ok(()), "has the image".to_owned()),
                    Err(error) => (Err(()), format!("has not got it: {error}")),
                },
            };
            let line = json!({"id": about.hostname, "status": status});
            // The transfers continue even if the client has disconnected.
            let _ = to.send(Ok(line)).await;
            sent.is_ok()
        })
    });
    let sending: Vec<_> = sending.collect();
    let (all, mut lack) = (sending.len(), 0);
    for sent in sending {
        lack += usize::from(!sent.await);
    }
    match lack {
        0 => Ok(()),
        lack => Err(Error::unavailable(format!(
            "{lack} of {all} nodes did not receive the image"
        ))),
    }
}
