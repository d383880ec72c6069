//! Finds the images that projects want updated, and how each stands.

use crate::stack::{Evidence, Unprotected, UpdateScope, follows_tag};
use crate::state::State;
use crate::view::View;
use skep_model::calendar::UpdatePolicy;
use skep_model::labels::UPDATE_LABEL;
use skep_model::site::Site;
use skep_model::updates::*;
use skep_model::*;
use std::collections::BTreeSet;

/// An image that a project wants updated.
pub(crate) struct Wanted<'a> {
    pub(crate) project: &'a str,
    pub(crate) name: &'a str,
    /// The digest that its first service has.
    pub(crate) running: &'a str,
    pub(crate) policy: UpdatePolicy,
    /// The services that have the label.
    pub(crate) services: Vec<&'a Service>,
    pub(crate) record: WatchedImage,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// No newer image is known.
    Current,
    /// There is a newer image, of which the owner only wants to be told.
    Outdated,
    /// The newer image has failed, or the owner has rolled it back.
    Refused,
    Waiting(Wait),
    Ready,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Protection(Unprotected),
    /// The window opens after this many seconds.
    Window(u64),
    Clock,
    /// It ends when the project or another one has settled.
    Other(String),
}

/// Returns the images in the order of their projects.
pub(crate) fn wanted(state: &State) -> Vec<Wanted<'_>> {
    let mut all: Vec<Wanted<'_>> = Vec::new();
    // A site takes only what its channel releases.
    if state.record_version::<Site>("") > 0 {
        return all;
    }
    for service in state.services() {
        let labels = &service.spec.labels;
        if !labels.contains_key(UPDATE_LABEL) || is_one_off(labels) || !follows_tag(&service.spec) {
            continue;
        }
        let policy = UpdatePolicy::from_labels(labels).ok().flatten();
        let Some((project, policy)) = labels.get(STACK_LABEL).zip(policy) else {
            continue;
        };
        let (name, running) = name_and_digest(&service.spec);
        let is_same = |other: &&mut Wanted<'_>| other.project == project && other.name == name;
        if let Some(same) = all.iter_mut().find(is_same) {
            same.services.push(service);
            continue;
        }
        let mut record: ProjectUpdates = state.record(project).unwrap_or_default();
        all.push(Wanted {
            project,
            name,
            running,
            policy,
            services: vec![service],
            record: record.images.remove(name).unwrap_or_default(),
        });
    }
    all.sort_by_key(|image| (image.project, image.name));
    all
}

impl Wanted<'_> {
    pub(crate) fn newer(&self) -> Option<&Sighting> {
        self.record.newer_than(self.running)
    }

    pub(crate) fn scope(&self, state: &State) -> UpdateScope {
        let images = BTreeSet::from([self.name.to_owned()]);
        UpdateScope::of(state, self.project, &images)
    }

    /// `time` is the leader's, in Unix seconds, if its clock is set.
    pub(crate) fn standing(&self, view: View<'_>, time: Option<i64>) -> Standing {
        let Some(newer) = self.newer() else {
            return Standing::Current;
        };
        if self.policy.mode == UpdateMode::Notify {
            return Standing::Outdated;
        }
        if self.record.tried.contains(&newer.latest) {
            return Standing::Refused;
        }
        if let Some(drawback) = &newer.drawback {
            return Standing::Waiting(Wait::Other(drawback.clone()));
        }
        let scope = self.scope(view.state());
        if let Err(unprotected) = scope.safeguard(view.state()) {
            return Standing::Waiting(Wait::Protection(unprotected));
        }
        if let Some(window) = &self.policy.window {
            match time.map(|time| window.seconds_until_open(time)) {
                None => return Standing::Waiting(Wait::Clock),
                Some(Ok(0)) => {}
                Some(Ok(seconds)) => return Standing::Waiting(Wait::Window(seconds)),
                Some(Err(reason)) => {
                    return Standing::Waiting(Wait::Other(format!("its window {reason}")));
                }
            }
        }
        match Evidence::of(view).update_obstacle(self.project, &scope) {
            Some(reason) => Standing::Waiting(Wait::Other(reason)),
            None => Standing::Ready,
        }
    }

    /// Returns the failure that keeps the image from being updated.
    pub(crate) fn failure(&self, standing: &Standing) -> Option<&StepFailure> {
        let is_pending = matches!(standing, Standing::Waiting(_) | Standing::Ready);
        let mut failures = self.record.failures.iter();
        failures.rfind(|failure| is_pending || failure.stage == Preparation::Check)
    }
}

impl Wait {
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Protection(unprotected) => unprotected.reason.clone(),
            Self::Window(seconds) => {
                let minutes = i64::try_from(seconds.div_ceil(60)).unwrap_or(0);
                let left = skep_units::duration(minutes.saturating_mul(60 * SECOND));
                format!("its window opens in {}", left.trim_end_matches("0s"))
            }
            Self::Clock => "it has a window, and the leader's clock is not set".to_owned(),
            Self::Other(reason) => reason.clone(),
        }
    }
}

/// Describes the images of a project that the fleet watches. Only the leader knows what they wait for.
pub fn statuses(view: View<'_>, project: &str, wall: WallTime) -> Vec<ImageStatus> {
    let time = crate::nightly::time(view, wall);
    let update = view
        .state()
        .current_update(project)
        .filter(Update::is_under_way);
    let mut images = wanted(view.state());
    images.retain(|image| image.project == project);
    let describe = |image: Wanted<'_>| {
        let standing = image.standing(view, time);
        let own_update = update
            .as_ref()
            .filter(|update| update.images.contains_key(image.name));
        let note = match (own_update, image.failure(&standing), &standing) {
            (Some(update), ..) if update.stage == UpdateStage::Undoing => {
                "the update has failed, and the fleet takes it back with its data".to_owned()
            }
            (Some(_), ..) => "the update is being deployed".to_owned(),
            (_, Some(failure), _) => failure.describe(),
            (.., Standing::Current) if image.record.sighting.is_none() => {
                "its registry has not been asked yet".to_owned()
            }
            (.., Standing::Current) => String::new(),
            (.., Standing::Outdated) => "the fleet only notifies you".to_owned(),
            (.., Standing::Refused) => {
                "that image has failed or was rolled back, and is not tried again".to_owned()
            }
            (.., Standing::Waiting(wait)) => format!("the update waits: {}", wait.reason()),
            (.., Standing::Ready) => "the fleet prepares the update".to_owned(),
        };
        ImageStatus {
            image: image.name.to_owned(),
            services: image.scope(view.state()).changed,
            mode: image.policy.mode,
            running: image.running.to_owned(),
            newer: image.newer().map(|sighting| sighting.latest.clone()),
            note,
        }
    };
    images.into_iter().map(describe).collect()
}
