//! Registry routes: `pull`, `push`, `login` and name resolution.
//!
//! `pull` tries the registry first. If it is unreachable, `pull` fetches another node's copy of an
//! image that this node lacks, and else fails. Name resolution queries the nodes first, so that services
//! can be created without a registry.

use super::transfer::{progress_bar, try_stream_lines};
use super::{announce_tag, platform_param, publish, summary, with_store};
use crate::http::request::{Call, JSON_BYTES_MAX};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{Events, Images, SwarmImages};
use skep_base::error::{Error, Kind, Result};
use skep_images::transfer::{Pulled, Pushed, Step, Transfer};
use skep_images::{Digest, Distribution, Platform, Reference};
use skep_registry::{Login, RegistryFailure};
use skep_types::image::{DistributionInspect, ProgressDetail, ProgressMessage, PushResult};
use skep_types::system::AuthResponse;
use smol::channel::{Receiver, bounded};
use smol::future::{or, pending};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Minimum interval between progress lines for one layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn routes<B: Events + SwarmImages>(router: &mut Router<B>) {
    router.post("/auth", login);
    router.post("/images/{name...}/push", push);
    router.get("/distribution/{name...}/json", distribution);
}

/// Converts a registry error. Avoids 401, which would make Docker's client prompt for a password.
fn registry_error(error: skep_images::Error) -> Error {
    match error.kind {
        skep_images::Kind::Unauthorized => Error::internal(error.message),
        _ => error.into(),
    }
}

/// Returns the error that cancels a transfer when the client disconnects.
fn disconnect_error() -> skep_images::Error {
    skep_images::Error::conflict("the client disconnected")
}

async fn login<B: Images>(mut call: Call<B>) -> Result<Reply> {
    // Docker's client sends these field names in lowercase, so bypass `Call::json`.
    let bytes = call.bytes(JSON_BYTES_MAX).await?;
    let mut login: Login =
        serde_json::from_slice(&bytes).map_err(|e| Error::invalid(format!("invalid JSON: {e}")))?;
    login.open();
    let registries = call.node.registries().clone();
    skep_base::threads::unblock(move || registries.check(&login)).await?;
    Ok(response::json(&AuthResponse {
        status: "Login Succeeded".to_owned(),
        ..AuthResponse::default()
    }))
}

/// What a name resolves to.
pub(super) struct Resolved {
    pub(super) image: Distribution,
    /// No node has it yet.
    pub(super) is_only_in_registry: bool,
    /// Set if the result is the swarm's copy, which may be outdated.
    pub(super) warning: Option<String>,
}

/// Resolves a name. Queries the registry if no node has the image, or if the nodes only have a
/// cached copy. Falls back to that copy unless the registry fails with a rate limit, a server error
/// or a TLS error, because Docker's client shows only errors.
///
/// # Errors
/// Returns the nodes' error, and the registry's error if it was queried.
pub(super) async fn resolve<B: SwarmImages>(
    node: &B,
    name: String,
    login: Option<Login>,
) -> std::result::Result<Resolved, (Error, Option<Error>)> {
    let on_nodes = |image, warning| Resolved {
        image,
        is_only_in_registry: false,
        warning,
    };
    let in_swarm = match node.resolve_image(&name).await {
        Ok(in_swarm) if !in_swarm.is_cached => return Ok(on_nodes(in_swarm, None)),
        Err(error) if !matches!(error.kind, Kind::NotFound | Kind::Unavailable) => {
            return Err((error, None));
        }
        in_swarm => in_swarm,
    };
    let reference = name.clone();
    let registries = node.registries().clone();
    let in_registry = with_store(node, move |store| {
        Ok(registries.query(store, &reference, login.as_ref()))
    });
    match (in_swarm, in_registry.await.map_err(|error| (error, None))?) {
        (Ok(in_swarm), Ok(in_registry))
            if in_swarm.descriptor.digest == in_registry.descriptor.digest =>
        {
            Ok(on_nodes(in_swarm, None))
        }
        (_, Ok(in_registry)) => Ok(Resolved {
            is_only_in_registry: true,
            ..on_nodes(in_registry, None)
        }),
        (Ok(_), Err(failure)) if is_registry_fault(&failure) => Err((failure.error.into(), None)),
        (Ok(in_swarm), Err(failure)) => {
            let failure = failure.error;
            let warning =
                format!("image {name}: using the swarm's copy, which may be outdated: {failure}");
            Ok(on_nodes(in_swarm, Some(warning)))
        }
        (Err(not_found), Err(failure)) => Err((not_found, Some(failure.error.into()))),
    }
}

