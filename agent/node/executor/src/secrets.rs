//! Stores tasks' secrets and configs in memory. The daemon decides which also go to disk.
//!
//! ```text
//! RUN/files/kept/FILE            as received from a manager; kept while a task
//!                                assigned to this node uses it
//! RUN/files/of/CONTAINER/NUMBER  as mounted in that container; kept until it exits
//! RUN/files/of/CONTAINER/...     its catalogue configs: see `LivePaths`
//! RUN/files/catalog/             the service catalogue, for the next agent
//! ```
//!
//! **Invariant:** all files are on a dedicated tmpfs. They survive an agent restart, so the
//! next agent can restart tasks without a manager. They do not survive a power failure.

use crate::cluster_requests::{ClusterClient, FetchedFile};
use crate::container::Container;
use crate::observations::Observer;
use crate::step_queues::StepQueues;
use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_control::catalog;
use skep_control::template::{FileContext, TaskContext, expansion_error};
use skep_model::{ContainerSpec, FileId, FileKind, TaskId};
use skep_oci::BindMount;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Base directory for secrets with a relative target. Configs are relative to the root.
const SECRETS_DIR: &str = "/run/secrets";
/// Where a container has the directory with its catalogue configs.
const LIVE_DIR: &str = "/.skep-configs";
/// Delay between attempts to fetch a file that no manager could provide.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An expanded secret or config, ready to be written for a container.
pub(crate) struct RenderedFile {
    target: PathBuf,
    pub(crate) permissions: Permissions,
    /// Empty for a catalogue config.
    data: Vec<u8>,
    /// The name and the text of a catalogue config, which `live_configs` renders.
    pub(crate) catalog_template: Option<(String, String)>,
}

/// The owner and mode of a secret or config.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Permissions {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl Permissions {
    /// Writes a file that has these permissions.
    pub(crate) fn write(self, path: &Path, data: &[u8]) -> std::io::Result<()> {
        fs::write(path, data)?;
        chown(path, Some(self.uid), Some(self.gid))?;
        fs::set_permissions(path, fs::Permissions::from_mode(self.mode))
    }
}

/// The files of a container's catalogue configs.
///
/// A bind mount of a file would hide its replacement. So the container gets their directory at
/// [`LIVE_DIR`], and each target is a symlink into it. The symlink is a mount too, on top of the
/// config's empty numbered file, so it alters no image, volume or bind.
pub(crate) struct LivePaths {
    dir: PathBuf,
}

impl LivePaths {
    fn dir(&self) -> PathBuf {
        self.dir.join("live")
    }
    pub(crate) fn file(&self, number: usize) -> PathBuf {
        self.dir().join(number.to_string())
    }
    fn link(&self, number: usize) -> PathBuf {
        self.dir.join(format!("{number}.link"))
    }
    /// A file that is being written, out of the container's sight.
    pub(crate) fn staged(&self) -> PathBuf {
        self.dir.join("staged")
    }
    /// Exists once every file has been rendered.
    pub(crate) fn manifest(&self) -> PathBuf {
        self.dir.join("manifest")
    }
    /// Exists while the task has not been told of a change.
    pub(crate) fn reload_mark(&self) -> PathBuf {
        self.dir.join("reload")
    }

    fn create_link(&self, number: usize) -> std::io::Result<()> {
        fs::create_dir_all(self.dir())?;
        fs::set_permissions(self.dir(), fs::Permissions::from_mode(0o755))?;
        if self.link(number).is_symlink() {
            Ok(())
        } else {
            symlink(format!("{LIVE_DIR}/{number}"), self.link(number))
        }
    }

    /// Returns the mounts to add to those of the numbered files.
    fn mounts(&self, targets: &[PathBuf]) -> Vec<BindMount> {
        let links = targets.iter().enumerate();
        let links =
            links.map(|(number, target)| BindMount::symlink(self.link(number), target.clone()));
        let mut mounts: Vec<BindMount> = links.filter(|it| it.source.is_symlink()).collect();
        if !mounts.is_empty() {
            mounts.push(BindMount {
                source: self.dir(),
                target: LIVE_DIR.into(),
                read_only: true,
                ..BindMount::default()
            });
        }
        mounts
    }
}

/// The directory of the files as a manager has sent them.
struct Cache {
    dir: PathBuf,
    /// Without it, [`Self::retain`] could delete the temporary file of a write, and so fail a task.
    change_lock: Mutex<()>,
}

