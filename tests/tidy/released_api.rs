//! Imports every public path of `skep-control` and `skep-images` as released. If one disappears,
//! this file no longer compiles.
#![allow(unused_imports, deprecated)]

mod control_catalog {
    use skep_control::catalog::{
        Catalog, CatalogTemplate, DRIVER, Health, Instance, Node, OUTPUT_BYTES_MAX, Reader,
        Service, check_labels, route_warnings, used_labels,
    };
}

mod control_catalog_feed {
    use skep_control::catalog::feed::{DEBOUNCE_MS, Feed, RECALL_MS};
}

mod control_catalog_listing {
    use skep_control::catalog::listing::{Listing, Scope};
}

mod control_catalog_reload {
    use skep_control::catalog::reload::{
        Handler, LiveTemplate, RELOAD_LABEL, Reload, RenderStatus, Rewrite, SignalGate,
    };
}

mod control_compose {
    use skep_control::compose::{
        AccessMode, Accessibility, Attachment, Attachments, Bind, BlockVolume, Build,
        BundleSettings, Bytes, Capacity, Cluster, ClusterVolume, Command, ComposeError, Content,
        CredentialSpec, Dependencies, Dependency, Deploy, Dialect, DiscreteResource, Draft,
        Duration, EnvFile, EnvFiles, Environment, External, FILE_BYTES_MAX, Fetch, File,
        GenericResource, Header, HealthTest, Healthcheck, HostIp, Hosts, IMAGE_LABEL, ImageOptions,
        Ineffective, Ipam, Limits, Loaded, Logging, Mode, Mount, MountVolume, Mounts,
        NAMESPACE_LABEL, Network, NewFile, PROFILES, Pairs, Place, Placement, Pool, Port, Ports,
        Position, Preference, Problem, Ratio, Reference, References, Remarks, Reservations,
        Resources, RestartPolicy, Rollout, Scalar, SecurityOption, Service, Size, Specs, Stack,
        StringList, Surroundings, Test, Texts, Tmpfs, Topology, Ulimit, Variable, Volume,
        VolumeOptions, VolumeSecret, decode, read, read_as, with_included,
    };
}

mod control_compose_yaml_read {
    use skep_control::compose::yaml::read::FILE_BYTES_MAX;
}

mod control_consensus {
    use skep_control::consensus::{
        Changed, Committed, CommittedEntry, Confirmed, ConfirmedRead, Consensus, ELECTION_TICKS,
        LOG_BYTES_FLOOR, Members, MembershipChange, PROPOSAL_BYTES_MAX, Progress, Ready, Record,
        SNAPSHOT_INTERVAL,
    };
}

mod control_discovery {
    use skep_control::discovery::{
        Backend, Endpoint, Endpoints, NamedContainer, NodeRoute, Routes, ServiceNames,
        ServiceRoute, endpoint_id, mac_for_ip, mac_on_network,
    };
}

mod control_distribution_authorization {
    use skep_control::distribution::authorization::{
        APPROVAL_TTL_MS, ApprovalCache, Authorizer, Entitlement, Grant, Verdict,
        may_grant_base_layer,
    };
}

mod control_distribution_copies {
    use skep_control::distribution::copies::{
        COPIES, COPIES_MIN, Keepers, Order, Outcome, RETRY_MS_MAX, Removal, Status,
    };
}

mod control_distribution_needs {
    use skep_control::distribution::needs::{NeededImage, needed_images};
}

mod control_distribution_pull_lease {
    use skep_control::distribution::pull_lease::{
        PullCoordinator, PullDirective, PullStatus, REPORT_INTERVAL_MS,
    };
}

mod control_distribution_scheduler {
    use skep_control::distribution::scheduler::{
        Availability, DownloadAction, Downloader, IN_FLIGHT_MAX, PartRequest, PartResponse,
        PartSet, SOURCES_MAX, Seeder, designated_holder,
    };
}

mod control_engine {
    use skep_control::engine::{
        Answer, AnyEffects, AnyInput, AnyMessage, AnyReply, ApiError, BootstrapCa, CaRotate,
        Condition, Config, Contact, Corrupt, Datagram, Effects, Engine, Event, Founding, Heard,
        Images, Input, JoinAccepted, Joined, KEY_BYTES, KeySource, Keys, Kind, Load, Log, LogKey,
        LogKeys, Member, Message, Millis, NodeDescription, NodeJoin, NodeMembership, Observation,
        OldLogPolicy, Older, Operation, OutgoingMessage, Peer, Recovered, Refusal, Request,
        RequestReply, Routes, Send, Step, SwarmInit, Ticket, TransportEvent, Trust, Unreadable,
        View, WAS_REMOVED, WallTime, Write,
    };
}

mod control_error {
    use skep_control::error::{
        ApiError, Kind, LOCKED, NO_LEADER, NOT_A_MANAGER, NOT_THE_LEADER, WAS_REMOVED,
    };
}

mod control_format_golang {
    use skep_control::format::golang::{
        Context, Docker, ExecError, Missing, Template, check_arity, go_text, kind,
    };
}

