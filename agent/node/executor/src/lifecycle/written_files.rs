//! Tells a client what a container has written into its project mounts, and records what it fetches.

use super::Executor;
use crate::paths::clean_path;
use crate::volumes::project::written::Period;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_images::Digest;
use skep_model::{ContainerCreate, Mount};
use skep_types::container::{FetchedFile, Writing, WrittenFile, WrittenFiles};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

impl Executor {
    /// Lists what has been written into the container's project mounts since its creation.
    pub async fn written_files(&self, name_or_id: &str) -> Result<WrittenFiles> {
        let container = self.inner.containers.find(name_or_id)?;
        let record = container.lock().record.clone();
        let volumes = self.inner.mounts.volumes.clone();
        let period = Period {
            start: record.created,
            end: crate::time::now(),
        };
        unblock(move || {
            let mut listed = WrittenFiles::default();
            for (mount, top) in writable_mounts(&record.create) {
                let target = PathBuf::from(clean_path(&mount.target));
                // The container sees another mount there, and the volume has only its mount point.
                let covered = record.mounts.iter().filter_map(|other| {
                    let below = Path::new(&other.destination).strip_prefix(&target).ok()?;
                    (below != Path::new("")).then(|| top.join(below))
                });
                let covered: Vec<PathBuf> = covered.collect();
                let Some(found) = volumes.list_written(&mount.source, top, &covered, period)?
                else {
                    return Ok(WrittenFiles {
                        files: Vec::new(),
                        is_too_many: true,
                    });
                };
                listed.files.extend(found.into_iter().map(|file| {
                    let below = file.path.trim_prefix(top);
                    let inside: PathBuf = target.iter().chain(below).collect();
                    WrittenFile {
                        container_path: inside.to_string_lossy().into_owned(),
                        path: file.path.to_string_lossy().into_owned(),
                        size: file.size,
                        writing: file
                            .path
                            .to_str()
                            .map_or(Writing::Special, |_| file.writing),
                    }
                }));
            }
            Ok(listed)
        })
        .await
    }

    /// Records that the project's directory has got these files of the container's mounts.
    pub async fn record_fetched(&self, name_or_id: &str, files: Vec<FetchedFile>) -> Result<()> {
        let container = self.inner.containers.find(name_or_id)?;
        let create = container.lock().record.create.clone();
        let mut by_volume: BTreeMap<String, BTreeMap<PathBuf, Digest>> = BTreeMap::new();
        for file in files {
            let path = PathBuf::from(file.path);
            let is_mounted = writable_mounts(&create)
                .any(|(mount, top)| mount.source == file.volume && path.starts_with(top));
            let digest = file.digest.parse().ok().filter(|_| is_mounted);
            let digest = digest.ok_or_else(|| {
                Error::invalid(format!(
                    "./{} has an invalid digest, or is in no writable project mount of container \
                     {name_or_id}",
                    path.display()
                ))
            })?;
            by_volume
                .entry(file.volume)
                .or_default()
                .insert(path, digest);
        }
        let volumes = self.inner.mounts.volumes.clone();
        unblock(move || {
            let mut all = by_volume.into_iter();
            all.try_for_each(|(volume, files)| volumes.record_fetched(&volume, files))
        })
        .await
    }
}

/// Returns the project mounts that the container may write to, each with its path in the project.
fn writable_mounts(create: &ContainerCreate) -> impl Iterator<Item = (&Mount, &Path)> {
    let writable = create.host.mounts.iter().filter(|mount| !mount.read_only);
    writable.filter_map(|mount| {
        let files = mount.project().filter(|files| !files.is_immutable)?;
        Some((mount, Path::new(files.path)))
    })
}
