//! `pull --dry-run`: names the services whose tags have newer images.

use super::Compose;
use crate::look::go_on_without;
use crate::project::Target;
use crate::sources::node_registries;
use crate::stale::{Depth, TagCheck};
use skep_client::credentials;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_console::text::printable;
use skep_images::{Kind, Reference};
use skep_model::updates::short_digest;
use skep_project::images::Fleet as _;
use skep_registry::RegistryFailure;
use skep_types::image::image_in_spec;

impl Compose<'_> {
    /// Prints a line for each service with one of these `keys`, if its image is stale. All other
    /// remarks go to standard error, so that a script can test for any output.
    pub(super) fn show_if_stale(&self, target: &Target, image: &str, keys: &[String]) -> CliResult {
        let name = image.parse::<Reference>()?.tagged();
        let services = keys.join(", ");
        if name.digest.is_some() {
            self.say(&format!(
                "{services}: {image} has a digest, and never changes"
            ));
            return Ok(());
        }
        let Some(running) = target.running(image) else {
            self.say(&format!("{services}: {image} is not deployed yet"));
            return Ok(());
        };
        let check = TagCheck {
            client: self.client,
            registries: &node_registries(&self.client.info()?)?,
            login: credentials::login_for_registry(&name.domain)?,
            name: &name,
            running,
        };
        let explain = |RegistryFailure { error, .. }| {
            let remedy = match error.kind {
                Kind::Unauthorized => format!(": run \"skep login {}\"", name.domain),
                _ => String::new(),
            };
            printable(&format!("cannot check {image}: {error}{remedy}")).to_string()
        };
        let latest = check.latest().map_err(explain)?;
        let difference = check.compare(latest, Depth::Manifest).map_err(explain)?;
        if let Some(drawback) = difference.drawback {
            self.say(&format!(
                "{services}: {image} is not updated, because {drawback}"
            ));
        } else if difference.is_other_image {
            for key in keys {
                notices::result(&format!(
                    "{key}: {image} has a newer image: {} -> {}",
                    short_digest(&running.to_string()),
                    short_digest(&latest.to_string())
                ))?;
            }
        } else {
            self.say(&format!("{services}: {image} is up to date"));
        }
        self.show_fleets_note(&target.stack, image);
        Ok(())
    }

    /// Says what the leader does about an image that it watches.
    fn show_fleets_note(&self, project: &str, image: &str) {
        let statuses = match self.client.stack_updates(project) {
            Ok(statuses) => statuses,
            Err(error) => return go_on_without("cannot tell what the fleet will update", &error),
        };
        let name = image_in_spec(image);
        for status in statuses {
            if status.image == name && !status.note.is_empty() {
                self.say(&printable(&format!("  {}", status.note)));
            }
        }
    }
}
