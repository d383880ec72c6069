//! `watch`: applies the rules of each service's `develop.watch` when a file of this computer changes.
//!
//! It looks at the files' sizes and times, which works alike on every system and file system.
//!
//! Invariant: like a build, it sends no credential of a fleet.

use super::deploy::Options;
use super::deployed::{Deployed, State};
use super::project::{self, full_name, say};
use super::up;
use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::Flags;
use crate::client::RequestBody;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::text::printable;
use crate::sys::{self, ScratchFile};
use hyper::Method;
use skep_control::compose::WatchRule;
use skep_project::Project;
use skep_project::build::BuildPolicy;
use skep_project::files::dockerignore::DockerIgnore;
use skep_project::files::known_passphrases::KnownPassphrases;
use skep_tree::{Entry, Format, TarWriter};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// What version control and editors write beside the files.
const ALWAYS_IGNORED: &str = "**/.git\n**/*~\n**/.*.sw?\n**/4913\n**/.#*\n**/*___jb_*___";

pub(super) const COMMAND: Command = Command::new(
    &["compose watch"],
    "[OPTIONS] [SERVICE...]",
    "Copy changed files into the containers, or rebuild, as develop.watch says",
    Arity::Any,
    &["\
. no-up bool Do not build and start the services first
. prune bool Accepted, without effect
. quiet bool Print no progress"],
    run,
);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Sync,
    Restart,
    Rebuild,
}

/// The size and the time of each file below a rule's path.
type Snapshot = BTreeMap<PathBuf, (u64, Option<SystemTime>)>;

struct Watch {
    service: String,
    action: Action,
    rule: WatchRule,
    root: PathBuf,
    ignores: Vec<DockerIgnore>,
    /// The patterns of `include`, if the rule has any.
    included: Option<DockerIgnore>,
    seen: Snapshot,
}

pub(super) struct Watcher {
    project: String,
    passphrases: KnownPassphrases,
    watches: Vec<Watch>,
}

fn run(inv: &Invocation) -> CliResult {
    let (project, mut target) = up::open(inv, &inv.operands)?;
    let mut watcher = Watcher::new(&project, &inv.operands)?;
    if !inv.flags.bool("no-up") {
        let mut options = Options::new(up::full_names(&target.stack, &inv.operands));
        options.images.build = BuildPolicy::Always;
        up::converge(inv, project, &mut target, &options, &|_| false)?;
    }
    say(inv, "Watch enabled");
    loop {
        watcher.step(inv)?;
    }
}

impl Watcher {
    /// Watches the `named` services, or all.
    pub(super) fn new(project: &Project, named: &[String]) -> CliResult<Self> {
        let mut watches = Vec::new();
        for (service, keys) in project.loaded.client_keys() {
            if !named.is_empty() && !named.contains(service) {
                continue;
            }
            let within = |problem: String| format!("services.{service}.develop.watch: {problem}");
            for rule in keys
                .watch_rules()
                .map_err(|problem| within(problem.to_string()))?
            {
                let watch = Watch::new(project, service, rule);
                watches.push(watch.map_err(|error| within(error.message))?);
            }
        }
        if watches.is_empty() {
            return Err(Exit::failure(
                "none of the selected services is configured for watch: give one a develop section",
            ));
        }
        Ok(Self {
            project: project.name.clone().unwrap_or_default(),
            passphrases: KnownPassphrases::find(&project.dir, &[]),
            watches,
        })
    }

    /// Waits a moment, and acts on what has changed. A failed action is reported, and ends nothing.
    pub(super) fn step(&mut self, inv: &Invocation) -> CliResult {
        std::thread::sleep(POLL_INTERVAL);
        let mut redeployed: BTreeMap<String, bool> = BTreeMap::new();
        for watch in &mut self.watches {
            let now = watch.look();
            if now == watch.seen {
                continue;
            }
            let before = std::mem::replace(&mut watch.seen, now);
            if watch.action != Action::Sync {
                *redeployed.entry(watch.service.clone()).or_default() |=
                    watch.action == Action::Rebuild;
            } else if let Err(error) = watch.sync(inv, &self.project, &before, &self.passphrases) {
                exit::warn(&format!(
                    "WARNING: failed to sync service {}: {}",
                    watch.service, error.message
                ));
            }
        }
        for (service, builds) in redeployed {
            // A new container has the image's files, so without a build they are synced again.
            for watch in self
                .watches
                .iter_mut()
                .filter(|watch| watch.service == service)
            {
                if watch.action == Action::Sync && !builds {
                    watch.seen.clear();
                }
            }
            if let Err(error) = redeploy(inv, &service, builds) {
                exit::warn(&format!(
                    "WARNING: failed to update service {service}: {}",
                    error.message
                ));
            }
        }
        Ok(())
    }
}

/// A deploy also sends the files that the service mounts, which a restart is usually about.
fn redeploy(inv: &Invocation, service: &str, builds: bool) -> CliResult {
    let named = [service.to_owned()];
    let (project, mut target) = up::open(inv, &named)?;
    let mut options = Options::new(up::full_names(&target.stack, &named));
    options.has_dependencies = false;
    if builds {
        options.images.build = BuildPolicy::Always;
    }
    up::converge(inv, project, &mut target, &options, &|_| !builds)
}

