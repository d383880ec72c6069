//! Builds and packs a project as a bundle for the sites.
//!
//! Invariant: the bundle has no secret of the project and no service's environment. Those travel in
//! the sealed orders.

use crate::directory::{Directory, failed};
use crate::release::ReleaseOptions;
use crate::reports;
use crate::settings;
use skep_client::Client;
use skep_compose::{BundleSettings, IMAGE_LABEL, VariableUses};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_deploy::sources::{ComputerOptions, SourceOptions, ThisComputer};
use skep_images::bundle::{Bundle, BundleOptions, ImageVariant, Source};
use skep_images::{Digest, Platform};
use skep_project::images::{self, Fleet, ImagePolicy};
use skep_project::{Contents, Project, Reading};
use skep_site_control::{Roster, Settings};
use skep_types::bundle::LatestLoad;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What a Raspberry Pi runs, for sites that have not reported yet.
const DEFAULT_PLATFORM: &str = "linux/arm64";
/// In the sites' directory, which no build and no mount gets.
const WORK_DIR: &str = "packing";
/// No running command leaves its file there unchanged for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

/// A project, and where its images come from.
#[derive(Default)]
pub struct ProjectOptions<'a> {
    /// Empty for the default files of the current directory.
    pub files: &'a [String],
    pub name: Option<&'a str>,
    pub env_files: &'a [String],
    pub profiles: &'a [String],
    /// Empty for those that the sites report.
    pub platforms: Vec<Platform>,
    /// If it names a source, no image is built.
    pub sources: SourceOptions,
    pub policy: ImagePolicy,
}

impl ProjectOptions<'_> {
    fn load(&self) -> CliResult<Project> {
        let reading = Reading {
            is_compose: true,
            interpolates: true,
            is_quiet: false,
            leaves_site_variables: true,
            defers_env_files: false,
            named_services: &[],
            explains_choices: true,
            env_files: self.env_files,
            dir: None,
            profiles: self.profiles,
        };
        Project::load(self.files, self.name.map(str::to_owned), reading)
    }
}

/// The bundle of a project. Its file is removed when this is dropped.
pub(crate) struct Packed {
    pub(crate) path: PathBuf,
    pub(crate) sealed: Settings,
    /// The name and the content of each env file. No layer may have one.
    pub(crate) env_files: Vec<(String, Vec<u8>)>,
    pub(crate) uses: VariableUses,
    /// Of the roster at the start, for a release that another overtakes while it is built.
    pub(crate) count_of_changes: u64,
}

impl Drop for Packed {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
        // It stays while another command uses it.
        let _ = fs::remove_dir(self.path.with_file_name(""));
    }
}

/// The sites as the target of a deploy. No image is taken from them.
struct Sites {
    platforms: Vec<Platform>,
}

impl Fleet for Sites {
    fn node_platforms(&self) -> &[Platform] {
        &self.platforms
    }

    fn runs_repository_of(&self, _image: &str) -> bool {
        false
    }

    fn running(&self, _image: &str) -> Option<Digest> {
        None
    }

    fn latest_loads(&self, _images: &[&String]) -> CliResult<BTreeMap<String, LatestLoad>> {
        Ok(BTreeMap::new())
    }

    fn releases(&self) -> &[images::Release] {
        &[]
    }

    fn variants_of(&self, _image: &str, _digest: Digest) -> CliResult<Vec<ImageVariant>> {
        Ok(Vec::new())
    }
}

/// Returns the platforms that the sites' boards have reported.
pub(crate) fn reported_platforms(roster: &Roster) -> Vec<Platform> {
    let reports = roster.sites.values().flat_map(|member| &member.heard);
    let boards = reports.flat_map(|heard| &heard.report.boards);
    let names: BTreeSet<_> = boards.map(|board| board.platform.as_str()).collect();
    let platforms = names
        .into_iter()
        .filter_map(|name| name.parse::<Platform>().ok());
    let mut platforms: Vec<_> = platforms.map(Platform::normalised).collect();
    platforms.sort_by_key(ToString::to_string);
    platforms.dedup();
    platforms
}

fn choose_platforms(chosen: &[Platform], roster: &Roster) -> CliResult<Vec<Platform>> {
    if !chosen.is_empty() {
        return Ok(chosen.to_vec());
    }
    let reported = reported_platforms(roster);
    if !reported.is_empty() {
        return Ok(reported);
    }
    notices::note(format!(
        "No site has reported its platform, so this is for {DEFAULT_PLATFORM}: --platform names others."
    ));
    Ok(vec![DEFAULT_PLATFORM.parse()?])
}

