//! Builds a service's mount specs.

use super::{SpecBuilder, invalid, undefined};
use crate::compose_merge::keep_last;
use crate::error::ComposeError;
use crate::mounts::Mount;
use crate::{Service, Volume};
use std::collections::{BTreeMap, BTreeSet};

/// The mount point that `shm_size` applies to.
const SHM_PATH: &str = "/dev/shm";

impl SpecBuilder<'_> {
    pub(super) fn mounts(&self, service: &Service) -> Result<Vec<skep_model::Mount>, ComposeError> {
        let mounts = service.volumes.0.iter().enumerate();
        let mount = |(index, mount): (usize, &Mount)| {
            self.mount(mount)
                .map_err(|error| error.within(index.to_string()).within("volumes"))
        };
        let mut mounts = mounts.map(mount).collect::<Result<Vec<_>, _>>()?;
        keep_last(&mut mounts, |it| it.target.trim_end_matches('/').to_owned());
        mounts.extend(tmpfs_mounts(service)?);
        Ok(mounts)
    }

    fn mount(&self, mount: &Mount) -> Result<skep_model::Mount, ComposeError> {
        let kind = match mount.kind.as_str() {
            "" => "volume",
            kind => kind,
        };
        validate_mount(mount, kind)?;
        let mut spec = skep_model::Mount {
            kind: kind.to_owned(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.read_only,
            consistency: mount.consistency.clone(),
            bind_options: mount.bind.as_ref().map(|bind| skep_model::BindOptions {
                propagation: bind.propagation.clone(),
                non_recursive: bind.recursive == "disabled",
                read_only_non_recursive: bind.recursive == "writable",
                read_only_force_recursive: bind.recursive == "readonly",
                ..skep_model::BindOptions::default()
            }),
            tmpfs_options: mount.tmpfs.as_ref().map(|tmpfs| skep_model::TmpfsOptions {
                size_bytes: tmpfs.size.0,
                mode: tmpfs.mode.map_or(0, |mode| mode.0),
                ..skep_model::TmpfsOptions::default()
            }),
            ..skep_model::Mount::default()
        };
        match kind {
            "volume" if mount.is_project() => {
                spec.source = self.scoped_name(&mount.source, "");
                spec.volume_options = Some(skep_model::VolumeOptions {
                    no_copy: true,
                    driver_config: Some(mount.project_driver()?),
                    ..self.volume_options(mount, &Volume::default())
                });
            }
            // An anonymous volume is created and removed with its task.
            "volume" if !mount.source.is_empty() => {
                let volume = self.volume(&mount.source)?;
                spec.source = self.scoped_name(&mount.source, &volume.name);
                spec.volume_options = Some(self.volume_options(mount, volume));
            }
            // Group names belong to the plugin and get no stack prefix.
            "cluster" if !mount.source.starts_with("group:") => {
                let volume = self.volume(&mount.source)?;
                spec.source = self.scoped_name(&mount.source, &volume.name);
            }
            _ => {}
        }
        Ok(spec)
    }

    fn volume(&self, name: &str) -> Result<&Volume, ComposeError> {
        let volumes = &self.stack.volumes;
        let missing = || undefined("volume", name, volumes.keys());
        volumes.get(name).ok_or_else(missing)
    }

    /// Returns the options for creating the volume on a node where it does not exist.
    fn volume_options(&self, mount: &Mount, volume: &Volume) -> skep_model::VolumeOptions {
        let options = mount.volume.clone().unwrap_or_default();
        let mut spec = skep_model::VolumeOptions {
            no_copy: options.nocopy,
            subpath: options.subpath,
            ..skep_model::VolumeOptions::default()
        };
        if !volume.external.is_external {
            spec.labels = self.labels(&volume.labels);
            let driver = skep_model::Driver {
                name: volume.driver.clone(),
                options: volume.driver_opts.0.clone(),
            };
            spec.driver_config = (driver != skep_model::Driver::default()).then_some(driver);
        }
        spec
    }
}

/// Names the bind mounts whose source the swarm may create. A label changes no running task.
pub(super) fn add_create_label(service: &Service, labels: &mut skep_model::Labels) {
    let mounts = service.volumes.0.iter();
    let created =
        mounts.filter(|it| it.creates_source() && skep_model::is_ordinary_path(&it.source));
    let targets: BTreeSet<&str> = created.map(|it| it.target.as_str()).collect();
    if !targets.is_empty() {
        labels
            .entry(skep_model::CREATE_DIRS_LABEL.to_owned())
            .or_insert(Vec::from_iter(targets).join(","));
    }
}

