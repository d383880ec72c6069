//! `scale`: gives services other numbers of containers than their files do.

use super::Compose;
use super::converge::{ConvergeOptions, CreateOptions};
use super::scope::no_such_service;
use super::wait::WaitOptions;
use skep_console::exit::CliResult;
use skep_model::project::Verb;
use skep_project::Project;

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

    fn scale_deployed(&self, named: &[String], scales: &[Scale]) -> CliResult {
        let (scope, deployed) = self.open_to_change(named)?;
        let wait = WaitOptions::default();
        let mut request = self.request(&[], wait);
        for Scale { key, replicas } in scales {
            let service = deployed.service_by_key(key);
            let name = &service.ok_or_else(|| no_such_service(key))?.spec.name;
            request.order.services.insert(name.clone());
            request.order.replicas.insert(name.clone(), *replicas);
        }
        self.operate(&scope.name, Verb::Scale, &request, wait)
    }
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
        service.scale(*replicas);
    }
    Ok(())
}
