//! Which mounts of a spec hold data.

use crate::replication::keeps_volumes;
use crate::*;

/// Service label: the targets of the mounts that no backup is to have, separated by commas.
pub const NO_BACKUP_LABEL: &str = "skep.no-backup";

/// These belong to the operating system, although a directory below one may be an application's.
const SYSTEM_PLACES: [&str; 14] = [
    "",
    "/etc",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/machine-id",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/tmp",
    "/tmp/.X11-unix",
    "/usr",
    "/var",
    "/var/lib",
    "/var/log",
];
/// These belong to the operating system, with all that is below them.
const SYSTEM_TREES: [&str; 12] = [
    "/bin",
    "/boot",
    "/lib",
    "/opt/vc",
    "/run",
    "/sbin",
    "/usr/bin",
    "/usr/lib",
    "/usr/share/zoneinfo",
    "/var/lib/dbus",
    "/var/log/journal",
    "/var/run",
];

/// Returns true if a task's writes to the mount outlast the task, and belong to the application.
pub fn holds_data(mount: &Mount) -> bool {
    let is_packed = mount.project().is_some_and(|project| project.is_immutable);
    let is_volume = mount.kind == "volume" && !mount.source.is_empty() && !is_packed;
    is_volume && !mount.read_only || data_path(mount).is_some()
}

/// Returns the path of the node at which a mount has its data, unless skep manages that place.
pub fn data_path(mount: &Mount) -> Option<&str> {
    let path = if binds_data(mount) {
        &mount.source
    } else {
        bound_by_volume(mount).filter(|_| !mount.read_only)?
    };
    let path = path.trim_end_matches('/');
    let is_below = |top: &&str| std::path::Path::new(path).starts_with(top);
    let is_system = SYSTEM_PLACES.contains(&path)
        || SYSTEM_TREES.iter().any(is_below) && !is_below(&"/run/media");
    (is_ordinary_path(path) && !is_system).then_some(path)
}

/// Returns the directory that a volume's driver options bind.
pub fn bound_by_volume(mount: &Mount) -> Option<&String> {
    let options = &mount
        .volume_options
        .as_ref()?
        .driver_config
        .as_ref()?
        .options;
    let mut flags = options.get("o")?.split(',');
    let binds = flags.any(|flag| matches!(flag.trim(), "bind" | "rbind"));
    options.get("device").filter(|_| binds)
}

/// Returns true if the task writes to a volume on a file server, such as one for NFS.
pub fn writes_to_server(mount: &Mount) -> bool {
    let options = mount.volume_options.iter();
    let mut drivers = options.flat_map(|options| &options.driver_config);
    holds_data(mount)
        && drivers.any(|driver| {
            let kind = driver.options.get("type").map_or("", String::as_str);
            VolumeBacking::of(&driver.options) == VolumeBacking::Elsewhere
                && !["tmpfs", "ramfs"].contains(&kind)
        })
}

/// Returns true if a service's labels allow it to leave the data that it has at `target` behind.
pub fn leaves_data(labels: &Labels, target: &str) -> bool {
    let left = labels.get(LEAVE_DATA_LABEL);
    left.is_some_and(|left| lists_target(left, target))
}

/// Returns true if a label's list of targets has this one.
pub fn lists_target(list: &str, target: &str) -> bool {
    let mut named = list
        .split(',')
        .map(|named| std::path::Path::new(named.trim()));
    named.any(|named| named == std::path::Path::new(target))
}

/// Returns the mounts of named local volumes.
pub fn local_mounts(task: &TaskSpec) -> impl Iterator<Item = &Mount> {
    task.container_spec.mounts.iter().filter(|mount| {
        let driver = mount
            .volume_options
            .as_ref()
            .and_then(|options| options.driver_config.as_ref());
        let is_local =
            driver.is_none_or(|driver| VolumeBacking::of(&driver.options) == VolumeBacking::Local);
        let is_image = mount.project().is_some_and(|project| project.is_immutable);
        mount.kind == "volume" && !mount.source.is_empty() && is_local && !is_image
    })
}

pub fn has_local(task: &TaskSpec) -> bool {
    local_mounts(task).next().is_some()
}

/// Returns true if the service names a local volume, or its node may name one.
pub fn may_have_volumes(service: &Service) -> bool {
    has_local(&service.spec.task_template) || keeps_volumes(&service.spec.labels)
}

/// Returns true if the task may write its data to a directory or file of the node.
pub fn binds_data(mount: &Mount) -> bool {
    /// Compose files often leave out their `ro`.
    const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
    binds_ordinary_path(mount) && !mount.read_only && !TIME_ZONE_FILES.contains(&&*mount.source)
}

/// Returns true if the service runs at most one task at a time, and so shares its volumes with the
/// other such services.
pub fn is_single(service: &Service) -> bool {
    !service.spec.mode.is_global() && service.spec.mode.replicas() <= 1
}

/// Returns true if the service's only task writes to a file server, so that a replacement on another
/// node would be a second writer for as long as the first runs.
pub fn is_sole_writer(service: &Service) -> bool {
    let spec = &service.spec;
    let mut mounts = spec.task_template.container_spec.mounts.iter();
    mounts.any(writes_to_server)
        && spec.mode.replicated.is_some()
        && is_single(service)
        && !may_overlap(&spec.labels)
        && label_bool(&spec.labels, STICKY_LABEL) != Some(false)
}

/// Returns true if the task has a named local volume, or writes to a directory of its node.
pub fn has_data_on_node(task: &TaskSpec) -> bool {
    let mut mounts = task.container_spec.mounts.iter();
    has_local(task) || mounts.any(|mount| data_path(mount).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_devices_and_system_paths_are_no_data() {
        for (source, is_data) in [
            ("/srv/till/", true),
            ("/etc/pihole", true),
            ("/opt/shop/till.db", true),
            ("/run/media/pi/disk", true),
            ("/tmp/till", true),
            ("/", false),
            ("/etc", false),
            ("/etc/localtime", false),
            ("/dev/ttyUSB0", false),
            ("/run/dbus", false),
            ("/lib/modules", false),
            ("/var/run/docker.sock", false),
        ] {
            let mut mount = Mount {
                kind: "bind".into(),
                source: source.into(),
                ..Mount::default()
            };
            assert_eq!(holds_data(&mount), is_data, "{source}");
            mount.read_only = true;
            assert!(!holds_data(&mount), "{source}");
        }
    }
}
