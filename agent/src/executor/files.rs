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

use super::Executor;
use super::cluster_requests::Ask;
use super::container::Container;
use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use crate::oci::BindMount;
use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};
use skep_control::model::{ContainerSpec, FileId, FileKind, TaskId};
use skep_control::template::{Given, Subject};
use smol::channel::{Sender, bounded};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Base directory for secrets with a relative target. Configs are relative to the root.
const SECRETS: &str = "/run/secrets";
/// Delay between attempts to fetch a file that no manager could provide.
const PAUSE: Duration = Duration::from_secs(1);

/// A secret or config as received from a manager.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) data: Vec<u8>,
    /// Whether the data is a template that is expanded for each task.
    pub(crate) is_template: bool,
}

/// An expanded secret or config, ready to be written for a container.
pub(super) struct Filled {
    target: PathBuf,
    uid: u32,
    gid: u32,
    mode: u32,
    data: Vec<u8>,
}

/// The tmpfs directory, and the channel for requests to other nodes.
pub(super) struct Files {
    folder: PathBuf,
    /// Held while the tmpfs is mounted, because a second mount would hide the first.
    opening: Mutex<()>,
    pub(super) asks: Sender<Ask>,
}

impl Files {
    pub(super) fn new(run_dir: &Path, asks: Sender<Ask>) -> Self {
        let folder = run_dir.join("files");
        Self {
            folder,
            opening: Mutex::default(),
            asks,
        }
    }

    fn kept(&self, file: &FileId) -> PathBuf {
        self.folder.join("kept").join(file.as_str())
    }

    fn of(&self, container: &str) -> PathBuf {
        self.folder.join("of").join(container)
    }

    /// Creates the directory and mounts the tmpfs, if that is not done yet.
    fn open(&self) -> Result<()> {
        let _turn = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let folder = &self.folder;
        let failed = |e: std::io::Error| disk::failure("mkdir", folder, &e);
        fs::create_dir_all(folder).map_err(failed)?;
        let device = |path: &Path| fs::metadata(path).map(|of| of.dev()).map_err(failed);
        if device(folder)? == device(&folder.join(".."))? {
            // Use a separate mount even if the run directory is a tmpfs. That one is often
            // `noexec`, and a config may be a script.
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            rustix::mount::mount("skep", folder, "tmpfs", flags, c"mode=700").map_err(|e| {
                Error::internal(format!(
                    "secrets and configs are kept in memory only, and {} cannot be made so: {e}",
                    folder.display()
                ))
            })?;
        }
        fs::set_permissions(folder, Permissions::from_mode(0o700)).map_err(failed)?;
        for below in ["kept", "of"] {
            fs::create_dir_all(folder.join(below)).map_err(failed)?;
        }
        Ok(())
    }

    /// Requests a file from the managers once, without caching it.
    pub(super) async fn ask(&self, file: &FileId) -> Result<Content> {
        let (answer, answered) = bounded(1);
        let file = file.clone();
        let asked = self.asks.send(Ask::File { file, answer }).await.is_ok();
        let given = match asked {
            true => answered.recv().await.ok(),
            false => None,
        };
        given.unwrap_or_else(|| Err(Error::unavailable("the agent stops")))
    }

    /// Reads a cached file. Returns `None` if it is missing or corrupt, so that it is fetched
    /// again.
    fn read(&self, file: &FileId) -> Option<Content> {
        let bytes = fs::read(self.kept(file)).ok()?;
        postcard::from_bytes(&bytes).ok()
    }

    fn keep(&self, file: &FileId, content: &Content) -> Result<()> {
        self.open()?;
        let bytes = postcard::to_stdvec(content);
        let bytes = bytes.map_err(|e| Error::internal(format!("file {file}: {e}")))?;
        disk::write(&self.kept(file), &bytes, Durability::Cached)
    }

