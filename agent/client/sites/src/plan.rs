//! Finds what a command changes: the difference between the sites' orders before and after it.
//!
//! Invariant: a plan has the names of variables and secrets, and never their values.

use crate::bundles::NewRelease;
use crate::directory::Directory;
use crate::project::reported_platforms;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_bundle::stack_file::StackFile;
use skep_console::exit::{CliResult, Exit};
use skep_control::stack::{
    Detail, data_targets, secret_details, service_details, variable_details,
};
use skep_images::bundle::Bundle;
use skep_images::{Digest, Platform, Reference};
use skep_model::labels::IMAGE_LABEL;
use skep_model::secrecy;
use skep_model::{FileKind, ServiceSpec};
use skep_site_control::{Kind, Member, Release, Roster, Settings, SitesBySecret};
use std::collections::{BTreeMap, BTreeSet};

type Table = BTreeMap<String, String>;

#[derive(Clone, Default)]
pub struct Plan {
    pub groups: Vec<Group>,
    /// The secrets that sites keep, although their new orders offer ones that were replaced.
    pub kept_secrets: SitesBySecret,
}

/// Sites whose orders change in the same way.
#[derive(Clone)]
pub struct Group {
    pub sites: Vec<String>,
    pub change: OrderChange,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderChange {
    /// The names of the releases. There is no earlier one before the first.
    pub earlier: Option<String>,
    pub release: String,
    pub(crate) earlier_digest: Option<String>,
    /// The removed services come last.
    pub services: Vec<ServicePlan>,
    /// The variables of `x-skep-site`, and the secrets that no service of the plan names.
    pub details: Vec<Detail>,
    /// The variables whose passwords change. Unlike secrets, they go back with their release.
    pub changed_passwords: BTreeSet<String>,
    /// The secrets that had content, and are only white space now.
    blank_secrets: BTreeSet<String>,
    /// The new release has a lower number than the earlier one.
    pub goes_back: bool,
    /// Why the services could not be compared.
    pub unread: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServicePlan {
    pub name: String,
    pub change: ServiceChange,
    pub details: Vec<Detail>,
    /// The targets of the writable mounts that a service which stays no longer has.
    pub lost_mounts: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceChange {
    New,
    Unchanged,
    NewSettings,
    NewImage,
    Removed,
}

/// What a release adds to its plan.
pub struct ReleaseNotes<'a> {
    pub name: &'a str,
    /// Of the bundle, in bytes.
    pub size: u64,
    /// The project's secrets that no site gets, because a default with other content comes first.
    pub overridden_secrets: Vec<&'a str>,
    /// The project's secrets that a site gets unless it has its own.
    pub project_secrets: Vec<&'a str>,
    /// The values and secrets that waves have withheld so far, and that come with the release.
    pub withheld: String,
    pub missing_platforms: Vec<MissingPlatform>,
}

/// A platform that a site reports, and the first image that is not for it.
pub struct MissingPlatform {
    pub platform: Platform,
    pub image: String,
}

/// What a site is to run.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Ordered {
    digest: String,
    name: String,
    /// Only those of `x-skep-site`.
    values: Table,
    /// With those that the bundle holds.
    secrets: Table,
    #[serde(skip)]
    kept_secrets: Vec<String>,
}

impl Ordered {
    fn new(member: &Member, release: &Release, settings: Settings) -> Self {
        let mut kept_secrets: Vec<_> = member.kept_with(release, &settings).into_keys().collect();
        kept_secrets.retain(|key| release.secrets.contains(key));
        let deployment = member.deployment(release, settings);
        let mut values = deployment.values;
        values.retain(|name, _| !release.sealed.values.contains_key(name));
        let mut secrets = release.bundled_secrets.clone();
        secrets.extend(deployment.secrets);
        Self {
            digest: release.bundle.digest.clone(),
            name: release.name.clone(),
            values,
            secrets,
            kept_secrets,
        }
    }

