//! Registry routes: `pull`, `push`, `login` and name resolution.
//!
//! `pull` tries the registry first. If it is unreachable, `pull` keeps this node's copy and reports
//! that, or fetches another node's copy. Name resolution queries the nodes first, so that services
//! can be created without a registry.

use super::transfer::{bar, lines};
use super::{ask, platform, publish, shape};
use crate::api::call::{Call, JSON_BYTES_MAX};
use crate::api::reply::{self, Reply};
use crate::api::router::Router;
use crate::backend::Backend;
use crate::error::{Error, Kind, Result};
use serde_json::{Value, json};
use skep_images::registry::{Failure, Login, Pulled, Pushed, Step, Transfer};
use skep_images::{Digest, Distribution, Platform, Reference, Store};
use smol::channel::{Receiver, bounded};
use smol::future::{or, pending};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Minimum interval between progress lines for one layer.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.post("/auth", login);
    router.post("/images/{name...}/push", push);
    router.get("/distribution/{name...}/json", distribution);
}

/// Converts a registry error. Avoids 401, which would make Docker's client prompt for a password.
fn refused(error: skep_images::Error) -> Error {
    match error.kind {
        skep_images::Kind::Unauthorized => Error::internal(error.message),
        _ => error.into(),
    }
}

/// Returns the error that cancels a transfer when the client disconnects.
fn gone() -> skep_images::Error {
    skep_images::Error::conflict("the client went away")
}

async fn login<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    // Docker's client sends these field names in lowercase, so bypass `Call::json`.
    let bytes = call.bytes(JSON_BYTES_MAX).await?;
    let mut login: Login =
        serde_json::from_slice(&bytes).map_err(|e| Error::invalid(format!("invalid JSON: {e}")))?;
    login.open();
    ask(&call.node, move |store| store.registries().check(&login)).await?;
    Ok(reply::json(
        &json!({"Status": "Login Succeeded", "IdentityToken": ""}),
    ))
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
pub(super) async fn resolve<B: Backend>(
    node: &B,
    name: String,
    login: Option<Login>,
) -> std::result::Result<Resolved, (Error, Option<Error>)> {
    let on_nodes = |image, warning| Resolved {
        image,
        is_only_in_registry: false,
        warning,
    };
    let here = match node.image_named(&name).await {
        Ok(here) if !here.is_cached => return Ok(on_nodes(here, None)),
        Err(error) if !matches!(error.kind, Kind::NotFound | Kind::Unavailable) => {
            return Err((error, None));
        }
        here => here,
    };
    let asked = name.clone();
    let there = ask(node, move |store| {
        Ok(store.try_ask_registry(&asked, login.as_ref()))
    });
    match (here, there.await.map_err(|error| (error, None))?) {
        (Ok(here), Ok(there)) if here.descriptor.digest == there.descriptor.digest => {
            Ok(on_nodes(here, None))
        }
        (_, Ok(there)) => Ok(Resolved {
            is_only_in_registry: true,
            ..on_nodes(there, None)
        }),
        (Ok(_), Err(why)) if is_fault(&why) => Err((why.error.into(), None)),
        (Ok(here), Err(why)) => {
            let why = why.error;
            let warning =
                format!("image {name}: using the swarm's copy, which may be outdated: {why}");
            Ok(on_nodes(here, Some(warning)))
        }
        (Err(absent), Err(why)) => Err((absent, Some(why.error.into()))),
    }
}

/// Whether the registry responded with a rate limit, a server error or bad TLS.
fn is_fault(failure: &Failure) -> bool {
    failure.error.kind == skep_images::Kind::Internal && !failure.is_unreachable
}

async fn distribution<B: Backend>(call: Call<B>) -> Result<Reply> {
    let (name, login) = (call.param("name").to_owned(), call.login()?);
    // skep extension, for clients that download the image's blobs from this node.
    let (image, warning) = if call.query.flag("local") {
        (call.node.image_named(&name).await?, None)
    } else {
        let resolved = resolve(&call.node, name, login).await;
        let resolved = resolved.map_err(|(absent, registry)| registry.unwrap_or(absent))?;
        (resolved.image, resolved.warning)
    };
    let mut body = json!({"Descriptor": image.descriptor, "Platforms": image.platforms});
    if let Some(warning) = warning {
        body["Warning"] = warning.into();
    }
    Ok(reply::json(&body))
}

