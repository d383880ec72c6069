//! Stores tasks' secrets and configs in memory. They are never written to disk.
//!
//! ```text
//! RUN/files/kept/FILE            as received from a manager; kept while a task
//!                                assigned to this node uses it
//! RUN/files/of/CONTAINER/NUMBER  as mounted in that container; kept until it exits
//! ```
//!
//! **Invariant:** all files are on a dedicated tmpfs. They survive an agent restart, so the
//! next agent can restart tasks without a manager. They do not survive a power failure.

use crate::cluster_requests::{ClusterClient, FileContent};
use crate::container::Container;
use crate::step_queues::StepQueues;
use rustix::mount::MountFlags;
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_control::model::{ContainerSpec, FileId, FileKind, TaskId};
use skep_control::template::{FileContext, TaskContext, expansion_error};
use skep_oci::BindMount;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Base directory for secrets with a relative target. Configs are relative to the root.
const SECRETS_DIR: &str = "/run/secrets";
/// Delay between attempts to fetch a file that no manager could provide.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An expanded secret or config, ready to be written for a container.
pub(crate) struct RenderedFile {
    target: PathBuf,
    uid: u32,
    gid: u32,
    mode: u32,
    data: Vec<u8>,
}

/// The secrets and configs of this node's tasks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SecretStore {
    /// The mount point of the tmpfs.
    dir: Arc<Path>,
    /// Held while the tmpfs is mounted, because a second mount would hide the first.
    mount_lock: Arc<Mutex<()>>,
    cluster: ClusterClient,
    steps: StepQueues,
}

impl SecretStore {
    pub(crate) fn new(run_dir: &Path, cluster: ClusterClient, steps: StepQueues) -> Self {
        Self {
            dir: run_dir.join("files").into(),
            mount_lock: Arc::default(),
            cluster,
            steps,
        }
    }

    fn cache_path(&self, file: &FileId) -> PathBuf {
        self.dir.join("kept").join(file.as_str())
    }

    fn container_dir(&self, container: &str) -> PathBuf {
        self.dir.join("of").join(container)
    }

