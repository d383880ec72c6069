//! Serves other nodes' requests for image metadata and layers.

use super::super::Swarm;
use super::lock;
use super::protocol::{ANSWER, Offered, QUESTION_MAX, Question, Ranges, hear, say, within};
use super::resolve::misses;
use crate::daemon::engine_loop::monotonic;
use crate::transport::Stream;
use skep_control::model::{Millis, NodeId, NodeRole};
use skep_control::share::{Answer, Giver, Parts, Stock, Wish};
use skep_control::wire::Peer;
use skep_images::{CHUNK_BYTES_MAX, Digest, Offer, PART_BYTES};
use smol::io::AsyncWriteExt as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of layers being served at once. Beyond that, the least recently requested layer's
/// state is dropped, and which peer has which part must be learned again.
const GIVEN_MAX: usize = 32;
/// A layer's chunk list is dropped after this many milliseconds without a request.
const FORGOTTEN_MS: u64 = 180_000;
/// Bytes read and sent at a time, so that the node's other traffic can interleave.
const PIECE: usize = 32 << 10;
/// Timeout for sending a chunk list or document to a node on a slow link.
const TAKEN: Duration = Duration::from_secs(600);

/// The state of a layer that this node is serving.
#[derive(Default)]
pub(super) struct Giving {
    giver: Mutex<Giver>,
    /// The chunk list. The first request computes it, and concurrent requests wait for it.
    chunks: smol::lock::Mutex<Option<Arc<Vec<u8>>>>,
    asked_at: Mutex<Millis>,
}

impl Swarm {
    /// Serves one image request from another node.
    pub(in super::super) async fn give_image(self, from: Peer, mut stream: Stream) {
        let answered = async {
            let question: Question = within(ANSWER, hear(&mut stream, QUESTION_MAX)).await?;
            match question.content() {
                Some(blob) if !self.may_give(&from, blob).await => {
                    within(ANSWER, withhold(&question, &mut stream)).await?;
                }
                _ => self.answer_image(&from, question, &mut stream).await?,
            }
            stream.close().await
        };
        let answered: io::Result<()> = answered.await;
        if let Err(error) = answered {
            log::debug!(
                "failed to handle an image request from node {}: {error}",
                from.node
            );
        }
    }

    async fn answer_image(
        &self,
        from: &Peer,
        question: Question,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let store = self.0.images.store.clone();
        match question {
            Question::Name(name) => {
                let told = self.name_for(from, name).await;
                let told = told.and_then(|told| serde_json::to_vec(&told).ok());
                within(ANSWER, say(stream, &told)).await
            }
            Question::Document(digest) => {
                let document = crate::threads::unblock(move || store.document(&digest)).await;
                within(TAKEN, say(stream, &document)).await
            }
            Question::Chunks(layer) => {
                let chunks = self.chunks_of(layer).await;
                within(TAKEN, say(stream, &chunks.as_deref())).await
            }
            Question::Sample(content) => {
                let sample = crate::threads::unblock(move || store.sample(&content)).await;
                within(TAKEN, say(stream, &sample)).await
            }
            Question::Cached { image, name } => {
                let look = move || store.is_cached(&image, &name.parse().ok()?);
                within(ANSWER, say(stream, &crate::threads::unblock(look).await)).await
            }
            Question::Bring(_) if from.role != NodeRole::Manager => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            Question::Bring(name) => {
                let brought = self.prefetch_image(&name).await;
                let why = brought.err().map(|error| error.message);
                within(ANSWER, say(stream, &why)).await
            }
            Question::Missed(image) => {
                let is_missed = self.0.spine.view(move |view| misses(view, &image));
                within(ANSWER, say(stream, &is_missed.await)).await
            }
            Question::Pull { image, said } => {
                let turn = self.give_turn(&from.node, image, said).await;
                within(ANSWER, say(stream, &Some(turn))).await
            }
            Question::Needed { node, names } => {
                within(ANSWER, say(stream, &self.needed_here(&node, names).await)).await
            }
            Question::Deploying(layer) => self.give_grant(&from.node, layer, stream).await,
            Question::Shows(document) => {
                self.learn(&from.node, &document).await;
                within(ANSWER, say(stream, &Some(()))).await
            }
            Question::Part { layer, wish } => {
                self.give_part(&from.node, layer, &wish, stream).await
            }
        }
    }

    /// Resolves a name for a peer. A manager gets only this node's local image, because it queries
    /// the other nodes itself. An authorized worker gets the result of a cluster-wide search, if
    /// this node is a manager.
    async fn name_for(&self, from: &Peer, name: String) -> Option<skep_images::Distribution> {
        if from.role == NodeRole::Manager {
            let store = self.0.images.store.clone();
            return crate::threads::unblock(move || store.distribution(&name).ok()).await;
        }
        match self.may_name(&from.node, &name).await {
            true => self.find_name(&name).await.ok(),
            false => None,
        }
    }

