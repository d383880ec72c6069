//! Parses a container's mounts from `-v`, `--mount` and the image's volumes. No I/O.

use crate::container::project_images;
use crate::container::record::MountRecord;
use crate::paths::clean_path;
use skep_base::error::{Error, Result};
use skep_images::bundle::PROJECT_CONTENT;
use skep_model::{ContainerCreate, Labels, Mount};
use std::collections::BTreeSet;
use std::path::{Component, Path};

/// Maximum mounts per container. The kernel allows 100,000 per namespace, but a request for more
/// than this is a mistake.
const MOUNTS_MAX: usize = 1024;

const PROPAGATIONS: [&str; 6] = [
    "private", "rprivate", "shared", "rshared", "slave", "rslave",
];

/// A requested mount, with the settings for its volume if it has one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MountRequest {
    pub(super) mount: MountRecord,
    pub(super) volume_labels: Labels,
    pub(super) volume_options: Labels,
    pub(super) volume_driver: String,
    /// If set, a missing source is an error instead of being created as a directory.
    pub(super) must_exist: bool,
}

impl MountRequest {
    /// Returns whether this is an image volume or `-v /path`. A `--volumes-from` mount with the
    /// same target replaces such a volume.
    pub(super) fn is_overridable(&self) -> bool {
        self.mount.anonymous && self.mount.mode.is_empty()
    }
}

/// Parses all mounts of a request except those from `--volumes-from`.
pub(super) fn parse(create: &ContainerCreate) -> Result<Vec<MountRequest>> {
    let mut requests = Vec::new();
    for bind in &create.host.binds {
        requests.push(parse_volume_flag(bind, &create.host.volume_driver)?);
    }
    for mount in &create.host.mounts {
        let request = parse_mount(mount)
            .map_err(|e| e.context(format!("invalid mount config for type \"{}\"", mount.kind)))?;
        requests.push(request);
    }
    let mut targets = BTreeSet::new();
    for request in &requests {
        if !targets.insert(request.mount.destination.clone()) {
            return Err(Error::invalid(format!(
                "Duplicate mount point: {}",
                request.mount.destination
            )));
        }
    }
    targets.extend(create.host.tmpfs.keys().map(|path| clean_path(path)));
    for path in create.config.volumes.keys() {
        let target = parse_target(path)?;
        if targets.insert(target.clone()) {
            requests.push(volume_request("", target, &create.host.volume_driver));
        }
    }
    if requests.len() > MOUNTS_MAX {
        Err(Error::invalid(format!("more than {MOUNTS_MAX} mounts")))
    } else {
        Ok(requests)
    }
}

fn volume_request(name: &str, target: String, driver: &str) -> MountRequest {
    MountRequest {
        mount: MountRecord {
            kind: "volume".into(),
            name: name.to_owned(),
            destination: target,
            mode: if name.is_empty() { "" } else { "z" }.into(),
            writable: true,
            anonymous: name.is_empty(),
            copy_up: true,
            ..MountRecord::default()
        },
        volume_driver: driver.to_owned(),
        ..MountRequest::default()
    }
}

/// Parses `source:target[:options]`, or a target alone.
fn parse_volume_flag(text: &str, driver: &str) -> Result<MountRequest> {
    let invalid =
        |reason: &str| Error::invalid(format!("invalid volume specification: '{text}'{reason}"));
    let parts: Vec<&str> = text.split(':').collect();
    let (source, to, mode) = match parts[..] {
        [to] => ("", to, ""),
        [source, to] => (source, to, ""),
        [source, to, mode] => (source, to, mode),
        _ => return Err(invalid("")),
    };
    if to.is_empty() || (source.is_empty() && parts.len() > 1) {
        return Err(invalid(""));
    }
    let destination = parse_target(to).map_err(|e| {
        let kind = if source.starts_with('/') {
            "bind"
        } else {
            "volume"
        };
        invalid(&format!(
            ": invalid mount config for type \"{kind}\": {}",
            e.message
        ))
    })?;
    let mut request = if source.starts_with('/') {
        MountRequest {
            mount: MountRecord {
                kind: "bind".into(),
                source: clean_path(source),
                destination,
                writable: true,
                propagation: "rprivate".into(),
                ..MountRecord::default()
            },
            ..MountRequest::default()
        }
    } else {
        if !source.is_empty() {
            crate::volumes::check_name(source)?;
        }
        volume_request(source, destination, driver)
    };
    if !mode.is_empty() {
        mode.clone_into(&mut request.mount.mode);
        apply_options(mode, &mut request.mount)?;
    }
    Ok(request)
}

