//! How a stack file, such as a bundle's, writes a [`ProjectMount`].

use super::error::ComposeError;
use super::model::Volume;
use super::mounts::Mount;
use super::section::{DroppedKeys, Section};
use super::value::Pairs;
use super::yaml::node::Value;
use skep_model::{
    Driver, PROJECT_DRIVER, PROJECT_IMAGE_OPTION, PROJECT_IMMUTABLE_OPTION, PROJECT_PATH_OPTION,
    ProjectMount,
};

/// Has the driver's options.
const PROJECT_KEY: &str = "x-skep-project";
/// With `false`, the client's content of the directory stays behind.
const PACK_KEY: &str = "x-skep-pack";

impl Volume {
    /// Returns the directory of a volume whose options make it a bind mount.
    pub fn bound_directory(&self) -> Option<&str> {
        let options = &self.driver_opts.0;
        let mut flags = options.get("o")?.split(',');
        let is_bind = ["", "local"].contains(&self.driver.as_str())
            && flags.any(|flag| ["bind", "rbind"].contains(&flag));
        options
            .get("device")
            .filter(|_| is_bind)
            .map(String::as_str)
    }
}

impl Mount {
    /// Turns a bind mount into a project mount. `volume` lacks the stack's name.
    pub fn set_project(&mut self, volume: String, project: ProjectMount<'_>) {
        self.set_creates_source(false);
        self.kind = "volume".to_owned();
        self.source = volume;
        self.bind = None;
        let options = [
            (PROJECT_PATH_OPTION, Some(project.path)),
            (PROJECT_IMAGE_OPTION, project.image),
            (
                PROJECT_IMMUTABLE_OPTION,
                project.is_immutable.then_some("true"),
            ),
        ];
        let options = options
            .into_iter()
            .filter_map(|(key, it)| Some((key, Value::text(it?))));
        self.extensions.set(PROJECT_KEY, Value::map(options));
    }

    /// Returns false if the stack file says that the source's content must not be packed.
    pub fn packs_content(&self) -> Result<bool, ComposeError> {
        let packs = self
            .extensions
            .get(PACK_KEY)
            .map_or(Ok(true), |it| it.boolean());
        packs.map_err(|problem| problem.within(PACK_KEY))
    }

    /// Leaves the source's content behind, unless the stack file says otherwise.
    pub fn leave_content(&mut self) {
        if self.extensions.get(PACK_KEY).is_none() {
            self.extensions.set(PACK_KEY, Value::Bool(false));
        }
    }

    pub(super) fn is_project(&self) -> bool {
        self.extensions.get(PROJECT_KEY).is_some()
    }

    pub(super) fn project_driver(&self) -> Result<Driver, ComposeError> {
        let node = self.extensions.get(PROJECT_KEY).unwrap_or_default();
        let options = Pairs::read(&node, &mut DroppedKeys::default());
        Ok(Driver {
            name: PROJECT_DRIVER.to_owned(),
            options: options.map_err(|problem| problem.within(PROJECT_KEY))?.0,
        })
    }
}
