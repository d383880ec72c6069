//! The `/secrets` and `/configs` routes. They are identical, except that a secret's data is never
//! returned.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::Router;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use skep_backend::{SwarmRequests, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply};
use skep_model::{FileKind, FileSpec, StoredFile};
use skep_types::secret::{CreateResponse, Secret, Spec};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    const SECRET: FileKind = FileKind::Secret;
    const CONFIG: FileKind = FileKind::Config;
    router.get("/secrets", |call| list(call, SECRET));
    router.get("/configs", |call| list(call, CONFIG));
    router.post("/secrets/create", |call| create(call, SECRET));
    router.post("/configs/create", |call| create(call, CONFIG));
    router.get("/secrets/{id}", |call| inspect(call, SECRET));
    router.get("/configs/{id}", |call| inspect(call, CONFIG));
    router.delete("/secrets/{id}", |call| remove(call, SECRET));
    router.delete("/configs/{id}", |call| remove(call, CONFIG));
    router.post("/secrets/{id}/update", |call| update(call, SECRET));
    router.post("/configs/{id}/update", |call| update(call, CONFIG));
}

/// Validates the body of a create or update request and decodes its data.
pub(super) fn file_spec(body: Spec, kind: FileKind) -> Result<Box<FileSpec>> {
    let noun = kind.noun();
    if let Some(driver) = body.driver.filter(|driver| !driver.name.is_empty()) {
        return Err(Error::not_implemented(format!(
            "{noun} driver {:?} is not supported: the swarm itself keeps every {noun}",
            driver.name
        )));
    }
    let data = STANDARD.decode(body.data.unwrap_or_default());
    let data = data.map_err(|e| Error::invalid(format!("{noun} Data is not valid base64: {e}")))?;
    Ok(Box::new(FileSpec {
        name: body.name,
        labels: body.labels,
        data,
        templating: body.templating.filter(|driver| !driver.name.is_empty()),
    }))
}

async fn list<B: SwarmView>(call: Call<B>, kind: FileKind) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    let files = read_state(&call.node, move |view| {
        let is_match = |file: &&StoredFile| {
            filters.matches_prefix("id", file.id.as_str())
                && filters.matches_any("name", |name| file.spec.name.starts_with(name))
                && filters.matches_any("names", |name| file.spec.name == name)
                && filters.matches_labels("label", &file.spec.labels)
        };
        let files = view.state().files(kind).filter(is_match);
        Ok(files.cloned().collect::<Vec<_>>())
    });
    let files = files.await?.into_iter();
    Ok(response::json_list(files.map(|file| file_body(&file))))
}

async fn inspect<B: SwarmView>(call: Call<B>, kind: FileKind) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let file = read_state(&call.node, move |view| {
        Ok(file_body(view.state().find_file(kind, &id)?))
    });
    Ok(response::json(&file.await?))
}

async fn create<B: SwarmRequests>(mut call: Call<B>, kind: FileKind) -> Result<Reply> {
    let spec = file_spec(call.json().await?, kind)?;
    match call
        .node
        .request(Request::FileCreate { kind, spec })
        .await?
    {
        RequestReply::File(id) => Ok(response::created(&CreateResponse { id: id.0 })),
        other => Err(Error::internal(format!(
            "unexpected response to {} create: {other:?}",
            kind.noun()
        ))),
    }
}

async fn update<B: SwarmRequests>(mut call: Call<B>, kind: FileKind) -> Result<Reply> {
    let version = call.query.version()?;
    let spec = file_spec(call.json().await?, kind)?;
    let file = call.param("id").to_owned();
    let request = Request::FileUpdate {
        kind,
        file,
        version,
        spec,
    };
    call.node.request(request).await?;
    Ok(empty(StatusCode::OK))
}

async fn remove<B: SwarmRequests>(call: Call<B>, kind: FileKind) -> Result<Reply> {
    let file = call.param("id").to_owned();
    call.node
        .request(Request::FileRemove { kind, file })
        .await?;
    Ok(response::no_content())
}

fn file_body(file: &StoredFile) -> Secret {
    Secret {
        created_at: file.meta.created_at,
        id: file.id.to_string(),
        spec: Spec {
            data: (file.kind == FileKind::Config).then(|| STANDARD.encode(&file.spec.data)),
            driver: None,
            labels: file.spec.labels.clone(),
            name: file.spec.name.clone(),
            templating: file.spec.templating.clone(),
        },
        updated_at: file.meta.updated_at,
        version: file.meta.version,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_configs_data_is_returned() {
        let spec_json = |kind| {
            let mut file = StoredFile {
                kind,
                ..StoredFile::default()
            };
            file.spec.data = b"hi".to_vec();
            serde_json::to_value(file_body(&file).spec).unwrap()
        };
        assert_eq!(
            spec_json(FileKind::Secret),
            json!({"Labels": {}, "Name": ""})
        );
        assert_eq!(
            spec_json(FileKind::Config),
            json!({"Data": "aGk=", "Labels": {}, "Name": ""})
        );
    }
}
