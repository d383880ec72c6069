//! The `/services` routes.

use super::read_state;
use super::spec::{canonicalize, spec_json};
use crate::http::filters::Filters;
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::Router;
use hyper::StatusCode;
use serde_json::Value;
use skep_backend::{SwarmRequests, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply};
use skep_control::request::insert_defaults;
use skep_control::view::ServiceCounts;
use skep_model::Notice;
use skep_model::{RegistryLogin, Service, ServiceSpec, UpdateStatus};
use skep_types::service::{self as types, CreateResponse, Port, UpdateResponse};

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get("/services", list);
    router.post("/services/create", create);
    router.get("/services/{id}", inspect);
    router.delete("/services/{id}", remove);
    router.post("/services/{id}/update", update);
    router.post("/skep/v1/services/{id}/accept-data", accept_data);
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    let with_status = call.query.flag("status");
    let services: Vec<(Service, Option<ServiceCounts>)> = read_state(&call.node, move |view| {
        let matching = view
            .state()
            .services()
            .filter(|service| matches_filters(&filters, service));
        Ok(matching
            .map(|s| (s.clone(), with_status.then(|| view.counts(s))))
            .collect())
    })
    .await?;
    let is_trusted = call.origin.is_trusted();
    let services = services.into_iter().map(move |(mut service, counts)| {
        if !is_trusted {
            super::redact::service(&mut service);
        }
        types::Service {
            service_status: counts.map(service_status),
            ..service_body(&service)
        }
    });
    Ok(response::json_list(services))
}

/// Parses the request's spec and returns warnings about settings that tasks will ignore or fail on.
async fn read_spec<B>(call: &mut Call<B>) -> Result<(ServiceSpec, Vec<String>)> {
    let body: Value = call.json().await?;
    let mut warnings = crate::ignored::service_warnings(&body);
    let spec: ServiceSpec = crate::http::request::from_value(body)?;
    warnings.extend(spec_warnings(&spec)?);
    Ok((spec, warnings))
}

/// Checks the drivers and their options, which the engine does not know.
pub(super) fn spec_warnings(spec: &ServiceSpec) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let driver = spec
        .task_template
        .log_driver
        .as_ref()
        .map_or("", |log_driver| &log_driver.name);
    if !driver.is_empty() && !skep_backend::LOG_DRIVERS.contains(&driver) {
        let error = skep_backend::unknown_log_driver(driver);
        let drivers = skep_backend::LOG_DRIVERS.join(", ");
        warnings.push(format!(
            "every task will be rejected: {error}: use one of {drivers}"
        ));
    }
    for network in &spec.task_template.networks {
        warnings.extend(skep_backend::endpoint_options::check(
            &skep_model::EndpointSettings {
                driver_opts: network.driver_opts.clone(),
                ..Default::default()
            },
        )?);
    }
    Ok(warnings)
}

async fn create<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let (spec, mut warnings) = read_spec(&mut call).await?;
    check_image_reference(&spec)?;
    let image = spec.task_template.container_spec.image.clone();
    let request = Request::ServiceCreate(Box::new(canonicalize(spec)));
    let request = with_login(&call, &image, request)?;
    match call.node.request(request).await? {
        RequestReply::Service { id, warnings: more } => {
            warnings.extend(as_lines(more));
            Ok(response::created(&CreateResponse {
                id: id.to_string(),
                warnings,
                ..CreateResponse::default()
            }))
        }
        other => Err(Error::internal(format!(
            "unexpected response to service create: {other:?}"
        ))),
    }
}

/// Wraps the request with the client's registry credentials, if it sent any.
fn with_login<B>(call: &Call<B>, image: &str, request: Request) -> Result<Request> {
    let Some(login) = call.login()? else {
        return Ok(request);
    };
    let login = stored_login(login, image)?;
    let request = Box::new(request);
    Ok(Request::WithLogin { login, request })
}

pub(super) fn stored_login(login: skep_registry::Login, image: &str) -> Result<RegistryLogin> {
    let login = serde_json::to_vec(&bind_to_registry(login, image));
    login
        .map(RegistryLogin)
        .map_err(|e| Error::internal(e.to_string()))
}

/// Binds credentials to the image's registry. Clients may omit the server address or send any
/// value, and a later image may come from another registry.
fn bind_to_registry(mut login: skep_registry::Login, image: &str) -> skep_registry::Login {
    if let Ok(image) = image.parse::<skep_images::Reference>() {
        login.serveraddress = image.domain;
    }
    login
}