impl Cache {
    fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            change_lock: Mutex::default(),
        }
    }

    fn path(&self, file: &FileId) -> PathBuf {
        self.dir.join(file.as_str())
    }

    fn write(&self, file: &FileId, bytes: &[u8]) -> Result<()> {
        let _guard = lock(&self.change_lock);
        disk::write(&self.path(file), bytes, Durability::Cached)
    }

    fn retain(&self, files: &BTreeSet<FileId>) {
        let _guard = lock(&self.change_lock);
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !files.contains(&FileId(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// The secrets and configs of this node's tasks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SecretStore {
    /// The mount point of the tmpfs.
    dir: Arc<Path>,
    /// Held while the tmpfs is mounted, because a second mount would hide the first.
    mount_lock: Arc<Mutex<()>>,
    cache: Arc<Cache>,
    cluster: ClusterClient,
    steps: StepQueues,
    observer: Observer,
}

impl SecretStore {
    pub(crate) fn new(
        run_dir: &Path,
        cluster: ClusterClient,
        steps: StepQueues,
        observer: Observer,
    ) -> Self {
        Self {
            dir: run_dir.join("files").into(),
            mount_lock: Arc::default(),
            cache: Arc::new(Cache::new(run_dir.join("files/kept"))),
            cluster,
            steps,
            observer,
        }
    }

    fn container_dir(&self, container: &str) -> PathBuf {
        self.dir.join("of").join(container)
    }

    pub(crate) fn live_paths(&self, container: &str) -> LivePaths {
        LivePaths {
            dir: self.container_dir(container),
        }
    }

    /// Creates and returns the directory for the service catalogue.
    pub(crate) fn catalog_dir(&self) -> Result<PathBuf> {
        self.ensure_mounted()?;
        let dir = self.dir.join("catalog");
        fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
        Ok(dir)
    }

    /// Creates the directory and mounts the tmpfs, if that is not done yet.
    fn ensure_mounted(&self) -> Result<()> {
        let _guard = lock(&self.mount_lock);
        let dir = &*self.dir;
        let failed = |e: std::io::Error| disk::io_error("mkdir", dir, &e);
        fs::create_dir_all(dir).map_err(failed)?;
        let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev()).map_err(failed);
        if device(dir)? == device(&dir.join(".."))? {
            // Use a separate mount even if the run directory is a tmpfs. That one is often
            // `noexec`, and a config may be a script.
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            let mount = |options: &CStr| rustix::mount::mount("skep", dir, "tmpfs", flags, options);
            // Swap would put secrets on the disk. Kernels before 6.4 refuse the option, and there
            // the agent's cgroup forbids it.
            let mounted = mount(c"mode=700,noswap").or_else(|_| mount(c"mode=700"));
            mounted.map_err(|e| {
                Error::internal(format!(
                    "secrets and configs are kept in memory only, and {} cannot be mounted as tmpfs: {e}",
                    dir.display()
                ))
            })?;
        }
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(failed)?;
        for subdir in ["kept", "of"] {
            fs::create_dir_all(dir.join(subdir)).map_err(failed)?;
        }
        Ok(())
    }

    /// Reads a cached file. Returns `None` if it is missing or corrupt, so that it is fetched
    /// again.
    fn read_cached(&self, file: &FileId) -> Option<FetchedFile> {
        let bytes = fs::read(self.cache.path(file)).ok()?;
        FetchedFile::decode(&bytes).ok()
    }

    fn cache(&self, file: &FileId, content: &FetchedFile) -> Result<()> {
        self.ensure_mounted()?;
        let bytes = postcard::to_vec(content);
        let bytes = bytes.map_err(|e| Error::internal(format!("file {file}: {e}")))?;
        self.cache.write(file, &bytes)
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
            let mut written = file.permissions.write(&path, &file.data);
            if file.catalog_template.is_some() {
                written = written.and_then(|()| self.live_paths(container).create_link(number));
            }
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
        let live = self.live_paths(container).mounts(targets);
        let targets = targets.iter().enumerate();
        let mounts = targets.map(|(number, target)| BindMount {
            source: dir.join(number.to_string()),
            target: target.clone(),
            read_only: true,
            ..BindMount::default()
        });
        Ok(mounts.chain(live).collect())
    }

    /// Returns whether the files for `targets` are gone, after a power failure or the container's
    /// exit, or were never rendered.
    fn is_lost(&self, container: &str, targets: &[PathBuf]) -> bool {
        let live = self.live_paths(container);
        let is_unrendered = || live.dir().exists() && !live.manifest().exists();
        !targets.is_empty() && (!self.container_dir(container).exists() || is_unrendered())
    }

    /// Deletes a container's files.
    pub(crate) fn remove_files(&self, container: &str) {
        // Most containers have none.
        let _ = fs::remove_dir_all(self.container_dir(container));
    }

    /// Deletes all cached files except `files`. The catalogue goes with the last of them.
    pub(crate) fn retain(&self, files: &BTreeSet<FileId>) {
        if files.is_empty() {
            let _ = fs::remove_dir_all(self.dir.join("catalog"));
        }
        self.cache.retain(files);
    }

    /// Fetches and expands the secrets and configs of a task. Retries until a manager provides
    /// them, for as long as they exist and the task is still desired.
    pub(crate) async fn fetch_task_files(
        &self,
        task: &TaskId,
        spec: &ContainerSpec,
        subject: &TaskContext,
    ) -> Result<Vec<RenderedFile>> {
        let mut contents = BTreeMap::new();
        for file in spec.files() {
            let id = FileId::from(file.id);
            let name = format!("{} {}", file.kind.noun(), file.name);
            let what = format!("{name} from a manager");
            let content = self
                .observer
                .explain(Some(task), &what, self.fetch_task_file(task, &id));
            let content = content.await.map_err(|e| e.context(name))?;
            contents.insert(id, content);
        }
        render_files(spec, &contents, subject).inspect_err(|_| {
            // A format 1 agent passes a catalogue config off as `golang`. Ask again next time.
            for (id, file) in &contents {
                if file.lacks_driver() {
                    let _ = fs::remove_file(self.cache.path(id));
                }
            }
        })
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

    async fn fetch_task_file(&self, task: &TaskId, file: &FileId) -> Result<FetchedFile> {
        let store = self.clone();
        let id = file.clone();
        if let Some(cached) = skep_base::threads::unblock(move || store.read_cached(&id)).await {
            return Ok(cached);
        }
        let mut is_logged = false;
        loop {
            match self.cluster.fetch_file(file).await {
                Ok(content) => {
                    let store = self.clone();
                    let file = file.clone();
                    let cached = content.clone();
                    skep_base::threads::unblock(move || store.cache(&file, &cached)).await?;
                    return Ok(content);
                }
                Err(error) if error.kind == Kind::NotFound => return Err(error),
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
    contents: &BTreeMap<FileId, FetchedFile>,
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
    for (file, target, FetchedFile { content, .. }) in targets() {
        if let Ok(text) = std::str::from_utf8(&content.data) {
            let key = (file.kind, target.name.clone());
            context.files.insert(key, text.to_owned());
        }
    }
    let mut rendered = Vec::new();
    for (file, target, FetchedFile { content, driver }) in targets() {
        let noun = file.kind.noun();
        let name = file.name;
        let failed = |e: String| Error::invalid(expansion_error(&format!("{noun} {name}"), &e));
        let text =
            || std::str::from_utf8(&content.data).map_err(|_| failed("not valid UTF-8".to_owned()));
        let (data, catalog_template) = match content.is_template {
            false => (content.data.clone(), None),
            true if driver == catalog::DRIVER => (Vec::new(), Some((name.into(), text()?.into()))),
            true => (
                subject.fill_file(text()?, &context).map_err(failed)?.into(),
                None,
            ),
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
            permissions: Permissions {
                uid: owner("UID", &target.uid)?,
                gid: owner("GID", &target.gid)?,
                mode: target.mode & 0o7777,
            },
            data,
            catalog_template,
        });
    }
    Ok(rendered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{ConfigReference, FileTarget, SecretReference};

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

    fn contents(config: &str) -> BTreeMap<FileId, FetchedFile> {
        // Format 1's encoding, which has no driver.
        let content = |text: &str, is_template: bool| {
            FetchedFile::decode(&postcard::to_vec(&(text, is_template)).unwrap()).unwrap()
        };
        let secret = ("s1".into(), content("{{s3}}", false));
        [secret, ("c1".into(), content(config, true))].into()
    }

    #[test]
    fn a_cleanup_fails_no_write_of_a_wanted_file() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::new(dir.path().to_owned());
        let file = FileId::from("wanted");
        let wanted = [file.clone()].into();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..200).try_for_each(|_| cache.write(&file, b"secret")));
            while !writer.is_finished() {
                cache.retain(&wanted);
                std::thread::sleep(Duration::from_micros(50));
            }
            writer.join().unwrap().unwrap();
        });
    }

    #[test]
    fn files_use_dockers_paths_and_templates_can_read_other_files() {
        let text = r#"{{env "USER"}}:{{secret "pass"}}"#;
        let rendered = render_files(&spec("7"), &contents(text), &TaskContext::default()).unwrap();
        let [secret, config] = &rendered[..] else {
            panic!("two files")
        };
        assert_eq!(secret.target, Path::new("/run/secrets/pass"));
        let Permissions { uid, gid, mode } = secret.permissions;
        assert_eq!((uid, gid, mode), (7, 5, 0o440));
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
    use crate::cluster_requests::FileContent;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<FileContent>("secret-content");
    }
}
