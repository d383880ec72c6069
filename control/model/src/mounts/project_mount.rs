//! *Project mounts*: the mounts of files that have travelled from a stack's project directory.
//!
//! In a spec, one is a volume mount with a driver of its own.

use crate::*;

/// The driver, and the start of its volumes' names within a stack.
pub const PROJECT_DRIVER: &str = "skep-project";
pub const PROJECT_PATH_OPTION: &str = "path";
pub const PROJECT_IMAGE_OPTION: &str = "image";
pub const PROJECT_IMMUTABLE_OPTION: &str = "immutable";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProjectMount<'a> {
    /// Relative to the project directory, and to the volume. Empty for that directory itself.
    pub path: &'a str,
    /// The image with the content, by digest. Without one, it is a directory that starts empty.
    pub image: Option<&'a str>,
    /// No service writes there, so the task mounts the image's files and has no volume.
    pub is_immutable: bool,
}

impl<'a> ProjectMount<'a> {
    pub fn new(path: &'a str, image: Option<&'a str>, is_immutable: bool) -> Self {
        Self {
            path,
            image,
            is_immutable: is_immutable && image.is_some(),
        }
    }
}

impl Mount {
    pub fn project(&self) -> Option<ProjectMount<'_>> {
        let driver = self.volume_options.as_ref()?.driver_config.as_ref()?;
        let option = |key| driver.options.get(key).map(String::as_str);
        (self.kind == "volume" && driver.name == PROJECT_DRIVER).then(|| {
            ProjectMount::new(
                option(PROJECT_PATH_OPTION).unwrap_or_default(),
                option(PROJECT_IMAGE_OPTION),
                option(PROJECT_IMMUTABLE_OPTION) == Some("true"),
            )
        })
    }

    /// Gives a project mount other content, or none.
    pub fn set_project_image(&mut self, image: Option<&str>) {
        if let Some(options) = self.project_options() {
            options.remove(PROJECT_IMAGE_OPTION);
            options.extend(image.map(|image| (PROJECT_IMAGE_OPTION.into(), image.into())));
        }
    }

    /// Returns true for a project mount whose path and content this client may not see.
    pub fn is_hidden_project(&self) -> bool {
        let options = self.volume_options.as_ref();
        let driver = options.and_then(|options| options.driver_config.as_ref());
        driver.is_some_and(|driver| driver.name == PROJECT_DRIVER && driver.options.is_empty())
    }

    fn project_options(&mut self) -> Option<&mut Labels> {
        let driver = self.volume_options.as_mut()?.driver_config.as_mut()?;
        (driver.name == PROJECT_DRIVER).then_some(&mut driver.options)
    }
}

impl ContainerSpec {
    /// Takes from the project mounts all that follows from their files.
    pub(crate) fn forget_project_content(&mut self) {
        for options in self.mounts.iter_mut().filter_map(Mount::project_options) {
            options.remove(PROJECT_IMAGE_OPTION);
            // A directory is mounted from its image only while it has files.
            options.remove(PROJECT_IMMUTABLE_OPTION);
        }
    }

    /// Returns the container's image, and those of its project mounts.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let mounted = self.mounts.iter().filter_map(|it| it.project()?.image);
        [self.image.as_str()].into_iter().chain(mounted)
    }
}