/// Returns the project's secrets whose files exist. The sites must have their own of the others.
fn read_secrets(project: &Project) -> CliResult<Settings> {
    let mut sealed = Settings::default();
    let secrets = project.loaded.stack.secrets.iter();
    for (key, secret) in secrets.filter(|(_, secret)| !secret.external.is_external) {
        let file = Path::new(&secret.file);
        match secret.environment.value() {
            Some(value) if !value.is_empty() && !skep_compose::is_open(value) => {
                settings::set_secret_bytes(&mut sealed, key, value.as_bytes());
            }
            _ if file.is_file() => settings::set_secret(&mut sealed, key, file)?,
            _ => {}
        }
    }
    Ok(sealed)
}

/// The images of a bundle, and where they are.
struct Images {
    names: Vec<String>,
    sources: Vec<Box<dyn Source>>,
}

fn find_images(
    client: &Client,
    options: &ProjectOptions<'_>,
    project: &Project,
    contents: &Contents,
    sites: &Sites,
    output: &Path,
) -> CliResult<Images> {
    if !options.sources.from.is_empty() {
        let names = contents.images.clone();
        let sources = options.sources.open(
            client,
            &names,
            &[],
            &sites.platforms,
            &output.to_string_lossy(),
        )?;
        return Ok(Images { names, sources });
    }
    let computer = ComputerOptions {
        docker_context: options.sources.docker_context.clone(),
        is_quiet: false,
    };
    let specs = contents.specs.services.iter();
    let names = specs
        .filter_map(|spec| spec.labels.get(IMAGE_LABEL).cloned())
        .collect();
    let chosen = images::choose(
        &ThisComputer::without_node(client, &computer),
        project,
        sites,
        &names,
        &options.policy,
    )?;
    Ok(Images {
        names: chosen.sent,
        sources: chosen.sources,
    })
}

/// Removes the files of commands that were killed.
fn remove_abandoned(work_dir: &Path) {
    for entry in fs::read_dir(work_dir).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

pub(crate) fn pack(
    client: &Client,
    dir: &Path,
    options: &ProjectOptions<'_>,
    release: &ReleaseOptions<'_>,
) -> CliResult<Packed> {
    let mut project = options.load()?;
    let name = project
        .name
        .clone()
        .ok_or_else(|| "the project has no name: give it one with -p".to_owned())?;
    skep_bundle::stack_file::check_name(&name)?;
    let mut directory = Directory::open(dir)?;
    crate::bundles::check_stack(&directory.roster, &name, "-p")?;
    directory.refuse_unseen_release(release)?;
    reports::read_or_warn(&mut directory, None);
    let sites = Sites {
        platforms: choose_platforms(&options.platforms, &directory.roster)?,
    };
    let work_dir = directory.path.join(WORK_DIR);
    remove_abandoned(&work_dir);
    let mut packed = Packed {
        path: work_dir.join(format!("{}.skep", std::process::id())),
        sealed: read_secrets(&project)?,
        env_files: project.env_file_contents(),
        uses: project.variable_uses(),
        count_of_changes: directory.roster.count_of_changes,
    };
    let signing_key = directory.roster.signing_key.clone();
    // A build takes minutes, in which cron's commands must be able to run.
    drop(directory);

    project.prepare(&name)?;
    let files = skep_project::files::carry(
        &mut project,
        &options.sources.archives().collect::<Vec<_>>(),
    )?;
    let bundle_settings = BundleSettings {
        stack: Some(name),
        ..BundleSettings::default()
    };
    let contents = Contents::read(&project, &bundle_settings, false)?;
    let env_values = project.env_values();
    let stack = skep_compose::seal_values(&contents.stack_file, &env_values)?;
    project.name_public_values(&stack.text, "they are in keys that cannot be sealed");
    packed.sealed.values = stack.values;
    // A release is known by its bundle's digest, which must therefore change with what is sealed.
    // The key keeps a reader from testing guesses.
    let sealed = serde_json::to_string(&packed.sealed).map_err(|error| error.to_string())?;
    let fingerprint = skep_channel::digest_of((signing_key + &sealed).as_bytes())?;
    let stack_file = format!("# Sealed values: {fingerprint}\n{}", stack.text);

    skep_console::sys::create_private_dir(&work_dir).map_err(failed("mkdir", &work_dir))?;
    let mut images = find_images(client, options, &project, &contents, &sites, &packed.path)?;
    images.names.extend(files.names());
    images.sources.insert(0, Box::new(files));
    let recipe = BundleOptions {
        stack: stack_file.as_bytes(),
        secrets: None,
        images: &images.names,
        platforms: &sites.platforms,
        sources: &images.sources,
        base: None,
        spool: &packed.path.with_extension("spool"),
        is_uncompressed: false,
        key: None,
        comment: "",
    };
    skep_project::check_restart_policies(&contents.specs, &recipe)?;
    skep_project::write_bundle(&packed.path, &recipe)?;
    crate::leaks::name_public_values(&Bundle::open(&packed.path, &[])?, &env_values)?;
    Ok(packed)
}
