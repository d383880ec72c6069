//! The request type that handlers receive.
//!
//! Invariant: only the request head is in memory until a handler reads the body, and a buffered
//! body never exceeds an explicit limit.

use super::body::{RequestBody, copy_into};
use super::filters::Filters;
use super::query::{Query, percent_encode};
use crate::access::Caller;
use hyper::body::Bytes;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_backend::Reader;
use skep_base::error::{Error, Result};
use skep_model::NodeId;
use skep_registry::Login;
use skep_types::DecodeError;
use smol::future::FutureExt as _;
use smol::io::AsyncRead;
use smol::net::unix::UnixStream;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Maximum size of a request head and of the read buffer.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a JSON body. The largest valid one is a 1000 KiB config in base64 (1.4 MB).
pub(crate) const JSON_BYTES_MAX: usize = 4 << 20;
/// A larger body needs a permit: see [`RequestBody::acquire_large_permit`].
const LARGE_BODY_BYTES: usize = 128 << 10;
/// Maximum number of values in a JSON body. Each takes about 64 bytes once parsed, however short
/// its text is.
const JSON_VALUES_MAX: usize = 1_000_000;
/// An object counts as this many values, because its map allocates space for eleven.
const VALUES_PER_OBJECT: usize = 10;
/// Timeout for receiving a buffered body, so that a slow client cannot hold it open.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Header in which clients send registry credentials.
const REGISTRY_AUTH: &str = "x-registry-auth";

/// The source of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client on one of this node's sockets, or with an admin's key.
    Client,
    /// A client with a reader's or an operator's key.
    RestrictedClient,
    /// Another node, forwarding for its client. The request is never forwarded again, so nodes with
    /// different views of the cluster cannot create a loop.
    Peer,
    /// Like `Peer`, but without access to secrets: a reading worker, or a manager that forwards
    /// for a `RestrictedClient`.
    ReadOnlyPeer,
    /// Like `Peer`, but limited to the requests that the node's own containers need.
    LimitedPeer,
}

impl Origin {
    /// Returns true if the request comes from another node.
    pub(crate) fn is_node(self) -> bool {
        !matches!(self, Self::Client | Self::RestrictedClient)
    }

    /// Returns whether the caller may see tokens, secrets and environment variables.
    pub(crate) fn is_trusted(self) -> bool {
        matches!(self, Self::Client | Self::Peer)
    }
}