/// Whether the registry responded with a rate limit, a server error or bad TLS.
fn is_registry_fault(failure: &RegistryFailure) -> bool {
    failure.error.kind == skep_images::Kind::Internal && !failure.is_unreachable
}

async fn distribution<B: SwarmImages>(call: Call<B>) -> Result<Reply> {
    let name = call.param("name").to_owned();
    let login = call.login()?;
    // skep extension, for clients that download the image's blobs from this node.
    let (image, warning) = if call.query.flag("local") {
        if let Some(newer) = call.node.newer_image(&name).await {
            let (sink, _updates) = bounded(1);
            call.node.fetch_image(&newer, None, sink).await?;
        }
        let local = name.clone();
        match with_store(&call.node, move |store| store.distribution(&local)).await {
            Ok(own) if !own.is_cached => (own, None),
            _ => (call.node.resolve_image(&name).await?, None),
        }
    } else {
        let resolved = resolve(&call.node, name, login).await;
        let resolved = resolved.map_err(|(not_found, registry)| registry.unwrap_or(not_found))?;
        (resolved.image, resolved.warning)
    };
    Ok(response::json(&DistributionInspect {
        descriptor: Some(image.descriptor),
        platforms: image.platforms,
        warning,
    }))
}

/// `POST /images/create?fromImage=…`
pub(super) async fn pull<B: Events + SwarmImages>(call: Call<B>) -> Result<Reply> {
    let platform = platform_param(&call)?;
    let tag = call.query.text("tag");
    let name = summary::join_reference(call.query.text("fromImage"), tag);
    let reference: Reference = name.parse()?;
    let login = call.login()?;
    let node = call.node.clone();
    try_stream_lines(move |emit| {
        let wants_all = reference.tag.is_none() && reference.digest.is_none();
        let names = if wants_all {
            let tags = node.registries().tags(&reference, login.as_ref());
            tags.map_err(registry_error)?
        } else {
            vec![reference]
        };
        for reference in names {
            pull_one(&node, &reference, platform.as_ref(), login.as_ref(), emit)?;
            let repository = reference.familiar_repository();
            publish(&node, "pull", &reference.familiar(), &repository);
        }
        Ok(())
    })
    .await
}

fn pull_one<B: SwarmImages>(
    node: &B,
    reference: &Reference,
    platform: Option<&Platform>,
    login: Option<&Login>,
    emit: &mut dyn FnMut(ProgressMessage) -> bool,
) -> Result<()> {
    let name = reference.to_string();
    let store = node.images();
    let title = pull_title(reference);
    let mut progress = ProgressThrottle::default();
    let has_started = Cell::new(false);
    let mut on_progress = |update: Transfer| {
        // Delay the title until the transfer begins, so earlier errors set the HTTP status.
        let is_connected = has_started.replace(true) || emit(title.clone());
        let line = progress.line(&PULL_STATUS, &update);
        if is_connected && line.is_none_or(&mut *emit) {
            Ok(())
        } else {
            Err(disconnect_error())
        }
    };
    let familiar = reference.familiar();
    let pulled = node
        .registries()
        .pull(store, &name, platform, login, &mut on_progress);
    let warning = pulled
        .as_ref()
        .ok()
        .and_then(|it| smol::future::block_on(announce_tag(node, &name, &it.target.to_string())));
    let (target, status) = match pulled {
        Ok(Pulled {
            target,
            is_new: true,
            ..
        }) => (target, format!("Downloaded newer image for {familiar}")),
        Ok(Pulled { target, .. }) => (target, format!("Image is up to date for {familiar}")),
        Err(failure) if has_started.get() => return Err(registry_error(failure.error)),
        Err(failure) => match store.resolve(&name, platform) {
            Ok(_) if !failure.is_unreachable => return Err(registry_error(failure.error)),
            Ok(image) if is_intact_and_latest(node, &name, &image.target.digest) => {
                // A tag may have moved in the registry, but a digest always means this image.
                if reference.digest.is_none() {
                    return Err(registry_error(failure.error));
                }
                (
                    image.target.digest,
                    format!("Image is up to date for {familiar}"),
                )
            }
            _ => {
                let target = pull_from_peers(node, &name, platform, &failure, &mut on_progress)?;
                let failure = failure.error;
                let status = format!(
                    "Downloaded newer image for {familiar} from another node, not the registry: {failure}"
                );
                (target, status)
            }
        },
    };
    if !has_started.get() {
        emit(title);
    }
    if let Some(warning) = warning {
        emit(ProgressMessage::status(warning));
    }
    emit(ProgressMessage::status(format!("Digest: {target}")));
    emit(ProgressMessage::status(format!("Status: {status}")));
    Ok(())
}