/// Validates the image reference. The engine rejects an empty one.
pub(super) fn check_image_reference(spec: &ServiceSpec) -> Result<()> {
    let image = &spec.task_template.container_spec.image;
    match image.parse::<skep_images::Reference>() {
        Err(_) if !image.is_empty() => Err(Error::invalid(format!(
            "ContainerSpec: {image:?} is not a valid repository/tag"
        ))),
        _ => Ok(()),
    }
}

async fn inspect<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let mut service = read_state(&call.node, move |view| {
        view.state().find_service(&id).cloned()
    })
    .await?;
    if !call.origin.is_trusted() {
        super::redact::service(&mut service);
    }
    if call.query.flag("insertDefaults") {
        service.spec = insert_defaults(&service.spec);
    }
    Ok(response::json(&service_body(&service)))
}

/// Answers with a sentence about each volume or path for which the service has waited.
async fn accept_data<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let service = call.param("id").to_owned();
    match call.node.request(Request::AcceptData { service }).await? {
        RequestReply::Service { warnings, .. } => Ok(response::json(&warnings)),
        other => Err(Error::internal(format!(
            "unexpected response to accept-data: {other:?}"
        ))),
    }
}

async fn remove<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let service = call.param("id").to_owned();
    call.node
        .request(Request::ServiceRemove { service })
        .await?;
    Ok(empty(StatusCode::OK))
}

async fn update<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let version = call.query.version()?;
    let rollback = match call.query.text("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => {
            return Err(Error::invalid(format!(
                "unrecognized rollback option {other}"
            )));
        }
    };
    let (mut spec, mut warnings) = read_spec(&mut call).await?;
    if !rollback {
        check_image_reference(&spec)?;
    }
    let mut service = call.param("id").to_owned();
    if !call.origin.is_trusted() {
        if rollback || call.query.flag("changesRedacted") || call.login()?.is_some() {
            return Err(super::operator::service_refusal(&service));
        }
        (service, spec) =
            super::operator::service_update(&call.node, service, version, &spec).await?;
    }
    let image = if rollback {
        // A rollback uses the previous image, which is not known here.
        String::new()
    } else {
        spec.task_template.container_spec.image.clone()
    };
    let request = Request::ServiceUpdate {
        service,
        version,
        spec: Box::new(canonicalize(spec)),
        rollback,
    };
    let request = with_login(&call, &image, request)?;
    if let RequestReply::Service { warnings: more, .. } = call.node.request(request).await? {
        // They may quote the parts of the spec that are redacted.
        warnings.extend(as_lines(more).filter(|_| call.origin.is_trusted()));
    }
    let warnings = (!warnings.is_empty()).then_some(warnings);
    Ok(response::json(&UpdateResponse { warnings }))
}

fn matches_filters(filters: &Filters, service: &Service) -> bool {
    let mode = &service.spec.mode;
    let mode = match (&mode.global, &mode.replicated_job, &mode.global_job) {
        (Some(_), _, _) => "global",
        (_, Some(_), _) => "replicated-job",
        (_, _, Some(_)) => "global-job",
        _ => "replicated",
    };
    filters.matches_prefix("id", service.id.as_str())
        && filters.matches_prefix("name", &service.spec.name)
        && filters.matches_labels("label", &service.spec.labels)
        && filters.matches_exact("mode", mode)
        && filters.matches_exact("runtime", "container")
}

pub(super) fn service_status(counts: ServiceCounts) -> types::ServiceStatus {
    types::ServiceStatus {
        completed_tasks: counts.completed,
        desired_tasks: counts.desired,
        running_tasks: counts.running,
    }
}

pub(super) fn service_body(service: &Service) -> types::Service<Value> {
    types::Service {
        created_at: service.meta.created_at,
        endpoint: endpoint(service),
        id: service.id.to_string(),
        job_status: service.job,
        previous_spec: service.previous_spec.as_ref().map(spec_json),
        service_status: None,
        spec: spec_json(&service.spec),
        update_status: service.update_status.as_ref().map(update_status),
        updated_at: service.meta.updated_at,
        version: service.meta.version,
    }
}

fn has_networks(spec: &ServiceSpec) -> bool {
    !spec.networks.is_empty() || !spec.task_template.networks.is_empty()
}

