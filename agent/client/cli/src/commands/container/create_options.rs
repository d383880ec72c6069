//! The flags of `run` and `create`, and their conversion to the API's create request.

use std::collections::BTreeMap;

use skep_model::{
    Argv, Config, DeviceRequest, Empty, HostConfig, HostRestartPolicy, Labels, LogConfig,
    NetworkingConfig, PortBinding,
};
use skep_types::container::CreateRequest;

use crate::args::flags::Flags;
use crate::opts::{mount, networks, pairs, ports, resources};
use skep_console::term;

pub(super) const FLAGS: &str = "\
# Container
. name string Name of the container
. cidfile string Write the container's id to a file
i interactive bool Keep standard input open
t tty bool Allocate a pseudo-TTY
a attach stream Attach only this stream (stdin, stdout, stderr)
. entrypoint string Override the image's entrypoint
w workdir string Working directory inside the container
u user string User name or UID (user[:group])
. group-add list Additional group to join
e env env Set a variable
. env-file list Read variables from a file
l label label Set a label
. label-file list Read labels from a file
. annotation map Annotation for the runtime
. init bool Run a small init that reaps processes
. rm bool Remove it and its anonymous volumes when it exits
. restart string Restart policy: no, always, unless-stopped, on-failure[:n]
. stop-signal string Signal to stop the container
. stop-timeout int Seconds to wait before killing the container
. pull string Pull the image: always, missing (the default) or never
q quiet bool Suppress the pull output
. platform string Platform of the image
. disable-content-trust bool Accepted, without effect
# Network
. network network Network to join (name, or name=…,alias=…,ip=…)
. net network The same as --network
. network-alias list Network-scoped alias
. net-alias list The same as --network-alias
p publish list Publish a port ([[ip:]host:]container[/proto])
P publish-all bool Publish all exposed ports
. expose list Expose a port or a range of ports
h hostname string Host name
. domainname string Domain name
. add-host host Line of /etc/hosts (name:ip)
. dns address Name server
. dns-option list DNS resolver option
. dns-opt list The same as --dns-option
. dns-search list Domain to search
. ip string IPv4 address
. ip6 string IPv6 address
. link list Link to another container (name:alias)
. link-local-ip list Link-local address
. mac-address string MAC address
# Files
v volume list Volume or bind mount (name:path[:ro], /host:/path, /path)
. mount mount Mount (type=…,source=…,target=…)
. tmpfs list Mount a tmpfs (path[:options])
. volumes-from list Mounts of another container
. volume-driver string Driver of new volumes
. read-only bool Root file system read-only
. storage-opt list Option of the root file system
. device list Device of the host (/dev/a[:/dev/b][:rwm])
. device-cgroup-rule rule Rule for devices (c 1:3 rwm)
. gpus gpus GPUs to add (all, or a number)
# Limits
m memory bytes Memory
. memory-reservation bytes Soft memory limit
. memory-swap bytes Memory and swap together, -1 for no limit
. memory-swappiness int Memory swappiness (0 to 100)
. kernel-memory bytes Accepted, without effect
. cpus decimal CPUs
c cpu-shares int CPU shares (relative weight)
. cpu-period int Period of the CPU quota, microseconds
. cpu-quota int CPU time per period, microseconds
. cpu-rt-period int Period of the real-time quota, microseconds
. cpu-rt-runtime int Real-time CPU time per period, microseconds
. cpuset-cpus string CPUs it may run on (0-3, 0,1)
. cpuset-mems string Memory nodes it may use
. pids-limit int Processes, -1 for no limit
. ulimit ulimit Kernel limit (name=soft[:hard])
. shm-size bytes Size of /dev/shm
. oom-kill-disable bool Disable the OOM killer
. oom-score-adj int OOM score adjustment (-1000 to 1000)
. blkio-weight uint Disk weight (10 to 1000, 0 for none)
. blkio-weight-device weight Disk weight of a device
. device-read-bps rate Bytes per second read from a device
. device-read-iops count Reads per second from a device
. device-write-bps rate Bytes per second written to a device
. device-write-iops count Writes per second to a device
# Isolation
. privileged bool Give all privileges
. cap-add list Add a Linux capability
. cap-drop list Drop a Linux capability
. security-opt list Security option (no-new-privileges, seccomp=…)
. cgroup-parent string Parent control group
. cgroupns string Control group namespace (host, private)
. ipc string IPC namespace
. pid string Process namespace
. userns string User namespace
. uts string UTS namespace
. isolation string Isolation technology
. runtime string Runtime
. sysctl sysctl Kernel setting (name=value)
# Health
. health-cmd string Command that checks health
. health-interval duration Time between checks
. health-timeout duration Time a check may take
. health-retries int Consecutive failures needed to report unhealthy
. health-start-period duration Startup period during which failures do not count
. health-start-interval duration Time between checks while starting
. no-healthcheck bool Disable the image's health check
# Logs
. log-driver string Logging driver
. log-opt list Logging driver option";