    /// Returns what a site's order has now.
    pub(crate) fn at(roster: &Roster, member: &Member) -> Option<Self> {
        let release = roster.releases.get(&member.release.as_ref()?.target)?;
        Some(Self::new(member, release, roster.settings_of(member)))
    }
}

/// The sites' orders at one moment.
pub(crate) struct Orders {
    pub(crate) sites: BTreeMap<String, Ordered>,
    /// The roster forgets a release that no order names.
    releases: BTreeMap<String, Release>,
}

impl Orders {
    fn collect(roster: &Roster, ordered: impl Fn(&Member) -> Option<Ordered>) -> Self {
        let sites = roster.sites.iter();
        let sites = sites.filter_map(|(name, member)| Some((name.clone(), ordered(member)?)));
        Self {
            sites: sites.collect(),
            releases: roster.releases.clone(),
        }
    }

    pub(crate) fn present(roster: &Roster) -> Self {
        Self::collect(roster, |member| Ordered::at(roster, member))
    }

    /// Returns those that the command is about to write.
    pub(crate) fn next(directory: &Directory) -> Self {
        let mut roster = directory.roster.clone();
        // The command meets the same refusal when it settles the roster itself.
        let _ = roster.settle(directory.now);
        Self::present(&roster)
    }

    /// Returns those after the last wave of the rollout that the command has begun.
    pub(crate) fn rolled_out(roster: &Roster) -> Self {
        let rollout = roster.rollout.as_ref();
        let rollout = rollout.filter(|rollout| rollout.kind == Kind::Release);
        let coming = rollout.and_then(|rollout| roster.releases.get(&rollout.target));
        Self::collect(roster, |member| {
            let own = member.release.as_ref();
            let own = own.and_then(|job| roster.releases.get(&job.target));
            let release = coming.filter(|_| member.wave.is_some()).or(own)?;
            let settings = roster.newest_settings_of(member);
            Some(Ordered::new(member, release, settings))
        })
    }

    pub(crate) fn release(&self, digest: &str) -> Option<&Release> {
        self.releases.get(digest)
    }
}

/// What is compared of a bundle.
struct Stack {
    name: String,
    text: Vec<u8>,
    /// The IDs of each image, for each platform.
    images: Vec<(Option<Reference>, Digest)>,
    /// Stands for those of its encrypted secrets whose content the roster lacks.
    encrypted: String,
    sealed_values: Table,
}

/// What is compared of a service.
struct Service {
    spec: ServiceSpec,
    image: Vec<Digest>,
    /// The secrets in each variable that has some.
    passwords: BTreeMap<String, Vec<String>>,
}

/// Returns the secrets in each of a service's variables. One of the site's `values` is secret
/// under any name.
fn passwords_of(environment: &[String], values: &Table) -> BTreeMap<String, Vec<String>> {
    let known = values.iter();
    let known: Vec<_> = known
        .flat_map(|(name, value)| secrecy::secrets_of(name, value))
        .collect();
    let mut passwords = BTreeMap::new();
    for (name, value) in environment.iter().filter_map(|entry| entry.split_once('=')) {
        let mut own = secrecy::secrets_of(name, value);
        own.extend(known.iter().filter(|secret| value.contains(**secret)));
        own.retain(|secret| !secret.is_empty());
        if !own.is_empty() {
            passwords.insert(
                name.to_owned(),
                own.into_iter().map(str::to_owned).collect(),
            );
        }
    }
    passwords
}

fn changed_passwords(
    before: &BTreeMap<String, Service>,
    after: &BTreeMap<String, Service>,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (service, new) in after {
        for (name, passwords) in &new.passwords {
            let old = before.get(service).and_then(|old| old.passwords.get(name));
            if old.is_some_and(|old| old != passwords) {
                names.insert(name.clone());
            }
        }
    }
    names
}

/// `echo "$UNSET" >FILE` makes a secret that has only a line end.
fn mark_blank_secrets(change: &mut OrderChange, secrets: &Table) {
    let of_services = change.services.iter_mut();
    let details = of_services.flat_map(|service| &mut service.details);
    for detail in details.chain(&mut change.details) {
        if let Some(key) = detail.entry.as_ref().filter(|_| detail.key == "secrets")
            && let Some(Ok(content)) = secrets.get(key).map(|content| STANDARD.decode(content))
            && content.trim_ascii().is_empty()
            && !detail.is_added
        {
            change.blank_secrets.insert(key.clone());
            detail.phrase = format!("secret {key} emptied");
        }
    }
}

fn reference(name: &str) -> Option<Reference> {
    name.parse::<Reference>().ok().map(Reference::tagged)
}

impl Stack {
    fn read(release: &Release, bundle: &Bundle) -> CliResult<Self> {
        let images = bundle.images()?;
        let images = images
            .iter()
            .map(|image| (image.name.as_deref().and_then(reference), image.id));
        Ok(Self {
            name: release.stack.clone(),
            text: bundle.stack()?.to_vec(),
            images: images.collect(),
            encrypted: skep_channel::digest_of(bundle.secrets()?.unwrap_or_default())?,
            sealed_values: release.sealed.values.clone(),
        })
    }