fn is_intact_and_latest<B: SwarmImages>(node: &B, name: &str, target: &Digest) -> bool {
    let damage = node.images().verify(target, &mut Default::default());
    damage.is_none() && smol::future::block_on(node.newer_image(name)).is_none()
}

/// Fetches an image from another node after the registry pull failed.
fn pull_from_peers<B: SwarmImages>(
    node: &B,
    name: &str,
    platform: Option<&Platform>,
    failure: &RegistryFailure,
    on_progress: &mut skep_images::transfer::Progress<'_>,
) -> Result<Digest> {
    let (sender, updates) = bounded(1);
    let transfer = node.fetch_image(name, platform.cloned(), sender);
    let not_found = match smol::block_on(with_progress(transfer, updates, on_progress)) {
        Ok(()) => match node.images().resolve(name, platform) {
            Ok(image) => return Ok(image.target.digest),
            Err(_) => format!("No such image: {name}"),
        },
        // Keep the message: other nodes may have the image although it does not fit here.
        Err(e) => e.message,
    };
    Err(if failure.is_unreachable {
        Error::internal(format!(
            "{}; {not_found}; without a registry, add images with \"load\" and \"bundle deploy\"",
            failure.error
        ))
    } else {
        registry_error(failure.error.clone())
    })
}

/// Runs `transfer` and passes its progress to `on_progress`. Cancels it if `on_progress` fails.
pub(super) async fn with_progress(
    transfer: impl Future<Output = Result<()>>,
    updates: Receiver<Transfer>,
    on_progress: &mut skep_images::transfer::Progress<'_>,
) -> Result<()> {
    let forward = async {
        while let Ok(update) = updates.recv().await {
            if let Err(failure) = on_progress(update) {
                return Err(registry_error(failure));
            }
        }
        pending::<Result<()>>().await
    };
    or(transfer, forward).await
}

fn pull_title(reference: &Reference) -> ProgressMessage {
    let path = match reference.domain.as_str() {
        skep_images::DEFAULT_DOMAIN => reference.path.clone(),
        _ => reference.repository(),
    };
    let digest = reference.digest.map(|digest| digest.to_string());
    let id = digest.or_else(|| reference.tag.clone()).unwrap_or_default();
    ProgressMessage::status_of(id, format!("Pulling from {path}"))
}

async fn push<B: Events + Images>(call: Call<B>) -> Result<Reply> {
    let name = summary::join_reference(call.param("name"), call.query.text("tag"));
    let reference: Reference = name.parse()?;
    let login = call.login()?;
    let platform = platform_param(&call)?;
    let node = call.node.clone();
    let store = call.node.images().clone();
    let names = match (&reference.tag, &reference.digest) {
        (None, None) => {
            with_store(&call.node, {
                let reference = reference.clone();
                move |store| store.names(&reference)
            })
            .await?
        }
        _ => vec![reference.clone()],
    };
    let registries = call.node.registries().clone();
    try_stream_lines(move |emit| {
        let repository = reference.repository();
        let mut title = Some(ProgressMessage::status(format!(
            "The push refers to repository [{repository}]"
        )));
        for name in names {
            let mut progress = ProgressThrottle::default();
            let text = name.to_string();
            let platform = platform.as_ref();
            let pushed = registries.push(&store, &text, platform, login.as_ref(), &mut |update| {
                let is_connected = title.take().is_none_or(&mut *emit);
                let line = progress.line(&PUSH_STATUS, &update);
                if is_connected && line.is_none_or(&mut *emit) {
                    Ok(())
                } else {
                    Err(disconnect_error())
                }
            });
            let pushed = pushed.map_err(registry_error)?;
            report_pushed(pushed, emit);
            let familiar = name.familiar();
            publish(&node, "push", &familiar, &name.familiar_repository());
        }
        Ok(())
    })
    .await
}

