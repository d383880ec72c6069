//! `sites release`.

use super::plan::{PrintedReview, print_dry_run};
use super::rollouts::print_rollout;
use super::{dir, settings};
use crate::args::command::Invocation;
use crate::opts;
use skep_console::exit::CliResult;
use skep_deploy::sources::SourceOptions;
use skep_site_control::Settings;
use skep_sites::project::ProjectOptions;
use skep_sites::release::{self, ReleaseOptions, Released};
use skep_sites::waves::RolloutOptions;

pub(super) const PROJECT_FLAGS: &str = "\
f file list The project's Compose files (default: compose.yaml)
p project-name string Name of the stack (default: that of the project)
. env-file list Read variables from this file, and not from .env
. profile list Also include the services of this profile
. platform list Build for these platforms (default: those that the sites report)
. from list Take the images from docker-archive:PATH, oci-archive:PATH, oci-layout:PATH or registry, and build none
. no-build bool Take the images that Docker has built before";

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let mut defaults = Settings::default();
    settings::add_values_and_secrets(&mut defaults, flags)?;
    let review = PrintedReview::of(inv);
    let options = ReleaseOptions {
        defaults,
        rollout: RolloutOptions {
            is_forced: flags.bool("force"),
            ..settings::rollout_options(flags)
        },
        secrecy: settings::secrecy(flags),
        preview: review.preview(),
    };
    let released = if let Some(bundle) = inv.operands.get(1) {
        let mut project_flags = PROJECT_FLAGS
            .lines()
            .filter_map(|row| row.split(' ').nth(1));
        if let Some(flag) = project_flags.find(|flag| flags.changed(flag)) {
            return Err(format!(
                "--{flag} is for a project, and {bundle} is packed already: leave one out"
            )
            .into());
        }
        release::release_bundle(dir(inv), bundle.as_ref(), &options)?
    } else {
        release::release_project(&inv.client, dir(inv), &project_from_flags(inv)?, &options)?
    };
    match released {
        Released::DryRun => print_dry_run(),
        Released::Begun(rollout) => print_rollout(&rollout),
    }
}

fn project_from_flags(inv: &Invocation) -> CliResult<ProjectOptions<'_>> {
    let flags = &inv.flags;
    Ok(ProjectOptions {
        files: flags.list("file"),
        name: flags.get("project-name"),
        env_files: flags.list("env-file"),
        profiles: flags.list("profile"),
        platforms: opts::project::platforms(flags)?,
        sources: SourceOptions {
            from: flags.list("from").to_vec(),
            docker_context: inv.docker_context.clone(),
            ..SourceOptions::default()
        },
        policy: opts::project::image_policy(flags),
    })
}
