//! Checks a bundle or a project for every site, and gives it to the first wave.

use crate::bundles::NewRelease;
use crate::directory::Directory;
use crate::plan::{Orders, Plan, Preview, ReleaseNotes};
use crate::project::{self, Packed, ProjectOptions};
use crate::sharing::{OnConflict, REFUSE, change};
use crate::waves::{RolloutOptions, RolloutStatus, Waves, has_waves};
use crate::{check, os_release, reports, unset};
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_project::PassphraseSource;
use skep_site_control::{Kind, Named, Settings, some_of};
use std::path::Path;

pub struct ReleaseOptions<'a> {
    /// The values and secrets that change together with the release.
    pub defaults: Settings,
    pub rollout: RolloutOptions<'a>,
    pub secrecy: Secrecy<'a>,
    pub preview: Preview<'a>,
}

/// How to treat the secrets in a bundle.
#[derive(Default)]
pub struct Secrecy<'a> {
    /// The secrets and env files that the bundle may hold in the clear.
    pub public: &'a [String],
    /// It is read only for a bundle with encrypted secrets whose passphrase the roster lacks.
    pub passphrase: PassphraseSource,
    /// The sites get the release's secrets even if they have replaced those since.
    pub gives_old_secrets: bool,
}

pub enum Released {
    DryRun,
    Begun(RolloutStatus),
}

/// Releases the bundle of a stack, or that of an OS release.
pub fn release_bundle(
    dir: &Path,
    bundle: &Path,
    options: &ReleaseOptions<'_>,
) -> CliResult<Released> {
    options.rollout.check()?;
    if let Some(loaded) = skep_project::os::bundle::load(bundle, &options.secrecy.passphrase)? {
        return os_release::release(dir, bundle, loaded, options);
    }
    change(dir, REFUSE, |directory| {
        release(directory, bundle, None, options)
    })
}

/// Builds and packs a project, and releases that. `client` serves only as a source of images.
pub fn release_project(
    client: &Client,
    dir: &Path,
    project: &ProjectOptions<'_>,
    options: &ReleaseOptions<'_>,
) -> CliResult<Released> {
    // A mistake in a flag must not wait for a build.
    options.rollout.check()?;
    let packed = project::pack(client, dir, project, options)?;
    let count_of_changes = Some(packed.count_of_changes);
    change(dir, OnConflict::Refuse { count_of_changes }, |directory| {
        release(directory, &packed.path, Some(&packed), options)
    })
}

fn release(
    directory: &mut Directory,
    path: &Path,
    packed: Option<&Packed>,
    options: &ReleaseOptions<'_>,
) -> CliResult<Released> {
    let defaults = &options.defaults;
    let mut plan = options.rollout.plan(directory, Kind::Release)?;
    reports::read_or_warn(directory, None);
    let withheld = some_of(&directory.roster.withheld_names());
    if !withheld.is_empty() && !has_waves(&plan) && options.rollout.waves.is_none() {
        return Err(Exit::failure(format!(
            "the new {withheld} has not passed its waves, and this release would give it to all sites at \
             once: give --waves, or undo it with \"skep sites rollback\""
        )));
    }
    let before = Orders::present(&directory.roster);
    let earlier = directory.roster.earlier_settings();
    directory.roster.defaults.merge(defaults);
    let new = NewRelease::read(directory, path, packed, &options.secrecy)?;
    let digest = &new.release.bundle.digest;
    let sites = directory.roster.sites.keys().cloned();
    let (pinned, unpinned): (Vec<_>, Vec<_>) =
        sites.partition(|name| directory.roster.sites[name].is_pinned);
    let gives_old_secrets = options.secrecy.gives_old_secrets;
    directory
        .roster
        .prepare_secrets(&unpinned, digest, gives_old_secrets);
    let unpinned: Vec<_> = unpinned.iter().map(String::as_str).collect();
    check::release_at(directory, &new.release, &new.bundle, &unpinned)?;
    let named = Named {
        defaults: defaults.names().cloned().collect(),
        ..Named::default()
    };
    if !named.defaults.is_empty() {
        check::sites(directory, &pinned)?;
        check::warn_of_unused(&directory.roster, [defaults].into_iter());
        check::warn_of_own_settings(&directory.roster, defaults);
    }
    let notes = ReleaseNotes::of(&directory.roster, &new)?;
    // If the sites have this bundle, only the values are new, and a rollback must undo only those.
    if named.defaults.is_empty() || !directory.roster.is_everywhere(digest) {
        plan.target.clone_from(digest);
    }
    directory
        .roster
        .change_values(&earlier, &named, Some(plan), directory.now)?;
    let after = Orders::rolled_out(&directory.roster);
    let changes = Plan::between(directory, &before, &after, Some(&new));
    if let Some(uses) = &new.uses {
        unset::refuse(&changes, &before, uses)?;
    }
    changes.refuse_blank_secrets()?;
    let goes_back = changes.groups.iter().any(|group| group.change.goes_back);
    if !goes_back && before.release(digest).is_none() {
        changes.refuse_withheld_secrets()?;
    }
    let review = options.preview.review;
    review.plan(&changes, Some(&notes))?;
    review.waves(&Waves::of(&directory.roster))?;
    check::warn_of_outdated_secrets(&directory.roster);
    if options.preview.is_dry_run {
        return Ok(Released::DryRun);
    }
    new.store(directory)?;
    directory.publish()?;
    Ok(Released::Begun(RolloutStatus::of(directory)))
}
