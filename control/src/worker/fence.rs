//! The node's side of fencing. Every response from the leader renews a lease, and fenced tasks run
//! only while it is valid.
//!
//! Invariant: the node counts the lease from when it sent the request, so it never outlasts the
//! lease that the leader counts from its response.

use super::*;

/// How long a restarted agent waits for the leader's first response, in ms.
const FIRST_RESPONSE_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Fence {
    /// When the lease expires. `None` if the leader has not responded yet.
    expires_at: Option<Millis>,
    /// When the last renewal request was sent.
    requested_at: Option<Millis>,
    /// The time up to which the tasks' leases have been enforced.
    enforced_at: Millis,
    /// No leader has responded since the agent started. Running tasks may continue for
    /// `FIRST_RESPONSE_MS`, and none may start.
    pub(super) is_start_blocked: bool,
}

impl Fence {
    /// Returns when a fenced task must get its stop signal.
    fn expiry(&self, run: &Run) -> Option<Millis> {
        Some(self.expires_at?.plus(run.fence_timing.extra_ms))
    }

    pub(super) fn has_expired(&self, run: &Run) -> bool {
        self.expiry(run)
            .is_none_or(|until| until <= self.enforced_at)
    }
}

impl Worker {
    /// Returns true if the lease should be renewed now. The engine then sends the leader a report,
    /// empty if necessary, and passes its send time to [`Worker::confirmed`] when the response
    /// arrives. The engine calls this after every input, and [`Worker::due`] ensures a timely
    /// wake-up.
    pub fn renews(&mut self, now: Millis) -> bool {
        let is_due = self.renewal_due().is_some_and(|due| due <= now);
        if is_due {
            self.fence.requested_at = Some(now);
        }
        is_due
    }

    /// Makes a renewal due before the agent exits, so that the lease lasts until the next agent
    /// starts.
    pub fn renew_before_end(&mut self) {
        self.fence.requested_at = None;
    }

    /// Renews the lease after a leader with quorum responded to the request sent at `sent`. The
    /// leader confirms its own lease.
    pub fn confirmed(&mut self, at: Moment, sent: Millis) {
        let until = sent.plus(FENCE_LEASE_MS);
        self.fence.expires_at = self.fence.expires_at.max(Some(until));
        let was_blocked = std::mem::take(&mut self.fence.is_start_blocked);
        self.enforce_fence(at, was_blocked);
    }

    /// Returns the lease's expiry if there are fenced tasks. Only a lease confirmed by a leader
    /// counts.
    pub fn lease(&self) -> Option<Millis> {
        let has_fenced = self.runs.values().any(Run::needs_lease);
        let until = self
            .fence
            .expires_at
            .filter(|_| !self.fence.is_start_blocked);
        until.filter(|_| has_fenced)
    }

    /// Gives already running tasks only `FIRST_RESPONSE_MS` at startup, because the agent's
    /// downtime is unknown. Their shims know it, and stop those that have a longer lease in time.
    pub(super) fn init_fence(&mut self, at: Moment) {
        self.fence.expires_at = Some(at.now.plus(FIRST_RESPONSE_MS));
        self.fence.is_start_blocked = true;
    }

    /// Returns true if fenced tasks may not start: the leader has not responded yet, or an
    /// untracked container may still be running.
    pub(super) fn is_start_blocked(&self) -> bool {
        self.fence.is_start_blocked || !self.strays.is_empty()
    }

    /// Stops or releases the fenced tasks when the lease expires or is regained. `force` forces
    /// an update after another change, such as to `is_blocked`.
    pub(super) fn enforce_fence(&mut self, at: Moment, force: bool) {
        self.fence.enforced_at = at.now;
        let is_blocked = self.is_start_blocked();
        let fence = &self.fence;
        let fenced = self.runs.iter_mut().filter(|(_, run)| run.is_fenced());
        let ids: Vec<AssignmentId> = fenced
            .filter_map(|(id, run)| {
                let is_isolated = fence.has_expired(run);
                let has_changed = is_isolated != run.is_isolated() || force;
                run.set_fence_state(is_isolated, is_blocked);
                has_changed.then(|| id.clone())
            })
            .collect();
        for id in ids {
            self.drive(at, &id);
        }
    }

    /// Returns the time of the next renewal or of the lease's expiry, whichever is earlier.
    pub(super) fn fence_due(&self) -> Option<Millis> {
        let renewal = self.renewal_due()?;
        let leased = self
            .runs
            .values()
            .filter(|run| run.is_fenced() && !run.is_isolated());
        let expiries = leased.filter_map(|run| self.fence.expiry(run));
        expiries.chain([renewal]).min()
    }