/// Builds the create request. Errors match the client-side errors of Docker's CLI.
pub(super) fn create_request(
    flags: &Flags,
    image: &str,
    command: &[String],
) -> Result<CreateRequest, String> {
    let mut host_config = host_config(flags)?;
    let mounts = parse_each(flags, "mount", mount::parse_request)?;
    let (network_mode, endpoints_config) = networks::endpoints(flags)?;
    host_config.network_mode = network_mode;
    let mut config = config(flags, image, command)?;
    host_config.port_bindings = port_bindings(flags)?;
    config.exposed_ports = exposed_ports(flags)?;
    let published = host_config.port_bindings.keys();
    config
        .exposed_ports
        .extend(published.map(|port| (port.clone(), Empty {})));
    (host_config.binds, config.volumes) = mount::parse_volumes(flags.list("volume"))?;
    Ok(CreateRequest {
        config,
        host_config,
        mounts,
        networking_config: NetworkingConfig { endpoints_config },
    })
}

fn config(flags: &Flags, image: &str, command: &[String]) -> Result<Config, String> {
    if let Some(mac) = flags.get("mac-address") {
        networks::parse_mac(mac)?;
    }
    let attaches = |stream: &str| {
        flags
            .list("attach")
            .iter()
            .any(|s| s.eq_ignore_ascii_case(stream))
    };
    let all = flags.list("attach").is_empty();
    let stdin = flags.bool("interactive");
    let attach_stdin = attaches("stdin") || stdin;
    Ok(Config {
        hostname: flags.str("hostname").to_owned(),
        domainname: flags.str("domainname").to_owned(),
        user: flags.str("user").to_owned(),
        attach_stdin,
        attach_stdout: attaches("stdout") || all,
        attach_stderr: attaches("stderr") || all,
        tty: flags.bool("tty"),
        open_stdin: stdin,
        stdin_once: stdin && attach_stdin,
        env: pairs::environment(flags.list("env-file"), flags.list("env"))?,
        cmd: (!command.is_empty()).then(|| Argv(command.to_vec())),
        image: image.to_owned(),
        working_dir: flags.str("workdir").to_owned(),
        entrypoint: flags
            .get("entrypoint")
            .map(|program| Argv(vec![program.to_owned()])),
        labels: pairs::labels(flags.list("label-file"), flags.list("label"))?,
        stop_signal: flags.str("stop-signal").to_owned(),
        stop_timeout: flags.int("stop-timeout"),
        healthcheck: resources::health_check(flags)?,
        ..Config::default()
    })
}

/// Validates the namespace mode flags.
fn check_modes(flags: &Flags) -> Result<(), String> {
    let check = |flag: &str, names: &[&str], container: bool, what: &str| {
        let value = flags.str(flag);
        let is_valid = value.is_empty()
            || names.contains(&value)
            || container
                && value
                    .strip_prefix("container:")
                    .is_some_and(|name| !name.is_empty());
        if is_valid {
            Ok(())
        } else {
            Err(format!("--{flag}: invalid {what} mode"))
        }
    };
    check("pid", &["host"], true, "PID")?;
    check("uts", &["host"], false, "UTS")?;
    check("userns", &["host"], false, "USER")?;
    check("cgroupns", &["host", "private"], false, "CGROUP")
}