fn endpoint(service: &Service) -> types::Endpoint {
    let spec = service.spec.endpoint_spec.clone().unwrap_or_default();
    // A service without ports and without a VIP has an empty endpoint spec.
    let mode = match spec.mode.as_str() {
        "" | "vip" if spec.ports.is_empty() && !has_networks(&service.spec) => "",
        "" => "vip",
        mode => mode,
    };
    let virtual_ips = service.virtual_ips.iter().map(|address| types::VirtualIp {
        addr: format!("{}/{}", address.ip, address.prefix_len),
        network_id: address.network.to_string(),
    });
    types::Endpoint {
        ports: service.ports.iter().map(Port::from).collect(),
        spec: types::EndpointSpec {
            mode: mode.to_owned(),
            ports: spec.ports.iter().map(Port::from).collect(),
        },
        virtual_ips: virtual_ips.collect(),
    }
}

fn update_status(status: &UpdateStatus) -> types::UpdateStatus {
    types::UpdateStatus {
        completed_at: Some(status.completed_at).filter(|time| !time.is_never()),
        message: status.message.clone(),
        started_at: Some(status.started_at),
        state: status.state.as_str().into(),
    }
}

/// Docker's client prints a service's warnings as they come.
fn as_lines(warnings: Vec<String>) -> impl Iterator<Item = String> {
    let notices = warnings.into_iter().map(Notice::warning);
    notices.map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::to_json;
    use serde_json::json;
    use skep_model::{EndpointSpec, PortConfig, UpdateState, WallTime};

    fn service() -> Service {
        let mut service = Service {
            id: "s1".into(),
            ..Service::default()
        };
        service.spec.name = "web".into();
        service.spec.labels.insert("tier".into(), "front".into());
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        service.spec.endpoint_spec = Some(EndpointSpec {
            mode: String::new(),
            ports: vec![port.clone()],
        });
        service.ports = vec![PortConfig {
            published_port: 30_000,
            ..port
        }];
        service
    }

    #[test]
    fn a_login_is_bound_to_the_registry_of_its_image() {
        let server_for = |address: &str, image: &str| {
            let login = skep_registry::Login {
                serveraddress: address.into(),
                ..Default::default()
            };
            bind_to_registry(login, image).serveraddress
        };
        assert_eq!(server_for("", "reg.lan:5000/a:1"), "reg.lan:5000");
        assert_eq!(
            server_for("https://index.docker.io/v1/", "redis"),
            "docker.io"
        );
        assert_eq!(
            server_for("reg.lan", ""),
            "reg.lan",
            "a rollback names no image"
        );
    }

    #[test]
    fn the_endpoint_shows_requested_and_allocated_ports() {
        assert_eq!(
            to_json(&service_body(&service()))["Endpoint"],
            json!({
                "Spec": {"Mode": "vip", "Ports": [
                    {"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]},
                "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30000,
                    "PublishMode": "ingress"}],
            })
        );
    }

    #[test]
    fn members_are_sent_in_alphabetical_order() {
        let body = types::Service {
            job_status: Some(Default::default()),
            previous_spec: Some(json!({})),
            service_status: Some(Default::default()),
            update_status: Some(Default::default()),
            ..service_body(&service())
        };
        let sent = serde_json::to_string(&body).unwrap();
        assert_eq!(sent, to_json(&body).to_string());
    }

    #[test]
    fn a_running_update_has_no_completion_time() {
        let mut status = UpdateStatus {
            state: UpdateState::Updating,
            started_at: WallTime(1),
            completed_at: WallTime::NEVER,
            message: "update in progress".into(),
            born: 0,
        };
        assert!(
            to_json(&update_status(&status))
                .get("CompletedAt")
                .is_none()
        );
        status.completed_at = WallTime(2);
        assert_eq!(
            to_json(&update_status(&status))["CompletedAt"],
            "1970-01-01T00:00:00.000000002Z"
        );
    }

    #[test]
    fn filters() {
        let wanted =
            |raw: &str| matches_filters(&Filters::parse(raw, FILTERS).unwrap(), &service());
        assert!(wanted(
            r#"{"name":["we"],"label":["tier"],"mode":["replicated"],"id":["s"]}"#
        ));
        assert!(!wanted(r#"{"mode":["global"]}"#) && !wanted(r#"{"name":["eb"]}"#));
    }
}