impl Watch {
    fn new(project: &Project, service: &str, rule: WatchRule) -> CliResult<Self> {
        let build = project.loaded.builds().get(service);
        let action = match rule.action.as_str() {
            "sync" | "sync+exec" if !rule.target.starts_with('/') => {
                return Err(Exit::failure("a rule that syncs needs an absolute target"));
            }
            "sync" | "sync+exec" => Action::Sync,
            "restart" => Action::Restart,
            // A restart makes a new container, which has synced files only if its image does.
            "rebuild" | "sync+restart" if build.is_some() => Action::Rebuild,
            "rebuild" | "sync+restart" => {
                return Err(format!(
                    "{} needs a service with build: mount the file, and use restart",
                    rule.action
                )
                .into());
            }
            other => {
                return Err(
                    format!("unknown action {other:?}: use sync, rebuild or restart").into(),
                );
            }
        };
        let path = project.dir.join(&rule.path);
        let root =
            fs::canonicalize(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let ignored = format!("{ALWAYS_IGNORED}\n{}", rule.ignore.join("\n"));
        let mut ignores = vec![DockerIgnore::parse(&root, &ignored)?];
        let context = build.and_then(|build| fs::canonicalize(&build.context).ok());
        if let Some(context) = context.filter(|context| root.starts_with(context)) {
            ignores.push(DockerIgnore::read(
                &context,
                &context.join(".dockerignore"),
            )?);
        }
        let included = (!rule.include.is_empty())
            .then(|| DockerIgnore::parse(&root, &rule.include.join("\n")));
        let mut watch = Self {
            service: service.to_owned(),
            action,
            root,
            ignores,
            included: included.transpose()?,
            seen: Snapshot::new(),
            rule,
        };
        if !(watch.rule.syncs_at_start && action == Action::Sync) {
            watch.seen = watch.look();
        }
        Ok(watch)
    }

    fn look(&self) -> Snapshot {
        let mut files = Snapshot::new();
        let mut open = vec![self.root.clone()];
        while let Some(path) = open.pop() {
            let is_ignored = self
                .ignores
                .iter()
                .any(|ignore| ignore.excludes(&path, &self.root));
            let Some(metadata) = fs::symlink_metadata(&path).ok().filter(|_| !is_ignored) else {
                continue;
            };
            if metadata.is_dir() {
                let entries = fs::read_dir(&path).into_iter().flatten().flatten();
                open.extend(entries.map(|entry| entry.path()));
            } else if metadata.is_file()
                && self
                    .included
                    .as_ref()
                    .is_none_or(|patterns| patterns.excludes(&path, &self.root))
            {
                files.insert(path, (metadata.len(), metadata.modified().ok()));
            }
        }
        files
    }

    fn target_of(&self, path: &Path) -> String {
        let below = sys::with_slashes(path.strip_prefix(&self.root).unwrap_or(path));
        let target = format!("{}/{below}", self.rule.target.trim_end_matches('/'));
        target.trim_end_matches('/').to_owned()
    }

    /// Makes the service's containers follow what has changed since `before`.
    fn sync(
        &self,
        inv: &Invocation,
        project: &str,
        before: &Snapshot,
        passphrases: &KnownPassphrases,
    ) -> CliResult {
        let changed = self
            .seen
            .iter()
            .filter(|(path, stamp)| before.get(*path) != Some(stamp));
        let changed: BTreeSet<&PathBuf> = changed.map(|(path, _)| path).collect();
        let removed = before.keys().filter(|path| !self.seen.contains_key(*path));
        let removed: Vec<String> = removed.map(|path| self.target_of(path)).collect();
        let archive = self.pack(&changed, passphrases)?;
        let deployed = Deployed::of_project(&inv.client, project)?;
        let service = deployed.service(&full_name(project, &self.service));
        let mut containers =
            service.map_or_else(Vec::new, |service| deployed.containers_of(service));
        containers.retain(|container| container.state == State::Running);
        if containers.is_empty() {
            return Err(Exit::failure("it is not running"));
        }
        for container in containers {
            let exec = |command: &[String]| {
                let operands = [&[container.id().to_owned()], command].concat();
                inv.run_command("container exec", Flags::default(), operands)
            };
            if !removed.is_empty() {
                exec(&[&["rm".to_owned(), "-f".to_owned()], &removed[..]].concat())?;
            }
            let body = RequestBody::Tar(Box::new(File::open(&archive.path)?));
            inv.client
                .request(Method::PUT, &container.path("/archive?path=%2F"), body)?;
            if !self.rule.command.is_empty() {
                exec(&self.rule.command)?;
            }
        }
        let count = changed.len() + removed.len();
        project::say(
            inv,
            &format!("Synced service {}: {count} changed", self.service),
        );
        Ok(())
    }

    fn pack(
        &self,
        files: &BTreeSet<&PathBuf>,
        passphrases: &KnownPassphrases,
    ) -> CliResult<ScratchFile> {
        let scratch = ScratchFile::create(&sys::temp_dir())?;
        let mut to = &scratch.file;
        let mut tar = TarWriter::new(&mut to, Format::Gnu);
        for path in files {
            // A file that has gone since is noticed at the next look.
            let Ok(mut file) = File::open(path) else {
                continue;
            };
            if let Some(credential) = passphrases.credential_in(path)? {
                exit::warn(&printable(&format!(
                    "Not synced: {}: it is {}",
                    path.display(),
                    credential.noun()
                )));
                continue;
            }
            let metadata = file.metadata()?;
            let mut start = Vec::new();
            (&mut file).take(4).read_to_end(&mut start)?;
            let [mode, ..] = sys::mode_and_owner(&metadata, &start);
            let name = self
                .target_of(path)
                .trim_start_matches('/')
                .as_bytes()
                .to_vec();
            let entry = Entry {
                uid: 0,
                gid: 0,
                mode: mode & 0o7777,
                ..Entry::of_metadata(name, &metadata)
            };
            tar.append(&entry, start.as_slice().chain(file))?;
        }
        tar.finish()?;
        Ok(scratch)
    }
}
