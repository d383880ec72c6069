//! Fetches the images of a container's project mounts when it is created, and updates its project
//! volumes when it starts. By then, a stop-first update has stopped the task before it.

use super::Executor;
use crate::container::record::{MountRecord, Record};
use crate::container::{Container, project_images};
use crate::fs::rootfs;
use crate::paths::clean_path;
use crate::volumes::project::aside::SetAside;
use skep_base::error::{Error, Result};
use skep_base::threads::{BackgroundDrop, unblock};
use skep_images::Hold;
use skep_images::bundle::PROJECT_CONTENT;
use skep_model::{ContainerCreate, Mount, TaskId};
use skep_shim::create::rootfs::UPPER;
use std::fs;
use std::path::{Path, PathBuf};

/// The most files that one message names.
const NAMED_FILES_MAX: usize = 10;

impl Executor {
    /// Returns holds that protect the images until the container's record does.
    pub(super) async fn fetch_project_files(
        &self,
        create: &mut ContainerCreate,
        task: Option<&TaskId>,
    ) -> Result<Vec<BackgroundDrop<Hold>>> {
        let mut holds = Vec::new();
        for mount in &mut create.host.mounts {
            let Some(name) = mount.project().and_then(|it| it.image) else {
                continue;
            };
            let what = format!("the project's files for {}", mount.target);
            let found = self.inner.images.resolve_image(name, None, task);
            let found = self.inner.observer.explain(task, &what, found).await;
            let (image, hold) = found.map_err(|e| {
                e.context(format!(
                    "failed to get {what}, which a new deploy brings again"
                ))
            })?;
            holds.push(BackgroundDrop::new(hold));
            match self
                .inner
                .images
                .layer_dirs(&image.id.to_string())
                .await?
                .as_slice()
            {
                [layer] => project_images::set(mount, &image.id, layer),
                _ => {
                    return Err(Error::invalid(format!(
                        "image {name} does not hold {what}: deploy the stack again"
                    )));
                }
            }
        }
        Ok(holds)
    }

    pub(super) async fn update_project_volumes(&self, container: &Container) -> Result<()> {
        let create = {
            let create = &container.lock().record.create;
            create
                .host
                .mounts
                .iter()
                .any(|it| it.project().is_some())
                .then(|| Box::new(create.clone()))
        };
        let Some(create) = create else {
            return Ok(());
        };
        for id in project_images::ids(&create).collect::<Vec<_>>() {
            // Unpacks a layer that was lost since the container's creation.
            self.inner.images.layer_dirs(&id.to_string()).await?;
        }
        self.inner.images.load_layers(container).await?;
        let executor = self.clone();
        let layers = container.lock().layers.clone();
        let (held_back, notices) = unblock(move || {
            let mut set_aside = Vec::new();
            let held_back = executor.write_project_files(&create, &layers, &mut set_aside);
            (held_back, executor.describe_set_aside(&create, set_aside))
        })
        .await;
        for notice in notices {
            log::warn!("container {}: {notice}", container.name());
            let task = container.lock().record.task.clone();
            if let Some(task) = task {
                self.inner
                    .images
                    .cluster
                    .report_set_aside(task, notice)
                    .await;
            }
        }
        let held_back = held_back?;
        if !held_back.is_empty() {
            let named = held_back
                .iter()
                .take(NAMED_FILES_MAX)
                .map(|it| format!("./{}", it.display()));
            let files = named.collect::<Vec<_>>().join(", ");
            let count = held_back.len().to_string();
            log::warn!(
                "container {}: held back {count} of the project's files, because the application has written there: \
                 {files}: to take one of them, copy it into the container",
                container.lock().record.name
            );
            let task = container.lock().record.task.clone();
            if let Some(task) = task {
                let listed = match held_back.len().saturating_sub(NAMED_FILES_MAX) {
                    0 => files.clone(),
                    others => format!("{files} and {others} more"),
                };
                let cluster = &self.inner.images.cluster;
                cluster.report_held_back(task, listed).await;
            }
            self.inner.events.emit(
                container,
                "files_held_back",
                &[("files", files), ("count", count)],
            );
        }
        Ok(())
    }

    /// Returns the files that were held back. Blocks.
    fn write_project_files(
        &self,
        create: &ContainerCreate,
        layers: &[PathBuf],
        set_aside: &mut Vec<SetAside>,
    ) -> Result<Vec<PathBuf>> {
        // An unknown user fails the start.
        let user = || {
            rootfs::open_image(layers)
                .and_then(|root| root.user_of(create))
                .unwrap_or_default()
        };
        let mounts = create
            .host
            .mounts
            .iter()
            .filter_map(|it| Some((it, it.project()?)));
        let mut mounts: Vec<_> = mounts.filter(|(_, it)| !it.is_immutable).collect();
        mounts.sort_by_key(|(_, it)| it.path);
        let mut held_back = Vec::new();
        for (mount, project) in mounts {
            let source = project_images::layer(mount).map(|it| Path::new(it).join(PROJECT_CONTENT));
            held_back.extend(self.inner.mounts.volumes.update_project(
                &mount.source,
                project.path.as_ref(),
                source.as_deref(),
                &user,
                set_aside,
            )?);
        }
        Ok(held_back)
    }
}

/// Returns true if both have the same mounts, apart from those of the project's files.
pub(super) fn have_same_other_mounts(one: &ContainerCreate, other: &ContainerCreate) -> bool {
    let [one, other] = [one, other].map(|create| create.host.mounts.iter());
    let is_other = |mount: &&Mount| mount.project().is_none();
    one.filter(is_other).eq(other.filter(is_other))
}

pub(super) fn is_project_mount(create: &ContainerCreate, mounted: &MountRecord) -> bool {
    let mut mounts = create.host.mounts.iter();
    mounts
        .any(|mount| mount.project().is_some() && clean_path(&mount.target) == mounted.destination)
}

/// Removes from a stopped container the empty mount points of the files that have changed. A file may
/// have taken the place of a directory, and the start creates the kind that it needs. Blocks.
pub(super) fn clear_mount_points(container: &Container, earlier: &Record, next: &Record) {
    let mounts = next.create.host.mounts.iter();
    let changed = mounts.filter(|mount| !earlier.create.host.mounts.contains(mount));
    for mount in changed.filter(|mount| mount.project().is_some()) {
        let target = Path::new(&mount.target);
        let upper = rootfs::open_subpath(&container.dir, UPPER.as_ref()).ok();
        let parent = upper.and_then(|upper| upper.open_dir(target.parent()?));
        let Some((parent, name)) = parent.zip(target.file_name()) else {
            continue;
        };
        let point = parent.path().join(name);
        // If one of the wrong kind stays, the start fails and says why.
        let _ = match fs::symlink_metadata(&point) {
            Ok(found) if found.is_file() && found.len() == 0 => fs::remove_file(point),
            _ => fs::remove_dir(point),
        };
    }
}
