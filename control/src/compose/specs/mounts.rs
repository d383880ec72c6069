//! Builds a service's mount specs.

use super::super::mounts::Mount;
use super::super::problem::Problem;
use super::super::{Service, Volume};
use super::{Named, undefined, wrong};
use crate::{model, units};
use std::collections::BTreeMap;

/// The mount point that `shm_size` applies to.
const SHARED: &str = "/dev/shm";

impl Named<'_> {
    pub(super) fn mounts(&self, service: &Service) -> Result<Vec<model::Mount>, Problem> {
        let mounts = service.volumes.0.iter().enumerate();
        let mount = |(number, mount): (usize, &Mount)| {
            self.mount(mount)
                .map_err(|problem| problem.within(number.to_string()).within("volumes"))
        };
        let mut mounts = mounts.map(mount).collect::<Result<Vec<_>, _>>()?;
        mounts.extend(in_memory(service)?);
        Ok(mounts)
    }

    fn mount(&self, mount: &Mount) -> Result<model::Mount, Problem> {
        let kind = match mount.kind.as_str() {
            "" => "volume",
            kind => kind,
        };
        check(mount, kind)?;
        let mut made = model::Mount {
            kind: kind.to_owned(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.read_only,
            consistency: mount.consistency.clone(),
            bind_options: mount.bind.as_ref().map(|bind| model::BindOptions {
                propagation: bind.propagation.clone(),
                ..model::BindOptions::default()
            }),
            tmpfs_options: mount.tmpfs.as_ref().map(|tmpfs| model::TmpfsOptions {
                size_bytes: tmpfs.size.0,
                mode: tmpfs.mode.map_or(0, |mode| mode.0),
                ..model::TmpfsOptions::default()
            }),
            ..model::Mount::default()
        };
        match kind {
            // An anonymous volume is created and removed with its task.
            "volume" if !mount.source.is_empty() => {
                let volume = self.volume(&mount.source)?;
                made.source = self.scoped(&mount.source, &volume.name);
                made.volume_options = Some(self.volume_options(mount, volume));
            }
            // Group names belong to the plugin and get no stack prefix.
            "cluster" if !mount.source.starts_with("group:") => {
                let volume = self.volume(&mount.source)?;
                made.source = self.scoped(&mount.source, &volume.name);
            }
            _ => {}
        }
        Ok(made)
    }

    fn volume(&self, name: &str) -> Result<&Volume, Problem> {
        let volumes = &self.stack.volumes;
        let missing = || undefined("volume", name, volumes.keys());
        volumes.get(name).ok_or_else(missing)
    }

    /// Returns the options for creating the volume on a node where it does not exist.
    fn volume_options(&self, mount: &Mount, volume: &Volume) -> model::VolumeOptions {
        let options = mount.volume.clone().unwrap_or_default();
        let mut made = model::VolumeOptions {
            no_copy: options.nocopy,
            subpath: options.subpath,
            ..model::VolumeOptions::default()
        };
        if !volume.external.is_external {
            made.labels = self.labels(&volume.labels);
            let driver = model::Driver {
                name: volume.driver.clone(),
                options: volume.driver_opts.0.clone(),
            };
            made.driver_config = (driver != model::Driver::default()).then_some(driver);
        }
        made
    }
}

/// Returns the mounts for `tmpfs` and `shm_size`, one per path. Docker's client ignores both
/// fields.
fn in_memory(service: &Service) -> Result<Vec<model::Mount>, Problem> {
    let mut all = BTreeMap::new();
    let size = match service.shm_size.0.as_str() {
        "" => 0,
        text => units::ram_in_bytes(text)
            .ok()
            .filter(|size| *size >= 0)
            .ok_or_else(|| {
                wrong(format!("must be a size such as 64M, not {text:?}")).within("shm_size")
            })?,
    };
    let is_shared = |mount: &Mount| mount.target.trim_end_matches('/') == SHARED;
    if size > 0 && !service.volumes.0.iter().any(is_shared) {
        all.insert(SHARED.to_owned(), tmpfs(SHARED, size, 0o1777));
    }
    for (number, text) in service.tmpfs.0.iter().enumerate() {
        let mount = with_options(text);
        let mount = mount.map_err(|problem| problem.within(number.to_string()).within("tmpfs"))?;
        // A later file overrides an earlier one.
        all.insert(mount.target.clone(), mount);
    }
    Ok(all.into_values().collect())
}

fn tmpfs(target: &str, size_bytes: i64, mode: u32) -> model::Mount {
    model::Mount {
        kind: "tmpfs".to_owned(),
        target: target.to_owned(),
        tmpfs_options: Some(model::TmpfsOptions {
            size_bytes,
            mode,
            ..model::TmpfsOptions::default()
        }),
        ..model::Mount::default()
    }
}

/// Parses `/run:size=64m,mode=1777`, the syntax of `run --tmpfs`.
fn with_options(text: &str) -> Result<model::Mount, Problem> {
    let (target, words) = text.split_once(':').unwrap_or((text, ""));
    let target = target.trim_end_matches('/');
    if !target.starts_with('/') {
        return Err(wrong(format!("{text:?} names no absolute path below /")));
    }
    let (mut size_bytes, mut mode, mut read_only) = (0, 0, false);
    let mut others = Vec::new();
    for word in words.split(',').filter(|word| !word.is_empty()) {
        let (name, value) = word.split_once('=').unwrap_or((word, ""));
        let (bytes, rights) = (units::ram_in_bytes(value), u32::from_str_radix(value, 8));
        match (name, bytes, rights) {
            ("ro", ..) => read_only = true,
            ("size", Ok(bytes), _) if bytes > 0 => size_bytes = bytes,
            ("mode", _, Ok(rights)) if rights > 0 => mode = rights,
            // Pass other options to the kernel: `size=10%`, `uid=1000`, `exec`.
            _ => others.push(word.split('=').map(str::to_owned).collect()),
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
fn check(mount: &Mount, kind: &str) -> Result<(), Problem> {
    const KINDS: &[&str] = &["volume", "bind", "tmpfs", "npipe", "image", "cluster"];
    if !KINDS.contains(&kind) {
        let kinds = KINDS.join(", ");
        return Err(wrong(format!(
            "has an unknown type {kind:?}: it is one of {kinds}"
        )));
    }
    match (kind, mount.source.is_empty()) {
        ("tmpfs", false) => {
            return Err(wrong("invalid tmpfs source, source must be empty"));
        }
        ("volume" | "tmpfs", _) | (_, false) => {}
        (kind, true) => {
            return Err(wrong(format!(
                "invalid {kind} source, source cannot be empty"
            )));
        }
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
        .find(|(of, is_given)| *is_given && *of != kind)
    {
        Some((of, _)) => Err(wrong(format!(
            "{of} options are incompatible with type {kind}"
        ))),
        None => Ok(()),
    }
}
