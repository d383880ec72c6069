//! Assembles the OCI runtime spec.

use crate::block_io::{DiskLimit, disk_limits};
use crate::capabilities::Capabilities;
use crate::inputs::{BindMount, Device, HostFacts, Namespace, SpecInputs};
use crate::process::{self, ProcessConfig};
use crate::{mounts, resources, seccomp, user};
use oci_spec::runtime::{
    Linux, LinuxDevice, LinuxNamespace, LinuxNamespaceType, LinuxResources, Root, Spec,
};
use skep_base::error::{Error, Result};
use skep_model::HostConfig;
use std::collections::HashMap;
use std::path::Path;

/// The version of the runtime specification that the spec follows.
const OCI_VERSION: &str = "1.2.0";

/// Everything needed to start a container's init process.
#[derive(Clone, Debug, PartialEq)]
pub struct LaunchPlan {
    /// The runtime spec, `config.json`.
    pub spec: Spec,
    pub user: user::ResolvedUser,
    pub capabilities: Capabilities,
    pub seccomp: seccomp::Policy,
    pub disks: Vec<DiskLimit>,
    pub warnings: Vec<String>,
}

/// The parsed `--security-opt` options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SecurityOptions {
    no_new_privileges: bool,
    /// `unconfined`, a profile's JSON text or a file name. `None` selects Docker's default.
    seccomp: Option<String>,
    writable_cgroups: Option<bool>,
    warnings: Vec<String>,
}

/// Builds the runtime spec and everything else needed to start the container's init process.
///
/// # Errors
/// Fails on an invalid user, capability, ulimit, propagation mode, device rule, security option or
/// seccomp profile.
pub fn runtime_spec(inputs: &SpecInputs, facts: &HostFacts) -> Result<LaunchPlan> {
    let config = &inputs.create.config;
    let host = &inputs.create.host;
    let security = parse_security_options(&host.security_opt)?;
    let identity = user::resolve(&config.user, &host.group_add, &facts.passwd, &facts.group)?;
    let available = facts.kernel.capabilities;
    let capabilities = if host.privileged {
        available
    } else {
        Capabilities::resolve(&host.cap_add, &host.cap_drop, available)?
    };
    let mut warnings = security.warnings;
    let capabilities = restrict_mknod(capabilities, host, facts, &mut warnings);
    let filter = seccomp_policy(inputs, security.seccomp, capabilities, facts, &mut warnings)?;
    // As in Docker, the init is only used if the container has its own PID namespace.
    let init = host.init == Some(true) && host.pid_mode.is_empty();
    let hostname = hostname(inputs);
    let args = process::args(config, init)?;
    // runc reads the home directory after the mounts are made.
    let mounted = facts.mounted_passwd.as_ref();
    let account =
        mounted.and_then(|text| user::resolve(&identity.uid.to_string(), &[], text, "").ok());
    let env = process::env(
        config,
        &hostname,
        &account.as_ref().unwrap_or(&identity).home,
    );
    let process = ProcessConfig {
        args: &args,
        env: &env,
        tty: config.tty,
        working_dir: &config.working_dir,
        user: &identity,
        capabilities,
        needs_sys_admin: filter != seccomp::Policy::Unconfined
            && !security.no_new_privileges
            && !capabilities.contains(Capabilities::SYS_ADMIN),
        no_new_privileges: security.no_new_privileges,
    };
    let (limits, discarded) = resources::resources(host, facts)?;
    warnings.extend(discarded);
    warnings.extend(mounts::propagation_warnings(inputs));
    let init_file = init.then_some(facts.init.as_path());
    let mut spec = base_spec(inputs, &facts.root);
    spec.set_process(Some(process.spec(host)?));
    let mounts = mounts::mounts(inputs, facts, init_file, security.writable_cgroups)?;
    spec.set_mounts(Some(mounts));
    spec.set_linux(Some(linux(inputs, facts, limits)?));
    Ok(LaunchPlan {
        spec,
        user: identity,
        capabilities,
        seccomp: filter,
        disks: disk_limits(host, &facts.devices, facts.kernel.cgroup_v2)?,
        warnings,
    })
}

