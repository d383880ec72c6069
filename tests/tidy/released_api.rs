//! Imports every public path of `skep-control` and `skep-images` as released. If one disappears,
//! this file no longer compiles.
#![allow(unused_imports, deprecated)]

mod control_compose {
    use skep_control::compose::{
        AccessMode, Accessibility, Attachment, Attachments, Bind, BlockVolume, Build, Bytes,
        Capacity, Cluster, ClusterVolume, Command, Content, CredentialSpec, Dependencies,
        Dependency, Deploy, DiscreteResource, Draft, Duration, EnvFile, EnvFiles, Environment,
        External, FILE_BYTES_MAX, Fetch, File, GenericResource, Healthcheck, HostIp, Hosts,
        IMAGE_LABEL, ImageOptions, Ineffective, Ipam, Limits, Loaded, Logging, Mode, Mount,
        MountVolume, Mounts, NAMESPACE_LABEL, Network, NewFile, PROFILES, Pairs, Place, Placement,
        Pool, Port, Ports, Preference, Problem, Ratio, Reference, References, Remarks,
        Reservations, Resources, RestartPolicy, Rollout, Scalar, SecurityOption, Service, Size,
        Specs, Stack, Surroundings, Test, Texts, Tmpfs, Topology, Ulimit, Variable, Volume,
        VolumeOptions, VolumeSecret, read, with_included,
    };
}

mod control_consensus {
    use skep_control::consensus::{
        Changed, Committed, Confirmed, Consensus, ELECTION_TICKS, LOG_BYTES_FLOOR, Members,
        PROPOSAL_BYTES_MAX, Progress, Ready, Record, SNAPSHOT_INTERVAL,
    };
}

mod control_engine {
    use skep_control::engine::{
        Answer, CaRotate, Condition, Config, Contact, Corrupt, Datagram, Effects, Engine, Event,
        Founding, Heard, Images, Input, Joined, KEY_BYTES, KeySource, Keys, Kind, Load, Log,
        LogKey, LogKeys, Member, Message, Millis, NodeDescription, NodeJoin, Observation, Older,
        Peer, Recovered, Refusal, Request, Routes, Send, Step, SwarmInit, Ticket, Trust,
        Unreadable, View, WAS_REMOVED, WallTime, Write,
    };
}

mod control_frames {
    use skep_control::frames::{
        FRAME_MAX, FRAMES_IN_PIECES, Frame, HEADER, Malformed, Reader, datagrams,
    };
}

mod control_golang {
    use skep_control::golang::{Context, Docker, Fault, Missing, Template, go_text, kind, takes};
}

mod control_gossip {
    use skep_control::gossip::{
        Body, Condition, Endpoint, Gossip, IMAGES_MAX, Images, Keys, Load, Out, Record, Stamp,
        Translated, Twin,
    };
}

mod control_journal {
    use skep_control::journal::{
        Corrupt, Journal, Log, Older, PAYLOAD_BYTES_MAX, Recovery, SEGMENT_BYTES, Unreadable,
        Write, WrongKey,
    };
}

mod control_json {
    use skep_control::json::{Value, indent};
}

