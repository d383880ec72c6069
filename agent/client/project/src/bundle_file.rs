//! Writes a bundle to its file.

use indicatif::{ProgressBar, ProgressStyle};
use skep_compose::Specs;
use skep_console::draft;
use skep_console::exit::CliResult;
use skep_images::bundle::{BundleOptions, create, exposes_port};
use skep_model::ComposeNames;
use std::path::Path;

pub fn write_bundle(output: &Path, recipe: &BundleOptions<'_>) -> CliResult {
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("[{bar:50}] {bytes}/{total_bytes}") {
        bar.set_style(style.progress_chars("=> "));
    }
    draft::write_with(output, |file| {
        let progress = &mut |written, total| {
            bar.set_length(total);
            bar.set_position(written);
        };
        Ok(create(recipe, file, progress)?)
    })?;
    bar.finish_and_clear();
    Ok(())
}

/// Refuses the services that have no restart policy and are no servers. A bundle is deployed
/// unattended, so no user would see the warning that they run only once.
pub fn check_restart_policies(specs: &Specs, recipe: &BundleOptions<'_>) -> CliResult {
    let mut unclear = Vec::new();
    for spec in &specs.services {
        let container = &spec.task_template.container_spec;
        if !specs.without_restart.contains(&spec.name)
            || container.runs_image_command() && exposes_port(recipe, &container.image)?
        {
            continue;
        }
        let names = ComposeNames::of(&spec.name, &spec.labels);
        unclear.push(names.map_or(spec.name.as_str(), |names| names.service));
    }
    if unclear.is_empty() {
        return Ok(());
    }
    Err(format!(
        "nothing shows whether these services are to run again after a crash or a reboot: {}\n\
         Give each restart: unless-stopped, or restart: \"no\".",
        unclear.join(", ")
    )
    .into())
}
