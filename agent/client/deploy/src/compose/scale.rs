//! `scale`: gives services other numbers of containers than their files do.

use super::Compose;
use super::container::Container;
use super::converge::{ConvergeOptions, CreateOptions};
use super::deployed::DeployedProject;
use super::scope::no_such_service;
use super::wait::{Settling, WaitOptions};
use crate::names::full_name;
use skep_console::exit::{self, CliResult};
use skep_model::ServiceSpec;
use skep_project::Project;
use skep_types::service::Service;
use std::collections::{BTreeMap, BTreeSet};

pub struct Scale {
    pub key: String,
    pub replicas: u64,
}

impl Compose<'_> {
    pub fn scale(&self, scales: &[Scale], create: CreateOptions) -> CliResult {
        let named: Vec<String> = scales.iter().map(|scale| scale.key.clone()).collect();
        // An operator may scale a service as it runs, and may not deploy the files.
        let probe = self.client.latest_loads(&[]);
        if probe.is_err_and(|error| error.status == Some(403)) {
            return self.scale_deployed(&named, scales);
        }
        let (mut files, target) = self.open_to_deploy(&named)?;
        set_scales(&mut files, scales)?;
        let options = ConvergeOptions {
            named: &named,
            create,
            ..ConvergeOptions::default()
        };
        self.converge(files, target, &options)
    }

    /// Changes only the number of a service's containers.
    pub(super) fn scale_service(&self, service: &Service, replicas: u64) -> CliResult {
        self.update("Scaling", service, |spec| {
            spec.start();
            spec.set_replicas(replicas);
        })
    }

    fn scale_deployed(&self, named: &[String], scales: &[Scale]) -> CliResult {
        let (scope, deployed) = self.open_to_change(named)?;
        let mut services = Vec::new();
        for Scale { key, replicas } in scales {
            let service = deployed
                .service_by_key(key)
                .filter(|service| service.spec.mode.replicated.is_some())
                .ok_or_else(|| format!("service {key} is not deployed with replicas"))?;
            self.scale_service(service, *replicas)?;
            services.push(service);
        }
        let settling = Settling {
            project: &scope.name,
            services: &services,
            stopping: &[],
            options: WaitOptions::default(),
        };
        settling.wait(self)
    }
}

/// Under Compose, the containers that `--no-recreate` adds have the files' definition.
pub(super) fn warn_of_kept_definition(service: &Service, replicas: u64) {
    if replicas > service.spec.mode.replicas() {
        exit::warn(&format!(
            "WARNING: the new containers of service {} get its deployed definition, and no change of \
             your files: \"skep compose up -d\" replaces them one by one",
            service.spec.name
        ));
    }
}

/// Returns the number of containers of each replicated service, by its full name.
pub(super) fn stated_scales(files: &Project, project: &str) -> BTreeMap<String, u64> {
    let services = files.loaded.stack.services.iter();
    services
        .filter(|(_, service)| matches!(service.deploy.mode.as_str(), "" | "replicated"))
        .map(|(key, service)| {
            (
                full_name(project, key),
                service.deploy.replicas.unwrap_or(1),
            )
        })
        .collect()
}

/// Returns the containers of the `services` for which the `scales` have no place.
pub(super) fn scaled_away(
    deployed: &DeployedProject,
    services: &BTreeSet<String>,
    scales: &BTreeMap<String, u64>,
) -> Vec<Container> {
    let mut containers = deployed.containers(&deployed.services_named(services));
    containers.retain(|container| {
        let scale = scales.get(&container.service.spec.name);
        scale.is_some_and(|replicas| container.number > *replicas)
    });
    containers
}

pub(super) fn has_other_scale(spec: &ServiceSpec, replicas: u64) -> bool {
    spec.mode.replicated.is_some()
        && spec.stopped_replicas().unwrap_or(spec.mode.replicas()) != replicas
}

pub(super) fn set_scales(project: &mut Project, scales: &[Scale]) -> CliResult {
    for Scale { key, replicas } in scales {
        let service = project.loaded.stack.services.get_mut(key);
        let service = service.ok_or_else(|| no_such_service(key))?;
        if *replicas > 1 && !service.container_name.is_empty() {
            return Err(format!(
                "service {key} has a container_name, which only one container can have: remove it to scale"
            )
            .into());
        }
        service.deploy.replicas = Some(*replicas);
    }
    Ok(())
}