    /// Drops expired authorizations and the state of layers that are no longer requested. Must be
    /// called periodically.
    pub(in super::super::super) fn forget_given(&self) {
        let now = monotonic();
        lock(&self.0.images.needs).forget(now);
        let mut given = lock(&self.0.images.given);
        given.retain(|_, giving| lock(&giving.asked_at).plus(FORGOTTEN_MS) > now);
    }

    fn giving(&self, layer: Digest) -> Arc<Giving> {
        let mut given = lock(&self.0.images.given);
        if given.len() >= GIVEN_MAX && !given.contains_key(&layer) {
            let oldest = given
                .iter()
                .min_by_key(|(_, giving)| *lock(&giving.asked_at));
            if let Some(layer) = oldest.map(|(layer, _)| *layer) {
                given.remove(&layer);
            }
        }
        let giving = given.entry(layer).or_default().clone();
        *lock(&giving.asked_at) = monotonic();
        giving
    }

    /// Returns the layer's chunk list, or `None` if the layer is missing or corrupt.
    async fn chunks_of(&self, layer: Digest) -> Option<Arc<Vec<u8>>> {
        let giving = self.giving(layer);
        let mut chunks = giving.chunks.lock().await;
        if chunks.is_none() {
            let store = self.0.images.store.clone();
            store.missing(&[layer]).is_empty().then_some(())?;
            match crate::threads::unblock(move || store.chunks(&layer)).await {
                Ok(made) => *chunks = Some(Arc::new(made)),
                Err(error) => log::error!("{error}"),
            }
        }
        chunks.clone()
    }

    async fn give_part(
        &self,
        to: &NodeId,
        layer: Digest,
        wish: &Wish,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let store = self.0.images.store.clone();
        let offer = crate::threads::unblock(move || store.offer(&layer)).await;
        let giving = self.giving(layer);
        let (answer, others) = {
            let mut giver = lock(&giving.giver);
            let answer = self.choose_part(&mut giver, to, &layer, offer.as_ref(), wish);
            (answer, giver.others(to))
        };
        let given = async {
            within(ANSWER, say(stream, &Offered { answer, others })).await?;
            let (Answer::Part(part), Some(offer)) = (answer, offer) else {
                return Ok(true);
            };
            let ranges: Ranges = within(ANSWER, hear(stream, QUESTION_MAX)).await?;
            self.send_part(to, offer, part, &ranges, stream).await?;
            Ok(!ranges.is_empty())
        };
        let given: io::Result<bool> = given.await;
        if let (Answer::Part(part), Ok(false) | Err(_)) = (answer, &given) {
            lock(&giving.giver).take_back(part);
        }
        given.map(drop)
    }

    fn choose_part(
        &self,
        giver: &mut Giver,
        to: &NodeId,
        layer: &Digest,
        offer: Option<&Offer>,
        wish: &Wish,
    ) -> Answer {
        let taking = lock(&self.0.images.taken).get(layer).cloned();
        let coming = taking.map(|taking| taking.coming()).unwrap_or_default();
        let count = offer.map_or(0, Offer::parts);
        let mut has = Parts::default();
        if let Some(Offer::Partly(partial)) = offer {
            let held = wish.lacks.below(count);
            let held = held.filter(|part| partial.has_part(*part));
            held.for_each(|part| has.add(part));
        }
        let stock = Stock {
            count,
            has: match offer {
                Some(Offer::Whole(..)) => None,
                _ => Some(&has),
            },
            coming: &coming,
        };
        giver.answer(monotonic(), to, stock, wish)
    }

    /// Sends the requested ranges of a part. Only one part at a time is sent to a node, which
    /// leaves room on the link for other traffic.
    async fn send_part(
        &self,
        to: &NodeId,
        offer: Offer,
        part: u32,
        ranges: &Ranges,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let total: u64 = ranges.iter().map(|(_, length)| u64::from(*length)).sum();
        if total > PART_BYTES + CHUNK_BYTES_MAX as u64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let turn = self.turn_of(to);
        let _turn = turn.lock().await;
        for (at, length) in ranges {
            let end = at.saturating_add(u64::from(*length));
            let mut at = *at;
            while at < end {
                let length = usize::try_from(end - at).unwrap_or(PIECE).min(PIECE);
                let from = offer.clone();
                let piece = crate::threads::unblock(move || {
                    let mut piece = vec![0; length];
                    from.read(part, at, &mut piece).map(|()| piece)
                });
                let piece = piece.await.map_err(io::Error::other)?;
                self.0.images.sent.pass(length).await;
                within(ANSWER, stream.write_all(&piece)).await?;
                at += length as u64;
            }
        }
        Ok(())
    }

    fn turn_of(&self, to: &NodeId) -> Arc<smol::lock::Mutex<()>> {
        let mut turns = lock(&self.0.images.turns);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(to.clone()).or_default().clone()
    }
}

/// Responds as if this node did not have the requested blob.
async fn withhold(question: &Question, stream: &mut Stream) -> io::Result<()> {
    match question {
        Question::Part { .. } => {
            let (answer, others) = (Answer::Nothing, Vec::new());
            say(stream, &Offered { answer, others }).await
        }
        _ => say(stream, &None::<()>).await,
    }
}
