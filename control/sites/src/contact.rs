//! Decides when a site polls, and when its channel counts as lost.
//!
//! Invariant: any response of the channel's server is contact, even a refused one. That of a portal
//! or a proxy is none, because no order could follow it.

use super::*;
use skep_model::Millis;

/// Begins the problem of a site at which a new URL does not work. Released agents report these words.
pub const KEEPS_OLD_SERVER: &str = "the site keeps its old server";
/// The first pause after a failure, in ms. It doubles.
const RETRY_MS_MIN: u64 = 2_000;
/// The longest interval between two polls while a trial watches the channel, in ms.
const WATCH_INTERVAL_MS_MAX: u64 = 60_000;
/// The channel is lost after this many poll intervals without a response, within the next limits.
const LOSS_POLLS: u64 = 4;
const LOSS_MS_MIN: u64 = 20_000;
const LOSS_MS_MAX: u64 = 300_000;
/// A job begins only this soon after a response, in ms. The site then knows of a halt, and that
/// the channel worked before the job.
const FRESH_MS: u64 = 30_000;

/// The longest `Retry-After` that a site obeys, in ms. A server must not be able to end its polls.
const RETRY_AFTER_MS_MAX: u64 = 3_600_000;

/// The result of a poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The site has stored the order, or had it already.
    Order,
    /// The server has responded with something else, which the site refuses for this reason.
    Refused(String),
    /// Something has responded in the server's place, or the server is out of order.
    Diverted(String),
    /// No response has arrived, for this reason.
    Silence(String),
}

#[derive(Debug, Default)]
pub(super) struct Contact {
    polled_at: Option<Millis>,
    pub(super) answered_at: Option<Millis>,
    /// The first of the polls without contact since the last that had some.
    pub(super) silent_since: Option<Millis>,
    /// Something has responded to the last poll, so a report may get through.
    pub(super) has_response: bool,
    /// The polls since the last that returned an order.
    failures: u32,
    /// Why the last of those failed.
    pub(super) failure: String,
    /// The server wants no request before this time.
    pub(super) deferred_until: Millis,
}

/// Returns the pause after a number of failures in a row, in ms.
pub(super) fn backoff_ms(first_ms: u64, failures: u32, limit_ms: u64) -> u64 {
    let factor = 2_u64.saturating_pow(failures.saturating_sub(1));
    first_ms.saturating_mul(factor).min(limit_ms)
}

pub(super) fn retry_ms(site: &Site, failures: u32) -> u64 {
    backoff_ms(RETRY_MS_MIN, failures, interval_ms(site))
}

/// Sites differ by up to a tenth, so that those which boot together do not stay together.
pub(super) fn interval_ms(site: &Site) -> u64 {
    let spread = u64::from(crc32c::crc32c(site.enrolment.name.as_bytes()) % 100);
    site.order.poll_seconds.max(1).saturating_mul(1000 + spread)
}

/// Returns for how long the channel may be silent during a trial, in ms.
pub(super) fn loss_ms(site: &Site) -> u64 {
    let polls = site.order.poll_seconds.saturating_mul(1000 * LOSS_POLLS);
    polls.clamp(LOSS_MS_MIN, LOSS_MS_MAX)
}

pub(super) fn has_server(site: &Site) -> bool {
    !site.route.url.is_empty() || !site.order.route.url.is_empty()
}

impl Contact {
    pub(super) fn note(&mut self, now: Millis, answer: Answer) {
        self.polled_at = Some(now);
        self.has_response = !matches!(answer, Answer::Silence(_));
        if matches!(answer, Answer::Silence(_) | Answer::Diverted(_)) {
            self.silent_since.get_or_insert(now);
        } else {
            self.answered_at = Some(now);
            self.silent_since = None;
        }
        match answer {
            Answer::Order => {
                self.failures = 0;
                self.failure.clear();
            }
            Answer::Refused(reason) | Answer::Diverted(reason) | Answer::Silence(reason) => {
                self.failures = self.failures.saturating_add(1);
                self.failure = reason;
            }
        }
    }

    pub(super) fn next_poll(&self, site: &Site, is_watching: bool) -> Millis {
        let mut pause = match self.failures {
            0 => interval_ms(site),
            failures => retry_ms(site, failures),
        };
        if is_watching {
            pause = pause.min(WATCH_INTERVAL_MS_MAX);
        }
        let due = self.polled_at.map_or(Millis(0), |at| at.plus(pause));
        due.max(self.deferred_until)
    }

    pub(super) fn defer(&mut self, now: Millis, pause_ms: u64) {
        self.deferred_until = now.plus(pause_ms.min(RETRY_AFTER_MS_MAX));
    }

    pub(super) fn is_fresh(&self, now: Millis) -> bool {
        self.silent_since.is_none() && self.answered_at.is_some_and(|at| now < at.plus(FRESH_MS))
    }

    /// Returns whether a poll at `time` or later has had no response, nor has any since.
    pub(super) fn is_silent_at(&self, time: Millis) -> bool {
        self.silent_since.is_some() && self.polled_at >= Some(time)
    }

    pub(super) fn is_lost(&self, site: &Site) -> bool {
        self.silent_since
            .is_some_and(|since| self.is_silent_at(since.plus(loss_ms(site))))
    }

    /// Returns whether the server has responded at `time` or later, and to the last poll too.
    pub(super) fn has_answered_since(&self, time: Millis) -> bool {
        self.silent_since.is_none() && self.answered_at >= Some(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_channels_own_server_keeps_a_site_from_rolling_back() {
        let site = Site::default();
        for (answer, is_lost, has_response) in [
            (Answer::Order, false, true),
            (Answer::Refused(String::new()), false, true),
            (Answer::Diverted(String::new()), true, true),
            (Answer::Silence(String::new()), true, false),
        ] {
            let mut contact = Contact::default();
            contact.note(Millis(0), answer.clone());
            contact.note(Millis(LOSS_MS_MIN), answer.clone());
            assert_eq!(contact.is_lost(&site), is_lost, "{answer:?}");
            assert_eq!(contact.has_response, has_response, "{answer:?}");
        }
    }
}
