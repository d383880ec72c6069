//! `bundle deploy`: uploads the layers that the node lacks, then deploys the stack.
//!
//! Invariant: the swarm is not changed until the node has accepted the images and the signature,
//! which also covers the stack.

use super::passphrase::{self, Secrets};
use super::{BASE64_LABEL, KEYS, keys};
use crate::cli::command::{Arity, Command, Invocation};
use crate::cli::exit::{Exit, Outcome};
use crate::cli::http::{Query, Upload, escape};
use crate::cli::{progress, stack};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::json;
use skep_control::compose::{self, File, Specs, Stack, Surroundings};
use skep_control::model::FileKind;
use skep_images::Digest;
use skep_images::bundle::Bundle;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["bundle deploy"],
    "[OPTIONS] BUNDLE [STACK]",
    "Load a bundle's images on the node and deploy its stack to the swarm",
    Arity::Between(1, 2),
    &[
        KEYS,
        passphrase::FLAGS,
        "\
d detach bool Do not wait until the services have settled (the default)
. prune bool Remove services that the bundle no longer names
q quiet bool Print no progress",
    ],
    run,
);

fn run(inv: &Invocation) -> Outcome {
    let path = Path::new(&inv.operands[0]);
    let bundle = Bundle::open(path, &keys(inv.flags.list("key"))?)?;
    // The default stack name is the file name up to its first dot.
    let own = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    let own = own.as_deref().and_then(|name| name.split('.').next());
    let name = inv
        .operands
        .get(1)
        .map_or(own.unwrap_or_default(), String::as_str);
    stack::check_name(name)?;
    let (stack, specs) = stack_of(&bundle, name)?;
    let contents = contents(inv, &bundle, &stack, &specs)?;
    send(inv, &bundle)?;
    stack::bring(inv, name, specs, contents, "always")
}

fn stack_of(bundle: &Bundle, name: &str) -> Outcome<(Stack, Specs)> {
    let file = File {
        name: "the bundle's stack".to_owned(),
        text: String::from_utf8_lossy(bundle.stack()?).into_owned(),
        ..File::default()
    };
    // The stack was resolved at creation, so the local environment must not affect it.
    let surroundings = Surroundings {
        folder: "/".to_owned(),
        environment: BTreeMap::new(),
        interpolates: false,
    };
    let loaded = compose::read(&[file], surroundings)
        .and_then(|draft| draft.finish(&BTreeMap::new()))
        .map_err(|problem| Exit::failure(problem.to_string()))?;
    for (name, content) in loaded.stack.secrets.iter().chain(&loaded.stack.configs) {
        // A bundle must not read files or variables from the deploying machine. An empty `file`
        // resolves to the base directory, `/`.
        let names_file = !["", "/"].contains(&content.file.as_str());
        if names_file || !content.environment.name.is_empty() {
            return Err(Exit::failure(format!(
                "the bundle's stack reads {name} from this machine: create the bundle \
                 with \"bundle create\""
            )));
        }
    }
    let specs = loaded.specs(name);
    let mut specs = specs.map_err(|problem| Exit::failure(problem.to_string()))?;
    for spec in specs.files.iter_mut().map(|file| &mut file.spec) {
        if spec.labels.remove(BASE64_LABEL).is_some() {
            let bytes = STANDARD.decode(&spec.data);
            spec.data = bytes.map_err(|e| Exit::failure(format!("config {}: {e}", spec.name)))?;
        }
    }
    Ok((loaded.stack, specs))
}

/// Returns the contents of the stack's secrets and configs, in the order of the specs. A secret
/// that is not in the bundle must already exist in the swarm.
fn contents(
    inv: &Invocation,
    bundle: &Bundle,
    stack: &Stack,
    specs: &Specs,
) -> Outcome<Vec<Option<Vec<u8>>>> {
    let new = |content: &&(&String, &compose::Content)| !content.1.external.is_external;
    let all: Vec<_> = stack.secrets.iter().chain(&stack.configs).collect();
    let names = all.iter().filter(new).map(|(name, _)| *name);
    let mut secrets: Option<Secrets> = None;
    let mut contents = Vec::new();
    for (file, name) in specs.files.iter().zip(names) {
        if file.kind == FileKind::Config {
            contents.push(Some(file.spec.data.clone()));
            continue;
        }
        let scoped = &file.spec.name;
        let is_there = match inv.client.get(&format!("/secrets/{}", escape(scoped))) {
            Ok(_) => true,
            Err(fault) if fault.is_not_found() => false,
            Err(fault) => return Err(fault.into()),
        };
        // Do not prompt for the passphrase if the secret already exists.
        let opens = !is_there || inv.flags.changed("passphrase-file");
        if let (true, None, Some(sealed)) = (opens, &secrets, bundle.secrets()?) {
            let passphrase = passphrase::ask(inv, "Passphrase of the secrets: ")?;
            secrets = Some(passphrase::open(sealed, &passphrase)?);
        }
        let content = secrets.as_mut().and_then(|secrets| secrets.remove(name));
        if content.is_none() && !is_there {
            return Err(Exit::failure(format!(
                "secret {scoped} is neither in the bundle nor in the swarm: make it \
                 (\"secret create {scoped} FILE\"), or the bundle anew with --with-secrets"
            )));
        }
        contents.push(content);
    }
    Ok(contents)
}

/// Uploads the layers that the node lacks, resuming any interrupted upload.
fn send(inv: &Invocation, bundle: &Bundle) -> Outcome {
    let layers = bundle.kept_as();
    let blobs: Vec<&Digest> = layers.values().collect();
    let missing = inv
        .client
        .post("/skep/v1/blobs/missing", Some(json!(blobs)))?;
    let missing: Vec<&str> = missing
        .elements()
        .iter()
        .map(|digest| digest.str())
        .collect();
    let there: BTreeSet<Digest> = layers
        .into_iter()
        .filter(|(_, blob)| !missing.contains(&blob.to_string().as_str()))
        .map(|(layer, _)| layer)
        .collect();
    let (rest, _) = bundle.without(&there, &begun(inv, &missing)?);
    let quiet = inv.flags.bool("quiet");
    let id = bundle.digest()?.to_string();
    let query = Query::new().flag("quiet", quiet).with("id", id);
    let path = query.on("/skep/v1/bundles");
    let upload = Upload::Tar(Box::new(rest));
    progress::show(inv.client.request(Method::POST, &path, upload)?, quiet)
}

/// Returns the partially uploaded layers and how many bytes the node has of each.
fn begun(inv: &Invocation, missing: &[&str]) -> Outcome<BTreeMap<Digest, u64>> {
    let told = match inv
        .client
        .post("/skep/v1/blobs/begun", Some(json!(missing)))
    {
        Ok(told) => told,
        // Older nodes do not keep partial layers.
        Err(fault) if fault.is_not_found() => return Ok(BTreeMap::new()),
        Err(fault) => return Err(fault.into()),
    };
    let told = missing.iter().zip(told.elements());
    let begun = told.filter_map(|(layer, bytes)| {
        let bytes = u64::try_from(bytes.as_int()).ok()?;
        Some((layer.parse::<Digest>().ok()?, bytes))
    });
    Ok(begun.filter(|(_, bytes)| *bytes > 0).collect())
}
