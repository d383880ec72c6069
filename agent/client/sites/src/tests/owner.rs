//! An owner's computer in a temporary directory. It also plays the sites, whose keys it has.

use super::webdav::{Files, WebDav};
use crate::channel::{self, ChannelOptions};
use crate::directory::Directory;
use crate::members::{self, NamedSites, SiteFiles};
use crate::plan::{Plan, Preview, ReleaseNotes, Review};
use crate::project::ProjectOptions;
use crate::release::{self, ReleaseOptions, Released, Secrecy};
use crate::set::{self, Changes, SetOptions};
use crate::waves::{RolloutOptions, RolloutStatus, Waves};
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::CliResult;
use skep_images::bundle::{BundleOptions, ProjectImages};
use skep_model::site::{DeployedRelease, Enrolment, JobState, JobStatus, KeyPair, Order, Report};
use skep_site_control::{Roster, Settings};
use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

pub(super) struct Owner {
    home: tempfile::TempDir,
    /// The sites' directory.
    pub(super) dir: PathBuf,
    /// What the last plan has shown.
    pub(super) planned: RefCell<Plan>,
    reports_written: Cell<u64>,
}

impl Review for Owner {
    fn plan(&self, plan: &Plan, _release: Option<&ReleaseNotes<'_>>) -> CliResult {
        self.planned.replace(plan.clone());
        Ok(())
    }

    fn waves(&self, _waves: &Waves<'_>) -> CliResult {
        Ok(())
    }
}

pub(super) fn value(name: &str, value: &str) -> Settings {
    Settings {
        values: [(name.to_owned(), value.to_owned())].into(),
        ..Settings::default()
    }
}

/// Returns the files below `root/dir`, by their paths from `root`.
pub(super) fn files_in(root: &Path, dir: &str) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(root.join(dir)).unwrap().flatten() {
        let path = format!("{dir}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            files.extend(files_in(root, &path));
        } else {
            files.insert(path, fs::read(entry.path()).unwrap());
        }
    }
    files
}

/// Returns an image whose one layer has one file.
fn image_with(content: &[u8]) -> ProjectImages {
    let mut layer = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(content.len() as u64);
    layer.append_data(&mut header, "file", content).unwrap();
    let mut images = ProjectImages::default();
    images.add(layer.into_inner().unwrap()).unwrap();
    images
}

impl Owner {
    pub(super) fn without_channel() -> Self {
        let home = tempfile::tempdir().unwrap();
        Self {
            dir: home.path().join("shops"),
            home,
            planned: RefCell::default(),
            reports_written: Cell::default(),
        }
    }

    pub(super) fn init(&self, url: &str, upload: Option<&str>) -> CliResult {
        let options = ChannelOptions {
            url: Some(url),
            upload,
            webhook: None,
        };
        channel::init(&self.dir, &options, Settings::default()).map(drop)
    }

    pub(super) fn new(url: &str, upload: Option<&str>, sites: &[&str]) -> Self {
        let owner = Self::without_channel();
        owner.init(url, upload).unwrap();
        for site in sites {
            owner.add(site).unwrap();
        }
        owner
    }

    pub(super) fn with_sticks(sites: &[&str]) -> Self {
        Self::new("none", None, sites)
    }

    pub(super) fn sharing(server: &WebDav, sites: &[&str]) -> Self {
        Self::new(&server.url("site"), Some(&server.url("owner")), sites)
    }

    /// Returns another computer, which has only `sites.key`.
    pub(super) fn colleague(&self) -> Self {
        let colleague = Self::without_channel();
        fs::create_dir(&colleague.dir).unwrap();
        fs::copy(self.dir.join("sites.key"), colleague.dir.join("sites.key")).unwrap();
        colleague
    }