    fn renewal_due(&self) -> Option<Millis> {
        let has_fenced = self.runs.values().any(Run::needs_lease);
        let requested_at = self.fence.requested_at;
        has_fenced.then(|| {
            requested_at.map_or(Millis(0), |requested_at| requested_at.plus(FENCE_RENEW_MS))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment(now: u64) -> Moment {
        Moment {
            now: Millis(now),
            wall: WallTime(1),
        }
    }

    fn worker(at: Moment) -> Worker {
        let mut worker = Worker::recover(at, Vec::new());
        let mut assigned = NodeAssignment {
            id: "a".into(),
            slot: 1,
            desired: TaskState::Running,
            ..NodeAssignment::default()
        };
        assigned.task.container_spec.stop_grace_period = Some(60 * SECOND);
        let labels = &mut assigned.service_labels;
        labels.insert(FENCE_LABEL.into(), "true".into());
        worker.assign(
            at,
            AssignmentSet {
                node: "n".into(),
                generation: 1,
                history_limit: 5,
                assignments: vec![assigned],
            },
        );
        worker
    }

    fn task(number: u32) -> TaskId {
        TaskId::of(&"a".into(), number)
    }

    fn prepare(worker: &mut Worker, at: Moment, number: u32) {
        let container = ContainerId::from("c");
        let task = task(number);
        worker.observe(at, Observation::Prepared { task, container });
    }

    fn start(worker: &mut Worker, at: Moment, number: u32) {
        let started = Observation::Started {
            task: task(number),
            container: "c".into(),
            pid: 1,
            since: WallTime::NEVER,
            addresses: Vec::new(),
            ports: Vec::new(),
            health: Health::None,
        };
        worker.observe(at, started);
    }

    fn steps(worker: &mut Worker) -> Vec<Step> {
        let steps = worker.take().steps.into_iter();
        steps
            .filter(|step| !matches!(step, Step::Prepare(_)))
            .collect()
    }

    #[test]
    fn a_prepared_fenced_task_waits_for_the_leaders_first_response() {
        // This is within `FIRST_RESPONSE_MS`, which covers only tasks that are already running.
        let mut worker = worker(moment(0));
        assert!(worker.renews(Millis(0)));
        prepare(&mut worker, moment(100), 1);
        assert_eq!(steps(&mut worker), [], "its successor may run elsewhere");
        worker.confirmed(moment(200), Millis(0));
        assert_eq!(
            steps(&mut worker),
            [Step::Start {
                task: task(1),
                with_terms: None
            }]
        );
    }

    #[test]
    fn no_fenced_task_starts_while_a_stray_container_exists() {
        let at = moment(100);
        let mut worker = worker(moment(0));
        start(&mut worker, at, 7);
        prepare(&mut worker, at, 1);
        worker.confirmed(at, Millis(0));
        assert_eq!(steps(&mut worker), [Step::Remove { task: task(7) }]);
        start(&mut worker, at, 7);
        assert_eq!(steps(&mut worker), [], "it is removed only once");
        worker.observe(at, Observation::Removed { task: task(7) });
        assert_eq!(
            steps(&mut worker),
            [Step::Start {
                task: task(1),
                with_terms: None
            }]
        );
    }

    #[test]
    fn a_fenced_task_starts_with_a_lease_and_stops_when_it_expires() {
        let mut worker = worker(moment(0));
        // Let time pass without a response from the leader.
        worker.wake(moment(FENCE_RENEW_MS));
        assert!(worker.renews(Millis(FENCE_RENEW_MS)));
        assert!(!worker.renews(Millis(FENCE_RENEW_MS)), "asked already");
        worker.renew_before_end();
        assert!(worker.renews(Millis(FENCE_RENEW_MS)));
        prepare(&mut worker, moment(2_100), 1);
        assert_eq!(steps(&mut worker), [], "no lease, no start");
        assert_eq!(worker.due(), Some(Millis(2 * FENCE_RENEW_MS)));
        worker.confirmed(moment(2_200), Millis(FENCE_RENEW_MS));
        assert_eq!(
            steps(&mut worker),
            [Step::Start {
                task: task(1),
                with_terms: None
            }]
        );
        start(&mut worker, moment(2_300), 1);
        // The leader stops responding.
        let expiry = FENCE_RENEW_MS + FENCE_LEASE_MS;
        let mut now = moment(2_300);
        while now.now.0 < expiry {
            assert_eq!(steps(&mut worker), []);
            worker.renews(now.now);
            now = moment(worker.due().unwrap().0);
            worker.wake(now);
        }
        assert_eq!(now.now, Millis(expiry), "not a moment later");
        let expected = Step::Stop {
            task: task(1),
            grace_ms: FENCE_GRACE_MS,
        };
        assert_eq!(steps(&mut worker), [expected]);
        let exited = Observation::Exited {
            task: task(1),
            code: 137,
            oom: false,
            message: String::new(),
        };
        worker.observe(moment(expiry + 500), exited);
        // The task is prepared again and waits for the leader. The stop is not a failure.
        prepare(&mut worker, moment(expiry + 600), 2);
        assert_eq!(steps(&mut worker), []);
        let observed = worker.seen(&"a".into()).unwrap();
        assert_eq!(observed.attempts[0].status.state, TaskState::Shutdown);
        assert!(!observed.is_exhausted);
        worker.confirmed(moment(expiry + 900), Millis(expiry + 800));
        assert_eq!(
            steps(&mut worker),
            [Step::Start {
                task: task(2),
                with_terms: None
            }]
        );
    }

    #[test]
    fn lease_is_reported_from_confirmation_until_the_task_exits() {
        let mut worker = worker(moment(0));
        assert_eq!(
            worker.lease(),
            None,
            "the startup grace period is not a lease"
        );
        prepare(&mut worker, moment(100), 1);
        worker.confirmed(moment(200), Millis(100));
        let lease = Some(Millis(100 + FENCE_LEASE_MS));
        assert_eq!(worker.lease(), lease);
        start(&mut worker, moment(300), 1);
        let empty = AssignmentSet {
            node: "n".into(),
            generation: 2,
            history_limit: 5,
            assignments: Vec::new(),
        };
        worker.assign(moment(400), empty);
        assert_eq!(worker.lease(), lease, "it has a minute to stop");
        let exited = Observation::Exited {
            task: task(1),
            code: 0,
            oom: false,
            message: String::new(),
        };
        worker.observe(moment(500), exited);
        assert_eq!(worker.lease(), None);
    }

    #[test]
    fn no_lease_is_renewed_without_fenced_tasks() {
        let mut worker = Worker::recover(moment(0), Vec::new());
        assert_eq!(worker.due(), None);
        assert!(!worker.renews(Millis(1 << 40)));
    }
}
