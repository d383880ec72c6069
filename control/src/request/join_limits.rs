//! Limits on how many nodes a join token admits, and for how long.
//!
//! The limits are labels of the swarm. What a token has used of them is in a ledger, which is a
//! record. A ledger names its token and limits, so a new token or limit starts afresh.
//!
//! A token's lifetime is counted on the leaders' monotonic clocks, never on a wall clock. A leader
//! cannot read the clock of its predecessor, so each one deducts a step of the lifetime from the
//! ledger *before* that time passes, and its successor continues with what is left.
//!
//! Invariant: leaders together never accept a token for longer than its lifetime. Each change of
//! leader shortens that by at most one step.

use super::*;
use crate::state::records::{JOIN_LEDGER, Record, RecordKind};
use skep_model::labels::JOIN_PREFIX;

/// The value of an `expires-after` label that removes the limit.
const NEVER: &str = "never";
/// The value of a `uses` label that removes the limit.
const UNLIMITED: &str = "unlimited";

/// A label that is never stored. In an update, it lists the limit labels that count from now on
/// even if their values are unchanged, separated by spaces.
pub const JOIN_RESTART_LABEL: &str = "skep.join.restart";

const NANOS_PER_MS: i64 = 1_000_000;
/// A lifetime is deducted in this many steps, unless they would be too short or too long.
const STEPS: u64 = 64;
/// The shortest step and the shortest lifetime. Each step is one write.
const STEP_MS_MIN: u64 = 1_000;
const STEP_MS_MAX: u64 = 3_600_000;

const ROLES: [NodeRole; 2] = [NodeRole::Worker, NodeRole::Manager];

/// The names of the swarm labels that limit one token.
#[derive(Clone, Copy, Debug)]
pub struct JoinLabels {
    /// Its value is a Go duration.
    pub expires_after: &'static str,
    /// Its value is a number of nodes.
    pub uses: &'static str,
}

impl JoinLabels {
    pub fn of(role: NodeRole) -> Self {
        match role {
            NodeRole::Worker => Self {
                expires_after: "skep.join.worker.expires-after",
                uses: "skep.join.worker.uses",
            },
            NodeRole::Manager => Self {
                expires_after: "skep.join.manager.expires-after",
                uses: "skep.join.manager.uses",
            },
        }
    }

    fn all() -> impl Iterator<Item = &'static str> {
        let labels = ROLES.into_iter().map(Self::of);
        labels.flat_map(|labels| [labels.expires_after, labels.uses])
    }
}

/// What is left of a token's limits. `None` means that there is no such limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JoinAllowance {
    pub uses: Option<u64>,
    pub millis: Option<u64>,
}

/// A moment on the monotonic clock of the leader of `term`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderTime {
    pub(crate) term: u64,
    pub(crate) now: Millis,
}

/// One token's limits and their use. Add fields only at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    token: String,
    uses_max: Option<u64>,
    used: u64,
    lifetime_ms: Option<u64>,
    /// The lifetime that is left for the next leader.
    left_ms: u64,
    /// When the token expires if the leader that last deducted a step stays in office.
    expiry: Option<LeaderTime>,
}

impl Record for Ledger {
    const KIND: &'static RecordKind = &JOIN_LEDGER;

    // 0.2.0 stores it as postcard.
    fn to_bytes(&self) -> Option<Vec<u8>> {
        Some(crate::codec::encode(self))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        crate::codec::decode(bytes).ok()
    }
}

impl Ledger {
    /// Returns the ledger of the current token and limits of `role`.
    fn current(state: &State, cluster: &Cluster, role: NodeRole) -> Result<Self, ApiError> {
        let (uses_max, lifetime_ms) = parse(&cluster.spec.labels, role)?;
        if uses_max.is_none() && lifetime_ms.is_none() {
            return Ok(Self::default());
        }
        let token = match role {
            NodeRole::Worker => &cluster.worker_token,
            NodeRole::Manager => &cluster.manager_token,
        };
        let stored = Self::stored(state, role).filter(|stored| stored.token == *token);
        let mut ledger = stored.unwrap_or_default();
        ledger.token.clone_from(token);
        if ledger.uses_max != uses_max {
            ledger.uses_max = uses_max;
            ledger.used = 0;
        }
        if ledger.lifetime_ms != lifetime_ms {
            ledger.lifetime_ms = lifetime_ms;
            ledger.expiry = None;
            ledger.left_ms = lifetime_ms.unwrap_or(0);
        }
        Ok(ledger)
    }

    fn stored(state: &State, role: NodeRole) -> Option<Self> {
        state.record(role_name(role))
    }

    /// Returns the change that stores this ledger, unless it is stored already.
    fn store(&self, state: &State, role: NodeRole) -> Result<Option<Change>, ApiError> {
        if *self == Self::default() {
            Ok(state.remove_record::<Self>(role_name(role)))
        } else {
            state.put_record(role_name(role), self)
        }
    }

    fn allowance(&self, at: LeaderTime) -> JoinAllowance {
        let millis = match self.expiry {
            Some(expiry) if expiry.term == at.term => expiry.now.since(at.now),
            _ => self.left_ms,
        };
        JoinAllowance {
            uses: self.uses_max.map(|max| max.saturating_sub(self.used)),
            millis: self.lifetime_ms.map(|_| millis),
        }
    }

    /// Deducts the next step if the last one has passed. Returns when to do so again.
    fn deduct(&mut self, at: LeaderTime) -> Option<Millis> {
        let step_ms = (self.lifetime_ms? / STEPS).clamp(STEP_MS_MIN, STEP_MS_MAX);
        let remaining_ms = self.allowance(at).millis?;
        if self.left_ms > 0 && remaining_ms <= self.left_ms {
            let now = at.now.plus(remaining_ms);
            self.expiry = Some(LeaderTime { now, ..at });
            self.left_ms = remaining_ms.saturating_sub(step_ms);
        }
        (self.left_ms > 0).then(|| at.now.plus(remaining_ms - self.left_ms))
    }
}

fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    }
}

/// Returns the maximum number of uses and the lifetime in ms that `labels` set for `role`.
fn parse(labels: &Labels, role: NodeRole) -> Result<(Option<u64>, Option<u64>), ApiError> {
    let names = JoinLabels::of(role);
    let invalid = |name: &str, text: &str, hint: &str| {
        ApiError::invalid(format!("invalid value {text:?} for {name}: use {hint}"))
    };
    let uses = labels.get(names.uses).filter(|text| *text != UNLIMITED);
    let uses = uses.map(|text| {
        let count = text.parse().ok().filter(|count| *count > 0);
        count.ok_or_else(|| invalid(names.uses, text, "a number from 1, or unlimited"))
    });
    let lifetime = labels.get(names.expires_after);
    let lifetime = lifetime.filter(|text| *text != NEVER).map(|text| {
        let nanos = skep_units::parse_duration(text).ok();
        let millis = nanos.and_then(|nanos| u64::try_from(nanos / NANOS_PER_MS).ok());
        let hint = "a duration from 1s, such as 90m or 48h, or never";
        let millis = millis.filter(|millis| *millis >= STEP_MS_MIN);
        millis.ok_or_else(|| invalid(names.expires_after, text, hint))
    });
    Ok((uses.transpose()?, lifetime.transpose()?))
}

/// Validates a swarm's labels. A misspelled one is an error, because it would limit nothing.
pub(super) fn check(labels: &Labels) -> Result<(), ApiError> {
    let mut names = labels.keys().filter(|name| name.starts_with(JOIN_PREFIX));
    if let Some(name) = names.find(|name| JoinLabels::all().all(|known| known != *name)) {
        let known: Vec<&str> = JoinLabels::all().collect();
        let message = format!("unknown label {name}: use {}", known.join(", "));
        return Err(ApiError::invalid(message));
    }
    ROLES
        .into_iter()
        .try_for_each(|role| parse(labels, role).map(drop))
}

/// Completes the `labels` of an update of the swarm, and returns the changes that restart limits.
/// A limit that the update omits stays, so that a client that drops labels does not lift it.
pub(super) fn update(
    state: &State,
    before: &Labels,
    labels: &mut Labels,
) -> Result<Vec<Change>, ApiError> {
    let restarted = labels.remove(JOIN_RESTART_LABEL).unwrap_or_default();
    let is_restarted = |name: &str| restarted.split(' ').any(|listed| listed == name);
    let mut changes = Vec::new();
    for role in ROLES {
        let names = JoinLabels::of(role);
        for (name, no_limit) in [(names.uses, UNLIMITED), (names.expires_after, NEVER)] {
            match (labels.get(name), before.get(name)) {
                (Some(text), _) if text == no_limit => drop(labels.remove(name)),
                (None, Some(text)) => drop(labels.insert(name.to_owned(), text.clone())),
                _ => {}
            }
        }
        let mut ledger = Ledger::stored(state, role).unwrap_or_default();
        ledger.uses_max.take_if(|_| is_restarted(names.uses));
        let lifetime = &mut ledger.lifetime_ms;
        lifetime.take_if(|_| is_restarted(names.expires_after));
        changes.extend(ledger.store(state, role)?);
    }
    Ok(changes)
}

/// Returns the change that counts one use of the token of `role`, if it has limits.
///
/// # Errors
/// The token has expired or is used up.
pub(super) fn use_token(context: &Context<'_>, role: NodeRole) -> Result<Option<Change>, ApiError> {
    let cluster = swarm::current_cluster(context)?;
    let mut ledger = Ledger::current(context.state, cluster, role)?;
    let left = ledger.allowance(context.time);
    let refused = |problem: &str, flag: &str| {
        let role = role_name(role);
        ApiError::invalid(format!(
            "the {role} join token {problem}: extend it with \"skep swarm join-token {flag} {role}\", or replace it with --rotate"
        ))
    };
    if left.millis == Some(0) {
        return Err(refused("has expired", "--expires DURATION"));
    }
    if left.uses == Some(0) {
        return Err(refused("is used up", "--uses N"));
    }
    ledger.used += u64::from(left.uses.is_some());
    ledger.store(context.state, role)
}

/// Returns what is left of the limits of a role's join token.
pub(crate) fn join_allowance(
    state: &State,
    cluster: &Cluster,
    role: NodeRole,
    time: LeaderTime,
) -> Result<JoinAllowance, ApiError> {
    Ok(Ledger::current(state, cluster, role)?.allowance(time))
}

/// Returns the changes that bring the ledgers up to date, and when the leader must call this again.
/// There are neither once all tokens have expired or have no lifetime.
pub(crate) fn age_tokens(state: &State, at: LeaderTime) -> (Vec<Change>, Option<Millis>) {
    let mut changes = Vec::new();
    let mut due = Vec::new();
    for role in ROLES {
        // Only an older leader stores an invalid label. The token then admits no node.
        if let Some(Ok(mut ledger)) = state.cluster().map(|it| Ledger::current(state, it, role)) {
            due.extend(ledger.deduct(at));
            match ledger.store(state, role) {
                Ok(change) => changes.extend(change),
                Err(error) => log::error!("cannot count a join token's lifetime: {error}"),
            }
        }
    }
    (changes, due.into_iter().min())
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<super::Ledger>("join-token-ledger");
    }
}
