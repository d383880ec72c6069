//! Converts the image store's records to response bodies, for the client's API version. No I/O.

use crate::time::parse_timestamp;
use skep_images::{ContainerDefaults, Image, ImageSummary, LayerStep, Removed};
use skep_model::WallTime;
use skep_types::container::GraphDriver;
use skep_types::image::{
    self as body, DeleteItem, HistoryEntry, ImageDefaults, ImageInspect, NOT_COMPUTED,
};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// From this API version on, `Config` has only the fields of an image config.
const PLAIN_CONFIG_SINCE: u16 = 50;
/// From this API version on, responses include `Descriptor`.
const DESCRIPTOR_SINCE: u16 = 48;
/// Before this API version, the size is repeated as `VirtualSize`.
const VIRTUAL_SIZE_BEFORE: u16 = 44;
/// Before this API version, responses include `Container` and `ContainerConfig`.
const CONTAINER_CONFIG_BEFORE: u16 = 45;
/// Before this API version, an untagged image is listed as `<none>:<none>`.
const NONE_NAMES_BEFORE: u16 = 43;

/// Returns the creation time from the image config, or `WallTime::NEVER`.
pub(super) fn created_at(image: &Image) -> WallTime {
    parse_time(image.config.created.as_deref())
}

fn parse_time(text: Option<&str>) -> WallTime {
    text.and_then(parse_timestamp).unwrap_or(WallTime::NEVER)
}

/// Joins the `repo` and `tag` parameters into a reference. `tag` may be a digest.
pub(super) fn join_reference(repo: &str, tag: &str) -> String {
    match tag {
        "" => repo.to_owned(),
        tag if tag.contains(':') => format!("{repo}@{tag}"),
        tag => format!("{repo}:{tag}"),
    }
}

/// Returns one element of `GET /images/json`. Values that were not computed are -1, as in Docker.
pub(super) fn summary_body(
    summary: &ImageSummary,
    tags: &[String],
    shared: bool,
    containers: Option<usize>,
    version: u16,
) -> body::ImageSummary {
    let image = &summary.image;
    // The client prints a separate row for a digest whose repository has no tag. That is only
    // correct for an image that was pulled by digest alone.
    let is_shown = |digest: &&String| {
        let repository = digest.split('@').next().unwrap_or_default();
        image.repo_tags.is_empty()
            || tags.iter().any(|tag| {
                tag.rsplit_once(':')
                    .is_some_and(|(name, _)| name == repository)
            })
    };
    let (repo_tags, repo_digests) = if version < NONE_NAMES_BEFORE && image.repo_tags.is_empty() {
        (vec!["<none>:<none>".into()], vec!["<none>@<none>".into()])
    } else {
        let digests = image.repo_digests.iter().filter(is_shown);
        (tags.to_vec(), digests.cloned().collect())
    };
    let size = image.size.cast_signed();
    body::ImageSummary {
        containers: containers.map_or(NOT_COMPUTED, |count| count as i64),
        created: created_at(image).seconds(),
        descriptor: (version >= DESCRIPTOR_SINCE).then(|| image.target.clone()),
        id: image.id.to_string(),
        labels: image.config.config.labels.clone(),
        parent_id: String::new(),
        repo_digests,
        repo_tags,
        shared_size: if shared {
            summary.shared_size.cast_signed()
        } else {
            NOT_COMPUTED
        },
        size,
        virtual_size: (version < VIRTUAL_SIZE_BEFORE).then_some(size),
    }
}

/// Returns the body of `GET /images/{name}/json`. `layers` are directories, lowest first.
pub(super) fn inspect_body(image: &Image, layers: &[PathBuf], version: u16) -> ImageInspect {
    let config = image.config.clone();
    let has_container = version < CONTAINER_CONFIG_BEFORE;
    ImageInspect {
        architecture: config.architecture,
        author: config.author,
        comment: comment(image).to_owned(),
        config: defaults_body(config.config, version),
        container: has_container.then(String::new),
        container_config: has_container
            .then(|| defaults_body(ContainerDefaults::default(), version)),
        created: config
            .created
            .unwrap_or_else(|| WallTime::NEVER.to_string()),
        descriptor: (version >= DESCRIPTOR_SINCE).then(|| image.target.clone()),
        docker_version: config.docker_version,
        graph_driver: graph_driver(layers),
        id: image.id,
        metadata: body::ImageMetadata {
            last_tag_time: WallTime(image.tagged_at.saturating_mul(1_000_000_000)),
        },
        os: config.os,
        os_version: config.os_version,
        parent: config.parent,
        repo_digests: image.repo_digests.clone(),
        repo_tags: image.repo_tags.clone(),
        root_fs: body::RootFs {
            layers: config.rootfs.diff_ids,
            kind: "layers".to_owned(),
        },
        size: image.size,
        variant: config.variant,
        virtual_size: (version < VIRTUAL_SIZE_BEFORE).then_some(image.size),
    }
}

/// Describes `layers`, which are lowest first, as the directories of an overlay mount.
fn graph_driver(layers: &[PathBuf]) -> GraphDriver {
    let mut dirs = layers.iter().rev().map(|dir| dir.display().to_string());
    let mut data = BTreeMap::from([("UpperDir".to_owned(), dirs.next().unwrap_or_default())]);
    let lower: Vec<String> = dirs.collect();
    if !lower.is_empty() {
        data.insert("LowerDir".to_owned(), lower.join(":"));
    }
    GraphDriver {
        data,
        name: "overlay2".to_owned(),
    }
}

/// Returns the config's comment, or else that of the last history entry.
fn comment(image: &Image) -> &str {
    match image.config.comment.as_str() {
        "" => image
            .config
            .history
            .last()
            .map_or("", |step| step.comment.as_str()),
        comment => comment,
    }
}

fn defaults_body(defaults: ContainerDefaults, version: u16) -> ImageDefaults {
    if version >= PLAIN_CONFIG_SINCE {
        ImageDefaults::Plain(defaults)
    } else {
        ImageDefaults::Padded(defaults)
    }
}

pub(super) fn history_entry(step: LayerStep) -> HistoryEntry {
    HistoryEntry {
        comment: step.comment,
        created: parse_time(step.created.as_deref()).seconds(),
        created_by: step.created_by,
        id: step
            .id
            .map_or_else(|| "<missing>".to_owned(), |id| id.to_string()),
        size: step.size.cast_signed(),
        tags: step.tags,
    }
}

pub(super) fn delete_item(removed: Removed) -> DeleteItem {
    let mut item = DeleteItem::default();
    match removed {
        Removed::Untagged(name) => item.untagged = name,
        Removed::Deleted(id) => item.deleted = id,
    }
    item
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn joins_repo_with_a_tag_or_digest() {
        assert_eq!(join_reference("a/b", "1"), "a/b:1");
        assert_eq!(join_reference("a/b", ""), "a/b");
        assert_eq!(join_reference("a", "sha256:00"), "a@sha256:00");
    }

    #[test]
    fn old_clients_see_every_config_field() {
        let config = ContainerDefaults {
            cmd: Some(vec!["sh".into()]),
            ..ContainerDefaults::default()
        };
        let old = json!(defaults_body(config.clone(), 41));
        assert_eq!(
            (&old["Cmd"], &old["Tty"], &old["Env"]),
            (&json!(["sh"]), &json!(false), &json!(null))
        );
        assert_eq!(json!(defaults_body(config, 51)), json!({"Cmd": ["sh"]}));
    }
}