/// Returns a spec with the version, root and host names. The caller must replace the sample values
/// in `process`, `mounts` and `linux`.
fn base_spec(inputs: &SpecInputs, root_path: &Path) -> Spec {
    let config = &inputs.create.config;
    let host = &inputs.create.host;
    let mut root = Root::default();
    root.set_path(root_path.to_owned())
        .set_readonly(Some(host.readonly_rootfs));
    let has_own_uts = host.uts_mode != "host";
    let has_domainname = has_own_uts && !config.domainname.is_empty();
    let mut spec = Spec::default();
    spec.set_version(OCI_VERSION.to_owned())
        .set_root(Some(root))
        .set_hostname(has_own_uts.then(|| hostname(inputs)))
        .set_domainname(has_domainname.then(|| config.domainname.clone()))
        .set_annotations(None);
    spec
}

/// Drops CAP_MKNOD if the kernel cannot enforce device rules, unless it was requested explicitly.
/// Otherwise the container could create device nodes and access the host's disks.
fn restrict_mknod(
    chosen: Capabilities,
    host: &HostConfig,
    facts: &HostFacts,
    warnings: &mut Vec<String>,
) -> Capabilities {
    let grants_mknod = |name: &String| {
        name.eq_ignore_ascii_case("ALL")
            || Capabilities::parse(name).is_ok_and(|capability| capability == Capabilities::MKNOD)
    };
    let is_requested = host.privileged || host.cap_add.iter().any(grants_mknod);
    if facts.kernel.devices || is_requested || !chosen.contains(Capabilities::MKNOD) {
        return chosen;
    }
    let warning = "Your kernel does not support device rules (CONFIG_CGROUP_BPF, or the devices \
                   cgroup of version 1). CAP_MKNOD discarded: it would open the host's disks to \
                   the container; use --cap-add MKNOD to grant it anyway.";
    warnings.push(warning.to_owned());
    chosen.without(Capabilities::MKNOD)
}

/// Returns the hostname, which defaults to the short container ID.
fn hostname(inputs: &SpecInputs) -> String {
    match inputs.create.config.hostname.as_str() {
        "" => inputs.id.get(..12).unwrap_or(&inputs.id).to_owned(),
        given => given.to_owned(),
    }
}

fn seccomp_policy(
    inputs: &SpecInputs,
    option: Option<String>,
    capabilities: Capabilities,
    facts: &HostFacts,
    warnings: &mut Vec<String>,
) -> Result<seccomp::Policy> {
    let file = inputs.seccomp_profile.clone();
    let policy = match option.as_deref() {
        Some("unconfined") => seccomp::Policy::Unconfined,
        None | Some("builtin") if inputs.create.host.privileged => seccomp::Policy::Unconfined,
        None | Some("builtin") => seccomp::Policy::Docker { capabilities },
        Some(text) => {
            let text = file.as_deref().unwrap_or(text);
            seccomp::Policy::Profile(seccomp::parse(text, capabilities)?)
        }
    };
    if policy != seccomp::Policy::Unconfined && !facts.kernel.seccomp {
        warnings.push("Your kernel does not support seccomp. Profile discarded.".to_owned());
        return Ok(seccomp::Policy::Unconfined);
    }
    Ok(policy)
}

/// Checks `--security-opt`, and returns a warning for each option without effect.
pub fn check_security(options: &[String]) -> Result<Vec<String>> {
    parse_security_options(options).map(|security| security.warnings)
}