    /// Returns the services as a site would deploy them, with the content of each file as its ID.
    fn services(&self, ordered: &Ordered) -> Result<BTreeMap<String, Service>, String> {
        let mut values = ordered.values.clone();
        values.extend(self.sealed_values.clone());
        // Before the first site is added, the variables of `x-skep-site` may have no values.
        let file = StackFile::for_site(&self.text, &values)
            .or_else(|_| StackFile::parse_open(&self.text))?;
        let mut specs = file.specs(&self.name)?;
        let secrets = file.take_secrets(&mut specs);
        let prefix = format!("{}_", self.name);
        let short = |name: &str| name.trim_prefix(&prefix).to_owned();
        let mut services = BTreeMap::new();
        for mut spec in specs.services {
            let container = &mut spec.task_template.container_spec;
            for used in &mut container.secrets {
                let mut own = secrets.iter();
                if let Some(secret) = own.find(|own| own.file.spec.name == used.secret_name) {
                    let content = ordered.secrets.get(&secret.key);
                    used.secret_id = content.unwrap_or(&self.encrypted).as_str().into();
                    used.secret_name.clone_from(&secret.key);
                }
            }
            for used in &mut container.configs {
                let mut own = specs
                    .files
                    .iter()
                    .filter(|own| own.kind == FileKind::Config);
                if let Some(config) = own.find(|own| own.spec.name == used.config_name) {
                    let digest = skep_channel::digest_of(&config.spec.data[..]);
                    used.config_id = digest.unwrap_or_default().as_str().into();
                    used.config_name = short(&config.spec.name);
                }
            }
            let wanted = spec
                .labels
                .get(IMAGE_LABEL)
                .and_then(|name| reference(name));
            let own = self.images.iter().filter(|(name, _)| *name == wanted);
            let image = own.map(|(_, id)| *id).collect();
            let passwords = passwords_of(&spec.task_template.container_spec.env, &values);
            services.insert(
                short(&spec.name),
                Service {
                    spec,
                    image,
                    passwords,
                },
            );
        }
        Ok(services)
    }
}

/// Reads each release's bundle once.
struct Stacks<'a> {
    directory: &'a Directory,
    new: Option<&'a NewRelease<'a>>,
    read: BTreeMap<String, Result<Stack, String>>,
}