/// Validates and returns the swappiness, restart policy and storage options. Rejects conflicting
/// flags.
fn parse_policies(flags: &Flags) -> Result<(i64, HostRestartPolicy, Labels), String> {
    let swappiness = flags.int("memory-swappiness").unwrap_or(-1);
    if !(-1..=100).contains(&swappiness) {
        return Err(format!(
            "invalid value: {swappiness}. Valid memory swappiness range is 0-100"
        ));
    }
    let restart = resources::parse_restart_policy(flags.get("restart").unwrap_or("no"))?;
    if flags.bool("rm") && !matches!(restart.name.as_str(), "" | "no") {
        return Err("conflicting options: cannot specify both --restart and --rm".to_owned());
    }
    if flags.str("log-driver") == "none" && !flags.list("log-opt").is_empty() {
        return Err("invalid logging opts for driver none".to_owned());
    }
    let mut storage = Labels::new();
    for option in flags.list("storage-opt") {
        let (key, value) = option.split_once('=').ok_or("invalid storage option")?;
        storage.insert(key.to_owned(), value.into());
    }
    Ok((swappiness, restart, storage))
}

/// Builds `HostConfig`, except for the network mode, the ports and the mounts.
fn host_config(flags: &Flags) -> Result<HostConfig, String> {
    check_modes(flags)?;
    let (swappiness, restart_policy, storage_opt) = parse_policies(flags)?;
    let (security_opt, unconfined) = resources::parse_security_opts(flags.list("security-opt"))?;
    let tmpfs = flags.list("tmpfs").iter().map(|tmpfs| {
        let (path, options) = tmpfs.split_once(':').unwrap_or((tmpfs, ""));
        (path.to_owned(), options.to_owned())
    });
    let (rows, columns) = term::size().unwrap_or((0, 0));
    let text = |flag: &str| flags.str(flag).to_owned();
    let list = |flag: &str| flags.list(flag).to_vec();
    Ok(HostConfig {
        container_id_file: text("cidfile"),
        log_config: LogConfig {
            kind: text("log-driver"),
            config: pairs::to_map(flags.list("log-opt")),
        },
        restart_policy,
        auto_remove: flags.bool("rm"),
        volume_driver: text("volume-driver"),
        volumes_from: list("volumes-from"),
        console_size: vec![rows.into(), columns.into()],
        annotations: pairs::to_map(flags.list("annotation")),
        cap_add: list("cap-add"),
        cap_drop: list("cap-drop"),
        cgroupns_mode: text("cgroupns"),
        dns: list("dns"),
        dns_options: [flags.list("dns-option"), flags.list("dns-opt")].concat(),
        dns_search: list("dns-search"),
        extra_hosts: parse_each(flags, "add-host", resources::parse_extra_host)?,
        group_add: list("group-add"),
        ipc_mode: text("ipc"),
        links: list("link"),
        oom_score_adj: flags.int("oom-score-adj").unwrap_or(0),
        pid_mode: text("pid"),
        privileged: flags.bool("privileged"),
        publish_all_ports: flags.bool("publish-all"),
        readonly_rootfs: flags.bool("read-only"),
        security_opt,
        storage_opt,
        tmpfs: tmpfs.collect(),
        uts_mode: text("uts"),
        userns_mode: text("userns"),
        shm_size: flags.bytes("shm-size").unwrap_or(0),
        sysctls: pairs::to_map(flags.list("sysctl")),
        runtime: text("runtime"),
        isolation: text("isolation"),
        memory_swappiness: Some(swappiness),
        masked_paths: unconfined.then(Vec::new),
        readonly_paths: unconfined.then(Vec::new),
        init: flags.changed("init").then(|| flags.bool("init")),
        ..limits_and_devices(flags)?
    })
}

fn parse_each<T>(
    flags: &Flags,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    flags.list(name).iter().map(|value| parse(value)).collect()
}

