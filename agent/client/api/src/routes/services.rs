//! The routes of services and their tasks.

use crate::filters::Filters;
use crate::{Client, Query, RequestBody, RequestResult, percent_encode, stale_version};
use hyper::Method;
use serde::{Serialize, de::DeserializeOwned};
use skep_bundle::pin;
use skep_model::ServiceSpec;
use skep_types::service::{CreateResponse, Service, UpdateResponse};
use skep_types::task::Task;

#[derive(Clone, Copy, Default)]
pub struct UpdateServiceOptions<'a> {
    /// The encoded credentials for the image's registry.
    pub registry_auth: Option<&'a str>,
    /// Without new credentials, the service keeps those of its current spec.
    pub keeps_registry_auth: bool,
    /// The update changes a value that the caller has only read in redacted form.
    pub changes_redacted: bool,
    /// The daemon ignores the spec, and returns to the previous one.
    pub rolls_back: bool,
}

pub(super) fn service_path(name: &str, rest: &str) -> String {
    format!("/services/{}{rest}", percent_encode(name))
}

pub(super) fn task_path(id: &str, rest: &str) -> String {
    format!("/tasks/{}{rest}", percent_encode(id))
}

impl Client {
    pub fn services(&self, filters: &Filters) -> RequestResult<Vec<Service>> {
        self.get_as(&Query::new().filters(filters).append_to("/services"))
    }

    /// Like [`Self::services`], with the counts of each service's tasks.
    pub fn services_with_status(&self, filters: &Filters) -> RequestResult<Vec<Service>> {
        let query = Query::new().with("status", "true").filters(filters);
        self.get_as(&query.append_to("/services"))
    }

    pub fn inspect_service(&self, name: &str) -> RequestResult<Service> {
        self.get_as(&service_path(name, ""))
    }

    /// Returns a service whose specs keep the members that this client does not know.
    pub fn inspect_service_raw(&self, name: &str) -> RequestResult<Service<serde_json::Value>> {
        self.get_as(&service_path(name, ""))
    }

    /// Returns a service as the daemon's own JSON, with the defaults filled in.
    pub fn inspect_service_text(&self, name: &str) -> RequestResult<String> {
        self.get_text(&service_path(name, "?insertDefaults=true"))
    }

    pub fn create_service(
        &self,
        spec: &impl Serialize,
        registry_auth: Option<&str>,
    ) -> RequestResult<CreateResponse> {
        let body = RequestBody::json(spec)?;
        self.request_with_auth(registry_auth, Method::POST, "/services/create", body)?
            .decode()
    }

    /// Replaces the spec of the service that the caller `read`. Fails if another update has changed it since.
    pub fn update_service<S: DeserializeOwned + Default + PartialEq>(
        &self,
        read: &Service<S>,
        spec: &impl Serialize,
        options: UpdateServiceOptions<'_>,
    ) -> RequestResult<UpdateResponse> {
        let mut query = Query::new().flag("changesRedacted", options.changes_redacted);
        if options.keeps_registry_auth {
            query = query.with("registryAuthFrom", "spec");
        }
        if options.rolls_back {
            query = query.with("rollback", "previous");
        }
        let submit = |version: u64| {
            let query = query.clone().with("version", version.to_string());
            let path = query.append_to(&service_path(&read.id, "/update"));
            let body = RequestBody::json(spec)?;
            self.request_with_auth(options.registry_auth, Method::POST, &path, body)?
                .decode()
        };
        retry_while_unchanged(read, submit, || self.get_as(&service_path(&read.id, "")))
    }

    /// Adds the default tag to the image and, with `resolve`, pins its digest and platforms. Returns a
    /// warning if the daemon finds no digest, or sends one.
    pub fn pin_image(
        &self,
        spec: &mut ServiceSpec,
        resolve: bool,
        auth: Option<&str>,
    ) -> RequestResult<Option<String>> {
        let image = pin::normalise_name(spec).to_owned();
        if !resolve {
            return Ok(None);
        }
        match self.resolve_image(spec, auth) {
            // Neither a request without an answer nor a conflict among the nodes is about the registry.
            Err(error) if error.status.is_some_and(|status| status != 409) => Ok(Some(format!(
                "image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} independently,\npossibly leading to different nodes running different\nversions of the image.\n"
            ))),
            answer => answer,
        }
    }

