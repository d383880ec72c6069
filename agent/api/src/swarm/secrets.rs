//! The `/secrets` and `/configs` routes. They are identical, except that a secret's data is never
//! returned.

use super::{add_meta, read_state};
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::Router;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_backend::Backend;
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply};
use skep_control::model::{Driver, FileKind, FileSpec, Labels, StoredFile};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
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

/// `SecretSpec` and `ConfigSpec`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SpecBody {
    name: String,
    labels: Labels,
    /// Base64.
    data: String,
    driver: Option<Driver>,
    templating: Option<Driver>,
}

impl SpecBody {
    fn into_spec(self, kind: FileKind) -> Result<Box<FileSpec>> {
        let noun = kind.noun();
        if let Some(driver) = self.driver.filter(|driver| !driver.name.is_empty()) {
            return Err(Error::not_implemented(format!(
                "{noun} driver {:?} is not supported: the swarm itself keeps every {noun}",
                driver.name
            )));
        }
        let data = STANDARD.decode(&self.data);
        let data =
            data.map_err(|e| Error::invalid(format!("{noun} Data is not valid base64: {e}")))?;
        Ok(Box::new(FileSpec {
            name: self.name,
            labels: self.labels,
            data,
            templating: self.templating.filter(|driver| !driver.name.is_empty()),
        }))
    }
}

async fn list<B: Backend>(call: Call<B>, kind: FileKind) -> Result<Reply> {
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
    Ok(response::json_list(files.map(|file| file_json(&file))))
}

async fn inspect<B: Backend>(call: Call<B>, kind: FileKind) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let file = read_state(&call.node, move |view| {
        Ok(file_json(view.state().find_file(kind, &id)?))
    });
    Ok(response::json(&file.await?))
}

async fn create<B: Backend>(mut call: Call<B>, kind: FileKind) -> Result<Reply> {
    let spec = call.json::<SpecBody>().await?.into_spec(kind)?;
    match call
        .node
        .request(Request::FileCreate { kind, spec })
        .await?
    {
        RequestReply::File(id) => Ok(response::created(&json!({"ID": id}))),
        other => Err(Error::internal(format!(
            "unexpected response to {} create: {other:?}",
            kind.noun()
        ))),
    }
}

async fn update<B: Backend>(mut call: Call<B>, kind: FileKind) -> Result<Reply> {
    let version = call.query.version()?;
    let spec = call.json::<SpecBody>().await?.into_spec(kind)?;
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

async fn remove<B: Backend>(call: Call<B>, kind: FileKind) -> Result<Reply> {
    let file = call.param("id").to_owned();
    call.node
        .request(Request::FileRemove { kind, file })
        .await?;
    Ok(response::no_content())
}

fn file_json(file: &StoredFile) -> Value {
    let mut spec = json!({"Name": file.spec.name, "Labels": file.spec.labels});
    if file.kind == FileKind::Config {
        spec["Data"] = STANDARD.encode(&file.spec.data).into();
    }
    if let Some(driver) = &file.spec.templating {
        spec["Templating"] = super::to_json(driver);
    }
    let mut value = json!({"ID": file.id, "Spec": spec});
    add_meta(&mut value, &file.meta);
    value
}
