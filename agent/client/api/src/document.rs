//! Raw JSON documents, for the cases in which members unknown to this client must survive: a spec
//! that is written back to the daemon, and a response that is printed through a template.

use crate::{Client, RequestError, RequestResult};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_templates::json::Value;

/// One response in two forms. Commands read `typed` and pass `raw` on.
pub struct Document<T> {
    pub typed: T,
    pub raw: Value,
}

impl<T: DeserializeOwned + Default> Document<T> {
    pub(crate) fn get(client: &Client, path: &str) -> RequestResult<Self> {
        Self::from_raw(client.get(path)?)
    }

    pub fn from_raw(raw: Value) -> RequestResult<Self> {
        let typed = crate::decode(&raw.to_json())?;
        Ok(Self { typed, raw })
    }
}

/// Converts a struct to raw JSON, with its members in declaration order.
pub fn to_raw(value: &impl Serialize) -> RequestResult<Value> {
    serde_json::to_vec(value)
        .and_then(|json| Value::parse(&json))
        .map_err(|e| RequestError::local(format!("failed to encode JSON: {e}")))
}
