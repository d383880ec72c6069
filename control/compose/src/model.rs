//! The data model of a stack file. Fields match Docker's and are in the order in which its client
//! prints them. They are followed by the Compose Specification fields that skep also supports.

use super::mounts::Mounts;
use super::ports::Ports;
use super::references::References;
use super::section::record;
use super::security::SecurityOption;
use super::value::{
    Attachments, Bytes, Command, Dependencies, Duration, EnvFiles, Environment, External,
    HealthTest, Hosts, Opaque, Pairs, Ratio, Scalar, StringList, Ulimit, Variable,
};
use std::collections::BTreeMap;

record! {
    /// The top level of a stack file.
    pub struct Stack {
        /// The file format version. It has no effect.
        version: Scalar = "version",
        services: BTreeMap<String, Service> = "services",
        networks: BTreeMap<String, Network> = "networks",
        volumes: BTreeMap<String, Volume> = "volumes",
        secrets: BTreeMap<String, Content> = "secrets",
        configs: BTreeMap<String, Content> = "configs",
        /// In a bundle, the oldest version that applies all its keys. 0.5.0 refuses this key by its name.
        needs_version: Scalar = "needs-a-newer-skep",
    }
    ignored ["name", "models"];
}

record! {
    /// A service: its container configuration, and its Swarm settings under `deploy`.
    pub struct Service {
        build: Build = "build",
        cap_add: Vec<String> = "cap_add",
        cap_drop: Vec<String> = "cap_drop",
        cgroupns_mode: String = "cgroupns_mode",
        cgroup_parent: String = "cgroup_parent",
        command: Command = "command",
        configs: References = "configs",
        container_name: String = "container_name",
        credential_spec: CredentialSpec = "credential_spec",
        depends_on: Dependencies = "depends_on",
        deploy: Deploy = "deploy",
        devices: Vec<String> = "devices",
        dns: StringList = "dns",
        dns_search: StringList = "dns_search",
        domainname: String = "domainname",
        entrypoint: Command = "entrypoint",
        environment: Environment = "environment",
        env_file: EnvFiles = "env_file",
        expose: Vec<Scalar> = "expose",
        external_links: Vec<String> = "external_links",
        extra_hosts: Hosts = "extra_hosts",
        hostname: String = "hostname",
        healthcheck: Option<Healthcheck> = "healthcheck",
        image: String = "image",
        init: Option<bool> = "init",
        ipc: String = "ipc",
        isolation: String = "isolation",
        labels: Pairs = "labels",
        links: Vec<String> = "links",
        logging: Option<Logging> = "logging",
        mac_address: String = "mac_address",
        network_mode: String = "network_mode",
        networks: Attachments = "networks",
        pid: Scalar = "pid",
        ports: Ports = "ports",
        privileged: bool = "privileged",
        read_only: bool = "read_only",
        restart: String = "restart",
        secrets: References = "secrets",
        security_opt: Vec<SecurityOption> = "security_opt",
        shm_size: Scalar = "shm_size",
        stdin_open: bool = "stdin_open",
        stop_grace_period: Option<Duration> = "stop_grace_period",
        stop_signal: String = "stop_signal",
        sysctls: Pairs = "sysctls",
        tmpfs: StringList = "tmpfs",
        tty: bool = "tty",
        ulimits: BTreeMap<String, Ulimit> = "ulimits",
        user: String = "user",
        /// Docker's client accepts this field but discards it.
        oom_score_adj: i64 = "oom_score_adj",
        userns_mode: String = "userns_mode",
        volumes: Mounts = "volumes",
        working_dir: String = "working_dir",
        dns_opt: Vec<String> = "dns_opt",
        group_add: Vec<Scalar> = "group_add",
        /// Once these files are read, their labels are added to `labels`.
        label_file: StringList = "label_file",
        cgroup: String = "cgroup",
        cpu_shares: i64 = "cpu_shares",
        cpuset: Scalar = "cpuset",
        mem_swappiness: Option<i64> = "mem_swappiness",
        oom_kill_disable: bool = "oom_kill_disable",
        platform: String = "platform",
        runtime: String = "runtime",
        uts: String = "uts",
        blkio_config: Opaque = "blkio_config",
        cpu_rt_period: Opaque = "cpu_rt_period",
        cpu_rt_runtime: Opaque = "cpu_rt_runtime",
        gpus: Opaque = "gpus",
        models: Opaque = "models",
        pre_start: Opaque = "pre_start",
        provider: Opaque = "provider",
        storage_opt: Opaque = "storage_opt",
        use_api_socket: bool = "use_api_socket",
    }
    ignored [
        "annotations", "attach", "cpu_count", "cpu_percent", "cpu_period", "develop", "post_start",
        "pre_stop", "profiles", "pull_policy", "pull_refresh_after",
    ];
}

