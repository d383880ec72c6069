//! `bundle deploy`: uploads the layers that the node lacks, then deploys the stack.
//!
//! Invariant: the swarm is not changed until the node has accepted the images and the signature,
//! which also covers the stack.

use super::passphrase::{self, Secrets};
use super::{BASE64_LABEL, KEY_FLAGS, parse_keys};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::{Query, RequestBody, percent_encode};
use crate::commands::stack;
use crate::output::exit::{CliResult, Exit};
use crate::output::progress;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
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
        KEY_FLAGS,
        passphrase::FLAGS,
        "\
d detach bool Do not wait for the services to converge (the default)
. prune bool Remove services that the bundle no longer names
q quiet bool Print no progress",
    ],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let path = Path::new(&inv.operands[0]);
    let bundle = Bundle::open(path, &parse_keys(inv.flags.list("key"))?)?;
    // The default stack name is the file name up to its first dot.
    let file_name = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    let file_name = file_name.as_deref().and_then(|name| name.split('.').next());
    let name = inv
        .operands
        .get(1)
        .map_or(file_name.unwrap_or_default(), String::as_str);
    stack::check_name(name)?;
    let (stack, specs) = load_stack(&bundle, name)?;
    let contents = file_contents(inv, &bundle, &stack, &specs)?;
    upload_bundle(inv, &bundle)?;
    stack::deploy_stack(inv, name, specs, contents, "always")
}

pub(super) fn load_stack(bundle: &Bundle, name: &str) -> CliResult<(Stack, Specs)> {
    let file = File {
        name: "the bundle's stack".to_owned(),
        text: String::from_utf8_lossy(bundle.stack()?).into_owned(),
        ..File::default()
    };
    // The stack was resolved at creation, so the local environment must not affect it.
    let context = Surroundings {
        folder: "/".to_owned(),
        environment: BTreeMap::new(),
        interpolates: false,
    };
    let loaded = compose::read(&[file], context)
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
fn file_contents(
    inv: &Invocation,
    bundle: &Bundle,
    stack: &Stack,
    specs: &Specs,
) -> CliResult<Vec<Option<Vec<u8>>>> {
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
        let exists = match inv
            .client
            .get(&format!("/secrets/{}", percent_encode(scoped)))
        {
            Ok(_) => true,
            Err(error) if error.is_not_found() => false,
            Err(error) => return Err(error.into()),
        };
        // Do not prompt for the passphrase if the secret already exists.
        let should_decrypt = !exists || inv.flags.changed("passphrase-file");
        if let (true, None, Some(encrypted)) = (should_decrypt, &secrets, bundle.secrets()?) {
            let passphrase = passphrase::read_if_given(inv, "Passphrase of the secrets: ")?;
            let passphrase = passphrase.ok_or_else(|| {
                Exit::failure(
                    "the bundle's secrets are encrypted and the passphrase is empty: run \
                     \"skep bundle deploy\" in a terminal, or with --passphrase-file",
                )
            })?;
            secrets = Some(passphrase::decrypt(encrypted, &passphrase)?);
        }
        let content = secrets.as_mut().and_then(|secrets| secrets.remove(name));
        if content.is_none() && !exists {
            return Err(Exit::failure(format!(
                "secret {scoped} is neither in the bundle nor in the swarm: make it \
                 (\"secret create {scoped} FILE\"), or recreate the bundle with --with-secrets"
            )));
        }
        contents.push(content);
    }
    Ok(contents)
}

/// Uploads the layers that the node lacks, resuming any interrupted upload.
fn upload_bundle(inv: &Invocation, bundle: &Bundle) -> CliResult {
    let layers = bundle.kept_as();
    let blobs: Vec<&Digest> = layers.values().collect();
    let missing: Vec<Digest> = inv.client.post_as("/skep/v1/blobs/missing", &blobs)?;
    let present: BTreeSet<Digest> = layers
        .into_iter()
        .filter(|(_, blob)| !missing.contains(blob))
        .map(|(layer, _)| layer)
        .collect();
    let (rest, _) = bundle.without(&present, &upload_offsets(inv, &missing)?);
    let quiet = inv.flags.bool("quiet");
    let id = bundle.digest()?.to_string();
    let query = Query::new().flag("quiet", quiet).with("id", id);
    let path = query.append_to("/skep/v1/bundles");
    let upload = RequestBody::Tar(Box::new(rest));
    progress::show(inv.client.request(Method::POST, &path, upload)?, quiet)
}

/// Returns the partially uploaded layers and how many bytes the node has of each.
fn upload_offsets(inv: &Invocation, missing: &[Digest]) -> CliResult<BTreeMap<Digest, u64>> {
    let offsets: Vec<u64> = match inv.client.post_as("/skep/v1/blobs/begun", &missing) {
        Ok(offsets) => offsets,
        // Older nodes do not keep partial layers.
        Err(error) if error.is_not_found() => return Ok(BTreeMap::new()),
        Err(error) => return Err(error.into()),
    };
    let offsets = missing.iter().copied().zip(offsets);
    Ok(offsets.filter(|(_, bytes)| *bytes > 0).collect())
}