mod control_format_json {
    use skep_control::format::json::{Value, indent};
}

mod control_format_units {
    use skep_control::format::units::{
        duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant,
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
        Body, Condition, DuplicateNode, Endpoint, Gossip, GossipOutput, IMAGES_MAX, Images, Keys,
        Load, NatMapping, Out, Record, Stamp, Translated, Twin,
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

mod control_limits {
    use skep_control::limits::MEMORY_LABEL;
}

mod control_membership_removal {
    use skep_control::membership::removal::RemovalDetector;
}

mod control_membership_renewal {
    use skep_control::membership::renewal::{
        CertificateStatus, Issuer, RenewalOutcome, RenewalSchedule, idle_sleep, renew_at,
    };
}

mod control_membership_rotation {
    use skep_control::membership::rotation::{POLL_INTERVAL, RotationProgress, progress};
}

mod control_model {
    use skep_control::model::{
        ADDRESS_OPTION, ATTEMPTS_MAX, AUTOSCALE_PREFIX, Address, AppArmorOpts, Argv, Assigned,
        Assignment, AssignmentId, AssignmentSet, Attachment, Attempt, Autoscale, Availability,
        BASE36, BindOptions, CLOCK_LABEL, CLOCK_UNSET, COMPOSE_LABEL, CREATE_DIRS_LABEL, CaConfig,
        Cluster, ClusterId, ClusterSpec, Condition, Config, ConfigReference, ContainerCreate,
        ContainerId, ContainerNames, ContainerSpec, ContainerStatus, CredentialSpec, DEPENDS_LABEL,
        DEVICES_LABEL, DYNAMIC_PORTS, Dependency, DeviceMapping, DeviceRequest, DiscreteResource,
        DispatcherConfig, DnsConfig, Driver, ENCRYPTED_OPTION, Empty, EncryptionConfig,
        EndpointIpamConfig, EndpointSettings, EndpointSpec, EngineDescription, Event, ExternalCa,
        FENCE_GRACE_MS, FENCE_LABEL, FENCE_LEASE_MS, FENCE_MARGIN_MS, FENCE_RENEW_MS,
        FENCE_VARIABLE, FileId, FileKind, FileReference, FileSpec, FileTarget, GenericResource,
        HEARTBEAT_NANOS, Health, HealthConfig, HostConfig, HostRestartPolicy, ID_LEN,
        IMAGE_MOUNT_ERROR, IMAGE_MOUNTS, IPC_LABEL, ImageTag, Ipam, IpamConfig, JobStatus,
        LOG_DRIVERS, Labels, Limits, Listener, Lock, LogConfig, Login, MTU_OPTION, Meta, Millis,
        Mount, Mover, NETWORK_MODE_LABEL, NODE_DOWN_ERROR, NOT_STARTED, NamedFile, NamedResource,
        Network, NetworkAttachmentConfig, NetworkConfigReference, NetworkId, NetworkSpec,
        NetworkingConfig, Node, NodeAssignment, NodeDescription, NodeId, NodeRole, NodeSpec,
        NodeState, NodeStorage, OFFLINE_START_LABEL, OWNER_PREFIX, Observed, OrchestrationConfig,
        PID_LABEL, PREFETCH_LABEL, PRESET_TOKEN_LABEL, PRIVILEGED_LABEL, PROJECT_DRIVER,
        PUBLISH_LABEL, PathInventory, PathQuery, PathState, Placement, PlacementPreference,
        Platform, PluginDescription, PortBinding, PortConfig, Privileges, ProjectMount,
        RESCHEDULE_LABEL, ROTATE_LABEL, RaftConfig, RegistryLogin, ReleaseArchive, ReplicatedJob,
        ReplicatedService, ResourceRequirements, Resources, RestartCondition, RestartPolicy,
        Revision, SCALED, SCALED_PREFIX, SECOND, STACK_LABEL, START_FAILED_PREFIX,
        START_TIMEOUT_LABEL, STICKY_LABEL, STORE_LABEL, SeccompOpts, SecretReference, Seen,
        SelinuxContext, Service, ServiceId, ServiceMode, ServiceSpec, SettingsReference,
        SpreadOver, StateOwner, StoredFile, Task, TaskDefaults, TaskId, TaskLoad, TaskSpec,
        TaskState, TaskStatus, ThrottleDevice, TlsDescription, TmpfsOptions, UNLOCK_KEY_BYTES,
        Ulimit, UnlockKey, Unplaced, UpdateConfig, UpdateMessage, UpdateState, UpdateStatus,
        Upgrade, UpgradeNodes, UpgradeOrder, UpgradeProgress, UpgradeReport, UpgradeSpec, Usage,
        VERSION_LABEL, VNI_OPTION, Version, VolumeBacking, VolumeFacts, VolumeInventory,
        VolumeOptions, WENT_DOWN, WORKER_ACCESS_LABEL, WallTime, WeightDevice, WorkerAccess,
        devices_label, devices_told, interface, is_compose, is_device_advertised, is_device_told,
        is_fenced, is_ordinary_path, is_prefetched, is_privileged, is_rotatable, is_rotated,
        is_sticky, parse_signal, task_name,
    };
}

mod control_plan {
    use skep_control::plan::{
        LivenessTracker, NodeLiveness, Plan, PlanInput, Planner, Reach, Reaches, RevisionComparer,
        World,
    };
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
        Answer, AnyReply, ApiError, Attach, AttachRequest, BootstrapCa, CaRotate, Founding,
        JOIN_RESTART_LABEL, JoinAccepted, JoinAllowance, JoinLabels, Joined, Kind, NodeJoin,
        Operation, RebootStep, Refusal, Request, RequestReply, SwarmInit, SwarmRestore,
        UpgradeRequest, check_ipam, check_mtu, check_reserved, insert_defaults,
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
    use skep_control::state::{
        BACKUP_BYTES_MAX, Backup, Change, FIRST, FIRST_VERSION, LogPosition, RevisionKey, State,
        VERSION,
    };
}

mod control_template {
    use skep_control::template::{FileContext, Given, Subject, TaskContext, expansion_error};
}

mod control_units {
    use skep_control::units::{
        duration, nano_cpus, natural_key, parse_duration, ram_in_bytes, significant,
    };
}

mod control_upgrade {
    use skep_control::upgrade::{Answer, BEAT_INTERVAL_MS, Member, Phase, Rollout, Trial, Verdict};
}

mod control_view {
    use skep_control::view::{
        CatalogSource, HistoryEvent, LOCKED, ManagerStatus, NOT_A_MANAGER, NodeStatus,
        Reachability, ServiceCounts, View, VolumeLocation, Witness,
    };
}

mod control_wal_format {
    use skep_control::wal::format::{
        Corrupt, Journal, Log, OldLogPolicy, PAYLOAD_BYTES_MAX, Recovery, SEGMENT_BYTES,
        Unreadable, Write, WrongKey,
    };
}

mod control_wire {
    use skep_control::wire::{
        AnyMessage, AnyStream, Assign, Bulletin, Channel, ClusterInfo, Contact, DATAGRAM_MAX,
        DecodeError, DirectoryEntry, FRAME_MAX, Heard, Hello, Kind, Lane, ManagerEntry, Message,
        NodeRecords, PADDING_KIND, Peer, Report, ReportAck, Reported, StreamKind, TransportEvent,
        Unread, VERSION, VERSION_MIN,
    };
}

mod control_wire_overlay_frames {
    use skep_control::wire::overlay_frames::{
        FRAME_MAX, Frame, HEADER, Malformed, PARTIAL_FRAMES_MAX, Reader, datagrams, whole_header,
    };
}

mod control_worker {
    use skep_control::worker::{
        LocalVerdict, Moment, NodeRecord, Observation, Out, RestartDecision, Step, TaskRun, Worker,
        WorkerOutput, decide_local, decide_restart,
    };
}

mod images {
    use skep_images::{
        Blob, CHUNK_BYTES_MAX, ContainerDefaults, DEFAULT_DOMAIN, DEFAULT_TAG, Damage, Descriptor,
        Digest, DiskUsage, Distribution, Empty, Error, Fetch, Healthcheck, HistoryStep, Hold,
        Image, ImageConfig, ImageSummary, ImageUse, ImportOptions, InUse, Kind, LayerStep, Layout,
        LoadProgress, Loaded, LoadedImage, OciLayout, Offer, PART_BYTES, Partial, PinnedBlob,
        Platform, PruneReport, Pruned, Reference, Removed, Result, RootFs, Store, Summary,
        UNCOMPRESSED_RATIO_MAX, UNPACKED_MAX, Usage, Use, Verified, Writeback, chunks_bytes_max,
        decompress, listed_bytes, named_in, plain, read_text, unpacked,
    };
}

mod images_bundle {
    use skep_images::bundle::{
        Archive, Bring, Bundle, BundleImage, BundleOptions, FetchLayer, Listed, PROJECT_CONTENT,
        ProjectImages, PublicKey, Received, Recipe, SecretKey, Source, Step, create,
    };
}

mod images_bundle_create {
    use skep_images::bundle::create::{BundleOptions, create};
}

mod images_extract {
    use skep_images::extract::{
        EntryError, ExtractError, Options, Overwrite, Owner, Symlinks, extract,
    };
}

mod images_registry {
    use skep_images::registry::{
        CipherPreference, Login, Progress, Proxies, Pulled, Pushed, Registries, RegistryFailure,
        Remote, Resolver, Step, Transfer, anybody, host_authorities, insecure_verifier,
        is_in_hosts_file, post, post_json, set_resolver, system_ca_bundle,
    };
}

mod images_release {
    use skep_images::release::{
        ARCHIVE_BYTES_MAX, Arch, Contents, ELF_HEAD_BYTES, OWN_ARCHITECTURE, digest_of,
        extract_binary, verify,
    };
}
