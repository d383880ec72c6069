//! Need to run: which worker may have which image. Who holds one asks the managers
//! before it gives any of it, and remembers a yes for a while.
//!
//! A manager says yes for an image of a task that it wants on that worker, for one that
//! it has the worker prefetch at the moment, and for all if the worker has the label
//! `skep.prefetch=true`. A worker that may command the swarm is also granted the layers
//! that a bundle on its socket builds on: it could as well make a service of them.
//!
//! A holder may have a layer or a variant under another digest than the service names. So
//! a worker shows the leader the documents that it gets: their digests prove what belongs
//! to the image.
//!
//! **Invariant:** what a worker says about itself counts for nothing. While no manager
//! answers, workers are given what they ask for, so that they heal; not by a node with
//! `--no-worker-requests`.

use super::super::Swarm;
use super::bring::BRINGING;
use super::find::managers_up;
use super::words::{ANSWER, QUESTION_MAX, Question, hear, say, within};
use super::{Images, lock};
use crate::daemon::spine::monotonic;
use crate::transport::Stream;
use skep_control::engine::{Contact, View};
use skep_control::model::WorkerAccess;
use skep_control::model::{Millis, NodeId, NodeRole};
use skep_control::wire::{Kind, Peer};
use skep_images::{Digest, Reference, named_in};
use smol::io::AsyncReadExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// For the leader's answer, and again for the other managers': both are over before
/// who asked for a document has given up.
const PATIENCE: Duration = Duration::from_secs(2);
/// A yes is remembered so long, in milliseconds, ...
const REMEMBERED_MS: u64 = 300_000;
/// ... and the gift of the doubt so long: each costs the wait for the managers.
const DOUBTED_MS: u64 = 30_000;
/// Answers that are remembered; with more, all are asked for anew.
const REMEMBERED_MAX: usize = 4096;
/// Documents that a manager knows, three or four an image; the same.
const SHOWN_MAX: usize = 512;
/// Names in one question: a layer may be in any number of images.
const NAMES_AT_ONCE: usize = 64;

/// What this node knows of who may have what. Names are digests, or tags in full.
#[derive(Default)]
pub(super) struct Needs {
    /// By this manager, as long as somebody holds the [`Grant`].
    granted: BTreeMap<(NodeId, String), Weak<()>>,
    /// By a document's digest, those in it; as workers showed them to this manager.
    shown: BTreeMap<String, Vec<Digest>>,
    /// What managers have said yes to, and until when that holds.
    remembered: BTreeMap<(NodeId, String), Millis>,
    /// Images that come here, whose layers are given on before the store names them.
    coming: Vec<Weak<Coming>>,
}

/// While it is held, a node may have something without a task.
pub(super) type Grant = Arc<()>;

/// An image that comes here.
pub(super) struct Coming {
    names: [String; 2],
    blobs: BTreeSet<Digest>,
}

impl Needs {
    /// Lets go of what holds no longer.
    pub(super) fn forget(&mut self, now: Millis) {
        self.granted.retain(|_, grant| grant.strong_count() > 0);
        self.remembered.retain(|_, until| *until > now);
        self.coming.retain(|image| image.strong_count() > 0);
    }

    /// What a node's tasks `run`, what it is granted, and all that belongs to these.
    fn of(&self, node: &NodeId, mut run: Vec<String>) -> BTreeSet<String> {
        let granted = self.granted.range((node.clone(), String::new())..);
        let granted = granted.take_while(|((to, _), _)| to == node);
        let held = granted.filter(|(_, grant)| grant.strong_count() > 0);
        run.extend(held.map(|((_, name), _)| name.clone()));
        let mut all = BTreeSet::new();
        while let Some(name) = run.pop() {
            let named = self.shown.get(&name).filter(|_| !all.contains(&name));
            run.extend(named.into_iter().flatten().map(Digest::to_string));
            all.insert(name);
        }
        all
    }

    /// Until when a node may have what has that name.
    fn recall(&self, now: Millis, node: &NodeId, name: &str) -> Option<Millis> {
        let until = self.remembered.get(&(node.clone(), name.to_owned()));
        until.copied().filter(|until| *until > now)
    }

    fn remember(&mut self, node: &NodeId, name: String, until: Millis) {
        if self.remembered.len() >= REMEMBERED_MAX {
            self.remembered.clear();
        }
        self.remembered.insert((node.clone(), name), until);
    }
}

impl Images {
    /// Lets a node have an image, as a service would name it, or one blob.
    pub(super) fn grant(&self, node: &NodeId, what: &str) -> Grant {
        let mut needs = lock(&self.needs);
        let place = needs.granted.entry((node.clone(), name_of(what)));
        let place = place.or_default();
        let grant = place.upgrade().unwrap_or_default();
        *place = Arc::downgrade(&grant);
        grant
    }

    /// While what is returned is held, these blobs are known to be that image's.
    pub(super) fn expect(
        &self,
        target: Digest,
        name: &str,
        blobs: BTreeSet<Digest>,
    ) -> Arc<Coming> {
        let names = [target.to_string(), name_of(name)];
        let image = Arc::new(Coming { names, blobs });
        lock(&self.needs).coming.push(Arc::downgrade(&image));
        image
    }