/// Parses options such as `no-new-privileges`, `seccomp=…`, `apparmor=…` and `label=…`. Also
/// accepts `:` instead of `=`, as older clients send it.
fn parse_security_options(options: &[String]) -> Result<SecurityOptions> {
    let mut security = SecurityOptions::default();
    for option in options {
        let (key, value) = match option.as_str() {
            key @ ("no-new-privileges" | "writable-cgroups") => (key, "true"),
            "disable" => ("label", "disable"),
            _ => option
                .split_once(['=', ':'])
                .ok_or_else(|| Error::invalid(format!("invalid --security-opt 1: \"{option}\"")))?,
        };
        let boolean = || match value {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            _ => Err(Error::invalid(format!(
                "invalid --security-opt 2: \"{option}\""
            ))),
        };
        match key {
            "no-new-privileges" => security.no_new_privileges = boolean()?,
            "writable-cgroups" => security.writable_cgroups = Some(boolean()?),
            "seccomp" => security.seccomp = Some(value.to_owned()),
            "apparmor" | "label" => {
                if !matches!(value, "unconfined" | "disable") {
                    security.warnings.push(format!(
                        "skep does not set {key} labels. Security option \"{option}\" discarded."
                    ));
                }
            }
            // Clients turn this into `MaskedPaths` and `ReadonlyPaths`.
            "systempaths" => {}
            _ => {
                return Err(Error::invalid(format!(
                    "invalid --security-opt 2: \"{option}\""
                )));
            }
        }
    }
    Ok(security)
}

fn linux(inputs: &SpecInputs, facts: &HostFacts, resources: LinuxResources) -> Result<Linux> {
    let host = &inputs.create.host;
    let paths = |custom: &Option<Vec<String>>, default: &[&str]| -> Vec<String> {
        match custom {
            _ if host.privileged => Vec::new(),
            Some(list) => list.clone(),
            None => default.iter().map(|p| (*p).to_owned()).collect(),
        }
    };
    // Create no device node under a bind, which has the host's node. Its cgroup rule stays.
    let binds = || {
        inputs
            .mounts
            .iter()
            .filter(|bind| !bind.shadows_default_device())
    };
    let is_bound = |path: &Path| binds().any(|bind| path.starts_with(&bind.target));
    let devices = facts
        .devices
        .iter()
        .filter(|d| !d.permissions.is_empty() && !is_bound(&d.path))
        .map(device_node)
        .collect();
    let mut linux = Linux::default();
    linux
        .set_namespaces(Some(namespaces(inputs, facts)?))
        .set_cgroups_path(Some(inputs.cgroup_path.clone()))
        .set_resources(Some(resources))
        .set_devices(Some(devices))
        .set_sysctl(Some(sysctls(inputs, host)))
        .set_rootfs_propagation(Some(propagation(inputs).to_owned()))
        .set_masked_paths(Some(paths(&host.masked_paths, &mounts::MASKED_PATHS)))
        .set_readonly_paths(Some(paths(&host.readonly_paths, &mounts::READONLY_PATHS)));
    Ok(linux)
}

fn device_node(device: &Device) -> LinuxDevice {
    let mut node = LinuxDevice::default();
    node.set_path(device.path.clone())
        .set_typ(device.kind())
        .set_major(device.major.into())
        .set_minor(device.minor.into())
        .set_file_mode(Some(device.mode))
        .set_uid(Some(device.uid))
        .set_gid(Some(device.gid));
    node
}

fn namespaces(inputs: &SpecInputs, facts: &HostFacts) -> Result<Vec<LinuxNamespace>> {
    use LinuxNamespaceType::{Cgroup, Ipc, Mount, Network, Pid, Uts};
    let host = &inputs.create.host;
    let mut list = vec![namespace(Mount, None)];
    match &inputs.network {
        Namespace::Private => list.push(namespace(Network, None)),
        Namespace::Path(path) => list.push(namespace(Network, Some(path))),
        Namespace::Host => {}
    }
    if host.uts_mode != "host" {
        list.push(namespace(Uts, None));
    }
    list.extend(namespace_for_mode(
        Pid,
        &host.pid_mode,
        inputs.pid.as_deref(),
    )?);
    list.extend(namespace_for_mode(
        Ipc,
        &host.ipc_mode,
        inputs.ipc.as_deref(),
    )?);
    // Docker's default is a private namespace on cgroup v2, and the host's on v1.
    let private = match host.cgroupns_mode.as_str() {
        "private" => true,
        "host" => false,
        _ => facts.kernel.cgroup_v2,
    };
    if private {
        list.push(namespace(Cgroup, None));
    }
    Ok(list)
}