/// Returns the mounts for `tmpfs` and `shm_size`, one per path. Docker's client ignores both
/// fields.
fn tmpfs_mounts(service: &Service) -> Result<Vec<skep_model::Mount>, ComposeError> {
    let mut all = BTreeMap::new();
    let size = match service.shm_size.0.as_str() {
        "" => 0,
        text => skep_units::ram_in_bytes(text)
            .ok()
            .filter(|size| *size >= 0)
            .ok_or_else(|| {
                invalid(format!("must be a size such as 64M, not {text:?}")).within("shm_size")
            })?,
    };
    let is_shm = |mount: &Mount| mount.target.trim_end_matches('/') == SHM_PATH;
    if size > 0 && !service.volumes.0.iter().any(is_shm) {
        all.insert(SHM_PATH.to_owned(), tmpfs(SHM_PATH, size, 0o1777));
    }
    for (index, text) in service.tmpfs.0.iter().enumerate() {
        let mount = parse_tmpfs(text);
        let mount = mount.map_err(|error| error.within(index.to_string()).within("tmpfs"))?;
        // A later file overrides an earlier one.
        all.insert(mount.target.clone(), mount);
    }
    Ok(all.into_values().collect())
}

fn tmpfs(target: &str, size_bytes: i64, mode: u32) -> skep_model::Mount {
    skep_model::Mount {
        kind: "tmpfs".to_owned(),
        target: target.to_owned(),
        tmpfs_options: Some(skep_model::TmpfsOptions {
            size_bytes,
            mode,
            ..skep_model::TmpfsOptions::default()
        }),
        ..skep_model::Mount::default()
    }
}

/// Parses `/run:size=64m,mode=1777`, the syntax of `run --tmpfs`.
fn parse_tmpfs(text: &str) -> Result<skep_model::Mount, ComposeError> {
    let (target, option_list) = text.split_once(':').unwrap_or((text, ""));
    let target = target.trim_end_matches('/');
    if !target.starts_with('/') {
        return Err(invalid(format!("{text:?} names no absolute path below /")));
    }
    let mut size_bytes = 0;
    let mut mode = 0;
    let mut read_only = false;
    let mut others = Vec::new();
    for option in option_list.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let bytes = skep_units::ram_in_bytes(value);
        let bits = u32::from_str_radix(value, 8);
        match (name, bytes, bits) {
            ("ro", ..) => read_only = true,
            ("size", Ok(bytes), _) if bytes > 0 => size_bytes = bytes,
            ("mode", _, Ok(bits)) if bits > 0 => mode = bits,
            // Pass other options to the kernel: `size=10%`, `uid=1000`, `exec`.
            _ => others.push(option.split('=').map(str::to_owned).collect()),
        }
    }
    let mut mount = tmpfs(target, size_bytes, mode);
    mount.read_only = read_only;
    if let Some(options) = &mut mount.tmpfs_options {
        options.options = others;
    }
    Ok(mount)
}

/// Checks that a mount's type is known and that its source and options fit that type.
fn validate_mount(mount: &Mount, kind: &str) -> Result<(), ComposeError> {
    const KINDS: &[&str] = &["volume", "bind", "tmpfs", "npipe", "image", "cluster"];
    if !KINDS.contains(&kind) {
        let kinds = KINDS.join(", ");
        return Err(invalid(format!(
            "has an unknown type {kind:?}: it is one of {kinds}"
        )));
    }
    match (kind, mount.source.is_empty()) {
        ("tmpfs", false) => {
            return Err(invalid("invalid tmpfs source, source must be empty"));
        }
        ("volume" | "tmpfs", _) | (_, false) => {}
        (kind, true) => {
            return Err(invalid(format!(
                "invalid {kind} source, source cannot be empty"
            )));
        }
    }
    let recursive = mount.bind.as_ref().map_or("", |bind| &bind.recursive);
    if !["", "enabled", "disabled", "writable", "readonly"].contains(&recursive) {
        let error = invalid("must be enabled, disabled, writable or readonly");
        return Err(error.within("recursive").within("bind"));
    }
    let options = [
        ("bind", mount.bind.is_some() && kind != "npipe"),
        ("volume", mount.volume.is_some()),
        ("tmpfs", mount.tmpfs.is_some()),
        ("image", mount.image.is_some()),
        ("cluster", mount.cluster.is_some()),
    ];
    match options
        .iter()
        .find(|(option_kind, is_set)| *is_set && *option_kind != kind)
    {
        Some((option_kind, _)) => Err(invalid(format!(
            "{option_kind} options are incompatible with type {kind}"
        ))),
        None => Ok(()),
    }
}