    /// Creates the directory and mounts the tmpfs, if that is not done yet.
    fn ensure_mounted(&self) -> Result<()> {
        let _guard = self
            .mount_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let dir = &*self.dir;
        let failed = |e: std::io::Error| disk::io_error("mkdir", dir, &e);
        fs::create_dir_all(dir).map_err(failed)?;
        let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev()).map_err(failed);
        if device(dir)? == device(&dir.join(".."))? {
            // Use a separate mount even if the run directory is a tmpfs. That one is often
            // `noexec`, and a config may be a script.
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            rustix::mount::mount("skep", dir, "tmpfs", flags, c"mode=700").map_err(|e| {
                Error::internal(format!(
                    "secrets and configs are kept in memory only, and {} cannot be mounted as tmpfs: {e}",
                    dir.display()
                ))
            })?;
        }
        fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(failed)?;
        for subdir in ["kept", "of"] {
            fs::create_dir_all(dir.join(subdir)).map_err(failed)?;
        }
        Ok(())
    }

    /// Reads a cached file. Returns `None` if it is missing or corrupt, so that it is fetched
    /// again.
    fn read_cached(&self, file: &FileId) -> Option<FileContent> {
        let bytes = fs::read(self.cache_path(file)).ok()?;
        postcard::from_bytes(&bytes).ok()
    }

    fn cache(&self, file: &FileId, content: &FileContent) -> Result<()> {
        self.ensure_mounted()?;
        let bytes = postcard::to_stdvec(content);
        let bytes = bytes.map_err(|e| Error::internal(format!("file {file}: {e}")))?;
        disk::write(&self.cache_path(file), &bytes, Durability::Cached)
    }

    /// Writes a container's files to its directory, and returns their target paths in the
    /// container.
    pub(crate) fn write_files(
        &self,
        container: &str,
        files: Vec<RenderedFile>,
    ) -> Result<Vec<PathBuf>> {
        if files.is_empty() {
            return Ok(Vec::new());
        }
        self.ensure_mounted()?;
        let dir = self.container_dir(container);
        fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
        let mut targets = Vec::new();
        for (number, file) in files.into_iter().enumerate() {
            let path = dir.join(number.to_string());
            let written = fs::write(&path, &file.data)
                .and_then(|()| chown(&path, Some(file.uid), Some(file.gid)))
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(file.mode)));
            written.map_err(|e| disk::io_error("write", &path, &e))?;
            targets.push(file.target);
        }
        Ok(targets)
    }

    /// Returns the bind mounts for the files that `write_files` wrote for `targets`.
    pub(crate) fn mounts(&self, container: &str, targets: &[PathBuf]) -> Result<Vec<BindMount>> {
        let dir = self.container_dir(container);
        if self.is_lost(container, targets) {
            return Err(Error::conflict(format!(
                "the secrets and configs of container {container} were removed with its \
                 task: run `service update --force` to create a new task"
            )));
        }
        let targets = targets.iter().enumerate();
        let mounts = targets.map(|(number, target)| BindMount {
            source: dir.join(number.to_string()),
            target: target.clone(),
            read_only: true,
            ..BindMount::default()
        });
        Ok(mounts.collect())
    }

    /// Returns whether the files for `targets` are gone, after a power failure or the container's
    /// exit.
    fn is_lost(&self, container: &str, targets: &[PathBuf]) -> bool {
        !targets.is_empty() && !self.container_dir(container).exists()
    }

    /// Deletes a container's files.
    pub(crate) fn remove_files(&self, container: &str) {
        // Most containers have none.
        let _ = fs::remove_dir_all(self.container_dir(container));
    }

    /// Deletes all cached files except `files`.
    pub(crate) fn retain(&self, files: &BTreeSet<FileId>) {
        let cached = fs::read_dir(self.dir.join("kept"));
        for entry in cached.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !files.contains(&FileId(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Fetches and expands the secrets and configs of a task. Retries until a manager provides
    /// them, for as long as the task is still desired.
    pub(crate) async fn fetch_task_files(
        &self,
        task: &TaskId,
        spec: &ContainerSpec,
        subject: &TaskContext,
    ) -> Result<Vec<RenderedFile>> {
        let mut contents = BTreeMap::new();
        for file in spec.files() {
            let id = FileId::from(file.id);
            let content = self.fetch_task_file(task, &id).await;
            let content =
                content.map_err(|e| e.context(format!("{} {}", file.kind.noun(), file.name)))?;
            contents.insert(id, content);
        }
        render_files(spec, &contents, subject)
    }

    /// Returns whether a container's in-memory secrets and configs have been lost.
    pub(crate) fn has_lost_files(&self, container: &Container) -> bool {
        let targets = container.lock().record.files.clone();
        self.is_lost(container.id.as_str(), &targets)
    }

    /// Rewrites the files of a container that was created before a power failure and never started.
    pub(crate) async fn rewrite_files(
        &self,
        container: Arc<Container>,
        files: Vec<RenderedFile>,
    ) -> Result<Arc<Container>> {
        let store = self.clone();
        skep_base::threads::unblock(move || {
            let written = store.write_files(container.id.as_str(), files);
            written.map(|_| container)
        })
        .await
    }

    async fn fetch_task_file(&self, task: &TaskId, file: &FileId) -> Result<FileContent> {
        let (store, id) = (self.clone(), file.clone());
        if let Some(cached) = skep_base::threads::unblock(move || store.read_cached(&id)).await {
            return Ok(cached);
        }
        let mut is_logged = false;
        loop {
            match self.cluster.fetch_file(file).await {
                Ok(content) => {
                    let (store, file) = (self.clone(), file.clone());
                    let cached = content.clone();
                    skep_base::threads::unblock(move || store.cache(&file, &cached)).await?;
                    return Ok(content);
                }
                Err(error) if self.steps.is_superseded(task) => return Err(error),
                Err(error) => {
                    if !std::mem::replace(&mut is_logged, true) {
                        log::warn!("task {task} waits: {error}");
                    }
                    smol::Timer::after(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Expands templates and resolves the target path, owner and mode of each file.
fn render_files(
    spec: &ContainerSpec,
    contents: &BTreeMap<FileId, FileContent>,
    subject: &TaskContext,
) -> Result<Vec<RenderedFile>> {
    let mut context = FileContext {
        env: spec.env.clone(),
        ..FileContext::default()
    };
    let targets = || {
        spec.files().filter_map(|file| {
            let content = contents.get(&FileId::from(file.id))?;
            Some((file, file.target?, content))
        })
    };
    for (file, target, content) in targets() {
        if let Ok(text) = std::str::from_utf8(&content.data) {
            let key = (file.kind, target.name.clone());
            context.files.insert(key, text.to_owned());
        }
    }
    let mut rendered = Vec::new();
    for (file, target, content) in targets() {
        let (noun, name) = (file.kind.noun(), file.name);
        let failed = |e: String| Error::invalid(expansion_error(&format!("{noun} {name}"), &e));
        let data = match content.is_template {
            false => content.data.clone(),
            true => {
                let text = std::str::from_utf8(&content.data);
                let text = text.map_err(|_| failed("not valid UTF-8".to_owned()))?;
                subject
                    .fill_file(text, &context)
                    .map_err(failed)?
                    .into_bytes()
            }
        };
        let owner = |what: &str, text: &str| match text {
            "" => Ok(0),
            text => text.parse().map_err(|_| {
                let message = format!("{noun} {name}: invalid {what} {text:?}: a number is needed");
                Error::invalid(message)
            }),
        };
        let root = match file.kind {
            FileKind::Secret => SECRETS_DIR,
            FileKind::Config => "/",
        };
        rendered.push(RenderedFile {
            target: Path::new(root).join(&target.name),
            uid: owner("UID", &target.uid)?,
            gid: owner("GID", &target.gid)?,
            mode: target.mode & 0o7777,
            data,
        });
    }
    Ok(rendered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::{ConfigReference, FileTarget, SecretReference};

    fn target(name: &str, uid: &str) -> Option<FileTarget> {
        Some(FileTarget {
            name: name.into(),
            uid: uid.into(),
            gid: "5".into(),
            mode: 0o440,
        })
    }

    fn spec(uid: &str) -> ContainerSpec {
        ContainerSpec {
            env: vec!["USER=app".into()],
            secrets: vec![SecretReference {
                file: target("pass", uid),
                secret_id: "s1".into(),
                secret_name: "db-pass".into(),
            }],
            configs: vec![ConfigReference {
                file: target("etc/app.conf", ""),
                config_id: "c1".into(),
                config_name: "app".into(),
                ..ConfigReference::default()
            }],
            ..ContainerSpec::default()
        }
    }

    fn contents(config: &str) -> BTreeMap<FileId, FileContent> {
        let content = |text: &str, is_template| FileContent {
            data: text.into(),
            is_template,
        };
        let secret = ("s1".into(), content("{{s3}}", false));
        [secret, ("c1".into(), content(config, true))].into()
    }

    #[test]
    fn files_use_dockers_paths_and_templates_can_read_other_files() {
        let text = r#"{{env "USER"}}:{{secret "pass"}}"#;
        let rendered = render_files(&spec("7"), &contents(text), &TaskContext::default()).unwrap();
        let [secret, config] = &rendered[..] else {
            panic!("two files")
        };
        assert_eq!(secret.target, Path::new("/run/secrets/pass"));
        assert_eq!((secret.uid, secret.gid, secret.mode), (7, 5, 0o440));
        assert_eq!(secret.data, b"{{s3}}", "no template");
        assert_eq!(config.target, Path::new("/etc/app.conf"));
        assert_eq!(config.data, b"app:{{s3}}");
    }

    #[test]
    fn expansion_errors_name_the_file_but_not_its_content() {
        let failed = |uid: &str, text: &str| {
            let rendered = render_files(&spec(uid), &contents(text), &TaskContext::default());
            rendered.err().unwrap().message
        };
        assert_eq!(
            failed("", "hidden {{secret \"other\"}}"),
            "expanding config app failed: secret target other not found"
        );
        assert_eq!(
            failed("me", ""),
            "secret db-pass: invalid UID \"me\": a number is needed"
        );
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<FileContent>("secret-content");
    }
}