fn apply_options(mode: &str, mounted: &mut MountRecord) -> Result<()> {
    for option in mode.split(',') {
        match option {
            "ro" | "readonly" => mounted.writable = false,
            "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            "nocopy" if mounted.kind == "volume" => mounted.copy_up = false,
            option if PROPAGATIONS.contains(&option) && mounted.kind == "bind" => {
                option.clone_into(&mut mounted.propagation);
            }
            _ => return Err(Error::invalid(format!("invalid mode: {mode}"))),
        }
    }
    Ok(())
}

/// Parses a `--mount` entry. The caller prefixes errors with the mount's type.
fn parse_mount(mount: &Mount) -> Result<MountRequest> {
    if mount.target.is_empty() {
        return Err(Error::invalid("field Target must not be empty"));
    }
    let mounted = MountRecord {
        kind: mount.kind.clone(),
        destination: parse_target(&mount.target)?,
        writable: !mount.read_only,
        ..MountRecord::default()
    };
    match mount.kind.as_str() {
        "bind" => parse_bind_mount(mount, mounted),
        "volume" => parse_volume_mount(mount, mounted),
        "tmpfs" => {
            if !mount.source.is_empty() {
                return Err(Error::invalid("field Source must not be specified"));
            }
            Ok(MountRequest {
                mount: mounted,
                ..MountRequest::default()
            })
        }
        _ => Err(Error::invalid("mount type unknown")),
    }
}

fn parse_bind_mount(mount: &Mount, mounted: MountRecord) -> Result<MountRequest> {
    if mount.source.is_empty() {
        return Err(Error::invalid("field Source must not be empty"));
    }
    if !mount.source.starts_with('/') {
        return Err(Error::invalid(format!(
            "invalid mount path: '{}' mount path must be absolute",
            mount.source
        )));
    }
    let options = mount.bind_options.clone().unwrap_or_default();
    let propagation = match options.propagation.as_str() {
        "" => "rprivate".to_owned(),
        known if PROPAGATIONS.contains(&known) => known.to_owned(),
        other => return Err(Error::invalid(format!("invalid propagation: {other}"))),
    };
    if options.read_only_force_recursive {
        if options.read_only_non_recursive {
            return Err(Error::invalid(
                "ReadOnlyForceRecursive conflicts with ReadOnlyNonRecursive",
            ));
        }
        // With any other propagation, later host mounts would appear writable.
        if propagation != "rprivate" {
            return Err(Error::invalid(format!(
                "ReadOnlyForceRecursive needs the propagation rprivate, not {propagation}"
            )));
        }
    }
    Ok(MountRequest {
        mount: MountRecord {
            source: clean_path(&mount.source),
            propagation,
            non_recursive: options.non_recursive,
            ..mounted
        },
        must_exist: !options.create_mountpoint,
        ..MountRequest::default()
    })
}

/// Returns whether the bind at `destination` was given by `--mount`, which never
/// creates its source.
pub(super) fn must_exist(create: &ContainerCreate, destination: &str) -> bool {
    let mut binds = create
        .host
        .mounts
        .iter()
        .filter(|mount| mount.kind == "bind");
    let bind = binds.find(|mount| clean_path(&mount.target) == destination);
    bind.is_some_and(|bind| {
        !bind
            .bind_options
            .as_ref()
            .is_some_and(|options| options.create_mountpoint)
    })
}

pub(super) fn missing_source(source: &Path) -> Error {
    Error::invalid(format!(
        "invalid mount config for type \"bind\": bind source path does not exist: {}",
        source.display()
    ))
}