/// Names and values of a route's parameters.
pub(super) type Params = Vec<(&'static str, String)>;

/// A request that has not yet been assigned to the node that handles it.
pub(crate) struct RawRequest {
    pub(crate) origin: Origin,
    pub(crate) caller: Caller,
    /// Minor API version.
    pub(super) version: u16,
    pub(super) params: Params,
    pub(crate) head: Parts,
    pub(crate) body: RequestBody,
    pub(crate) upgrade: Option<OnUpgrade>,
}

impl RawRequest {
    pub(crate) fn into_call<B>(self, node: B) -> Call<B> {
        Call {
            node,
            origin: self.origin,
            caller: self.caller,
            is_from_manager: self
                .head
                .extensions
                .get::<crate::access::MayVouch>()
                .is_some(),
            peer: self.head.extensions.get::<NodeId>().cloned(),
            socket: self.head.extensions.get::<UnixStream>().cloned(),
            query: Query::parse(self.head.uri.query()),
            version: self.version,
            params: self.params,
            registry_auth: self.head.headers.get(REGISTRY_AUTH).cloned(),
            user_agent: self.head.headers.get(USER_AGENT).cloned(),
            body: self.body,
            upgrade: self.upgrade,
        }
    }

    /// Returns a copy with a buffered body, for one attempt of a handler.
    pub(crate) fn with_body(&self, body: Bytes) -> Self {
        Self {
            origin: self.origin,
            caller: self.caller.clone(),
            version: self.version,
            params: self.params.clone(),
            head: self.head.clone(),
            body: RequestBody::from_bytes(body),
            upgrade: None,
        }
    }

    /// Returns the route's `{id}` parameter.
    pub(crate) fn id(&self) -> &str {
        self.param("id")
    }

    pub(crate) fn param(&self, name: &str) -> &str {
        let param = self.params.iter().find(|(key, _)| *key == name);
        param.map_or("", |(_, value)| value)
    }

    /// Makes a request about a container name it by `id`, here and on the node that it goes to.
    pub(crate) fn set_container(&mut self, id: &str) -> Result<()> {
        let uri = self.head.uri.to_string();
        if let Some((start, rest)) = uri.split_once("/containers/") {
            let end = rest.find(['/', '?']).map_or("", |index| &rest[index..]);
            let uri = format!("{start}/containers/{}{end}", percent_encode(id)).parse();
            self.head.uri = uri.map_err(|e| Error::invalid(format!("invalid path: {e}")))?;
        }
        self.params = vec![("id", id.to_owned())];
        Ok(())
    }
}

pub(crate) struct Call<B> {
    pub(crate) node: B,
    pub(crate) origin: Origin,
    pub(crate) caller: Caller,
    /// The requesting node, if it is not this one.
    pub(crate) peer: Option<NodeId>,
    /// Whether that node is a manager.
    pub(crate) is_from_manager: bool,
    /// The socket of a local client.
    pub(crate) socket: Option<UnixStream>,
    pub(crate) query: Query,
    /// Requested minor API version. Defaults to the newest.
    pub(crate) version: u16,
    pub(super) params: Params,
    registry_auth: Option<HeaderValue>,
    pub(crate) user_agent: Option<HeaderValue>,
    pub(crate) body: RequestBody,
    /// The underlying connection, if the client requested an upgrade.
    pub(crate) upgrade: Option<OnUpgrade>,
}

impl<B> Call<B> {
    /// Returns a route parameter, or an empty string.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.params
            .iter()
            .find(|(key, _)| *key == name)
            .map_or("", |(_, value)| value)
    }

    /// Returns the registry credentials that the client sent, if any.
    pub(crate) fn login(&self) -> Result<Option<Login>> {
        match &self.registry_auth {
            None => Ok(None),
            Some(value) => {
                let text = value.to_str().unwrap_or_default();
                Ok(Login::from_header(text)?)
            }
        }
    }

    /// Parses the `filters` parameter and rejects keys not in `known`.
    pub(crate) fn filters(&self, known: &[&str]) -> Result<Filters> {
        Filters::parse(self.query.text("filters"), known)
    }

    /// Parses the body as JSON. Nulls count as absent, as in Go.
    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T> {
        parse_json(&self.bytes(JSON_BYTES_MAX).await?)
    }

    /// Like `json`, but an empty body yields the default value.
    pub(crate) async fn optional_json<T: DeserializeOwned + Default>(&mut self) -> Result<T> {
        let bytes = self.bytes(JSON_BYTES_MAX).await?;
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Ok(T::default());
        }
        parse_json(&bytes)
    }

    /// Reads the whole body. Fails if it exceeds `limit` bytes.
    pub(crate) async fn bytes(&mut self, limit: usize) -> Result<Vec<u8>> {
        read_body(&mut self.body, limit).await
    }

    /// Returns the body as a streaming reader.
    pub(crate) fn into_reader(self) -> Reader {
        Box::pin(BodyReader {
            body: self.body,
            pending: Bytes::new(),
        })
    }
}

/// Reads a body into memory. Fails if it exceeds `limit` bytes or times out.
pub(crate) async fn read_body(body: &mut RequestBody, limit: usize) -> Result<Vec<u8>> {
    let timeout = async {
        smol::Timer::after(BODY_TIMEOUT).await;
        Err(Error::invalid(format!(
            "request body was not received within {BODY_TIMEOUT:?}"
        )))
    };
    collect(body, limit).or(timeout).await
}