fn report_pushed(pushed: Pushed, emit: &mut dyn FnMut(ProgressMessage) -> bool) {
    let Pushed { tag, digest, size } = pushed;
    emit(ProgressMessage::status(format!(
        "{tag}: digest: {digest} size: {size}"
    )));
    emit(ProgressMessage {
        aux: Some(PushResult { digest, size, tag }),
        progress_detail: Some(ProgressDetail::default()),
        ..ProgressMessage::default()
    });
}

/// Docker's status texts, in the order of [`Step`].
type StatusTexts = [&'static str; 6];
const PULL_STATUS: StatusTexts = [
    "Pulling fs layer",
    "Already exists",
    "Downloading",
    "Download complete",
    "Extracting",
    "Pull complete",
];
const PUSH_STATUS: StatusTexts = [
    "Preparing",
    "Layer already exists",
    "Pushing",
    "Pushed",
    "",
    "",
];

/// Rate-limits progress lines.
#[derive(Default)]
struct ProgressThrottle {
    last: Option<(Digest, Step, Instant)>,
}

impl ProgressThrottle {
    fn line(&mut self, texts: &StatusTexts, update: &Transfer) -> Option<ProgressMessage> {
        let status = texts.get(update.step as usize)?;
        let id = update.layer.short();
        if !matches!(update.step, Step::Move | Step::Unpack) {
            return Some(ProgressMessage {
                progress_detail: Some(ProgressDetail::default()),
                ..ProgressMessage::status_of(id, *status)
            });
        }
        let is_new = self.last.is_none_or(|(layer, step, when)| {
            layer != update.layer || step != update.step || when.elapsed() >= PROGRESS_INTERVAL
        });
        if !is_new {
            return None;
        }
        self.last = Some((update.layer, update.step, Instant::now()));
        Some(progress_bar(status, &id, update.current, update.total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn progress_lines_match_docker() {
        let mut progress = ProgressThrottle::default();
        let layer = Digest::of(b"x");
        let mut line = |step, current| {
            let total = 100;
            let update = Transfer {
                step,
                layer,
                current,
                total,
            };
            progress.line(&PULL_STATUS, &update).map(|line| json!(line))
        };
        let id = layer.short();
        let first = json!({"status": "Pulling fs layer", "progressDetail": {}, "id": id});
        assert_eq!(line(Step::Wait, 0), Some(first));
        let downloading = line(Step::Move, 50).unwrap();
        assert_eq!(downloading["status"], "Downloading");
        assert_eq!(
            downloading["progressDetail"],
            json!({"current": 50, "total": 100})
        );
        assert_eq!(line(Step::Move, 51), None, "too soon");
        assert_eq!(line(Step::Unpack, 1).unwrap()["status"], "Extracting");
        assert_eq!(line(Step::Done, 100).unwrap()["status"], "Pull complete");
    }

    #[test]
    fn a_peer_transfer_is_cancelled_when_the_client_disconnects() {
        let (sender, updates) = bounded(1);
        let update = Transfer {
            step: Step::Move,
            layer: Digest::of(b"x"),
            current: 1,
            total: 2,
        };
        sender.try_send(update).unwrap();
        let ended = smol::block_on(with_progress(pending(), updates, &mut |_| {
            Err(disconnect_error())
        }));
        assert_eq!(ended.unwrap_err().message, disconnect_error().message);
    }

    #[test]
    fn pull_title_names_the_repository_and_tag() {
        let title = |name: &str| json!(pull_title(&name.parse().unwrap()));
        let expected = json!({"status": "Pulling from library/redis", "id": "7"});
        assert_eq!(title("redis:7"), expected);
        let expected = json!({"status": "Pulling from reg:5000/a", "id": "1"});
        assert_eq!(title("reg:5000/a:1"), expected);
    }
}