    /// What the images are known by that have a blob, here or on their way, and its own
    /// digest; nothing, if there is nothing of it to give.
    async fn names_with(&self, blob: Digest) -> Vec<String> {
        let store = self.store.clone();
        let look = move || store.offer(&blob).map(|_| store.names_with(&blob));
        let held = crate::threads::unblock(look).await;
        let needs = lock(&self.needs);
        let coming = needs.coming.iter().filter_map(Weak::upgrade);
        let coming = coming.filter(|image| image.blobs.contains(&blob));
        let mut names: Vec<String> = coming.flat_map(|image| image.names.clone()).collect();
        if let Some(held) = held {
            names.extend(held);
            names.push(blob.to_string());
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl Swarm {
    /// Whether another node may have a document or a layer, or hear about one.
    pub(super) async fn may_give(&self, to: &Peer, blob: Digest) -> bool {
        let (images, node) = (&self.0.images, &to.node);
        let recall = |name: &String| lock(&images.needs).recall(monotonic(), node, name);
        if to.role == NodeRole::Manager || recall(&blob.to_string()).is_some() {
            return true;
        }
        let names = images.names_with(blob).await;
        let until = match names.iter().find_map(recall) {
            Some(until) => until,
            None => match self.needed(node, &names).await {
                Some(needed) if !needed.is_empty() => {
                    let (mut needs, until) = (lock(&images.needs), monotonic().plus(REMEMBERED_MS));
                    for name in needed {
                        needs.remember(node, name, until);
                    }
                    until
                }
                None if self.worker_access().await == WorkerAccess::Full => {
                    monotonic().plus(DOUBTED_MS)
                }
                _ => {
                    log::debug!(
                        "node {node} is not given {blob}: no manager says that it needs it"
                    );
                    return false;
                }
            },
        };
        lock(&images.needs).remember(node, blob.to_string(), until);
        true
    }

    /// Whether managers say that this node is a worker, and is not to have an image.
    pub(super) async fn is_refused(&self, image: &str) -> bool {
        let worker = self.0.spine.view(|view| {
            let own = view.node_id().cloned();
            own.filter(|_| !view.is_manager())
        });
        let Some(own) = worker.await else {
            return false;
        };
        let needed = self.needed(&own, &[name_of(image)]).await;
        needed.is_some_and(|needed| needed.is_empty())
    }

    /// Some of these names, if a node may have any; `None`: no manager answers.
    async fn needed(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        for names in names.chunks(NAMES_AT_ONCE) {
            let needed = self.ask_needed(node, names).await?;
            if !needed.is_empty() {
                return Some(needed);
            }
        }
        Some(Vec::new())
    }

    /// One's no is not all's: its tables may be behind, and a grant is its giver's.
    async fn ask_needed(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        let mut needed = self.needed_here(node, names.to_vec()).await;
        let near = self.0.spine.view(managers_up).await;
        let question = Question::Needed {
            node: node.clone(),
            names: names.to_vec(),
        };
        // The leader is the first, and mostly the only one that is asked.
        let (first, others) = near.split_at(near.len().min(1));
        for some in [first, others] {
            if needed.as_ref().is_some_and(|names| !names.is_empty()) {
                break;
            }
            let asking = some.iter().cloned().map(|manager| {
                let (swarm, question) = (self.clone(), question.clone());
                crate::threads::spawn(async move {
                    let asked = swarm.ask_one(&manager, &question, QUESTION_MAX, PATIENCE);
                    // Also for the connection.
                    within::<Option<Vec<String>>>(PATIENCE, asked).await
                })
            });
            for asked in asking.collect::<Vec<_>>() {
                if let Ok(Some(names)) = asked.await {
                    needed.get_or_insert_default().extend(names);
                }
            }
        }
        needed
    }

    /// Those of these names that a node may have, as this manager knows; `None`: this
    /// is no manager.
    pub(super) async fn needed_here(
        &self,
        node: &NodeId,
        mut names: Vec<String>,
    ) -> Option<Vec<String>> {
        let of = node.clone();
        let wanted = self.0.spine.view(move |view| {
            let run: BTreeSet<&str> = view.images_on(&of).collect();
            let run: Vec<String> = run.into_iter().map(name_of).collect();
            view.is_manager().then(|| (view.may_prefetch(&of), run))
        });
        let (may_prefetch, run) = wanted.await?;
        let needed = lock(&self.0.images.needs).of(node, run);
        names.retain(|name| may_prefetch || needed.contains(name));
        Some(names)
    }

    /// A worker shows its leader documents that it has, each named in the one before.
    /// Unheard, it still gets the image from those who know it by the same digest.
    pub(super) async fn show_documents(&self, documents: &[Digest]) {
        let Some(leader) = self.workers_leader().await else {
            return;
        };
        for &digest in documents {
            let store = self.0.images.store.clone();
            let document = crate::threads::unblock(move || store.document(&digest)).await;
            let question = Question::Shows(document.unwrap_or_default());
            let shown = self.ask_one::<()>(&leader, &question, QUESTION_MAX, PATIENCE);
            if let Err(error) = within(PATIENCE, shown).await {
                return log::debug!("the leader is not shown {digest}: {error}");
            }
        }
    }

    /// The other end of that.
    pub(super) async fn learn(&self, from: &NodeId, document: &[u8]) {
        let digest = Digest::of(document).to_string();
        if self.may_name(from, &digest).await {
            let shown = &mut lock(&self.0.images.needs).shown;
            if shown.len() >= SHOWN_MAX {
                shown.clear();
            }
            shown.entry(digest).or_insert_with(|| named_in(document));
        }
    }

    /// Who leads, if this is a worker.
    async fn workers_leader(&self) -> Option<Contact> {
        let leader = |view: View<'_>| view.leader().filter(|_| !view.is_manager());
        self.0.spine.view(leader).await
    }

    /// Whether this manager tells a worker what a name means.
    pub(super) async fn may_name(&self, to: &NodeId, image: &str) -> bool {
        let needed = self.needed_here(to, vec![name_of(image)]).await;
        needed.is_some_and(|needed| !needed.is_empty())
    }

    /// Has the leader grant this worker a layer, as long as the stream is kept.
    pub(super) async fn ask_grant(&self, layer: Digest) -> io::Result<Option<Stream>> {
        let (Some(leader), Some(transport)) = (self.workers_leader().await, self.transport())
        else {
            return Ok(None);
        };
        let stream = transport.open(&leader, Kind::Image).await;
        let mut stream = stream.map_err(io::Error::other)?;
        within(ANSWER, say(&mut stream, &Question::Deploying(layer))).await?;
        match within(ANSWER, hear(&mut stream, QUESTION_MAX)).await? {
            true => Ok(Some(stream)),
            false => Err(io::Error::other("it takes no requests of workers")),
        }
    }

    /// The other end of that.
    pub(super) async fn give_grant(
        &self,
        to: &NodeId,
        layer: Digest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let is_manager = self.0.spine.view(|view| view.is_manager()).await;
        if !is_manager || self.worker_access().await != WorkerAccess::Full {
            return within(ANSWER, say(stream, &false)).await;
        }
        log::info!("node {to} may fetch layer {layer} for a bundle");
        let _grant = self.0.images.grant(to, &layer.to_string());
        within(ANSWER, say(stream, &true)).await?;
        within(BRINGING, stream.read(&mut [0])).await.map(drop)
    }
}

/// What an image is known by where it is held: its digest where that is said, else its
/// tag in full.
fn name_of(image: &str) -> String {
    match image.parse::<Reference>().map(Reference::tagged) {
        _ if image.parse::<Digest>().is_ok() => image.to_owned(),
        Ok(Reference {
            digest: Some(digest),
            ..
        }) => digest.to_string(),
        Ok(tagged) => tagged.to_string(),
        Err(_) => image.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pinned_image_is_its_digest_whatever_has_its_tag() {
        let digest = Digest::of(b"web").to_string();
        for pinned in [format!("web:1@{digest}"), digest.clone()] {
            assert_eq!(name_of(&pinned), digest);
        }
        assert_eq!(name_of("web"), "docker.io/library/web:latest");
    }

    #[test]
    fn a_node_needs_what_belongs_to_its_images_and_to_those_it_is_granted() {
        let [index, manifest, layer, other] = [1, 2, 3, 4].map(|byte| Digest::of(&[byte]));
        let (mut needs, node, grant) = (Needs::default(), NodeId::from("n1"), Grant::default());
        needs.shown.insert(index.to_string(), vec![manifest]);
        needs.shown.insert(manifest.to_string(), vec![layer]);
        needs.shown.insert(other.to_string(), vec![layer]);
        let granted = (node.clone(), other.to_string());
        needs.granted.insert(granted, Arc::downgrade(&grant));
        let count = |node: &NodeId, run: &[Digest]| {
            needs
                .of(node, run.iter().map(Digest::to_string).collect())
                .len()
        };
        assert_eq!((count(&node, &[index]), count(&node, &[])), (4, 2));
        assert_eq!(count(&"n0".into(), &[]), 0);
        drop(grant);
        assert_eq!((count(&node, &[index]), count(&node, &[])), (3, 0));
    }

    #[test]
    fn a_yes_is_for_one_node_and_runs_out() {
        let (mut needs, one, other) = (Needs::default(), "n1".into(), "n2".into());
        needs.remember(&one, "web".into(), Millis(10));
        assert_eq!(needs.recall(Millis(9), &one, "web"), Some(Millis(10)));
        assert_eq!(needs.recall(Millis(9), &other, "web"), None);
        assert_eq!(needs.recall(Millis(10), &one, "web"), None);
        for number in 0..=REMEMBERED_MAX {
            needs.remember(&other, number.to_string(), Millis(10));
        }
        assert!(needs.remembered.len() < REMEMBERED_MAX);
    }
}