/// `POST /images/create?fromImage=…`
pub(super) async fn pull<B: Backend>(call: Call<B>) -> Result<Reply> {
    let platform = platform(&call)?;
    let tag = call.query.text("tag");
    let name = shape::joined(call.query.text("fromImage"), tag);
    let reference: Reference = name.parse()?;
    let login = call.login()?;
    let (node, store) = (call.node.clone(), call.node.images().clone());
    lines(move |say| {
        let wants_all = reference.tag.is_none() && reference.digest.is_none();
        let names = match wants_all {
            false => vec![reference],
            true => tags(&store, &reference, login.as_ref(), say)?,
        };
        for reference in names {
            pull_one(&node, &reference, platform.as_ref(), login.as_ref(), say)?;
            let repository = reference.familiar_repository();
            publish(&node, "pull", &reference.familiar(), &repository);
        }
        Ok(())
    })
    .await
}

/// Lists the repository's tags. If that fails and this node has `latest`, returns only that tag, so
/// that [`pull_one`] reports the registry's state.
fn tags(
    store: &Store,
    reference: &Reference,
    login: Option<&Login>,
    say: &mut dyn FnMut(Value) -> bool,
) -> Result<Vec<Reference>> {
    match store.registries().tags(reference, login) {
        Err(why) if store.resolve(&reference.to_string(), None).is_ok() => {
            say(
                json!({"status": format!("Cannot list the tags, so only latest is pulled: {why}")}),
            );
            Ok(vec![reference.clone().tagged()])
        }
        known => known.map_err(refused),
    }
}

fn pull_one<B: Backend>(
    node: &B,
    reference: &Reference,
    platform: Option<&Platform>,
    login: Option<&Login>,
    say: &mut dyn FnMut(Value) -> bool,
) -> Result<()> {
    let (name, store) = (reference.to_string(), node.images());
    let title = title(reference);
    let (mut progress, has_begun) = (Progress::default(), Cell::new(false));
    let mut hear = |at: Transfer| {
        // Delay the title until the transfer begins, so earlier errors set the HTTP status.
        let is_heard = has_begun.replace(true) || say(title.clone());
        let line = progress.line(&PULL, &at);
        match is_heard && line.is_none_or(&mut *say) {
            true => Ok(()),
            false => Err(gone()),
        }
    };
    let familiar = reference.familiar();
    let (target, status) = match store.try_pull(&name, platform, login, &mut hear) {
        Ok(Pulled {
            target,
            is_new: true,
            ..
        }) => (target, format!("Downloaded newer image for {familiar}")),
        Ok(Pulled { target, .. }) => (target, format!("Image is up to date for {familiar}")),
        Err(why) if has_begun.get() => return Err(refused(why.error)),
        Err(why) => match store.resolve(&name, platform) {
            Ok(_) if !why.is_unreachable => return Err(refused(why.error)),
            Ok(image) => {
                let why = why.error;
                let status =
                    format!("Registry unreachable, kept the local image for {familiar}: {why}");
                (image.target.digest, status)
            }
            Err(_) => {
                let target = from_other_nodes(node, &name, platform, &why, &mut hear)?;
                let why = why.error;
                let status = format!(
                    "Downloaded newer image for {familiar} from another node, not the registry: {why}"
                );
                (target, status)
            }
        },
    };
    if !has_begun.get() {
        say(title);
    }
    say(json!({"status": format!("Digest: {target}")}));
    say(json!({"status": format!("Status: {status}")}));
    Ok(())
}

/// Fetches an image from another node after the registry pull failed.
fn from_other_nodes<B: Backend>(
    node: &B,
    name: &str,
    platform: Option<&Platform>,
    why: &Failure,
    hear: &mut skep_images::registry::Progress<'_>,
) -> Result<Digest> {
    let (to, moves) = bounded(1);
    let brought = node.image_bring(name, platform.cloned(), to);
    let absent = match smol::block_on(heard(brought, moves, hear)) {
        Ok(()) => match node.images().resolve(name, platform) {
            Ok(image) => return Ok(image.target.digest),
            Err(_) => format!("No such image: {name}"),
        },
        // Keep the message: other nodes may have the image although it does not fit here.
        Err(e) => e.message,
    };
    Err(match why.is_unreachable {
        true => Error::internal(format!(
            "{}; {absent}; without a registry images come by \"load\" and \"bundle deploy\"",
            why.error
        )),
        false => refused(why.error.clone()),
    })
}

/// Runs the transfer `brought` and passes its progress to `hear`. Cancels it if `hear` fails.
pub(super) async fn heard(
    brought: impl Future<Output = Result<()>>,
    moves: Receiver<Transfer>,
    hear: &mut skep_images::registry::Progress<'_>,
) -> Result<()> {
    let listened = async {
        while let Ok(at) = moves.recv().await {
            if let Err(why) = hear(at) {
                return Err(refused(why));
            }
        }
        pending::<Result<()>>().await
    };
    or(brought, listened).await
}

fn title(reference: &Reference) -> Value {
    let path = match reference.domain.as_str() {
        skep_images::DEFAULT_DOMAIN => reference.path.clone(),
        _ => reference.repository(),
    };
    let digest = reference.digest.map(|digest| digest.to_string());
    let id = digest.or_else(|| reference.tag.clone()).unwrap_or_default();
    json!({"status": format!("Pulling from {path}"), "id": id})
}