async fn collect(body: &mut RequestBody, limit: usize) -> Result<Vec<u8>> {
    let mut buffer = Vec::new();
    while let Some(chunk) = next_chunk(body).await {
        let chunk = chunk.map_err(|e| Error::invalid(format!("request body: {e}")))?;
        if buffer.len() + chunk.len() > limit {
            return Err(Error::invalid(format!(
                "request body is larger than {limit} bytes"
            )));
        }
        if buffer.len() + chunk.len() > LARGE_BODY_BYTES {
            body.acquire_large_permit().await;
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer)
}

pub(crate) async fn next_chunk(body: &mut RequestBody) -> Option<hyper::Result<Bytes>> {
    std::future::poll_fn(|context| body.poll_chunk(context)).await
}

/// Parses a JSON body. Errors name the invalid field.
pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Err(Error::invalid(
            "invalid JSON: got EOF while reading request body",
        ));
    }
    if count_values(bytes) > JSON_VALUES_MAX {
        return Err(Error::invalid(format!(
            "the limit \"values in a request\" is {JSON_VALUES_MAX}, with an object counted as {VALUES_PER_OBJECT}: send fewer"
        )));
    }
    let mut value: Value =
        serde_json::from_slice(bytes).map_err(|e| Error::invalid(format!("invalid JSON: {e}")))?;
    normalize_like_go(&mut value);
    from_value(value)
}

/// Counts the values of a JSON text without parsing it.
fn count_values(json: &[u8]) -> usize {
    let mut count = 1;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match (is_in_string, byte) {
            (true, _) if is_escaped => is_escaped = false,
            (true, b'\\') => is_escaped = true,
            (_, b'"') => is_in_string = !is_in_string,
            (false, b'{') => count += VALUES_PER_OBJECT,
            // An array allocates space for four values.
            (false, b'[') => count += 2,
            (false, b',') => count += 1,
            _ => {}
        }
    }
    count
}

/// Deserializes a part of a body whose nulls are already removed.
pub(crate) fn from_value<T: DeserializeOwned>(value: Value) -> Result<T> {
    skep_types::from_value(&value).map_err(invalid_field)
}

fn invalid_field(error: DecodeError) -> Error {
    let message = unknown_variant_message(error.path(), &error.reason());
    Error::invalid(message.unwrap_or_else(|| format!("invalid JSON: {error}")))
}

/// Returns Docker's message for an unknown enum value, such as `invalid Role: "x"`.
fn unknown_variant_message(path: &str, reason: &str) -> Option<String> {
    let (_, rest) = reason.split_once("unknown variant `")?;
    let (variant, known) = rest.split_once('`')?;
    let field = match path.rsplit('.').next()? {
        "Condition" => "RestartCondition",
        field @ ("Role" | "Availability") => field,
        _ => return None,
    };
    Some(format!("invalid {field}: {variant:?}{known}"))
}

/// What Go makes of a map's entry that is `null`: it keeps the key, with the zero value of the type.
#[derive(Clone, Copy)]
enum NullEntry {
    Text,
    Object,
    List,
    /// The member may also be a struct, whose fields keep their defaults.
    Absent,
}

/// Members with user-defined keys, whose case must be preserved.
const MAP_FIELDS: &[(&str, NullEntry)] = &[
    ("Labels", NullEntry::Text),
    ("Options", NullEntry::Text),
    ("DriverOpts", NullEntry::Text),
    ("Sysctls", NullEntry::Text),
    ("AuxiliaryAddresses", NullEntry::Text),
    ("Annotations", NullEntry::Text),
    ("StorageOpt", NullEntry::Text),
    ("Tmpfs", NullEntry::Text),
    ("ExposedPorts", NullEntry::Object),
    ("Volumes", NullEntry::Object),
    ("EndpointsConfig", NullEntry::Object),
    ("PortBindings", NullEntry::List),
    ("Config", NullEntry::Absent),
    ("RegistryAuth", NullEntry::Absent),
    ("Specs", NullEntry::Absent),
    ("Replicas", NullEntry::Absent),
];

