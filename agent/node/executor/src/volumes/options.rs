//! Options of the local volume driver, which mount a device, network share or directory as a
//! volume.

use rustix::mount::MountFlags;
use skep_base::error::Error;
use skep_base::mount_check::MountInfo;
use skep_model::Labels;
use std::ffi::CString;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The mount specified by `--opt type=… --opt device=… --opt o=…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeviceMount {
    source: String,
    kind: String,
    flags: u32,
    data: String,
}

/// The mount(8) options that are kernel mount flags, and whether each sets or clears its flag.
const FLAGS: &[(&str, MountFlags, bool)] = &[
    ("ro", MountFlags::RDONLY, true),
    ("rw", MountFlags::RDONLY, false),
    ("nosuid", MountFlags::NOSUID, true),
    ("suid", MountFlags::NOSUID, false),
    ("nodev", MountFlags::NODEV, true),
    ("dev", MountFlags::NODEV, false),
    ("noexec", MountFlags::NOEXEC, true),
    ("exec", MountFlags::NOEXEC, false),
    ("sync", MountFlags::SYNCHRONOUS, true),
    ("async", MountFlags::SYNCHRONOUS, false),
    ("dirsync", MountFlags::DIRSYNC, true),
    ("noatime", MountFlags::NOATIME, true),
    ("atime", MountFlags::NOATIME, false),
    ("nodiratime", MountFlags::NODIRATIME, true),
    ("diratime", MountFlags::NODIRATIME, false),
    ("relatime", MountFlags::RELATIME, true),
    ("norelatime", MountFlags::RELATIME, false),
    ("bind", MountFlags::BIND, true),
    ("rbind", MountFlags::BIND.union(MountFlags::REC), true),
];

impl DeviceMount {
    pub(super) fn bound_directory(&self) -> Option<PathBuf> {
        (self.flags & MountFlags::BIND.bits() != 0).then(|| PathBuf::from(&self.source))
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.kind.as_str(), "tmpfs" | "ramfs") && self.bound_directory().is_none()
    }

    /// Parses driver options. Returns `None` if there are none, which means a plain directory.
    pub(super) fn parse(options: &Labels) -> Result<Option<Self>, Error> {
        if options.is_empty() {
            return Ok(None);
        }
        for key in options.keys() {
            if !["type", "device", "o", "size"].contains(&key.as_str()) {
                return Err(Error::invalid(format!("invalid option: {key:?}")));
            }
        }
        if options.contains_key("size") {
            return Err(Error::invalid("quota size requested but no quota support"));
        }
        let required = |key: &str| {
            options
                .get(key)
                .cloned()
                .ok_or_else(|| Error::invalid(format!("missing required option: {key:?}")))
        };
        let source = required("device")?;
        let kind = required("type")?;
        let mut flags = MountFlags::empty();
        let mut data = Vec::new();
        for option in options.get("o").map_or("", String::as_str).split(',') {
            match FLAGS.iter().find(|(name, ..)| *name == option) {
                Some((_, flag, true)) => flags |= *flag,
                Some((_, flag, false)) => flags &= !*flag,
                None if option.is_empty() || option == "defaults" => {}
                None => data.push(option.to_owned()),
            }
        }
        Ok(Some(Self {
            source,
            kind,
            flags: flags.bits(),
            data: data.join(","),
        }))
    }

    /// Returns the mount data with the host name in `addr=` resolved to an IP address.
    fn resolved_data(&self) -> Result<String, String> {
        if !matches!(self.kind.as_str(), "nfs" | "nfs4" | "cifs" | "smb3") {
            return Ok(self.data.clone());
        }
        let parts = self
            .data
            .split(',')
            .map(|option| match option.strip_prefix("addr=") {
                Some(name) => resolve(name).map(|address| format!("addr={address}")),
                None => Ok(option.to_owned()),
            });
        Ok(parts.collect::<Result<Vec<_>, _>>()?.join(","))
    }

    /// Returns the device, with the host of a CIFS share (`//HOST/SHARE`) resolved to an IP address.
    fn resolved_source(&self) -> Result<String, String> {
        let is_address = |option: &str| option.starts_with("addr=") || option.starts_with("ip=");
        // With one of these options the kernel only passes the name on, so it need not resolve.
        let has_address = self.data.split(',').any(is_address);
        if !matches!(self.kind.as_str(), "cifs" | "smb3") || has_address {
            return Ok(self.source.clone());
        }
        let share = self.source.strip_prefix("//");
        let share = share.or_else(|| self.source.strip_prefix(r"\\"));
        match share.and_then(|share| share.split_once(['/', '\\'])) {
            Some((host, path)) => Ok(format!("//{}/{path}", resolve(host)?)),
            None => Ok(self.source.clone()),
        }
    }

    /// Mounts the device at `target`.
    ///
    /// # Errors
    /// The kernel's error, with the file system's type.
    pub(super) fn mount(&self, target: &Path) -> Result<(), String> {
        let data = self.resolved_data()?;
        let source = self.resolved_source()?;
        self.mount_syscall(&source, target, &data).map_err(|error| {
            // Readers see a task's error, and the options may hold a password in any place.
            let call = format!("mount {}:{}", self.kind, target.display());
            let reason = error.to_string().to_lowercase();
            let reason = reason.split(" (os error").next().unwrap_or_default();
            let remedy = if error.kind() == std::io::ErrorKind::NotFound {
                "; check that the volume's device exists on this node"
            } else {
                ""
            };
            format!("failed to mount local volume: {call}: {reason}{remedy}")
        })
    }

    fn mount_syscall(&self, source: &str, target: &Path, data: &str) -> io::Result<()> {
        let flags = MountFlags::from_bits_retain(self.flags);
        let kind = self.kind.as_str();
        let options = CString::new(data)?;
        let options = (!data.is_empty()).then_some(options.as_c_str());
        rustix::mount::mount(source, target, kind, flags, options)?;
        // The kernel ignores read-only on the first call of a bind mount.
        if flags.contains(MountFlags::BIND) && flags.contains(MountFlags::RDONLY) {
            rustix::mount::mount_remount(target, flags, c"")?;
        }
        Ok(())
    }
}