mod control_model {
    use skep_control::model::{
        ADDRESS_OPTION, ATTEMPTS_MAX, AUTOSCALE_PREFIX, Address, AppArmorOpts, Argv, Assigned,
        Assignment, AssignmentId, AssignmentSet, Attachment, Attempt, Autoscale, Availability,
        BASE36, BindOptions, CaConfig, Cluster, ClusterId, ClusterSpec, Condition, Config,
        ConfigReference, ContainerCreate, ContainerId, ContainerNames, ContainerSpec,
        ContainerStatus, CredentialSpec, DEPENDS_LABEL, DEVICES_LABEL, DYNAMIC_PORTS, Dependency,
        DeviceMapping, DeviceRequest, DiscreteResource, DispatcherConfig, DnsConfig, Driver,
        ENCRYPTED_OPTION, Empty, EncryptionConfig, EndpointIpamConfig, EndpointSettings,
        EndpointSpec, EngineDescription, Event, ExternalCa, FENCE_GRACE_MS, FENCE_LABEL,
        FENCE_LEASE_MS, FENCE_MARGIN_MS, FENCE_RENEW_MS, FENCE_VARIABLE, FileId, FileKind,
        FileSpec, FileTarget, GenericResource, HEARTBEAT_NANOS, Health, HealthConfig, HostConfig,
        HostRestartPolicy, ID_LEN, IMAGE_MOUNTS, IPC_LABEL, Ipam, IpamConfig, JobStatus, Labels,
        Limits, Listener, Lock, LogConfig, Login, MTU_OPTION, Meta, Millis, Mount, Mover,
        NOT_STARTED, NamedFile, NamedResource, Network, NetworkAttachmentConfig, NetworkId,
        NetworkSpec, NetworkingConfig, Node, NodeDescription, NodeId, NodeRole, NodeSpec,
        NodeState, OrchestrationConfig, PID_LABEL, PREFETCH_LABEL, PRIVILEGED_LABEL, PUBLISH_LABEL,
        Placement, PlacementPreference, Platform, PluginDescription, PortBinding, PortConfig,
        Privileges, RESCHEDULE_LABEL, ROTATE_LABEL, RaftConfig, ReplicatedJob, ReplicatedService,
        ResourceRequirements, Resources, RestartCondition, RestartPolicy, Revision, SCALED, SECOND,
        STACK_LABEL, START_TIMEOUT_LABEL, STICKY_LABEL, SeccompOpts, SecretReference, Seen,
        SelinuxContext, Service, ServiceId, ServiceMode, ServiceSpec, SettingsReference,
        SpreadOver, StoredFile, Task, TaskDefaults, TaskId, TaskLoad, TaskSpec, TaskState,
        TaskStatus, ThrottleDevice, TlsDescription, TmpfsOptions, UNLOCK_KEY_BYTES, Ulimit,
        UnlockKey, Unplaced, UpdateConfig, UpdateState, UpdateStatus, Usage, VERSION_LABEL,
        VNI_OPTION, Version, VolumeOptions, WENT_DOWN, WallTime, WeightDevice, devices_told,
        interface, is_device_told, is_fenced, is_prefetched, is_privileged, is_rotated, is_sticky,
        task_name,
    };
}

mod control_plan {
    use skep_control::plan::{Plan, Planner, Reach, Reaches, World};
}

mod control_pulls {
    use skep_control::pulls::{Pulls, SAY_EVERY_MS, Said, Turn};
}

mod control_random {
    use skep_control::random::Random;
}

mod control_refusal {
    use skep_control::refusal::{Kind, LOCKED, NO_LEADER, NOT_A_MANAGER, Refusal, WAS_REMOVED};
}

mod control_request {
    use skep_control::request::{
        Answer, Attach, CaRotate, Founding, Joined, Kind, NodeJoin, Refusal, Request, SwarmInit,
        check_ipam, check_mtu, check_reserved, insert_defaults,
    };
}

mod control_routes {
    use skep_control::routes::{
        Backend, Endpoint, Endpoints, NamedContainer, Names, NodePlace, Routes, ServiceRoute,
        endpoint_id, mac_of, mac_on,
    };
}

mod control_share {
    use skep_control::share::{
        Answer, COMING_MAX, Giver, Next, Parts, SOURCES_MAX, Stock, Taker, Wish, keeper,
    };
}

mod control_state {
    use skep_control::state::{Change, FIRST, RevisionKey, State, VERSION};
}

mod control_template {
    use skep_control::template::{Given, Subject};
}

mod control_units {
    use skep_control::units::{
        duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant,
    };
}

mod control_view {
    use skep_control::view::{
        LOCKED, ManagerStatus, NOT_A_MANAGER, NodeStatus, Reachability, ServiceCounts, View,
    };
}

mod control_wire {
    use skep_control::wire::{
        Assign, Bulletin, Contact, DATAGRAM_MAX, DirectoryEntry, FRAME_MAX, Heard, Hello, Kind,
        Lane, ManagerEntry, Message, Peer, Report, Reported, Unread, VERSION, VERSION_MIN,
    };
}

mod control_worker {
    use skep_control::worker::{
        LocalVerdict, Moment, NodeRecord, Observation, Out, Step, TaskRun, Worker, decide_local,
    };
}

mod images {
    use skep_images::{
        Blob, CHUNK_BYTES_MAX, ContainerDefaults, DEFAULT_DOMAIN, DEFAULT_TAG, Descriptor, Digest,
        Distribution, Empty, Error, Fetch, Healthcheck, HistoryStep, Hold, Image, ImageConfig,
        ImportOptions, InUse, Kind, LayerStep, Layout, LoadProgress, Loaded, Offer, PART_BYTES,
        Partial, Platform, Pruned, Reference, Removed, Result, RootFs, Store, Summary,
        UNPACKED_MAX, Usage, Use, chunks_bytes_max, listed_bytes, named_in, plain, unpacked,
    };
}

mod images_bundle {
    use skep_images::bundle::{
        Archive, Bring, Bundle, Listed, PublicKey, Received, Recipe, SecretKey, Source, Step,
        create,
    };
}

mod images_registry {
    use skep_images::registry::{
        Login, Progress, Pulled, Pushed, Registries, Remote, Step, Transfer, anybody,
        host_authorities, post,
    };
}
