//! Numbers a stack's revisions, chooses the target of a rollback, and drops old revisions.

use super::*;

/// Revisions kept for each stack. Each holds on to its images, on small disks.
const REVISIONS_MAX: usize = 3;
/// Maximum length of a revision's source and of its message, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// A stack's history while it is changed.
#[derive(Clone)]
pub(super) struct History<'a> {
    pub(super) stack: &'a str,
    pub(super) record: StackHistory,
    pub(super) contents: BTreeMap<u64, StackContent>,
}

impl<'a> History<'a> {
    /// A stack without services has been removed, so its history is empty.
    pub(super) fn read(state: &State, stack: &'a str) -> Self {
        let exists = state.stack_services(stack).next().is_some();
        let record: StackHistory = state.record(stack).filter(|_| exists).unwrap_or_default();
        let numbers = record.revisions.iter().map(|it| it.number);
        let contents = numbers.filter_map(|it| Some((it, state.stack_content(stack, it)?)));
        Self {
            stack,
            contents: contents.collect(),
            record,
        }
    }

    pub(super) fn current_content(&self) -> Option<&StackContent> {
        self.contents.get(&self.record.rollout.revision)
    }

    pub(super) fn status(&self) -> Option<RevisionStatus> {
        self.record.current().map(|it| it.status)
    }

    fn current_mut(&mut self) -> Option<&mut StackRevision> {
        let mut revisions = self.record.revisions.iter_mut();
        revisions.find(|it| it.number == self.record.rollout.revision)
    }

    /// Sets the status of the current revision.
    pub(super) fn set_status(&mut self, status: RevisionStatus, message: &str) {
        if let Some(current) = self.current_mut() {
            current.status = status;
            current.message = shortened(message);
        }
        if status == RevisionStatus::Deployed {
            self.record.last_good = Some(self.record.rollout.revision);
        }
    }

    /// Ends a rollout that another one replaces, with what is known of it so far.
    pub(super) fn interrupt(&mut self, evidence: Evidence<'_>) {
        if self.status() != Some(RevisionStatus::Deploying) {
            return;
        }
        let rollout = &self.record.rollout;
        let content = self.current_content();
        let survey =
            content.and_then(|content| evidence.survey(rollout, content, &BTreeMap::new()).ok());
        match survey.map(|survey| survey.worst) {
            Some(worst) if worst.phase >= ServicePhase::Restarting => {
                self.set_status(RevisionStatus::Failed, &worst.reason);
            }
            Some(worst) if worst.phase == ServicePhase::Converged => {
                self.set_status(RevisionStatus::Deployed, "");
            }
            _ => self.set_status(RevisionStatus::Interrupted, "another revision replaced it"),
        }
    }

    /// Makes the revision with `content` the current one. Adds it if there is none.
    pub(super) fn advance(&mut self, content: StackContent, source: &str, wall: WallTime) {
        let previous = self.record.current().and_then(|it| match it.status {
            RevisionStatus::Failed => self.manual_target(),
            _ => Some(it.number),
        });
        let mut contents = self.contents.iter();
        let known = contents.find(|(_, it)| it.services == content.services);
        let number = known.map(|(number, _)| *number).unwrap_or_else(|| {
            let revisions = &mut self.record.revisions;
            let number = revisions.last().map_or(1, |last| last.number + 1);
            revisions.push(StackRevision {
                number,
                created_at: wall,
                source: shortened(source),
                ..StackRevision::default()
            });
            number
        });
        self.contents.insert(number, content);
        self.record.rollout = StackRollout {
            revision: number,
            ..StackRollout::default()
        };
        if let Some(current) = self.current_mut().filter(|_| previous != Some(number)) {
            current.previous = previous;
        }
    }

    fn previous(&self) -> Option<u64> {
        let previous = self.record.revision(self.record.current()?.previous?)?;
        (previous.status != RevisionStatus::Failed).then_some(previous.number)
    }

    /// Returns the target of `stack rollback` without a number.
    pub(super) fn manual_target(&self) -> Option<u64> {
        self.previous().or(self.automatic_target())
    }

    /// Returns the last good revision or, if none has proved itself yet, the one before the current.
    pub(super) fn automatic_target(&self) -> Option<u64> {
        let target = self.record.last_good.or(self.previous());
        target.filter(|it| *it != self.record.rollout.revision)
    }

    /// Drops the revisions beyond the limit: first those that failed, then the oldest.
    fn trim(&mut self) {
        let current = Some(self.record.rollout.revision);
        let needed = [current, self.record.last_good, self.previous()];
        let revisions = &mut self.record.revisions;
        let mut spare = revisions.clone();
        spare.retain(|it| !needed.contains(&Some(it.number)));
        spare.sort_by_key(|it| it.status != RevisionStatus::Failed);
        spare.truncate(revisions.len().saturating_sub(REVISIONS_MAX));
        revisions.retain(|it| !spare.contains(it));
        let record = &self.record;
        self.contents.retain(|it, _| record.revision(*it).is_some());
    }

    /// # Errors
    /// The records exceed their quota. Some of them may have been stored.
    pub(super) fn store(mut self, transaction: &mut Transaction<'_, '_>) -> Result<(), ApiError> {
        self.trim();
        let is_dropped = |number| self.record.revision(number).is_none();
        transaction.apply(content_removals(
            transaction.state(),
            self.stack,
            is_dropped,
        ));
        // The history comes first, so that no content is stored that it does not list.
        transaction.put_record(self.stack, &self.record)?;
        for (number, content) in &self.contents {
            transaction.put_record(&StackContent::id(self.stack, *number), content)?;
        }
        transaction.report.revision = Some(self.record.rollout.revision);
        Ok(())
    }
}

/// Returns the changes that remove a stack's history.
pub(super) fn removal(state: &State, stack: &str) -> Vec<Change> {
    let mut changes = content_removals(state, stack, |_| true);
    changes.extend(state.remove_record::<StackHistory>(stack));
    changes
}

fn content_removals(state: &State, stack: &str, is_dropped: impl Fn(u64) -> bool) -> Vec<Change> {
    let stored: StackHistory = state.record(stack).unwrap_or_default();
    let dropped = stored.revisions.iter().filter(|it| is_dropped(it.number));
    let ids = dropped.map(|it| StackContent::id(stack, it.number));
    ids.filter_map(|id| state.remove_record::<StackContent>(&id))
        .collect()
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}