/// Resolves a server's name, because the kernel accepts only IP addresses.
fn resolve(name: &str) -> Result<IpAddr, String> {
    if let Ok(address) = name.parse() {
        return Ok(address);
    }
    let error =
        |reason: &str| format!("error resolving passed in network volume address: {reason}");
    let found = skep_base::resolver::resolve_host(name, 0).map_err(|e| error(&e.to_string()))?;
    let address = found.first().ok_or_else(|| error("no such host"))?;
    Ok(address.ip())
}

/// Returns true if `target` is a mount point.
pub(super) fn is_mounted(target: &Path) -> bool {
    MountInfo::read().is_ok_and(|table| table.has_point(&as_in_mountinfo(target)))
}

/// Returns true if `target` is a bind of a file system that `directory` is no longer on.
pub(super) fn is_stale(target: &Path, directory: &Path) -> bool {
    MountInfo::read().is_ok_and(|table| table.is_stale(&as_in_mountinfo(target), directory, &table))
}

/// Fails if the host has mounted something below a volume's directory. The mount would go along
/// when that directory is removed or replaced.
pub(super) fn check_no_mount_below(data: &Path) -> Result<(), Error> {
    let table = MountInfo::read()
        .map_err(|error| Error::internal(format!("read /proc/self/mountinfo: {error}")))?;
    match table.point_below(&as_in_mountinfo(data)) {
        Some(point) => Err(Error::conflict(format!(
            "the volume stays as it is, because something is mounted at {}: unmount that first",
            point.display()
        ))),
        None => Ok(()),
    }
}

