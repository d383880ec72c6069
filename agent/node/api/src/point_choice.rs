//! Chooses the points that a restore takes, and the revision that goes with them.

use crate::restore_points::gather;
use crate::timeline::{Project, StackPoints};
use skep_backend::{Peers, Replicas};
use skep_base::error::{Error, Result};
use skep_model::Notice;
use skep_model::data_report::describe_title;
use skep_model::replication::{LocalPoint, PointOrder, ReleaseStep, RestorePoint, Rollback};
use skep_types::backup::RESTORE_SOURCE;
use skep_types::replication::{PointList, Restore};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Choice {
    /// By the volume's name.
    pub(crate) points: BTreeMap<String, RestorePoint>,
    /// `None` if the services stay as they are.
    pub(crate) step: Option<ReleaseStep>,
    pub(crate) notes: BTreeSet<Notice>,
}

pub(crate) async fn choose<B: Peers + Replicas>(node: &B, request: &Restore) -> Result<Choice> {
    if request.stack.is_empty() {
        return for_volume(node, request).await;
    }
    let stack = request.stack.clone();
    let project = node.view(move |view| {
        // The point that is being made may be the right one, so no choice can be made before it.
        let mut orders = view.state().records::<PointOrder>().map(|(_, order)| order);
        match orders.find(|order| !order.is_older_restore() && order.stacks.contains(&stack)) {
            Some(order) => Err(Error::busy(format!("skep is {}", order.describe()))),
            None => Ok(Project::read(view, stack)),
        }
    });
    let project = project.await?;
    let mut choice = if request.is_instant {
        for_instant(node, &project, &request.point).await?
    } else {
        for_revision(node, &project, request).await?
    };
    let staying = project
        .unreplicated_places()
        .filter(|title| !choice.points.contains_key(*title));
    let notes: Vec<String> = staying
        .map(|title| {
            format!(
                "{} is not replicated, so it stays as it is",
                describe_title(title)
            )
        })
        .collect();
    choice.notes.extend(notes.into_iter().map(Notice::warning));
    Ok(choice)
}

fn missing(list: &PointList, what: String) -> Error {
    let warnings = list.warnings.iter().map(|warning| format!("; {warning}"));
    Error::invalid(format!("{what}{}", warnings.collect::<String>()))
}

fn find(list: &PointList, name: &str) -> Option<RestorePoint> {
    let mut points = list.points.iter();
    points.find(|point| point.label.name == name).cloned()
}

async fn for_volume<B: Peers + Replicas>(node: &B, request: &Restore) -> Result<Choice> {
    let Restore { volume, point, .. } = request;
    let list = gather(node, volume).await?;
    let found = find(&list, point).ok_or_else(|| {
        let what = format!("volume {volume} has no restore point {point:?}");
        missing(&list, format!("{what}: see `skep volume points {volume}`"))
    })?;
    Ok(Choice {
        points: BTreeMap::from([(volume.clone(), found)]),
        ..Choice::default()
    })
}

async fn for_instant<B: Peers + Replicas>(
    node: &B,
    project: &Project,
    name: &str,
) -> Result<Choice> {
    let stack = &project.name;
    let all = StackPoints::gather(node, project).await?;
    let mut choice = Choice::default();
    for (volume, list) in &all.lists {
        if let Some(point) = find(list, name) {
            choice.points.insert(volume.clone(), point);
        } else if project.unreplicated_places().any(|title| title == volume) {
            continue;
        } else if list.warnings.is_empty() {
            let note =
                format!("volume {volume} has no point of that instant, so it stays as it is");
            choice.notes.insert(Notice::warning(note));
        } else {
            // A board that could not be asked may have the point, and the volumes belong together.
            let what = format!(
                "nothing was changed, because point {name} of volume {volume} was not found"
            );
            return Err(missing(list, what));
        }
    }
    let ways_back = project.ways_back();
    if choice.points.is_empty() {
        return Err(Error::invalid(format!(
            "project {stack} has no restore point {name:?}: see `{}`",
            ways_back.history()
        )));
    }
    let current = project.history.rollout.revision;
    match all.revision_at(project, name) {
        Some(revision) => {
            choice.step = Some(ReleaseStep {
                stack: stack.clone(),
                from: current,
                to: revision,
            });
        }
        // The release that runs now may be the one that spoils this data as soon as it starts.
        None if project.is_running => {
            return Err(Error::invalid(format!(
                "nothing was changed, because the fleet no longer knows the release that ran at point {name}: \
                 run `skep compose -p {stack} stop`, repeat this command, and then deploy the files of that \
                 time. To start revision {current} on that data instead, run `{}`",
                ways_back.rollback_with_point(name, current)
            )));
        }
        None => {
            let note =
                "The fleet no longer knows the release that ran then, so only the data returns.";
            choice.notes.insert(Notice::note(note));
        }
    }

    Ok(choice)
}