fn normalize_map(entries: &mut serde_json::Map<String, Value>, null_entry: NullEntry) {
    for entry in entries.values_mut().filter(|entry| entry.is_null()) {
        *entry = match null_entry {
            NullEntry::Text => Value::String(String::new()),
            NullEntry::Object => Value::Object(serde_json::Map::new()),
            NullEntry::List => Value::Array(Vec::new()),
            NullEntry::Absent => Value::Null,
        };
    }
    entries.retain(|_, entry| !entry.is_null());
    // Map values can themselves be objects or lists of objects.
    entries.values_mut().for_each(normalize_like_go);
}

/// Mimics Go's decoder by removing nulls and capitalizing field names. For example, docker-py sends
/// `{"Mode": {"global": {}}}`.
fn normalize_like_go(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            let is_lowercase = |name: &&String| name.starts_with(|c: char| c.is_ascii_lowercase());
            let names: Vec<String> = members.keys().filter(is_lowercase).cloned().collect();
            for name in names {
                let mut capitalized = name.clone();
                if let Some(first) = capitalized.get_mut(..1) {
                    first.make_ascii_uppercase();
                }
                if !members.contains_key(&capitalized)
                    && let Some(member) = members.remove(&name)
                {
                    members.insert(capitalized, member);
                }
            }
            for (name, member) in members {
                let mut maps = MAP_FIELDS.iter();
                let map = maps.find(|(field, _)| field.eq_ignore_ascii_case(name));
                match (member, map) {
                    (Value::Object(entries), Some((_, null_entry))) => {
                        normalize_map(entries, *null_entry);
                    }
                    (other, _) => normalize_like_go(other),
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(normalize_like_go),
        _ => {}
    }
}

struct BodyReader {
    body: RequestBody,
    pending: Bytes,
}

impl AsyncRead for BodyReader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        while this.pending.is_empty() {
            match ready!(this.body.poll_chunk(context)) {
                None => return Poll::Ready(Ok(0)),
                Some(Ok(data)) => this.pending = data,
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
            }
        }
        Poll::Ready(Ok(copy_into(&mut this.pending, buffer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::ServiceSpec;

    #[test]
    fn nulls_are_absent() {
        let spec: ServiceSpec = parse_json(
            br#"{"Name":"a","Labels":null,"TaskTemplate":{"ContainerSpec":{"Env":null}}}"#,
        )
        .unwrap();
        assert_eq!(spec.name, "a");
    }

    #[test]
    fn a_null_entry_of_a_map_keeps_its_key() {
        for (field, zero) in [
            ("Labels", r#""""#),
            ("Tmpfs", r#""""#),
            ("Volumes", "{}"),
            ("ExposedPorts", "{}"),
            ("EndpointsConfig", "{}"),
            ("PortBindings", "[]"),
        ] {
            let body = |entry: &str| format!(r#"{{"{field}":{{"key":{entry}}}}}"#);
            let parsed: Value = parse_json(body("null").as_bytes()).unwrap();
            assert_eq!(parsed.to_string(), body(zero));
        }
    }

    #[test]
    fn lowercase_field_names_are_accepted_and_map_keys_are_preserved() {
        let spec: ServiceSpec = parse_json(
            br#"{"name":"a","Labels":{"tier":"x"},"Mode":{"global":{}},
                "rollbackConfig":{"order":"start-first"}}"#,
        )
        .unwrap();
        assert!(spec.name == "a" && spec.mode.global.is_some());
        assert_eq!(spec.labels.keys().collect::<Vec<_>>(), ["tier"]);
        assert_eq!(spec.rollback_config.unwrap().order, "start-first");
    }

    #[test]
    fn errors_name_the_field() {
        let message = |bytes: &[u8]| parse_json::<ServiceSpec>(bytes).unwrap_err().message;
        assert_eq!(
            message(br#"{"Mode":{"Replicated":{"Replicas":"x"}}}"#),
            "invalid JSON: Mode.Replicated.Replicas: invalid type: string \"x\", expected u64"
        );
        assert_eq!(
            message(b""),
            "invalid JSON: got EOF while reading request body"
        );
        assert!(message(b"{").starts_with("invalid JSON: EOF while parsing an object"));
    }
}
