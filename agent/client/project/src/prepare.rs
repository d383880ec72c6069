//! Prepares a project for a command that builds its images.

use crate::Project;
use crate::ignored::check_keys;
use skep_compose::{APPLIED_BUILD_KEYS, CLIENT_KEYS, RESTART_WITH_KEY};
use skep_console::exit::{CliResult, Exit};

impl Project {
    /// Checks the keys, and names the images that are built.
    pub fn prepare(&mut self, name: &str) -> CliResult {
        let ineffective = &mut self.loaded.remarks.ineffective;
        ineffective.unsupported.remove("build");
        for key in APPLIED_BUILD_KEYS.iter().chain(&CLIENT_KEYS) {
            ineffective.dropped.remove(*key);
        }
        ineffective.dropped.remove(RESTART_WITH_KEY);
        check_keys(&self.loaded)?;
        self.unnamed_images = self.loaded.stack.name_built_images(name);
        // With pruning, an empty file would remove the whole application.
        if self.loaded.stack.services.is_empty() {
            return Err(Exit::failure(
                "the project has no active service: check its files and profiles, or remove it with \"skep compose down\"",
            ));
        }
        Ok(())
    }
}