fn as_in_mountinfo(target: &Path) -> PathBuf {
    // mountinfo has canonical paths, and the data directory may be a symlink. Resolve only the
    // parent: accessing the target could hang if its server is down.
    let real = target
        .parent()
        .and_then(|parent| parent.canonicalize().ok())
        .zip(target.file_name())
        .map(|(parent, name)| parent.join(name));
    real.unwrap_or_else(|| target.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &[(&str, &str)]) -> Result<Option<DeviceMount>, Error> {
        let options = options
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        DeviceMount::parse(&options.collect())
    }

    #[test]
    fn mount_options_are_split_into_flags_and_data() {
        let got = parse(&[
            ("type", "tmpfs"),
            ("device", "tmpfs"),
            ("o", "size=1m,nodev,ro,uid=7"),
        ])
        .expect("is valid")
        .expect("has a device");
        assert_eq!(got.data, "size=1m,uid=7");
        assert_eq!(got.flags, (MountFlags::NODEV | MountFlags::RDONLY).bits());
        assert_eq!(parse(&[]).expect("is valid"), None);
    }

    #[test]
    fn refusals_are_dockers() {
        let message = |options: &[(&str, &str)]| parse(options).expect_err("refused").message;
        assert_eq!(message(&[("x", "1")]), "invalid option: \"x\"");
        assert_eq!(
            message(&[("type", "tmpfs")]),
            "missing required option: \"device\""
        );
    }

    /// The kernel takes the server from `addr=`, and the path from after the device's first colon.
    /// An IPv6 address in the device would become part of the path.
    #[test]
    fn the_device_is_passed_to_the_kernel_unchanged() {
        for (kind, server) in [("nfs", "10.0.0.1"), ("nfs4", "fd00::1")] {
            let options = format!("addr={server},rw,nolock,soft,ro,vers=4.2");
            let got = parse(&[("type", kind), ("device", ":/x y"), ("o", &options)]);
            let got = got.expect("is valid").expect("has a device");
            assert_eq!((&*got.kind, &*got.source), (kind, ":/x y"));
            assert_eq!(got.flags, MountFlags::RDONLY.bits());
            let data = format!("addr={server},nolock,soft,vers=4.2");
            assert_eq!(got.resolved_data(), Ok(data));
        }
    }

    #[test]
    fn a_mount_error_has_no_option() {
        let options = "username=me,password=s3cret,pass=s3cret,vers=3.0";
        let got = parse(&[("type", "none such"), ("device", "//x/y"), ("o", options)]);
        let got = got.expect("is valid").expect("has a device");
        let message = got.mount(Path::new("/nowhere")).expect_err("is refused");
        let expected = "mount none such:/nowhere: no such file or directory; \
            check that the volume's device exists on this node";
        assert_eq!(message, format!("failed to mount local volume: {expected}"));
    }

    #[test]
    fn a_server_name_is_resolved_to_its_address() {
        let data = |server: &str| {
            let options = format!("{server},vers=4");
            let got = parse(&[("type", "nfs"), ("device", ":/x"), ("o", &options)]);
            let got = got.expect("is valid").expect("has a device");
            got.resolved_data()
        };
        assert_eq!(data("addr=10.0.0.1"), Ok("addr=10.0.0.1,vers=4".into()));
        let local = data("addr=localhost").expect("localhost resolves");
        assert!(["addr=127.0.0.1,vers=4", "addr=::1,vers=4"].contains(&&*local));
        let error = data("addr=nobody.invalid").expect_err("the name does not resolve");
        assert!(error.contains("network volume address: "), "{error}");
        assert!(!error.contains("nobody"), "{error}");
    }

    #[test]
    fn the_host_of_a_share_is_resolved_unless_an_option_has_its_address() {
        let source = |kind: &str, device: &str, options: &str| {
            let got = parse(&[("type", kind), ("device", device), ("o", options)]);
            let got = got.expect("is valid").expect("has a device");
            got.resolved_source()
        };
        for (kind, device) in [
            ("cifs", "//localhost/my films"),
            ("smb3", r"\\localhost\my films"),
        ] {
            let resolved = source(kind, device, "guest").expect("localhost resolves");
            let expected = ["//127.0.0.1/my films", "//::1/my films"];
            assert!(expected.contains(&resolved.as_str()), "{resolved}");
        }
        for (kind, device, options) in [
            ("cifs", "//10.0.0.1/films/new", "guest"),
            ("cifs", "//nas.invalid/films", "guest,addr=10.0.0.1"),
            ("cifs", "//nas.invalid/films", "ip=10.0.0.1"),
            ("none", "//srv/films", "bind"),
        ] {
            assert_eq!(source(kind, device, options).as_deref(), Ok(device));
        }
    }
}
