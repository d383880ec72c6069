//! `/skep/v1/stacks`: deploys and rolls back whole stacks, and reports their history.

use super::secrets::file_spec;
use super::services::{check_image_reference, spec_warnings, stored_login};
use super::spec::canonicalize;
use super::{read_state, to_json};
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use skep_backend::{Peers, Stacks, SwarmView};
use skep_base::error::{Error, Result};
use skep_bundle::passphrase::PASSPHRASE_BYTES_MAX;
use skep_model::stack::{StackDeploy, StackHistory, StackRequest};
use skep_model::{FileKind, FileSpec};
use skep_registry::Login;
use skep_types::stack::{CHECK_SECRETS_PATH, Deploy, SealedSecrets, Stack};

pub(super) fn routes<B: Stacks + SwarmView>(router: &mut Router<B>) {
    router.get("/skep/v1/stacks/{name}", inspect);
    router.post("/skep/v1/stacks/{name}/deploy", deploy);
    router.post("/skep/v1/stacks/{name}/rollback", roll_back);
    router.post(CHECK_SECRETS_PATH, check_secrets);
    router.post(skep_types::bundle::PASSPHRASE_PATH, keep_passphrase);
}

/// Returns the leader's history of a stack. It does not wait for an election.
pub(crate) async fn stack_history<B: Peers>(node: &B, name: &str) -> Result<StackHistory> {
    let path = format!("/skep/v1/stacks/{}", percent_encode(name));
    if let Some(stack) = proxy::get_json_from_leader(node, &path).await? {
        let stack: Stack = proxy::decode_object(stack)?;
        return Ok(stack.history);
    }
    let name = name.to_owned();
    read_state(node, move |view| {
        Ok(view.state().record(&name).unwrap_or_default())
    })
    .await
}

async fn inspect<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let name = call.param("name").to_owned();
    // A deploy polls this route, so the revisions' specs are compared only on request.
    let with_changes = call.query.flag("changes");
    let with_updates = call.query.flag("updates");
    let with_origins = call.query.flag("origins");
    let wall = crate::time::now();
    let is_trusted = call.origin.is_trusted();
    let stack = read_state(&call.node, move |view| {
        let services = skep_control::stack::progress(view, &name);
        let history = view.state().record(&name).filter(|_| !services.is_empty());
        let history: StackHistory = history.unwrap_or_default();
        let revision = history.rollout.revision;
        let attempts = view.latest_attempts(&name, revision);
        let missed = attempts.iter().filter_map(|(volume, attempt)| {
            let reason = attempt.missed.as_ref().filter(|_| attempt.to == revision)?;
            Some(format!(
                "volume {volume} has no restore point from before revision {revision}: {reason}"
            ))
        });
        let missed_points = missed.collect();
        let mut origins = Vec::new();
        if with_origins {
            origins = skep_control::stack::origins(view.state(), &name);
        }
        // A path of the owner's computer is for admins alone.
        for origin in origins.iter_mut().filter(|_| !is_trusted) {
            origin.directory.clear();
        }
        Ok(Stack {
            history,
            services,
            is_changed_by_hand: skep_control::stack::is_changed_by_hand(view.state(), &name),
            guards_data: true,
            knows_compose: true,
            is_project: view.state().ways_back(&name).is_project,
            has_data: view.stack_has_data(&name),
            has_restore_points: !attempts.is_empty()
                && attempts.values().all(|attempt| attempt.missed.is_none()),
            missed_points,
            origins,
            updates: with_updates.then(|| skep_control::updates::statuses(view, &name, wall)),
            changes: with_changes
                .then(|| skep_control::stack::revision_changes(view.state(), &name, is_trusted)),
        })
    });
    Ok(response::json(&stack.await?))
}

async fn deploy<B: Stacks>(mut call: Call<B>) -> Result<Reply> {
    let body: Deploy = call.json().await?;
    let mut deploy = StackDeploy::default();
    let mut warnings = Vec::new();
    deploy.stack = call.param("name").to_owned();
    deploy.options = body.options;
    deploy.networks = body.networks;
    if let Some(sealed) = body.sealed_secrets {
        deploy.files = unseal(&call.node, sealed).await?;
    }
    for (kind, files) in [
        (FileKind::Secret, body.secrets),
        (FileKind::Config, body.configs),
    ] {
        for file in files {
            deploy.files.push((kind, *file_spec(file, kind)?));
        }
    }
    for spec in body.services {
        let checked = check_image_reference(&spec).and_then(|()| spec_warnings(&spec));
        warnings.extend(crate::ignored::service_warnings(&to_json(&spec)));
        warnings.extend(checked.map_err(|e| e.context(format_args!("service {}", spec.name)))?);
        if let Some(header) = body.registry_auth.get(&spec.name)
            && let Some(login) = Login::from_header(header)?
        {
            let login = stored_login(login, &spec.task_template.container_spec.image)?;
            deploy.logins.insert(spec.name.clone(), login);
        }
        deploy.services.push(canonicalize(spec));
    }
    let mut report = call.node.change_stack(StackRequest::Deploy(deploy)).await?;
    report.warnings.splice(..0, warnings);
    Ok(response::json(&report))
}

async fn roll_back<B: Stacks>(call: Call<B>) -> Result<Reply> {
    let revision = match call.query.text("revision") {
        "" => None,
        _ => Some(call.query.required_number("revision")?),
    };
    let stack = call.param("name").to_owned();
    let request = StackRequest::Rollback { stack, revision };
    Ok(response::json(&call.node.change_stack(request).await?))
}

async fn check_secrets<B: Stacks>(mut call: Call<B>) -> Result<Reply> {
    let sealed = call.json().await?;
    unseal(&call.node, sealed).await?;
    Ok(response::no_content())
}

async fn keep_passphrase<B: Stacks>(mut call: Call<B>) -> Result<Reply> {
    let body = call.bytes(crate::http::request::JSON_BYTES_MAX).await?;
    let text: String = serde_json::from_slice(&body).unwrap_or_default();
    let text = text.trim().to_owned();
    if text.is_empty() || text.len() as u64 > PASSPHRASE_BYTES_MAX {
        return Err(Error::invalid(format!(
            "the passphrase must be a JSON string of 1 to {PASSPHRASE_BYTES_MAX} bytes"
        )));
    }
    let request = StackRequest::KeepPassphrase(text.into());
    call.node.change_stack(request).await?;
    Ok(response::no_content())
}

async fn unseal<B: Stacks>(node: &B, sealed: SealedSecrets) -> Result<Vec<(FileKind, FileSpec)>> {
    let mut contents = node.decrypt_bundle_secrets(sealed.encrypted).await?;
    let secrets = sealed.specs.into_iter().map(|(key, spec)| {
        let mut spec = *file_spec(spec, FileKind::Secret)?;
        let missing = || Error::invalid(format!("the bundle lacks the secret {key}"));
        spec.data = contents.remove(&key).ok_or_else(missing)?;
        Ok((FileKind::Secret, spec))
    });
    secrets.collect()
}
