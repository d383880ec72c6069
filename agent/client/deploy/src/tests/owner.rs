//! The owner's side of the test: a project in two releases, and each way to deploy it.

use super::STACK;
use super::images::{Computer, IMAGE};
use crate::project::{self, Target};
use crate::rollout::Screen;
use crate::service::WaitOptions;
use crate::{bundle, stack};
use skep_client::Client;
use skep_compose::BundleSettings;
use skep_console::Interrupt;
use skep_console::exit::CliResult;
use skep_images::bundle::{BundleOptions, Source};
use skep_project::images::PullPolicy;
use skep_project::{Contents, Project, Reading};
use skep_types::bundle::BundleOrigin;
use std::collections::BTreeSet;
use std::fs;
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Compose,
    Up,
    Stack,
    Bundle,
}

pub(super) struct Owner {
    directory: TempDir,
    pub(super) computer: Computer,
    pub(super) way: Way,
    pub(super) replicates: bool,
    pub(super) is_dry_run: bool,
}

impl Owner {
    pub(super) fn new(way: Way) -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            computer: Computer::with_release(0),
            way,
            replicates: false,
            is_dry_run: false,
        }
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Each release has another image and other files, and replaces one service with a new one.
    pub(super) fn write_release(&mut self, release: u32) {
        let bind = "./html:/html";
        let replicates = if self.replicates {
            "x-skep-replicate: true"
        } else {
            ""
        };
        let file = format!(
            "
{replicates}
services:
  web:
    image: {IMAGE}
    volumes: [data:/data, {bind}]
    secrets: [token]
  worker{release}:
    image: {IMAGE}
volumes:
  data:
secrets:
  token:
    file: token.txt
"
        );
        fs::write(self.path("compose.yaml"), file).unwrap();
        fs::write(self.path("token.txt"), "secret").unwrap();
        fs::create_dir_all(self.path("html")).unwrap();
        fs::write(self.path("html/index.html"), release.to_string()).unwrap();
        self.computer = Computer::with_release(release);
        if self.way == Way::Bundle {
            self.write_bundle().unwrap();
        }
    }

    fn load(&self) -> CliResult<Project> {
        let reading = Reading {
            is_compose: true,
            interpolates: true,
            is_quiet: true,
            leaves_site_variables: false,
            defers_env_files: false,
            named_services: &[],
            explains_choices: false,
            env_files: &[],
            dir: None,
            profiles: &[],
        };
        Project::load(
            &[self.path("compose.yaml")],
            Some(STACK.to_owned()),
            reading,
        )
    }

    /// [`bundle::create`] would encrypt the secrets with a key that is slow to derive.
    fn write_bundle(&self) -> CliResult {
        let mut project = self.load()?;
        let files = skep_project::files::carry(&mut project, &[])?;
        let contents = Contents::read(&project, &BundleSettings::default(), true)?;
        let (secrets, passphrase) = skep_bundle::passphrase::encrypt_once(&contents.secrets)?;
        fs::write(self.path("passphrase"), passphrase)?;
        let images = [contents.images, files.names()].concat();
        let sources: [Box<dyn Source>; 2] =
            [Box::new(files), Box::new(self.computer.images.clone())];
        let options = BundleOptions {
            stack: contents.stack_file.as_bytes(),
            secrets: Some(&secrets),
            images: &images,
            platforms: &[],
            sources: &sources,
            base: None,
            spool: &self.directory.path().join("spool"),
            is_uncompressed: false,
            key: None,
            comment: "",
        };
        skep_project::write_bundle(self.path("shop.skep").as_ref(), &options)
    }

    pub(super) fn deploy(&self, client: &Client) -> CliResult {
        let interrupt = &Interrupt::install(true)?;
        let wait = WaitOptions {
            program: "skep",
            is_quiet: true,
            interrupt,
        };
        let wait = Some(&wait);
        match self.way {
            Way::Compose | Way::Up => self.deploy_project(client, interrupt),
            Way::Stack => {
                let options = stack::Options {
                    prunes: true,
                    is_quiet: true,
                    ..stack::Options::default()
                };
                let prepared = stack::prepare(client, self.load()?, None)?;
                stack::deploy(client, prepared, options, wait).map(drop)
            }
            Way::Bundle => {
                let mut options = bundle::Options {
                    path: self.path("shop.skep").into(),
                    prunes: Some(true),
                    is_quiet: true,
                    ..bundle::Options::default()
                };
                options.passphrase.file = Some(self.path("passphrase"));
                bundle::deploy(client, &options, wait).map(drop)
            }
        }
    }

    fn deploy_project(&self, client: &Client, interrupt: &Interrupt) -> CliResult {
        let mut options = project::Options::new(BTreeSet::new());
        options.removes_orphans = true;
        options.images.is_dry_run = self.is_dry_run;
        options.computer.docker_context = Some("default".to_owned());
        if self.way == Way::Up {
            options.origin = BundleOrigin::Project;
            options.images.default_pull = PullPolicy::Newer;
        }
        let mut target = Target::survey(client, STACK, self.is_dry_run)?;
        let mut project = self.load()?;
        project.prepare(STACK)?;
        let mut screen = Screen::for_compose(client, true);
        let deployed =
            project::run_from(&self.computer, project, &mut target, &options, &mut screen)?;
        let Some(accepted) = deployed.accepted else {
            return Ok(());
        };
        screen.finish(STACK, &accepted.report, interrupt)
    }
}
