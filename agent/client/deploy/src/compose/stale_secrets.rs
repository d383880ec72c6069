//! Names the services whose secrets or configs have been edited since their deploy. Compose mounts those
//! files, so its `start` and `restart` bring an edit, whereas skep needs a deploy for that.

use super::Compose;
use super::container::service_key;
use super::deployed::DeployedProject;
use super::scope::Scope;
use crate::look::go_on_without;
use skep_console::exit::{self, CliResult};
use skep_model::stack::ServiceAction;
use skep_types::service::Service;
use std::path::Path;

impl Compose<'_> {
    pub(super) fn warn_of_stale_secrets(&self, scope: &Scope, services: &[&Service]) {
        match self.services_with_stale_secrets(scope, services) {
            Ok(keys) => {
                for key in keys {
                    exit::warn(&format!(
                        "WARNING: service {key} keeps the deployed version of a secret or config that \
                         you have changed: \"skep compose up -d {key}\" gives it a new container with yours"
                    ));
                }
            }
            Err(error) => go_on_without(
                "cannot tell whether a secret or config has changed since its deploy",
                &error.message,
            ),
        }
    }

    /// The API returns no secret's content, so the leader compares the files in a dry-run deploy.
    fn services_with_stale_secrets(
        &self,
        scope: &Scope,
        services: &[&Service],
    ) -> CliResult<Vec<String>> {
        let is_user = |service: &Service| {
            let container = &service.spec.task_template.container_spec;
            let is_named = services.iter().any(|named| named.id == service.id);
            is_named && !(container.secrets.is_empty() && container.configs.is_empty())
        };
        let has_users = services.iter().any(|service| is_user(service));
        let Some(files) = scope.files.as_ref().filter(|_| has_users) else {
            return Ok(Vec::new());
        };
        let specs = files.loaded.specs(&scope.name);
        let mut specs = specs.map_err(|problem| problem.to_string())?;
        // Reading a pipe could wait for ever.
        specs.files.retain(|file| {
            let path = file.path.as_ref();
            path.is_some_and(|path| Path::new(path).is_file())
        });
        if specs.files.is_empty() {
            return Ok(Vec::new());
        }
        for file in &mut specs.files {
            file.spec.data = skep_project::read_content(file)?;
        }
        let deployed = DeployedProject::read(self.client, &scope.name)?;
        let users = deployed.services_where(is_user);
        specs.networks.clear();
        specs.services = users.iter().map(|user| user.spec.clone()).collect();
        for spec in &mut specs.services {
            let container = &mut spec.task_template.container_spec;
            // The leader gives a reference without an ID the version that has its name.
            for secret in &mut container.secrets {
                secret.secret_id.clear();
            }
            for config in &mut container.configs {
                config.config_id.clear();
            }
        }
        let mut request = skep_bundle::specs::request(&specs);
        request.options.dry_run = true;
        request.options.rotate = true;
        let report = match self.client.deploy_stack(&scope.name, &request) {
            // An operator's key cannot deploy, so its owner has no edit to expect.
            Err(error) if error.status == Some(403) => return Ok(Vec::new()),
            report => report?,
        };
        let is_stale = |user: &&&Service| {
            report.changes.iter().any(|change| {
                change.service == user.spec.name && change.action == ServiceAction::Recreate
            })
        };
        let stale = users.iter().filter(is_stale);
        Ok(stale
            .map(|user| service_key(&user.spec).to_owned())
            .collect())
    }
}