async fn push<B: Backend>(call: Call<B>) -> Result<Reply> {
    let name = shape::joined(call.param("name"), call.query.text("tag"));
    let reference: Reference = name.parse()?;
    let (login, platform) = (call.login()?, platform(&call)?);
    let (node, store) = (call.node.clone(), call.node.images().clone());
    let names = match (&reference.tag, &reference.digest) {
        (None, None) => {
            ask(&call.node, {
                let reference = reference.clone();
                move |store| store.names(&reference)
            })
            .await?
        }
        _ => vec![reference.clone()],
    };
    lines(move |say| {
        let repository = reference.repository();
        let mut title = Some(json!({
            "status": format!("The push refers to repository [{repository}]")
        }));
        for name in names {
            let mut progress = Progress::default();
            let (text, platform) = (name.to_string(), platform.as_ref());
            let pushed = store.push(&text, platform, login.as_ref(), &mut |at| {
                let is_heard = title.take().is_none_or(&mut *say);
                let line = progress.line(&PUSH, &at);
                match is_heard && line.is_none_or(&mut *say) {
                    true => Ok(()),
                    false => Err(gone()),
                }
            });
            let pushed = pushed.map_err(refused)?;
            tell_pushed(&pushed, say);
            let familiar = name.familiar();
            publish(&node, "push", &familiar, &name.familiar_repository());
        }
        Ok(())
    })
    .await
}

fn tell_pushed(pushed: &Pushed, say: &mut dyn FnMut(Value) -> bool) {
    let Pushed { tag, digest, size } = pushed;
    say(json!({"status": format!("{tag}: digest: {digest} size: {size}")}));
    say(json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": size}}));
}

/// Docker's status texts, in the order of [`Step`].
type Words = [&'static str; 6];
const PULL: Words = [
    "Pulling fs layer",
    "Already exists",
    "Downloading",
    "Download complete",
    "Extracting",
    "Pull complete",
];
const PUSH: Words = [
    "Preparing",
    "Layer already exists",
    "Pushing",
    "Pushed",
    "",
    "",
];

/// Rate-limits progress lines.
#[derive(Default)]
struct Progress {
    last: Option<(Digest, Step, Instant)>,
}

impl Progress {
    fn line(&mut self, words: &Words, at: &Transfer) -> Option<Value> {
        let status = words.get(at.step as usize)?;
        let id = at.layer.short();
        if !matches!(at.step, Step::Move | Step::Unpack) {
            return Some(json!({"status": status, "progressDetail": {}, "id": id}));
        }
        let is_new = self.last.is_none_or(|(layer, step, when)| {
            layer != at.layer || step != at.step || when.elapsed() >= PROGRESS_PAUSE
        });
        if !is_new {
            return None;
        }
        self.last = Some((at.layer, at.step, Instant::now()));
        Some(bar(status, &id, at.current, at.total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_match_docker() {
        let mut progress = Progress::default();
        let layer = Digest::of(b"x");
        let mut line = |step, current| {
            let total = 100;
            let at = Transfer {
                step,
                layer,
                current,
                total,
            };
            progress.line(&PULL, &at)
        };
        let id = layer.short();
        let first = json!({"status": "Pulling fs layer", "progressDetail": {}, "id": id});
        assert_eq!(line(Step::Wait, 0), Some(first));
        let moving = line(Step::Move, 50).unwrap();
        assert_eq!(moving["status"], "Downloading");
        assert_eq!(
            moving["progressDetail"],
            json!({"current": 50, "total": 100})
        );
        assert_eq!(line(Step::Move, 51), None, "too soon");
        assert_eq!(line(Step::Unpack, 1).unwrap()["status"], "Extracting");
        assert_eq!(line(Step::Done, 100).unwrap()["status"], "Pull complete");
    }

    #[test]
    fn a_peer_transfer_is_cancelled_when_the_client_disconnects() {
        let (to, moves) = bounded(1);
        let at = Transfer {
            step: Step::Move,
            layer: Digest::of(b"x"),
            current: 1,
            total: 2,
        };
        to.try_send(at).unwrap();
        let ended = smol::block_on(heard(pending(), moves, &mut |_| Err(gone())));
        assert_eq!(ended.unwrap_err().message, gone().message);
    }

    #[test]
    fn pull_title_names_the_repository_and_tag() {
        let title = |name: &str| title(&name.parse().unwrap());
        let said = json!({"status": "Pulling from library/redis", "id": "7"});
        assert_eq!(title("redis:7"), said);
        let said = json!({"status": "Pulling from reg:5000/a", "id": "1"});
        assert_eq!(title("reg:5000/a:1"), said);
    }
}
