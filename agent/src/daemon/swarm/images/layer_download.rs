//! Downloads a layer in parts, from several nodes at once.

use super::super::Swarm;
use super::lock;
use super::protocol::{ANSWER, OFFERED_MAX, Offered, Question, Ranges, hear, say, within};
use crate::daemon::engine_loop::monotonic;
use crate::error::{Error, Result};
use crate::transport::Stream;
use skep_control::model::NodeId;
use skep_control::share::{Answer, Next, Parts, Taker, Wish};
use skep_control::wire::Kind;
use skep_images::{Digest, Partial};
use smol::Timer;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::or;
use smol::io::AsyncReadExt as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Bytes read at a time.
const PIECE: usize = 32 << 10;
/// Timeout for the first bytes of a part. The source may be sending another part first.
const TURN: Duration = Duration::from_secs(120);

/// A layer download in progress.
pub(super) struct Taking {
    layer: Digest,
    partial: Arc<Partial>,
    taker: Mutex<Taker>,
    /// A local error that aborts the download.
    trouble: Mutex<Option<Error>>,
    /// Wakes the download loop when a part request completes or fails.
    bell: (Sender<()>, Receiver<()>),
}

/// Why the download of a part failed.
enum Fault {
    /// The source or the network failed.
    Theirs(String),
    /// The local disk failed.
    Ours(Error),
}

impl From<io::Error> for Fault {
    fn from(e: io::Error) -> Self {
        Self::Theirs(e.to_string())
    }
}

impl Taking {
    /// Returns the parts that are in flight.
    pub(super) fn coming(&self) -> Parts {
        lock(&self.taker).coming().clone()
    }
}

impl Swarm {
    /// Downloads the missing parts of a layer. `sources` are nodes that may have some of them.
    ///
    /// # Errors
    /// Fails if no reachable node has the remaining parts, or if the local disk fails.
    pub(super) async fn take_layer(
        &self,
        layer: Digest,
        partial: Arc<Partial>,
        sources: &[NodeId],
    ) -> Result<()> {
        let mut lacks = Parts::default();
        partial
            .lacking()
            .into_iter()
            .for_each(|part| lacks.add(part));
        let taker = Taker::new(monotonic(), lacks, sources.iter().cloned());
        let taking = Arc::new(Taking {
            layer,
            partial,
            taker: Mutex::new(taker),
            trouble: Mutex::default(),
            bell: bounded(1),
        });
        lock(&self.0.images.taken).insert(layer, taking.clone());
        let _end = Taken(self, layer);
        self.take_parts(&taking).await
    }

    async fn take_parts(&self, taking: &Arc<Taking>) -> Result<()> {
        // Dropping these tasks cancels them.
        let mut asking = Vec::new();
        loop {
            if let Some(error) = lock(&taking.trouble).take() {
                return Err(error);
            }
            let now = monotonic();
            let next = lock(&taking.taker).next(now);
            match next {
                Next::Done => return Ok(()),
                Next::Lost => {
                    let layer = taking.layer.short();
                    let message = format!("no reachable node has the rest of layer {layer}");
                    return Err(Error::unavailable(message));
                }
                Next::Ask { source, wish } => {
                    let asked = self.clone().take_part(taking.clone(), source, wish);
                    asking.retain(|asked: &smol::Task<()>| !asked.is_finished());
                    asking.push(crate::threads::spawn(asked));
                }
                Next::Wait(until) => {
                    let rung = async {
                        let _ = taking.bell.1.recv().await;
                    };
                    let late = async {
                        Timer::after(Duration::from_millis(until.since(now))).await;
                    };
                    or(rung, late).await;
                }
            }
        }
    }

    async fn take_part(self, taking: Arc<Taking>, source: NodeId, wish: Wish) {
        let mut part = None;
        if let Err(fault) = self.ask_part(&taking, &source, wish, &mut part).await {
            match fault {
                Fault::Ours(error) => *lock(&taking.trouble) = Some(error),
                Fault::Theirs(why) => {
                    let is_over = lock(&taking.taker).failed(monotonic(), &source, part);
                    let layer = taking.layer.short();
                    match is_over {
                        true => log::warn!(
                            "failed to download layer {layer} from node {source}: {why}; \
                             giving up on this node"
                        ),
                        false => log::debug!("node {source}: layer {layer}: {why}"),
                    }
                }
            }
        }
        // One pending wake-up is enough.
        let _ = taking.bell.0.try_send(());
    }

    async fn ask_part(
        &self,
        taking: &Taking,
        source: &NodeId,
        wish: Wish,
        taken: &mut Option<u32>,
    ) -> Result<(), Fault> {
        let node = source.clone();
        let at = self.0.spine.view(move |view| view.contact(&node)).await;
        let (Some(at), Some(transport)) = (at, self.transport()) else {
            return Err(Fault::Theirs("nobody knows where it is".into()));
        };
        let opened = transport.open(&at, Kind::Image).await;
        let mut stream = opened.map_err(|e| Fault::Theirs(e.message))?;
        let (layer, insists) = (taking.layer, wish.insists);
        within(ANSWER, say(&mut stream, &Question::Part { layer, wish })).await?;
        let offered: Offered = within(ANSWER, hear(&mut stream, OFFERED_MAX)).await?;
        let part = {
            let mut taker = lock(&taking.taker);
            taker.hear_of(offered.others);
            match offered.answer {
                Answer::Part(part) if taker.granted(monotonic(), source, part, insists) => {
                    Some(part)
                }
                Answer::Part(_) => None,
                answer => {
                    taker.refused(monotonic(), source, answer == Answer::Soon);
                    return Ok(());
                }
            }
        };
        let Some(part) = part else {
            // Decline the part: another source is sending it.
            let _ = say(&mut stream, &Ranges::new()).await;
            return Ok(());
        };
        *taken = Some(part);
        let ranges = taking.partial.wanted(part);
        within(ANSWER, say(&mut stream, &ranges)).await?;
        let bytes = self.hear_part(&mut stream, &ranges).await?;
        let partial = taking.partial.clone();
        let kept = crate::threads::unblock(move || partial.keep(part, &bytes)).await;
        match kept.map_err(|e| Fault::Ours(e.into()))? {
            true => lock(&taking.taker).arrived(monotonic(), source, part),
            false => {
                log::warn!(
                    "node {source} sent wrong bytes of layer {}: it is not asked for it again",
                    taking.layer
                );
                lock(&taking.taker).lied(source, part);
            }
        }
        Ok(())
    }

    /// Reads exactly the bytes of the requested ranges.
    async fn hear_part(&self, stream: &mut Stream, ranges: &Ranges) -> io::Result<Vec<u8>> {
        let total: usize = ranges.iter().map(|(_, length)| *length as usize).sum();
        let mut bytes = Vec::with_capacity(total);
        let mut patience = TURN;
        while bytes.len() < total {
            let start = bytes.len();
            let length = PIECE.min(total - start);
            bytes.resize(start + length, 0);
            let piece = bytes.get_mut(start..).unwrap_or_default();
            within(patience, stream.read_exact(piece)).await?;
            self.0.images.received.pass(length).await;
            patience = ANSWER;
        }
        Ok(bytes)
    }
}

/// A guard that unregisters a layer download when it is dropped.
struct Taken<'a>(&'a Swarm, Digest);

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        lock(&self.0.0.images.taken).remove(&self.1);
    }
}
