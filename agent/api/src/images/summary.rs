//! Docker's JSON for images. No I/O.

use crate::http::response::omit_empty;
use crate::time::parse_timestamp;
use serde_json::{Map, Value, json};
use skep_control::model::WallTime;
use skep_images::{ContainerDefaults, Image, ImageSummary, LayerStep, Removed};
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
pub(super) fn summary_json(
    summary: &ImageSummary,
    tags: &[String],
    shared: bool,
    containers: Option<usize>,
    version: u16,
) -> Value {
    let image = &summary.image;
    let labels = &image.config.config.labels;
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
    let digests: Vec<&String> = image.repo_digests.iter().filter(is_shown).collect();
    let (mut tags, mut digests) = (json!(tags), json!(digests));
    if version < NONE_NAMES_BEFORE && image.repo_tags.is_empty() {
        tags = json!(["<none>:<none>"]);
        digests = json!(["<none>@<none>"]);
    }
    let mut value = json!({
        "Id": image.id,
        "ParentId": "",
        "RepoTags": tags,
        "RepoDigests": digests,
        "Created": created_at(image).seconds(),
        "Size": image.size,
        "SharedSize": if shared { json!(summary.shared_size) } else { json!(-1) },
        "Labels": (!labels.is_empty()).then_some(labels),
        "Containers": containers.map_or(json!(-1), |count| json!(count)),
    });
    if let Value::Object(members) = &mut value {
        if version < VIRTUAL_SIZE_BEFORE {
            members.insert("VirtualSize".into(), json!(image.size));
        }
        if version >= DESCRIPTOR_SINCE {
            members.insert("Descriptor".into(), json!(image.target));
        }
    }
    value
}

/// Returns the body of `GET /images/{name}/json`. `layers` are directories, lowest first.
pub(super) fn inspect_json(image: &Image, layers: &[PathBuf], version: u16) -> Value {
    let config = &image.config;
    let (upper, lower) = match layers.split_last() {
        Some((upper, lower)) => (upper.display().to_string(), lower),
        None => (String::new(), layers),
    };
    let lower: Vec<String> = lower
        .iter()
        .rev()
        .map(|dir| dir.display().to_string())
        .collect();
    let mut data = Map::new();
    if !lower.is_empty() {
        data.insert("LowerDir".into(), json!(lower.join(":")));
    }
    data.insert("UpperDir".into(), json!(upper));
    let tagged_at = WallTime(image.tagged_at.saturating_mul(1_000_000_000));
    let mut value = json!({
        "Id": image.id,
        "RepoTags": image.repo_tags,
        "RepoDigests": image.repo_digests,
        "Parent": config.parent,
        "Comment": comment(image),
        "Created": config.created.as_deref().unwrap_or("0001-01-01T00:00:00Z"),
        "DockerVersion": config.docker_version,
        "Author": config.author,
        "Config": config_json(&config.config, version),
        "Architecture": config.architecture,
        "Variant": config.variant,
        "Os": config.os,
        "OsVersion": config.os_version,
        "Size": image.size,
        "GraphDriver": {"Data": data, "Name": "overlay2"},
        "RootFS": {"Type": "layers", "Layers": config.rootfs.diff_ids},
        "Metadata": {"LastTagTime": tagged_at},
    });
    if let Value::Object(members) = &mut value {
        if version < VIRTUAL_SIZE_BEFORE {
            members.insert("VirtualSize".into(), json!(image.size));
        }
        if version < CONTAINER_CONFIG_BEFORE {
            let empty = config_json(&ContainerDefaults::default(), version);
            members.insert("Container".into(), json!(""));
            members.insert("ContainerConfig".into(), empty);
        }
        if version >= DESCRIPTOR_SINCE {
            members.insert("Descriptor".into(), json!(image.target));
        }
    }
    omit_empty(value, &["Variant", "OsVersion"])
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

fn config_json(config: &ContainerDefaults, version: u16) -> Value {
    let fields = json!(config);
    if version >= PLAIN_CONFIG_SINCE {
        return fields;
    }
    let mut all = json!({
        "Hostname": "", "Domainname": "", "User": "",
        "AttachStdin": false, "AttachStdout": false, "AttachStderr": false,
        "Tty": false, "OpenStdin": false, "StdinOnce": false,
        "Env": null, "Cmd": null, "Image": "", "Volumes": null, "WorkingDir": "",
        "Entrypoint": null, "OnBuild": null, "Labels": null,
    });
    if let (Value::Object(all), Value::Object(fields)) = (&mut all, fields) {
        all.extend(fields);
    }
    all
}

/// One element of `GET /images/{name}/history`.
pub(super) fn history_json(step: &LayerStep) -> Value {
    let id = step
        .id
        .map_or_else(|| "<missing>".to_owned(), |id| id.to_string());
    json!({
        "Id": id,
        "Created": parse_time(step.created.as_deref()).seconds(),
        "CreatedBy": step.created_by,
        "Tags": (!step.tags.is_empty()).then_some(&step.tags),
        "Size": step.size,
        "Comment": step.comment,
    })
}

pub(super) fn removed_json(removed: &Removed) -> Value {
    match removed {
        Removed::Untagged(name) => json!({"Untagged": name}),
        Removed::Deleted(id) => json!({"Deleted": id}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let old = config_json(&config, 41);
        assert_eq!(
            (&old["Cmd"], &old["Tty"], &old["Env"]),
            (&json!(["sh"]), &json!(false), &json!(null))
        );
        assert_eq!(config_json(&config, 51), json!({"Cmd": ["sh"]}));
    }
}