/// A restore exchanges the files before it deploys, so the point before its revision has the backup's
/// data, and not what the earlier revision had.
fn check_no_restore_between(project: &Project, step: &ReleaseStep) -> Result<()> {
    let mut revisions = project.history.revisions.iter();
    let restored = revisions.find(|revision| {
        revision.previous == Some(step.to) && revision.source.starts_with(RESTORE_SOURCE)
    });
    let Some(restored) = restored else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "revision {} of stack {} came from a backup, which replaced the data first, so nothing was \
         changed: for earlier data, {}, or import the volume VOLUME.before-restore-N",
        restored.number,
        step.stack,
        project.ways_back().other_points("VOLUME")
    )))
}

/// Returns the local point with this name. Without a name, it must be from just before the release that is undone.
fn local_points(
    project: &Project,
    step: &ReleaseStep,
    name: &str,
) -> BTreeMap<String, RestorePoint> {
    let rollout = &project.history.rollout;
    let is_undone = |release: &ReleaseStep| {
        release.from == step.to
            && (rollout.revision == release.to || rollout.rolled_back_from == Some(release.to))
    };
    let mut points = project.local_points();
    points.retain(|_, point| match name {
        "" => point.label.release.as_ref().is_some_and(is_undone),
        name => point.label.name == name,
    });
    points
}

async fn for_revision<B: Peers + Replicas>(
    node: &B,
    project: &Project,
    request: &Restore,
) -> Result<Choice> {
    let stack = project.name.clone();
    let revision = request.revision;
    let chosen = node.view(move |view| {
        let (step, is_by_hand) =
            skep_control::stack::rollback_step(view.state(), &stack, revision)?;
        let volumes = view.stack_volumes(&stack, step.to);
        let dropped = view.dropped_volumes(&volumes, step.to);
        Ok::<_, Error>((volumes, dropped, step, is_by_hand))
    });
    let (volumes, dropped, step, is_by_hand) = chosen.await?;
    let target = step.to;
    if request.point.is_empty() {
        check_no_restore_between(project, &step)?;
    }
    let mut choice = Choice {
        points: local_points(project, &step, &request.point),
        ..Choice::default()
    };
    if volumes.is_empty() && choice.points.is_empty() {
        if let Some(LocalPoint { label, .. }) = &project.local_point {
            return Err(Error::invalid(format!(
                "the release that this would undo has no restore point: leave out --with-data, or return to the point \
         {} with `{}`",
                label.cause,
                project.ways_back().rollback_with_point(
                    &label.name,
                    label.release.as_ref().map_or(target, |step| step.from)
                )
            )));
        }
        return Err(Error::invalid(format!(
            "revision {target} of stack {} has no replicated volume, and so no restore points: leave out --with-data",
            step.stack
        )));
    }
    let volumes = &volumes - &choice.points.keys().cloned().collect();
    for volume in &volumes - &dropped {
        let list = gather(node, &volume).await?;
        let name = volume.clone();
        let log = node.view(move |view| view.state().record(&name)).await;
        let rollback = Rollback {
            step: &step,
            ways_back: project.ways_back(),
            is_by_hand,
            volume: &volume,
            now: crate::time::now(),
        };
        let chosen = rollback.choose(&list.points, &log.unwrap_or_default(), &request.point);
        let chosen = chosen.map_err(|refusal| missing(&list, refusal))?;
        choice.notes.extend(chosen.note.map(Notice::note));
        choice.points.insert(volume, chosen.point.clone());
    }
    // A dropped volume's own log would offer the point of an earlier release than the others take.
    let taken = choice.points.values().map(|point| point.label.name.clone());
    let names: BTreeSet<String> = taken.chain([request.point.clone()]).collect();
    for volume in dropped {
        let mut own = gather(node, &volume).await?.points.into_iter();
        if let Some(point) = own.find(|point| names.contains(&point.label.name)) {
            choice.points.insert(volume, point);
        } else {
            let note = format!("Volume {volume} stays as revision {target} has left it.");
            choice.notes.insert(Notice::note(note));
        }
    }
    if choice.points.is_empty() {
        return Err(Error::invalid(format!(
            "no service has mounted the volumes of revision {target} since, so they are as it has left them: leave out --with-data"
        )));
    }
    // A deploy of the earlier files may have been the owner's first try at undoing a release.
    if revision.is_none() && target > step.from {
        choice.notes.insert(Notice::note(format!(
            "If it is revision {target} that has spoilt the data, run `{}` instead.",
            project.ways_back().rollback_with_data(Some(step.from))
        )));
    }
    choice.step = Some(step);
    Ok(choice)
}