/// Returns an entry that joins the namespace at `path`, or creates one if there is no path.
fn namespace(kind: LinuxNamespaceType, path: Option<&Path>) -> LinuxNamespace {
    let mut namespace = LinuxNamespace::default();
    namespace.set_typ(kind).set_path(path.map(Path::to_owned));
    namespace
}

/// Returns the entry for Docker's PID or IPC `mode`, or `None` for the host's namespace.
fn namespace_for_mode(
    kind: LinuxNamespaceType,
    mode: &str,
    path: Option<&Path>,
) -> Result<Option<LinuxNamespace>> {
    if mode == "host" {
        return Ok(None);
    }
    if !mode.starts_with("container:") {
        return Ok(Some(namespace(kind, None)));
    }
    let path = path.ok_or_else(|| {
        Error::conflict(format!(
            "cannot join {kind} of a non running container: {mode}"
        ))
    })?;
    Ok(Some(namespace(kind, Some(path))))
}

/// Returns the user's sysctls, applied over two defaults that allow binding low ports and using
/// `ping` without capabilities.
fn sysctls(inputs: &SpecInputs, host: &HostConfig) -> HashMap<String, String> {
    let mut all = HashMap::new();
    if inputs.network != Namespace::Host && !host.network_mode.starts_with("container:") {
        all.insert(
            "net.ipv4.ip_unprivileged_port_start".to_owned(),
            "0".to_owned(),
        );
        all.insert(
            "net.ipv4.ping_group_range".to_owned(),
            "0 2147483647".to_owned(),
        );
    }
    for (name, value) in &host.sysctls {
        all.insert(name.clone(), value.clone());
    }
    all
}