/// Returns a `HostConfig` with only the resource limits and the devices.
fn limits_and_devices(flags: &Flags) -> Result<HostConfig, String> {
    let rates = |flag, bytes| {
        parse_each(flags, flag, |rate| {
            resources::parse_rate_device(rate, bytes)
        })
    };
    let is_cdi =
        |device: &String| !device.starts_with('/') && device.contains('/') && device.contains('=');
    let (cdi, plain): (Vec<_>, Vec<_>) = flags.list("device").iter().cloned().partition(is_cdi);
    let devices = plain.iter().map(|device| resources::parse_device(device));
    let mut device_requests = parse_each(flags, "gpus", resources::parse_gpus)?;
    if !cdi.is_empty() {
        device_requests.push(DeviceRequest {
            driver: "cdi".to_owned(),
            device_ids: cdi,
            ..DeviceRequest::default()
        });
    }
    Ok(HostConfig {
        cgroup_parent: flags.str("cgroup-parent").to_owned(),
        oom_kill_disable: Some(flags.bool("oom-kill-disable")),
        blkio_device_read_bps: rates("device-read-bps", true)?,
        blkio_device_write_bps: rates("device-write-bps", true)?,
        blkio_device_read_iops: rates("device-read-iops", false)?,
        blkio_device_write_iops: rates("device-write-iops", false)?,
        blkio_weight_device: parse_each(
            flags,
            "blkio-weight-device",
            resources::parse_weight_device,
        )?,
        ulimits: parse_each(flags, "ulimit", resources::ulimit)?,
        device_cgroup_rules: flags.list("device-cgroup-rule").to_vec(),
        devices: devices.collect::<Result<_, _>>()?,
        device_requests,
        ..limits(flags)?
    })
}

/// Returns a `HostConfig` with only the limits that `update` can also change.
pub(super) fn limits(flags: &Flags) -> Result<HostConfig, String> {
    let number = |flag: &str| flags.int(flag).unwrap_or(0);
    let bytes = |flag: &str| flags.bytes(flag).unwrap_or(0);
    let weight = number("blkio-weight");
    let blkio_weight = u16::try_from(weight)
        .map_err(|_| format!("invalid value: {weight}. Valid blkio weight range is 10-1000"))?;
    Ok(HostConfig {
        cpu_shares: number("cpu-shares"),
        memory: bytes("memory"),
        memory_reservation: bytes("memory-reservation"),
        memory_swap: bytes("memory-swap"),
        nano_cpus: flags.nano_cpus("cpus").unwrap_or(0),
        cpu_period: number("cpu-period"),
        cpu_quota: number("cpu-quota"),
        cpu_realtime_period: number("cpu-rt-period"),
        cpu_realtime_runtime: number("cpu-rt-runtime"),
        cpuset_cpus: flags.str("cpuset-cpus").to_owned(),
        cpuset_mems: flags.str("cpuset-mems").to_owned(),
        pids_limit: flags.int("pids-limit"),
        blkio_weight,
        ..HostConfig::default()
    })
}

/// Returns the bindings of `--publish` by container port.
fn port_bindings(flags: &Flags) -> Result<BTreeMap<String, Vec<PortBinding>>, String> {
    let mut bindings = BTreeMap::<_, Vec<_>>::new();
    for item in flags.list("publish") {
        for port in ports::parse(&ports::to_short_form(item)?)? {
            let key = format!("{}/{}", port.container, port.protocol);
            bindings.entry(key).or_default().push(PortBinding {
                host_ip: port.ip,
                host_port: port.host,
            });
        }
    }
    Ok(bindings)
}

