//! What a laptop asks about the images and the files that a swarm's services have.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::images::with_store;
use skep_backend::{Images, SwarmImages, SwarmView};
use skep_base::error::Result;
use skep_bundle::credentials::Credential;
use skep_control::health::FoundCredential;
use skep_images::bundle::PROJECT_CONTENT;
use skep_model::STACK_LABEL;
use skep_model::stack::BundlePassphrase;
use skep_types::bundle::{
    CREDENTIALS_PATH, DirectoryIdentity, LOADS_PATH, PackedCredential, StackImage,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) fn routes<B: SwarmImages + SwarmView>(router: &mut Router<B>) {
    router.post("/skep/v1/stacks/{name}/images", gather_images);
    router.post(LOADS_PATH, list_loads);
    router.get("/skep/v1/directory", identify_directory);
    router.with_target(RouteTarget::Leader, |router| {
        router.get(CREDENTIALS_PATH, find_credentials);
    });
}

/// Fetches a stack's images from the other nodes, so that a client need send this node only what
/// the whole swarm lacks. Lists those that it then has. A worker knows none.
async fn gather_images<B: SwarmImages + SwarmView>(call: Call<B>) -> Result<Reply> {
    let stack = call.param("name").to_owned();
    let wanted = call.node.view(move |view| {
        let state = view.state();
        let specs = state.services().map(|service| &service.spec);
        let own = specs.filter(|spec| spec.labels.get(STACK_LABEL) == Some(&stack));
        let names = own.flat_map(|spec| spec.task_template.container_spec.images());
        let platforms = state.nodes().map(|node| &node.description.platform);
        (
            names.map(str::to_owned).collect::<BTreeSet<_>>(),
            platforms
                .map(|platform| platform.architecture.clone())
                .collect::<BTreeSet<_>>(),
        )
    });
    let (names, architectures) = wanted.await;
    let mut images = Vec::new();
    for name in names {
        for architecture in &architectures {
            // The client sends what cannot be had here.
            let _ = call.node.gather_image(&name, architecture).await;
        }
        let local = name.clone();
        if let Ok(found) = with_store(&call.node, move |store| store.distribution(&local)).await {
            let target = found.descriptor;
            images.push(StackImage { name, target });
        }
    }
    Ok(response::json(&images))
}

async fn list_loads<B: SwarmImages>(mut call: Call<B>) -> Result<Reply> {
    let names: BTreeSet<String> = call.json().await?;
    let mut loads = Vec::new();
    for name in names {
        loads.extend(call.node.latest_load(&name).await);
    }
    Ok(response::json(&loads))
}

/// Lets a client find out whether this node has its project's directory.
async fn identify_directory<B>(call: Call<B>) -> Result<Reply> {
    let path = PathBuf::from(call.query.text("path"));
    let identity = skep_base::threads::unblock(move || DirectoryIdentity::of(&path));
    Ok(response::json(&identity.await.unwrap_or_default()))
}

/// A mount of a project's files.
struct PackedMount {
    service: String,
    path: String,
}

/// Older versions packed credentials like any other file.
async fn find_credentials<B: SwarmImages + SwarmView>(call: Call<B>) -> Result<Reply> {
    let read = call.node.view(|view| {
        let state = view.state();
        let mut mounts: BTreeMap<String, Vec<PackedMount>> = BTreeMap::new();
        for service in state.services() {
            let all = service.spec.task_template.container_spec.mounts.iter();
            for project in all.filter_map(|mount| mount.project()) {
                let Some(image) = project.image else { continue };
                mounts
                    .entry(image.to_owned())
                    .or_default()
                    .push(PackedMount {
                        service: service.spec.name.clone(),
                        path: project.path.to_owned(),
                    });
            }
        }
        let own = view.node_id().and_then(|id| state.node(id));
        let architecture = own.map(|node| node.description.platform.architecture.clone());
        (mounts, architecture.unwrap_or_default())
    });
    let (mounts, architecture) = read.await;
    let mut found = Vec::new();
    for (image, mounts) in mounts {
        // Another check of `doctor` names an image that no node has.
        if call.node.gather_image(&image, &architecture).await.is_err() {
            continue;
        }
        for credential in credentials_in(&call.node, image).await? {
            found.extend(mounts.iter().map(|mount| PackedCredential {
                service: mount.service.clone(),
                path: credential.path_below(&mount.path),
                kind: credential.noun.to_owned(),
                remedy: credential.remedy.to_owned(),
            }));
        }
    }
    Ok(response::json(&found))
}

/// Searches an image of packed files.
///
/// # Errors
/// This node lacks the image, or cannot read it.
pub async fn credentials_in<B: Images + SwarmView>(
    node: &B,
    image: String,
) -> Result<Vec<FoundCredential>> {
    let kept = node.view(|view| view.state().record::<BundlePassphrase>(""));
    let passphrase = kept.await.map(|kept| kept.text);
    let searching = with_store(node, move |store| {
        let image = store.resolve(&image, None)?;
        let _hold = store.hold(&image.id);
        let mut found = Vec::new();
        for layer in store.layer_folders(&image) {
            for (file, credential) in search(&layer.join(PROJECT_CONTENT), passphrase.as_deref())? {
                found.push(FoundCredential {
                    file: file.display().to_string(),
                    noun: credential.noun(),
                    remedy: credential.remedy(),
                });
            }
        }
        Ok(found)
    });
    searching.await
}

/// Returns the credentials at or below `top`, with their paths from there. Blocks.
fn search(top: &Path, passphrase: Option<&str>) -> io::Result<Vec<(PathBuf, Credential)>> {
    let is_passphrase = |text: &str| Some(text) == passphrase;
    let mut found = Vec::new();
    let mut open = vec![top.to_owned()];
    while let Some(path) = open.pop() {
        let kind = fs::symlink_metadata(&path)?.file_type();
        if kind.is_dir() {
            for entry in fs::read_dir(&path)? {
                open.push(entry?.path());
            }
        } else if kind.is_file()
            && let Some(credential) = Credential::in_file(&path, &is_passphrase)?
        {
            found.push((path.trim_prefix(top).to_owned(), credential));
        }
    }
    found.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(found)
}