/// Returns the root file system's propagation. It is never `shared`, because the shim's copy of the
/// host mount provides the sharing. Binds in one peer group here would propagate mounts to each
/// other, and so to the host.
fn propagation(inputs: &SpecInputs) -> &'static str {
    let receives_mounts =
        |bind: &BindMount| bind.is_shared() || bind.propagation.ends_with("slave");
    if inputs.mounts.iter().any(receives_mounts) {
        "slave"
    } else {
        "private"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelFeatures;
    use serde_json::json;
    use skep_model::{Argv, ContainerCreate};

    fn inputs() -> SpecInputs {
        let mut create = ContainerCreate::default();
        create.config.cmd = Some(Argv(vec!["sleep".to_owned(), "9".to_owned()]));
        SpecInputs {
            id: "0123456789abcdef".repeat(4),
            create,
            cgroup_path: "/skep/x".into(),
            ..SpecInputs::default()
        }
    }

    fn facts() -> HostFacts {
        HostFacts {
            root: "/root-fs".into(),
            kernel: KernelFeatures {
                cgroup_v2: true,
                devices: true,
                capabilities: Capabilities {
                    bits: (1 << 41) - 1,
                },
                seccomp: true,
                ..KernelFeatures::default()
            },
            ..HostFacts::default()
        }
    }

    fn namespace_types(plan: &LaunchPlan) -> Vec<String> {
        let spec = json!(plan.spec);
        let list = spec["linux"]["namespaces"].as_array().unwrap();
        list.iter()
            .map(|n| n["type"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn a_plain_container_is_confined() {
        let plan = runtime_spec(&inputs(), &facts()).unwrap();
        let spec = json!(plan.spec);
        assert_eq!(
            namespace_types(&plan),
            ["mount", "network", "uts", "pid", "ipc", "cgroup"]
        );
        assert_eq!(spec["hostname"], "0123456789ab");
        assert_eq!(spec["process"]["args"], json!(["sleep", "9"]));
        assert_eq!(
            spec["process"]["env"],
            json!([process::DEFAULT_PATH, "HOSTNAME=0123456789ab", "HOME=/"])
        );
        assert_eq!(spec["process"]["noNewPrivileges"], false);
        let permitted = spec["process"]["capabilities"]["permitted"]
            .as_array()
            .unwrap();
        assert!(
            permitted.contains(&json!("CAP_SYS_ADMIN")),
            "needed temporarily to install the filter"
        );
        let bounding = spec["process"]["capabilities"]["bounding"]
            .as_array()
            .unwrap();
        assert_eq!((bounding.len(), plan.capabilities.bits), (14, 0xa804_25fb));
        assert!(matches!(plan.seccomp, seccomp::Policy::Docker { .. }));
        assert!(spec["linux"]["maskedPaths"].as_array().unwrap().len() > 8);
        assert!(plan.warnings.is_empty());
    }

    #[test]
    fn without_device_rules_mknod_must_be_requested_explicitly() {
        let mut facts = facts();
        facts.kernel.devices = false;
        let mut inputs = inputs();
        let plan = runtime_spec(&inputs, &facts).unwrap();
        assert_eq!(plan.capabilities.bits, 0xa804_25fb & !(1 << 27));
        assert!(plan.warnings[0].contains("--cap-add MKNOD"));
        inputs.create.host.cap_add = vec!["cap_mknod".to_owned()];
        let plan = runtime_spec(&inputs, &facts).unwrap();
        assert_eq!(plan.capabilities.bits, 0xa804_25fb);
        assert!(plan.warnings.is_empty());
    }

    #[test]
    fn privileged_container_is_unconfined() {
        let mut inputs = inputs();
        inputs.create.host.privileged = true;
        inputs.create.host.pid_mode = "host".to_owned();
        inputs.network = Namespace::Host;
        inputs.create.host.uts_mode = "host".to_owned();
        let plan = runtime_spec(&inputs, &facts()).unwrap();
        let spec = json!(plan.spec);
        assert_eq!(namespace_types(&plan), ["mount", "ipc", "cgroup"]);
        assert_eq!(plan.seccomp, seccomp::Policy::Unconfined);
        assert_eq!(spec["linux"]["maskedPaths"], json!([]));
        assert_eq!(spec["linux"]["sysctl"], json!({}));
        assert_eq!(spec.get("hostname"), None);
    }

    #[test]
    fn parses_docker_security_options() {
        let parse = |options: &[&str]| {
            parse_security_options(&options.iter().map(|o| (*o).to_owned()).collect::<Vec<_>>())
        };
        assert!(parse(&["no-new-privileges"]).unwrap().no_new_privileges);
        assert!(
            !parse(&["no-new-privileges:false"])
                .unwrap()
                .no_new_privileges
        );
        assert_eq!(
            parse(&["seccomp=unconfined"]).unwrap().seccomp.unwrap(),
            "unconfined"
        );
        assert!(
            parse(&["apparmor=unconfined", "label=disable"])
                .unwrap()
                .warnings
                .is_empty()
        );
        assert_eq!(parse(&["apparmor=mine"]).unwrap().warnings.len(), 1);
        assert!(parse(&["colour=blue"]).is_err());
        assert!(parse(&["nonsense"]).is_err());
    }

    #[test]
    fn joining_a_namespace_requires_a_running_container() {
        let mut inputs = inputs();
        inputs.create.host.pid_mode = "container:abc".to_owned();
        assert!(runtime_spec(&inputs, &facts()).is_err());
        inputs.pid = Some("/proc/7/ns/pid".into());
        let plan = runtime_spec(&inputs, &facts()).unwrap();
        let spec = json!(plan.spec);
        let list = spec["linux"]["namespaces"].as_array().unwrap();
        assert!(list.contains(&json!({"type": "pid", "path": "/proc/7/ns/pid"})));
    }
}