    /// Writes a container's files to its directory, and returns their target paths in the
    /// container.
    pub(super) fn place(&self, container: &str, files: Vec<Filled>) -> Result<Vec<PathBuf>> {
        if files.is_empty() {
            return Ok(Vec::new());
        }
        self.open()?;
        let folder = self.of(container);
        fs::create_dir_all(&folder).map_err(|e| disk::failure("mkdir", &folder, &e))?;
        let mut targets = Vec::new();
        for (number, file) in files.into_iter().enumerate() {
            let path = folder.join(number.to_string());
            let written = fs::write(&path, &file.data)
                .and_then(|()| chown(&path, Some(file.uid), Some(file.gid)))
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(file.mode)));
            written.map_err(|e| disk::failure("write", &path, &e))?;
            targets.push(file.target);
        }
        Ok(targets)
    }

    /// Returns the bind mounts for the files that `place` wrote for `targets`.
    pub(super) fn mounts(&self, container: &str, targets: &[PathBuf]) -> Result<Vec<BindMount>> {
        let folder = self.of(container);
        if self.has_lost(container, targets) {
            return Err(Error::conflict(format!(
                "the secrets and configs of container {container} were removed with its \
                 task: run `service update --force` to create a new task"
            )));
        }
        let targets = targets.iter().enumerate();
        let mounts = targets.map(|(number, target)| BindMount {
            source: folder.join(number.to_string()),
            target: target.clone(),
            read_only: true,
            ..BindMount::default()
        });
        Ok(mounts.collect())
    }

    /// Returns whether the files for `targets` are gone, after a power failure or the container's
    /// exit.
    fn has_lost(&self, container: &str, targets: &[PathBuf]) -> bool {
        !targets.is_empty() && !self.of(container).exists()
    }

    /// Deletes a container's files.
    pub(super) fn drop_of(&self, container: &str) {
        // Most containers have none.
        let _ = fs::remove_dir_all(self.of(container));
    }

    /// Deletes all cached files except `files`.
    pub(super) fn keep_only(&self, files: &BTreeSet<FileId>) {
        let kept = fs::read_dir(self.folder.join("kept"));
        for entry in kept.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !files.contains(&FileId(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl Executor {
    /// Fetches and expands the secrets and configs of a task. Retries until a manager provides
    /// them, for as long as the task is still desired.
    pub(super) async fn bring_files(
        &self,
        task: &TaskId,
        spec: &ContainerSpec,
        subject: &Subject,
    ) -> Result<Vec<Filled>> {
        let mut contents = BTreeMap::new();
        for file in spec.files() {
            let id = FileId::from(file.id);
            let content = self.bring_file(task, &id).await;
            let content =
                content.map_err(|e| e.within(format!("{} {}", file.kind.noun(), file.name)))?;
            contents.insert(id, content);
        }
        fill(spec, &contents, subject)
    }

    /// Returns whether a container's in-memory secrets and configs have been lost.
    pub(super) fn lacks_files(&self, container: &Container) -> bool {
        let targets = container.life().record.files.clone();
        self.0.files.has_lost(container.id.as_str(), &targets)
    }

    /// Rewrites the files of a container that was created before a power failure and never started.
    pub(super) async fn place_again(
        &self,
        container: Arc<Container>,
        files: Vec<Filled>,
    ) -> Result<Arc<Container>> {
        let executor = self.clone();
        crate::threads::unblock(move || {
            let placed = executor.0.files.place(container.id.as_str(), files);
            placed.map(|_| container)
        })
        .await
    }

    async fn bring_file(&self, task: &TaskId, file: &FileId) -> Result<Content> {
        let (executor, id) = (self.clone(), file.clone());
        if let Some(kept) = crate::threads::unblock(move || executor.0.files.read(&id)).await {
            return Ok(kept);
        }
        let mut has_said = false;
        loop {
            match self.0.files.ask(file).await {
                Ok(content) => {
                    let (executor, file) = (self.clone(), file.clone());
                    let kept = content.clone();
                    crate::threads::unblock(move || executor.0.files.keep(&file, &kept)).await?;
                    return Ok(content);
                }
                Err(error) if self.is_overtaken(task) => return Err(error),
                Err(error) => {
                    if !std::mem::replace(&mut has_said, true) {
                        log::warn!("task {task} waits: {error}");
                    }
                    smol::Timer::after(PAUSE).await;
                }
            }
        }
    }
}

/// Expands templates and resolves the target path, owner and mode of each file.
fn fill(
    spec: &ContainerSpec,
    contents: &BTreeMap<FileId, Content>,
    subject: &Subject,
) -> Result<Vec<Filled>> {
    let mut given = Given {
        env: spec.env.clone(),
        ..Given::default()
    };
    let placed = || {
        spec.files().filter_map(|file| {
            let content = contents.get(&FileId::from(file.id))?;
            Some((file, file.target?, content))
        })
    };
    for (file, target, content) in placed() {
        if let Ok(text) = std::str::from_utf8(&content.data) {
            let key = (file.kind, target.name.clone());
            given.files.insert(key, text.to_owned());
        }
    }
    let mut filled = Vec::new();
    for (file, target, content) in placed() {
        let (noun, name) = (file.kind.noun(), file.name);
        let failed = |e: String| Error::invalid(format!("expanding {noun} {name} failed: {e}"));
        let data = match content.is_template {
            false => content.data.clone(),
            true => {
                let text = std::str::from_utf8(&content.data);
                let text = text.map_err(|_| failed("it is no text".to_owned()))?;
                subject
                    .fill_file(text, &given)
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
            FileKind::Secret => SECRETS,
            FileKind::Config => "/",
        };
        filled.push(Filled {
            target: Path::new(root).join(&target.name),
            uid: owner("UID", &target.uid)?,
            gid: owner("GID", &target.gid)?,
            mode: target.mode & 0o7777,
            data,
        });
    }
    Ok(filled)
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

    fn contents(config: &str) -> BTreeMap<FileId, Content> {
        let content = |text: &str, is_template| Content {
            data: text.into(),
            is_template,
        };
        let secret = ("s1".into(), content("{{s3}}", false));
        [secret, ("c1".into(), content(config, true))].into()
    }

    #[test]
    fn files_use_dockers_paths_and_templates_can_read_other_files() {
        let text = r#"{{env "USER"}}:{{secret "pass"}}"#;
        let filled = fill(&spec("7"), &contents(text), &Subject::default()).unwrap();
        let [secret, config] = &filled[..] else {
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
            let filled = fill(&spec(uid), &contents(text), &Subject::default());
            filled.err().unwrap().message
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
        skep_compat::postcard::<Content>("secret-content");
    }
}