impl Stacks<'_> {
    fn services(
        &mut self,
        release: Option<&Release>,
        ordered: &Ordered,
    ) -> Result<BTreeMap<String, Service>, String> {
        let release =
            release.ok_or_else(|| format!("the channel no longer has {}", ordered.name))?;
        let new = self.new.filter(|new| new.release.bundle == release.bundle);
        let directory = self.directory;
        let stack = self.read.entry(ordered.digest.clone()).or_insert_with(|| {
            let stack = match new {
                Some(new) => Stack::read(release, &new.bundle),
                None => directory
                    .stack_of(release)
                    .and_then(|bundle| Stack::read(release, &bundle)),
            };
            stack.map_err(|exit| exit.message)
        });
        stack.as_ref().map_err(String::clone)?.services(ordered)
    }

    fn compare(
        &mut self,
        before: &Orders,
        after: &Orders,
        old: Option<&Ordered>,
        new: &Ordered,
    ) -> OrderChange {
        let mut change = OrderChange {
            earlier: old.map(|old| old.name.clone()),
            earlier_digest: old.map(|old| old.digest.clone()),
            release: new.name.clone(),
            ..OrderChange::default()
        };
        let earlier = old.map(|old| self.services(before.release(&old.digest), old));
        let later = self.services(after.release(&new.digest), new);
        // A command must work without the bundle that it leaves.
        match earlier
            .transpose()
            .and_then(|earlier| Ok((earlier, later?)))
        {
            Ok((earlier, later)) => {
                let earlier = earlier.unwrap_or_default();
                change.changed_passwords = changed_passwords(&earlier, &later);
                change.services = compare_services(earlier, later);
            }
            Err(reason) => change.unread = Some(reason),
        }
        let none = Table::new();
        let of_services = || change.services.iter().flat_map(|service| &service.details);
        let mut details = secret_details(old.map_or(&none, |old| &old.secrets), &new.secrets);
        details.retain(|detail| of_services().all(|named| named != detail));
        details.extend(variable_details(
            old.map_or(&none, |old| &old.values),
            &new.values,
        ));
        change.details = details;
        mark_blank_secrets(&mut change, &new.secrets);
        let left = old.and_then(|old| before.release(&old.digest));
        let releases = left.zip(after.release(&new.digest));
        change.goes_back = releases.is_some_and(|(left, next)| next.is_before(left) == Some(true));
        change
    }
}

impl Plan {
    /// An empty file is refused as a secret, and one with only a line end is the same mistake.
    pub(crate) fn refuse_blank_secrets(&self) -> CliResult {
        for Group { sites, change } in &self.groups {
            if let Some(key) = change.blank_secrets.first() {
                return Err(Exit::failure(format!(
                    "the secret {key} would be blank at {}, so nothing was changed: correct its file \
                     or its variable",
                    crate::some_sites(sites)
                )));
            }
        }
        Ok(())
    }

    /// A new release must not count as rolled out at sites that run another secret than it has.
    pub(crate) fn refuse_withheld_secrets(&self) -> CliResult {
        let Some((key, sites)) = self.kept_secrets.first_key_value() else {
            return Ok(());
        };
        Err(Exit::failure(format!(
            "this release has a secret {key} that was replaced at {}, so nothing was changed: give \
             the project the newer one, or give --old-secrets to return to this one",
            crate::some_sites(sites)
        )))
    }

    /// `new` is a release whose bundle is not in the channel yet. Sites that have it already are listed too.
    pub(crate) fn between(
        directory: &Directory,
        before: &Orders,
        after: &Orders,
        new: Option<&NewRelease<'_>>,
    ) -> Self {
        let mut plan = Self::default();
        let mut pairs = BTreeMap::<_, Vec<String>>::new();
        let new_digest = new.map(|new| &new.release.bundle.digest);
        for (site, ordered) in &after.sites {
            let old = before.sites.get(site);
            if old == Some(ordered) && new_digest != Some(&ordered.digest) {
                continue;
            }
            pairs.entry((old, ordered)).or_default().push(site.clone());
            for key in &ordered.kept_secrets {
                let sites = plan.kept_secrets.entry(key.clone()).or_default();
                sites.push(site.clone());
            }
        }
        // A release that no site gets yet is planned for a new one.
        let defaults = &directory.roster.defaults;
        let for_new =
            new.map(|new| Ordered::new(&Member::default(), &new.release, defaults.clone()));
        if let Some(ordered) = for_new.as_ref().filter(|_| pairs.is_empty()) {
            pairs.insert((None, ordered), Vec::new());
        }
        let mut stacks = Stacks {
            directory,
            new,
            read: BTreeMap::new(),
        };
        let mut groups = BTreeMap::<OrderChange, Vec<String>>::new();
        let total = pairs.len();
        for (done, ((old, ordered), sites)) in pairs.into_iter().enumerate() {
            crate::show_progress("Comparing the sites' orders", done, total);
            let change = stacks.compare(before, after, old, ordered);
            groups.entry(change).or_default().extend(sites);
        }
        for (change, mut sites) in groups {
            sites.sort();
            plan.groups.push(Group { sites, change });
        }
        plan
    }
}

