//! Performs the operations on projects and stacks, judges them, and keeps their history.
//!
//! | module | purpose |
//! |---|---|
//! | `offline`, `rehearsal` | the checks that need no swarm |
//! | `transaction` | runs several requests against a copy of the state |
//! | `deploy`, `rollback`, `files` | turn a stack or a revision into those requests |
//! | `verbs` | the same for `start`, `stop`, `restart`, `kill`, `scale` and `down` |
//! | `operations`, `lines` | record each of these changes, and write its lines for the terminal |
//! | `status`, `aftermath` | judge an operation for the client that waits for it |
//! | `restart_defaults`, `externals` | complete and check what a project's files leave to the fleet |
//! | `data_restore` | the services' part in a restore |
//! | `update`, `update_data`, `protection`, `isolation` | the release of an automatic update, and the data that it concerns |
//! | `changes`, `revision_changes` | name what a deploy changes, and what each revision has changed |
//! | `content`, `history` | what a revision holds, and which revisions are kept |
//! | `releases`, `moved_data` | the guards against an older bundle, and against a start on other data |
//! | `variables` | the guard against a value that an unset variable empties |
//! | `container_names` | the guard against two containers of one name |
//! | `moved_containers` | names the containers that a move to another node has left behind |
//! | `platforms` | the guard against a service that no node can run |
//! | `origins` | says where each project has come from |
//! | `new_images` | finds out what a failed revision has done to the data |
//! | `progress` | judges each slot, and each service |
//! | `watch`, `supervisor` | decide a revision's outcome, record it, and roll back |
//!
//! Invariants:
//! - An operation is one log entry, together with its history. A refused one changes nothing.
//! - Every object passes the same validation as in a request of its own.
//! - The last revision that worked stays in the history, and an automatic rollback returns to it.
//! - No automatic rollback starts an older image on data that a step or a newer image has changed, unless
//!   the owner has allowed that.

mod addresses;
mod aftermath;
mod changes;
mod container_names;
mod content;
mod data_restore;
mod deploy;
mod difference;
mod externals;
mod files;
mod history;
mod isolation;
mod lines;
mod moved_containers;
mod moved_data;
mod new_images;
mod offline;
mod operations;
mod origins;
mod platforms;
mod pre_start;
mod progress;
mod protection;
mod rehearsal;
mod releases;
mod restart_defaults;
mod revision_changes;
mod rollback;
mod status;
mod supervisor;
mod transaction;
mod update;
mod update_data;
pub mod variables;
mod verbs;
mod watch;
mod whole_project;

pub use addresses::unapplied_warning;
pub use aftermath::has_restore_points;
pub use changes::{secret_details, service_details, variable_details};
pub(crate) use data_restore::{begin as begin_restore, evaluate as evaluate_restore};
pub use difference::Detail;
pub use history::{is_changed_by_hand, is_stopped_by_hand};
pub use moved_data::{data_targets, has_data};
pub use offline::{check, escape_templates};
pub(crate) use operations::evaluate_single;
pub use origins::origins;
pub(crate) use progress::Evidence;
pub use progress::progress;
pub(crate) use progress::unhealthy_services;
pub use rehearsal::Rehearsal;
pub use revision_changes::revision_changes;
pub use rollback::rollback_step;
pub use status::status;
pub(crate) use supervisor::Supervisor;
pub(crate) use update::update_with_point;
pub(crate) use update_data::{Unprotected, UpdateScope, follows_tag};

use crate::plan::KeptServices;
use crate::request::{Accepted, Context, Request, RequestReply};
use crate::state::{Change, State};
use skep_model::error::ApiError;
use skep_model::stack::*;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use transaction::Transaction;

/// Validates a request and computes its changes.
pub(crate) fn evaluate(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    request: StackRequest,
) -> Result<Accepted, ApiError> {
    evaluate_and_check(context, evidence, request, |_, _| Ok(()))
}

/// Like [`evaluate`], but `check` may refuse the changes, also those of a dry run.
pub(crate) fn evaluate_and_check(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    request: StackRequest,
    check: impl FnOnce(&[Change], &mut StackReport) -> Result<(), ApiError>,
) -> Result<Accepted, ApiError> {
    let is_dry_run = request.is_dry_run();
    let mut transaction = Transaction::new(context);

    match request {
        StackRequest::Deploy(deploy) => {
            let stack = deploy.stack.clone();
            let is_order = deploy.options.source.starts_with(ORDER_SOURCE);
            deploy::run(&mut transaction, evidence, *deploy)?;
            update::follow_rollout(
                &mut transaction,
                evidence.state,
                &stack,
                update::Cause::Deploy,
            )?;
            if is_order {
                protection::protect_order(&mut transaction, evidence.state, &stack)?;
            }
        }
        StackRequest::Rollback { stack, revision } => {
            rollback::requested(&mut transaction, evidence, &stack, revision)?;
            update::follow_rollout(
                &mut transaction,
                evidence.state,
                &stack,
                update::Cause::Rollback,
            )?;
        }
        StackRequest::Operate {
            stack,
            verb,
            order,
            files,
        } => verbs::run(&mut transaction, evidence, (&stack, verb), &order, files)?,
        StackRequest::Update { stack, request } => {
            update::evaluate(&mut transaction, evidence, &stack, request)?;
        }
        StackRequest::KeepPassphrase(passphrase) => transaction.put_record("", &passphrase)?,
    }
    let (changes, mut report) = transaction.finish();
    check(&changes, &mut report)?;
    Ok(Accepted {
        changes: if is_dry_run { Vec::new() } else { changes },
        reply: RequestReply::Stack(Box::new(report)),
    })
}

fn belongs_to(labels: &Labels, stack: &str) -> bool {
    labels.get(STACK_LABEL).is_some_and(|name| name == stack)
}