fn parse_volume_mount(mount: &Mount, mounted: MountRecord) -> Result<MountRequest> {
    if !mount.source.is_empty() {
        crate::volumes::check_name(&mount.source)?;
    }
    let mut options = mount.volume_options.clone().unwrap_or_default();
    match mount.project() {
        Some(project) if project.is_immutable => {
            let source = project_images::layer(mount).unwrap_or_default().to_owned();
            return Ok(MountRequest {
                mount: MountRecord {
                    kind: "bind".into(),
                    source,
                    subpath: PROJECT_CONTENT.into(),
                    writable: false,
                    ..mounted
                },
                must_exist: true,
                ..MountRequest::default()
            });
        }
        Some(project) => {
            options.subpath = project.path.into();
            options.driver_config = None;
        }
        None => {}
    }
    let driver = options.driver_config.unwrap_or_default();
    if options.subpath.starts_with('/')
        || Path::new(&options.subpath)
            .components()
            .any(|part| part == Component::ParentDir)
    {
        return Err(Error::invalid(
            "subpath must be a relative path within the volume",
        ));
    }
    Ok(MountRequest {
        mount: MountRecord {
            name: mount.source.clone(),
            mode: "z".into(),
            anonymous: mount.source.is_empty(),
            copy_up: !options.no_copy && options.subpath.is_empty(),
            subpath: options.subpath,
            ..mounted
        },
        volume_labels: options.labels,
        volume_options: driver.options,
        volume_driver: driver.name,
        must_exist: false,
    })
}

/// Validates and normalizes a mount's target path in the container.
fn parse_target(path: &str) -> Result<String> {
    if !path.starts_with('/') {
        return Err(Error::invalid(format!(
            "invalid mount path: '{path}' mount path must be absolute"
        )));
    }
    match clean_path(path) {
        root if root == "/" => Err(Error::invalid(
            "invalid specification: destination can't be '/'",
        )),
        cleaned => Ok(cleaned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{Config, Empty, HostConfig};

    fn binds(binds: &[&str]) -> Result<Vec<MountRequest>> {
        parse(&ContainerCreate {
            host: HostConfig {
                binds: binds.iter().map(|bind| (*bind).to_owned()).collect(),
                ..HostConfig::default()
            },
            ..ContainerCreate::default()
        })
    }

    #[test]
    fn short_forms() {
        let requests = binds(&["/host/../h:/a:ro,rslave", "data:/b", "/c"]).expect("are valid");
        let [bind, named, anonymous] = &requests[..] else {
            panic!("three, not {}", requests.len());
        };
        assert_eq!(
            (bind.mount.kind.as_str(), bind.mount.source.as_str()),
            ("bind", "/h")
        );
        assert_eq!(
            (bind.mount.writable, bind.mount.propagation.as_str()),
            (false, "rslave")
        );
        assert_eq!(
            (named.mount.name.as_str(), named.mount.mode.as_str()),
            ("data", "z")
        );
        assert!(anonymous.mount.anonymous && anonymous.mount.copy_up);
    }

    #[test]
    fn refusals_are_dockers() {
        let error_of = |bind| binds(&[bind]).expect_err(bind).message;
        assert_eq!(
            error_of("a:b:c:d"),
            "invalid volume specification: 'a:b:c:d'"
        );
        assert_eq!(error_of("/a:/b:foo"), "invalid mode: foo");
        assert_eq!(
            error_of("/a:b"),
            "invalid volume specification: '/a:b': invalid mount config for type \"bind\": invalid mount path: 'b' mount path must be absolute"
        );
        assert_eq!(
            binds(&["/a:/x", "/b:/x/"]).expect_err("twice").message,
            "Duplicate mount point: /x"
        );
    }

    #[test]
    fn user_mounts_replace_image_volumes() {
        let create = ContainerCreate {
            config: Config {
                volumes: [
                    ("/data".to_owned(), Empty {}),
                    ("/tmp".to_owned(), Empty {}),
                ]
                .into(),
                ..Config::default()
            },
            host: HostConfig {
                binds: vec!["mine:/data".into()],
                tmpfs: [("/tmp/".to_owned(), String::new())].into(),
                ..HostConfig::default()
            },
            ..ContainerCreate::default()
        };
        let requests = parse(&create).expect("are valid");
        assert_eq!(requests.len(), 1);
        assert_eq!(requests[0].mount.name, "mine");
    }
}