    /// Pins the digest and the platforms of the image, or fails. Returns the daemon's warning.
    pub fn resolve_image(
        &self,
        spec: &mut ServiceSpec,
        auth: Option<&str>,
    ) -> RequestResult<Option<String>> {
        let distribution = self.inspect_distribution(pin::normalise_name(spec), auth)?;
        let digest = distribution.descriptor.map(|descriptor| descriptor.digest);
        pin::to_digest(spec, digest, distribution.platforms);
        Ok(distribution.warning.filter(|text| !text.is_empty()))
    }

    /// Lets a service start on the data that is there now. Returns a sentence for each volume or path
    /// that it has waited for.
    pub fn accept_data(&self, name: &str) -> RequestResult<Vec<String>> {
        let path = format!("/skep/v1{}", service_path(name, "/accept-data"));
        self.post_as(&path, &())
    }

    pub fn remove_service(&self, name: &str) -> RequestResult<()> {
        self.delete(&service_path(name, "")).map(drop)
    }

    pub fn tasks(&self, filters: &Filters) -> RequestResult<Vec<Task>> {
        self.get_as(&Query::new().filters(filters).append_to("/tasks"))
    }

    pub fn inspect_task(&self, id: &str) -> RequestResult<Task> {
        self.get_as(&task_path(id, ""))
    }
}

/// Calls `submit` with the version that was `read`, and again with a newer version of the same spec.
fn retry_while_unchanged<S: PartialEq, T>(
    read: &Service<S>,
    mut submit: impl FnMut(u64) -> RequestResult<T>,
    mut inspect: impl FnMut() -> RequestResult<Service<S>>,
) -> RequestResult<T> {
    stale_version::retry(read.version.index, &mut submit, &mut || {
        let current = inspect().ok()?;
        let is_unchanged = current.spec == read.spec
            && current.previous_spec == read.previous_spec
            && current.job_status == read.job_status;
        is_unchanged.then_some(current.version.index)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{JobStatus, Version};

    const STALE: &str = "update out of sequence";

    fn service(index: u64, spec: &'static str) -> Service<&'static str> {
        Service {
            version: Version { index },
            spec,
            ..Service::default()
        }
    }

    /// Updates version 1 of the spec "a" on a daemon that accepts only the version `accepted`.
    /// Returns whether that succeeded, and the versions that were sent.
    fn update(
        accepted: u64,
        refusal: &str,
        mut inspect: impl FnMut() -> Service<&'static str>,
    ) -> (bool, Vec<u64>) {
        let mut sent = Vec::new();
        let submit = |version| {
            sent.push(version);
            if version == accepted {
                Ok(())
            } else {
                let status = hyper::StatusCode::INTERNAL_SERVER_ERROR;
                let host = crate::host::Host::Tcp("node:2375".to_owned());
                Err(crate::response_error(
                    status,
                    refusal.as_bytes(),
                    &host,
                    "/services",
                ))
            }
        };
        let result = retry_while_unchanged(&service(1, "a"), submit, || Ok(inspect()));
        (result.is_ok(), sent)
    }

    #[test]
    fn an_update_is_retried_after_a_step_of_a_rollout() {
        assert_eq!(update(5, STALE, || service(5, "a")), (true, vec![1, 5]));
    }

    #[test]
    fn an_update_is_not_retried_after_another_update() {
        let changed_back = Service {
            previous_spec: Some("b"),
            ..service(5, "a")
        };
        let run_again = Service {
            job_status: Some(JobStatus::default()),
            ..service(5, "a")
        };
        for current in [service(5, "b"), changed_back, run_again] {
            assert_eq!(update(5, STALE, || current.clone()), (false, vec![1]));
        }
    }

    #[test]
    fn other_errors_are_not_retried() {
        assert_eq!(update(5, "disk full", || service(5, "a")), (false, vec![1]));
        assert_eq!(update(5, STALE, || service(1, "a")), (false, vec![1]));
    }

    #[test]
    fn retries_are_bounded() {
        let mut index = 1;
        let advance = || {
            index += 1;
            service(index, "a")
        };
        assert_eq!(update(0, STALE, advance), (false, vec![1, 2, 3, 4, 5, 6]));
    }
}
