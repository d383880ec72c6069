//! Decides when a container may be frozen for a volume.
//!
//! Invariants: freezes that overlap count their limits from the start of the first, so a pause is
//! never longer than the largest limit. After a pause, the container runs for as long again, up to
//! [`REST_MAX`].

use super::Container;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest time for which a container is left to catch up after a pause.
const REST_MAX: Duration = Duration::from_secs(2);
/// A freeze joins a pause only if that has used at most one in this many parts of its limit.
const JOIN_PARTS: u32 = 4;
/// Interval between checks for the end of a pause.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct FreezeTurns {
    /// The start of the latest pause.
    since: Option<Instant>,
    /// The deadline of each [`Turn`].
    deadlines: Vec<Instant>,
    /// The latest end of a dropped turn.
    ended: Option<Instant>,
    /// The number of [`Thawed`] guards.
    inhibitors: usize,
}

impl FreezeTurns {
    /// Returns when the latest pause has ended, or will end at the latest.
    fn end(&self) -> Option<Instant> {
        self.deadlines.iter().copied().chain(self.ended).max()
    }

    /// Returns the deadline of a new freeze, or `None` if it must wait.
    fn enter(&mut self, now: Instant, limit: Duration) -> Option<Instant> {
        let since = match self.since.zip(self.end()) {
            _ if self.inhibitors > 0 => return None,
            Some((since, end)) if now < end && now - since <= limit / JOIN_PARTS => since,
            Some((since, end)) if now < end + (end - since).min(REST_MAX) => return None,
            _ => now,
        };
        self.since = Some(since);
        self.deadlines.push(since + limit);
        Some(since + limit)
    }

    fn leave(&mut self, now: Instant, deadline: Instant) {
        if let Some(at) = self.deadlines.iter().position(|it| *it == deadline) {
            self.deadlines.swap_remove(at);
        }
        self.ended = self.ended.max(Some(now.min(deadline)));
    }
}

/// The right to keep a container frozen until `deadline`.
pub(crate) struct Turn {
    pub(crate) container: Arc<Container>,
    pub(crate) deadline: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut inner = self.container.lock();
        inner.freezes.leave(Instant::now(), self.deadline);
    }
}

/// While this exists, no freeze of the container begins.
pub(crate) struct Thawed<'a> {
    container: &'a Container,
}

impl Drop for Thawed<'_> {
    fn drop(&mut self) {
        self.container.lock().freezes.inhibitors -= 1;
    }
}

impl Container {
    pub(crate) fn take_freeze_turn(self: &Arc<Self>, limit: Duration) -> Option<Turn> {
        let deadline = self.lock().freezes.enter(Instant::now(), limit)?;
        Some(Turn {
            container: self.clone(),
            deadline,
        })
    }

    pub(crate) fn was_frozen_after(&self, time: Instant) -> bool {
        self.lock().freezes.end() > Some(time)
    }

    /// Waits for the end of the current freeze, and keeps off the next.
    pub(crate) async fn keep_thawed(&self) -> Thawed<'_> {
        self.lock().freezes.inhibitors += 1;
        let guard = Thawed { container: self };
        while self.was_frozen_after(Instant::now()) {
            smol::Timer::after(POLL_INTERVAL).await;
        }
        guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_freezes_do_not_add_up() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut turns = FreezeTurns::default();
        for (now, limit, deadline) in [
            (0, 1000, Some(1000)),
            (200, 1000, Some(1000)),
            (300, 1000, None),
            (300, 1500, Some(1500)),
            (1500, 9000, None),
            (2999, 1000, None),
            (3000, 1000, Some(4000)),
        ] {
            let expected = deadline.map(|it| start + ms(it));
            assert_eq!(turns.enter(start + ms(now), ms(limit)), expected, "{now}");
        }
        turns.leave(start + ms(3010), start + ms(4000));
        assert!(turns.enter(start + ms(3019), ms(1000)).is_none());
        assert!(turns.enter(start + ms(3020), ms(1000)).is_some());
    }
}