    /// Writes a file beside the sites' directory, and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    pub(super) fn roster(&self) -> Roster {
        Directory::open(&self.dir).unwrap().roster
    }

    pub(super) fn public(&self, dir: &str) -> Files {
        files_in(&self.dir.join("public"), dir)
    }

    pub(super) fn add(&self, site: &str) -> CliResult<SiteFiles> {
        members::add(
            &self.dir,
            &NamedSites::read(&[site.to_owned()], None, &Settings::default())?,
        )
    }

    pub(super) fn set(&self, site: &str, settings: &Settings) -> CliResult {
        let named = NamedSites::read(&[site.to_owned()], None, settings)?;
        set::set(&self.dir, &Changes::Sites(named), &SetOptions::default()).map(drop)
    }

    pub(super) fn step(&self) -> CliResult<RolloutStatus> {
        let stepped = crate::step::step(&self.dir)?;
        stepped.failure.map_or(Ok(stepped.rollout), Err)
    }

    pub(super) fn preview(&self) -> Preview<'_> {
        Preview {
            review: self,
            is_dry_run: false,
        }
    }

    pub(super) fn options(&self) -> ReleaseOptions<'_> {
        ReleaseOptions {
            defaults: Settings::default(),
            rollout: RolloutOptions::default(),
            secrecy: Secrecy::default(),
            preview: self.preview(),
        }
    }

    /// Writes `shop.NUMBER.skep`, whose image has a file with this content.
    pub(super) fn bundle(&self, number: u8, content: &[u8]) -> PathBuf {
        let image = image_with(content);
        let names = image.names();
        let stack = format!(
            "services: {{web: {{image: '{}', command: [echo, '{number}']}}}}",
            names[0]
        );
        let path = self.home.path().join(format!("shop.{number}.skep"));
        let options = BundleOptions {
            stack: stack.as_bytes(),
            secrets: None,
            images: &names,
            platforms: &[],
            sources: &[Box::new(image)],
            base: None,
            spool: &path.with_extension("spool"),
            is_uncompressed: false,
            key: None,
            comment: "",
        };
        skep_project::write_bundle(&path, &options).unwrap();
        path
    }

    pub(super) fn release(&self, number: u8) -> CliResult<Released> {
        release::release_bundle(&self.dir, &self.bundle(number, b"page"), &self.options())
    }

    /// Releases to berlin first, and to the others as soon as that one runs it.
    pub(super) fn release_in_waves(&self, number: u8, max_failures: &str) {
        let mut label = Settings::default();
        crate::settings::set_label(&mut label, "ring", "test").unwrap();
        self.set("berlin", &label).unwrap();
        let mut options = self.options();
        options.rollout.waves = Some("ring=test");
        options.rollout.soak_nanoseconds = Some(0);
        options.rollout.max_failures = Some(max_failures);
        release::release_bundle(&self.dir, &self.bundle(number, b"page"), &options).unwrap();
    }

    /// Releases a Compose file as the project `shop`. `IMAGE` in it stands for an image's name.
    pub(super) fn release_project(
        &self,
        text: &str,
        options: &ReleaseOptions<'_>,
    ) -> CliResult<Released> {
        let image = image_with(b"page");
        let files = [self.write(
            "compose.yaml",
            &text.replace("IMAGE", &format!("'{}'", image.names()[0])),
        )];
        let archive = self.home.path().join("image.tar");
        image.write_archive(File::create(&archive)?)?;
        let mut project = ProjectOptions {
            files: &files,
            name: Some("shop"),
            ..ProjectOptions::default()
        };
        project.sources.from = vec![format!("oci-archive:{}", archive.display())];
        let no_node = Host::Unix(self.home.path().join("no.sock").display().to_string());
        release::release_project(&Client::new(no_node), &self.dir, &project, options)
    }

    /// Returns what the site's card has.
    pub(super) fn enrolment(&self, site: &str) -> Enrolment {
        let file = self.dir.join(format!("sites/{site}/founder/site.json"));
        skep_channel::parse_enrolment(&fs::read_to_string(file).unwrap()).unwrap()
    }

    /// Opens the site's order in `public`, as its card would.
    pub(super) fn order(&self, site: &str) -> Order {
        let file = &self.public("orders")[&skep_channel::order_path(site)];
        skep_channel::open_order(file, &self.enrolment(site), &KeyPair::default()).unwrap()
    }

    /// Returns the name of the release in that order.
    pub(super) fn ordered_release(&self, site: &str) -> String {
        self.order(site).deployment.unwrap().job.name
    }

    /// Has a site report that its job has failed, and that it still runs the release of its last report.
    pub(super) fn report_failure(&self, server: &WebDav, site: &str) {
        let path = skep_channel::report_path(site);
        let enrolment = self.enrolment(site);
        let read = || skep_channel::open_report(&server.state().files[&path], site, &enrolment.key);
        let running = read().unwrap().running;
        self.report(server, site, JobState::Failed);
        let report = Report {
            running,
            ..read().unwrap()
        };
        let file = skep_channel::seal_report(&enrolment, report).unwrap();
        server.state().files.insert(path, file);
    }

    /// Has a site report the `state` of the release in its order.
    pub(super) fn report(&self, server: &WebDav, site: &str, state: JobState) {
        let order = self.order(site);
        let deployment = order.deployment.unwrap();
        let release = DeployedRelease {
            name: deployment.job.name,
            digest: deployment.bundle.digest,
            revision: 1,
        };
        self.reports_written.set(self.reports_written.get() + 1);
        let report = Report {
            serial: order.serial,
            swarm: site.to_owned(),
            sequence: self.reports_written.get(),
            running: (state == JobState::Running).then_some(release),
            deployment: JobStatus {
                id: deployment.job.id,
                state,
                working_seconds: 60,
                ..JobStatus::default()
            },
            ..Report::default()
        };
        let file = skep_channel::seal_report(&self.enrolment(site), report).unwrap();
        server
            .state()
            .files
            .insert(skep_channel::report_path(site), file);
    }
}