record! {
    /// Build settings. They are kept for other tools; a swarm does not build images.
    pub struct Build {
        context: String = "context",
        dockerfile: String = "dockerfile",
        args: Environment = "args",
        labels: Pairs = "labels",
        cache_from: StringList = "cache_from",
        extra_hosts: Hosts = "extra_hosts",
        network: String = "network",
        target: String = "target",
    }
    ignored [
        "additional_contexts", "cache_to", "dockerfile_inline", "entitlements", "isolation",
        "no_cache", "no_cache_filter",
        "platforms", "privileged", "provenance", "pull", "sbom", "secrets", "shm_size",
        "ssh", "tags", "ulimits",
    ];
}

record! {
    pub struct CredentialSpec {
        config: String = "config",
        file: String = "file",
        registry: String = "registry",
    }
}

record! {
    pub struct Deploy {
        /// `replicated`, `global`, `replicated-job` or `global-job`.
        mode: String = "mode",
        replicas: Option<u64> = "replicas",
        /// The service's labels. Container labels are set outside `deploy`.
        labels: Pairs = "labels",
        update_config: Option<Rollout> = "update_config",
        rollback_config: Option<Rollout> = "rollback_config",
        resources: Resources = "resources",
        restart_policy: Option<RestartPolicy> = "restart_policy",
        placement: Placement = "placement",
        endpoint_mode: String = "endpoint_mode",
    }
}

record! {
    pub struct Healthcheck {
        test: HealthTest = "test",
        timeout: Option<Duration> = "timeout",
        interval: Option<Duration> = "interval",
        retries: Option<u64> = "retries",
        start_period: Option<Duration> = "start_period",
        start_interval: Option<Duration> = "start_interval",
        disable: bool = "disable",
    }
}

record! {
    pub struct Rollout {
        parallelism: Option<u64> = "parallelism",
        delay: Duration = "delay",
        failure_action: String = "failure_action",
        monitor: Duration = "monitor",
        max_failure_ratio: Ratio = "max_failure_ratio",
        order: String = "order",
    }
}

record! {
    pub struct Resources {
        limits: Option<Limits> = "limits",
        reservations: Option<Reservations> = "reservations",
    }
}

record! {
    pub struct Limits {
        cpus: Scalar = "cpus",
        memory: Bytes = "memory",
        pids: i64 = "pids",
    }
}

record! {
    pub struct Reservations {
        cpus: Scalar = "cpus",
        memory: Bytes = "memory",
        generic_resources: Vec<GenericResource> = "generic_resources",
        devices: Opaque = "devices",
    }
}

record! {
    pub struct GenericResource {
        discrete_resource_spec: Option<DiscreteResource> = "discrete_resource_spec",
    }
}

record! {
    pub struct DiscreteResource {
        kind: String = "kind",
        value: Option<i64> = "value",
    }
}

record! {
    pub struct RestartPolicy {
        /// `none`, `on-failure` or `any`.
        condition: String = "condition",
        delay: Option<Duration> = "delay",
        max_attempts: Option<u64> = "max_attempts",
        window: Option<Duration> = "window",
    }
}