/// Returns the ports of `--expose`.
fn exposed_ports(flags: &Flags) -> Result<BTreeMap<String, Empty>, String> {
    let mut exposed = BTreeMap::new();
    for item in flags.list("expose") {
        if item.contains(':') {
            return Err(format!("invalid port format for --expose: {item}"));
        }
        let (numbers, protocol) = item.split_once('/').unwrap_or((item, "tcp"));
        let (first, last) = ports::parse_range(numbers).ok_or_else(|| {
            format!("invalid range format for --expose: {item}, error: strconv.ParseUint: parsing {numbers:?}: invalid syntax")
        })?;
        for port in first..=last {
            exposed.insert(format!("{port}/{}", protocol.to_lowercase()), Empty {});
        }
    }
    Ok(exposed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::flags::{self, FlagOrder};
    use crate::opts;
    use serde_json::{Value, json};

    fn request_from(line: &str) -> Result<Value, String> {
        let values: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let table = flags::table(&[FLAGS]);
        let parsed = flags::parse(&table, &values, FlagOrder::FlagsFirst, opts::check)
            .map_err(|w| w.message)?;
        create_request(&parsed.flags, &parsed.operands[0], &parsed.operands[1..])
            .map(|request| json!(request))
    }

    #[test]
    fn builds_a_create_request_from_a_command_line() {
        let d = request_from("-it --name x -p 8080:80 -p 127.0.0.1:53:53/udp -v v:/v -v /anon -e A=1 --cpus 0.5 -m 64m --network n --network-alias a img sh -c x").unwrap();
        assert_eq!(d["Image"], "img");
        assert_eq!(d["Cmd"], json!(["sh", "-c", "x"]));
        assert_eq!(d["OpenStdin"], true);
        assert_eq!(d["StdinOnce"], true);
        assert_eq!(
            d["HostConfig"]["PortBindings"]["80/tcp"],
            json!([{ "HostIp": "", "HostPort": "8080" }])
        );
        assert_eq!(
            d["HostConfig"]["PortBindings"]["53/udp"][0]["HostIp"],
            "127.0.0.1"
        );
        assert_eq!(d["HostConfig"]["Binds"], json!(["v:/v"]));
        assert_eq!(d["Volumes"], json!({ "/anon": {} }));
        assert_eq!(d["HostConfig"]["NanoCpus"], 500_000_000);
        assert_eq!(d["HostConfig"]["Memory"], 64 << 20);
        assert_eq!(d["HostConfig"]["NetworkMode"], "n");
        assert_eq!(
            d["NetworkingConfig"]["EndpointsConfig"]["n"]["Aliases"],
            json!(["a"])
        );
    }

    #[test]
    fn unset_members_are_omitted_or_null() {
        let line = "--health-retries 2 --network n --ip 10.0.0.2 \
                    --mount type=image,src=i,dst=/i,image-subpath=s \
                    --mount dst=/v,volume-label=bare img";
        let d = request_from(line).unwrap();
        assert_eq!(d["Healthcheck"], json!({"Retries": 2}));
        assert_eq!(d.get("Cmd"), Some(&Value::Null));
        assert_eq!(d.get("StopTimeout"), None);
        assert_eq!(d["HostConfig"].get("CapAdd"), Some(&Value::Null));
        assert_eq!(d["HostConfig"].get("MaskedPaths"), None);
        assert_eq!(
            d["HostConfig"]["Mounts"],
            json!([
                {"Type": "image", "Source": "i", "Target": "/i", "ImageOptions": {"Subpath": "s"}},
                {"Type": "volume", "Target": "/v", "VolumeOptions": {"Labels": {"bare": ""}}},
            ])
        );
        assert_eq!(
            d["NetworkingConfig"]["EndpointsConfig"]["n"],
            json!({"IPAMConfig": {"IPv4Address": "10.0.0.2", "IPv6Address": "", "LinkLocalIPs": []}})
        );
    }

    #[test]
    fn conflicts_are_refused() {
        let error_for = |line| request_from(line).unwrap_err();
        assert_eq!(
            error_for("--rm --restart always i"),
            "conflicting options: cannot specify both --restart and --rm"
        );
        assert_eq!(
            error_for("--network-alias x i"),
            "network-scoped aliases are only supported for user-defined networks"
        );
        assert_eq!(error_for("--pid foo i"), "--pid: invalid PID mode");
        assert_eq!(
            error_for("--memory-swappiness 200 i"),
            "invalid value: 200. Valid memory swappiness range is 0-100"
        );
        assert_eq!(
            error_for("--expose x i"),
            "invalid range format for --expose: x, error: strconv.ParseUint: parsing \"x\": invalid syntax"
        );
    }
}