/// Sees a change before any file changes. An error ends the command.
pub trait Review {
    fn plan(&self, plan: &Plan, release: Option<&ReleaseNotes<'_>>) -> CliResult;
    fn waves(&self, waves: &crate::waves::Waves<'_>) -> CliResult;
}

/// Shows nothing.
impl Review for () {
    fn plan(&self, _plan: &Plan, _release: Option<&ReleaseNotes<'_>>) -> CliResult {
        Ok(())
    }

    fn waves(&self, _waves: &crate::waves::Waves<'_>) -> CliResult {
        Ok(())
    }
}

/// The reviewer of a command's plan, and whether the command is a dry run.
#[derive(Clone, Copy)]
pub struct Preview<'a> {
    pub review: &'a dyn Review,
    pub is_dry_run: bool,
}

impl Default for Preview<'_> {
    fn default() -> Self {
        Self {
            review: &(),
            is_dry_run: false,
        }
    }
}

impl Preview<'_> {
    /// Shows how the orders that the command is about to write differ from those `before` it.
    pub(crate) fn show(&self, directory: &Directory, before: &Orders) -> CliResult {
        let plan = Plan::between(directory, before, &Orders::next(directory), None);
        self.review.plan(&plan, None)
    }

    /// A dry run meets the same refusals, and writes nothing.
    pub(crate) fn publish(&self, directory: &mut Directory) -> CliResult {
        if self.is_dry_run {
            directory.settle()
        } else {
            directory.publish()
        }
    }
}

impl<'a> ReleaseNotes<'a> {
    pub(crate) fn of(roster: &Roster, new: &'a NewRelease<'_>) -> CliResult<Self> {
        let release = &new.release;
        let mut overridden_secrets = Vec::new();
        let mut project_secrets = Vec::new();
        for (key, content) in &release.sealed.secrets {
            match roster.defaults.secrets.get(key) {
                Some(default) if default == content => {}
                Some(_) => overridden_secrets.push(key.as_str()),
                None => project_secrets.push(key.as_str()),
            }
        }
        Ok(Self {
            name: &release.name,
            size: release.bundle.size,
            overridden_secrets,
            project_secrets,
            withheld: skep_site_control::some_of(&roster.withheld_names()),
            missing_platforms: missing_platforms(roster, &new.bundle)?,
        })
    }
}

fn compare_services(
    mut before: BTreeMap<String, Service>,
    after: BTreeMap<String, Service>,
) -> Vec<ServicePlan> {
    let alone = |name, change| ServicePlan {
        name,
        change,
        details: Vec::new(),
        lost_mounts: Vec::new(),
    };
    let mut plans = Vec::new();
    for (name, service) in after {
        let Some(old) = before.remove(&name) else {
            let mut details = service_details(&ServiceSpec::default(), &service.spec);
            details.retain(|detail| ["environment", "secrets"].contains(&detail.key));
            plans.push(ServicePlan {
                details,
                ..alone(name, ServiceChange::New)
            });
            continue;
        };
        let change = if old.spec == service.spec && old.image == service.image {
            ServiceChange::Unchanged
        } else if old.image == service.image {
            ServiceChange::NewSettings
        } else {
            ServiceChange::NewImage
        };
        let targets = data_targets(&service.spec);
        plans.push(ServicePlan {
            name,
            change,
            details: service_details(&old.spec, &service.spec),
            lost_mounts: data_targets(&old.spec)
                .difference(&targets)
                .cloned()
                .collect(),
        });
    }
    plans.extend(
        before
            .into_keys()
            .map(|name| alone(name, ServiceChange::Removed)),
    );
    plans
}

fn missing_platforms(roster: &Roster, bundle: &Bundle) -> CliResult<Vec<MissingPlatform>> {
    let mut missing = Vec::new();
    let images = bundle.images()?;
    for platform in reported_platforms(roster) {
        let runs = |name: &String| {
            let mut own = images
                .iter()
                .filter(|image| image.name.as_ref() == Some(name));
            own.any(|image| {
                image.platform.architecture.is_empty() || platform.rank(&image.platform).is_some()
            })
        };
        if let Some(name) = images
            .iter()
            .flat_map(|image| &image.name)
            .find(|name| !runs(name))
        {
            missing.push(MissingPlatform {
                platform,
                image: name.clone(),
            });
        }
    }
    Ok(missing)
}