record! {
    pub struct Placement {
        constraints: Vec<String> = "constraints",
        preferences: Vec<Preference> = "preferences",
        max_replicas_per_node: u64 = "max_replicas_per_node",
    }
}

record! {
    pub struct Preference {
        spread: String = "spread",
    }
}

record! {
    pub struct Logging {
        driver: String = "driver",
        options: Pairs = "options",
    }
}

record! {
    /// A service's settings on one network.
    pub struct Attachment {
        aliases: Vec<String> = "aliases",
        driver_opts: Pairs = "driver_opts",
        ipv4_address: String = "ipv4_address",
        ipv6_address: String = "ipv6_address",
        gw_priority: i64 = "gw_priority",
        interface_name: String = "interface_name",
        link_local_ips: Vec<String> = "link_local_ips",
        mac_address: String = "mac_address",
        /// The service's own `mac_address` goes to the network with the highest.
        priority: i64 = "priority",
    }
}

record! {
    pub struct Network {
        name: String = "name",
        driver: String = "driver",
        driver_opts: Pairs = "driver_opts",
        ipam: Ipam = "ipam",
        external: External = "external",
        internal: bool = "internal",
        attachable: bool = "attachable",
        labels: Pairs = "labels",
        enable_ipv4: Option<bool> = "enable_ipv4",
        enable_ipv6: bool = "enable_ipv6",
    }
}

record! {
    /// A network's IP address management settings.
    pub struct Ipam {
        driver: String = "driver",
        config: Vec<Pool> = "config",
        options: Pairs = "options",
    }
}

record! {
    pub struct Pool {
        subnet: String = "subnet",
        ip_range: String = "ip_range",
        gateway: String = "gateway",
        aux_addresses: Pairs = "aux_addresses",
    }
}

record! {
    pub struct Volume {
        name: String = "name",
        driver: String = "driver",
        driver_opts: Pairs = "driver_opts",
        external: External = "external",
        labels: Pairs = "labels",
        spec: Option<ClusterVolume> = "x-cluster-spec",
    }
}

record! {
    /// A cluster volume, provided by a storage plugin.
    pub struct ClusterVolume {
        group: String = "group",
        access_mode: Option<AccessMode> = "access_mode",
        accessibility_requirements: Option<Accessibility> = "accessibility_requirements",
        capacity_range: Option<Capacity> = "capacity_range",
        secrets: Vec<VolumeSecret> = "secrets",
        availability: String = "availability",
    }
}

record! {
    pub struct AccessMode {
        scope: String = "scope",
        sharing: String = "sharing",
        mount_volume: Option<MountVolume> = "mount_volume",
        block_volume: Option<BlockVolume> = "block_volume",
    }
}

record! {
    pub struct MountVolume {
        fs_type: String = "fs_type",
        mount_flags: Vec<String> = "mount_flags",
    }
}

record! {
    /// Block access mode, which has no options.
    pub struct BlockVolume {}
}

record! {
    pub struct Accessibility {
        requisite: Vec<Topology> = "requisite",
        preferred: Vec<Topology> = "preferred",
    }
}

record! {
    pub struct Topology {
        segments: Pairs = "segments",
    }
}

record! {
    pub struct Capacity {
        required_bytes: Bytes = "required_bytes",
        limit_bytes: Bytes = "limit_bytes",
    }
}

record! {
    pub struct VolumeSecret {
        key: String = "key",
        secret: String = "secret",
    }
}

record! {
    /// A secret or a config, which the cluster stores and tasks read as a file.
    pub struct Content {
        name: String = "name",
        /// The file from which the client reads the data.
        file: String = "file",
        external: External = "external",
        labels: Pairs = "labels",
        driver: String = "driver",
        driver_opts: Pairs = "driver_opts",
        template_driver: String = "template_driver",
        /// The client's environment variable that holds the data.
        environment: Variable = "environment",
        /// The data, given inline.
        content: String = "content",
    }
}
