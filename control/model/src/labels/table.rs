//! Every `skep.*` label. A test generates `docs/reference/labels.md` from this table.

use super::Scope::{self, Engine, File, Node, Service, Swarm};
use super::{Label, Value};
use crate::*;

pub const ADDRESS_LABEL: &str = "skep.address";
pub const AUTOPILOT_LABEL: &str = "skep.autopilot";
pub const BALANCE_LABEL: &str = "skep.balance";
pub const BUNDLE_KEYS_LABEL: &str = "skep.bundle.keys";
pub const CATCH_UP_LABEL: &str = "skep.schedule.catch-up";
pub const JOIN_PREFIX: &str = "skep.join.";
pub const MDNS_LABEL: &str = "skep.mdns";
pub const META_PREFIX: &str = "skep.meta.";
pub const OVERLAP_LABEL: &str = "skep.schedule.overlap";
pub const PORT_LABEL: &str = "skep.port";
pub const REBALANCE_LABEL: &str = "skep.rebalance";
/// The service label that names a signal, or `restart`.
pub const RELOAD_LABEL: &str = "skep.reload";
pub const ROUTE_LABEL: &str = "skep.route";
pub const SCHEDULE_LABEL: &str = "skep.schedule";
pub const TAGS_LABEL: &str = "skep.tags";
pub const UPDATE_LABEL: &str = "skep.update";
pub const UPDATE_EVERY_LABEL: &str = "skep.update.every";
pub const UPDATE_WINDOW_LABEL: &str = "skep.update.window";
pub const UPDATE_WINDOW_LENGTH_LABEL: &str = "skep.update.window-length";
pub const UPDATE_ZONE_LABEL: &str = "skep.update.zone";
pub const ZONE_LABEL: &str = "skep.schedule.zone";

const fn label(
    scope: Scope,
    name: &'static str,
    example: &'static str,
    help: &'static str,
) -> Label {
    Label {
        scope,
        name,
        example,
        value: Value::Text,
        is_strict: false,
        help,
        details: "",
    }
}

impl Label {
    /// Sets the values that the label takes. Any other is warned of.
    const fn takes(self, value: Value) -> Self {
        Self { value, ..self }
    }

    /// Sets the values that the label takes. Any other is refused.
    const fn requires(self, value: Value) -> Self {
        Self {
            value,
            is_strict: true,
            ..self
        }
    }

    const fn details(self, details: &'static str) -> Self {
        Self { details, ..self }
    }
}

#[rustfmt::skip]
pub const TABLE: &[Label] = &[
    label(Service, DEVICES_LABEL, "=/dev/ttyUSB0", "Give devices to the tasks, and place them on nodes that have these")
        .details("A list in the syntax of `run --device`, with commas. Tasks move when the devices move. Also `service create --device`, and `devices:` in stack files"),
    label(Service, DEVICE_RULES_LABEL, "=c 188:* rmw", "As run --device-cgroup-rule")
        .details("A list with commas. Also `device_cgroup_rules:`"),
    label(Service, PRIVILEGED_LABEL, "=true", "As run --privileged").requires(Value::Boolean)
        .details("Also `service create --privileged`, and `privileged:`"),
    label(Service, PID_LABEL, "=host", "As run --pid host, or with service:NAME join that service's namespace").requires(Value::Namespace(&["host"])),
    label(Service, IPC_LABEL, "=host", "As run --ipc host or shareable, or with service:NAME join that service's namespace").requires(Value::Namespace(&["host", "shareable"])),
    label(Service, NETWORK_MODE_LABEL, "=service:vpn", "Run in the network namespace of that service's task, on its node").takes(Value::Namespace(&[]))
        .details("The task restarts when that one does"),
    label(Service, CREATE_DIRS_LABEL, "=/data", "Create the source of the bind mount with this target, unless a node has it")
        .details("A list with commas. See [directories](compose.md#directories-on-the-nodes)"),
    label(Service, COMPOSE_LABEL, "=true", "Treat the service as part of a Compose project").takes(Value::Boolean)
        .details("[`--compose`](compose.md#other-ways-to-deploy) sets it"),
    label(Service, CONTAINER_NAME_LABEL, "=db", "Let commands find the container of a Compose project's task by this name")
        .details("`container_name:` sets it"),
    label(Service, EXPOSE_LABEL, "=3000,53/udp", "Show these ports as exposed by the containers, for proxies that read Docker's socket")
        .details("`expose:` sets it"),
    label(Service, STOPPED_LABEL, "=2", "With 0 replicas, the service is stopped, and gets this many when it is started")
        .details("`skep compose stop` sets it"),
    label(Service, RESTORING_LABEL, "=true", ""),
    label(Service, RESTART_UNSTATED_LABEL, "=true", ""),
    label(Service, NODE_REMOVED_LABEL, "=true", ""),
    label(Service, STOP_ORDER_LABEL, "={}", ""),
    label(Service, data_terms::DATA_TERMS_LABEL, "={}", ""),
    label(Service, EXTERNAL_VOLUMES_LABEL, "=films", ""),
    label(Service, RESTART_WITH_LABEL, "=db", ""),
    label(Service, OPTIONAL_LABEL, "=db", ""),
    label(Service, PRE_START_OF_LABEL, "=web", ""),
    label(Service, ONE_OFF_LABEL, "=web", ""),
    label(Service, HELD_LABEL, "=true", ""),
    label(Service, NO_DRAIN_LABEL, "=true", ""),
    label(Service, CONTAINER_OPTIONS_LABEL, "={}", ""),
    label(Service, HOOKS_LABEL, "={}", ""),
    label(Service, HOOKS_OF_LABEL, "=ls17e9vrtoku", ""),
    label(Service, JOB_RUN_LABEL, "=true", ""),
    label(Service, VOLUMES_FROM_LABEL, "=db:ro", ""),
    label(Service, NEW_CONTAINER_LABEL, "=true", ""),
    label(Service, TAKES_OVER_LABEL, "=4fa6e0f0c678", ""),
    label(Service, LEAVE_DATA_LABEL, "=/data", "Let the mount with this target get another source, and start without its data")
        .details("A list with commas. For a renamed service, it names the old volume. See [data](failures.md#data)"),
    label(Service, NO_BACKUP_LABEL, "=/films", "Leave the data of the mount with this target out of backups")
        .details("A list with commas. See [backups](backup.md#what-a-backup-has)"),
    label(Service, STICKY_LABEL, "=false", "Let a task start on another node, without its data").requires(Value::Boolean)
        .details("Without it, a task with [data](failures.md#data) waits for its node. With `true`, any task does"),
    label(Service, DATA_OVERLAP_LABEL, "=true", "Let two containers use the service's data at once, so that order: start-first applies").requires(Value::Boolean)
        .details("See [updates](compose.md#updates)"),
    label(Service, RESCHEDULE_LABEL, "=10m", "Wait this long for a lost node before replacing its tasks").requires(Value::Duration)
        .details("A reboot then moves nothing"),
    label(Service, START_TIMEOUT_LABEL, "=90s", "Fail a task that takes longer to become ready").requires(Value::Duration)
        .details("A hung update then takes its failure action"),
    label(Service, STORE_LABEL, "=all", "Store secrets as well as configs on the tasks' nodes, or with none neither").requires(Value::Word(&["all", "configs", "none"]))
        .details("See [a boot without a manager](security.md#secrets-and-configs-on-disk)"),
    label(Service, FENCE_LABEL, "=true", "Never run a slot's task twice: stop it when its node is cut off").takes(Value::Boolean)
        .details("It is stopped when no leader, or no agent, has answered for six seconds. `SKEP_FENCE` holds its fencing token"),
    label(Service, FENCE_DELAY_LABEL, "=120000", ""),
    label(Service, replication::REPLICATE_LABEL, "=true", "Replicate all volumes of the service")
        .details("Or options, such as `copies=3,keep=30d`. [`x-skep-replicate`](replicated-volumes.md) sets it"),
    label(Service, replication::ADOPT_LABEL, "=NODE:/srv/shop", ""),
    label(Service, OFFLINE_START_LABEL, "=false", "Start or restart a task only when the leader confirms it").takes(Value::Boolean)
        .details("The default for jobs"),
    label(Service, BALANCE_LABEL, "=local", "Prefer tasks on the caller's own node").takes(Value::Word(&["local"])),
    label(Service, PUBLISH_LABEL, "8080=eth0", "Publish a port at one interface or address only"),
    label(Service, ADDRESS_LABEL, "=192.168.1.50", "Publish the ports at this LAN address too, which moves to a living node")
        .details("See [addresses](addresses.md), also for the next one"),
    label(Service, MDNS_LABEL, "=shop", "Make shop.local resolve to that address, or to a living node"),
    label(Service, REBALANCE_LABEL, "=true", "Move running tasks to nodes that join").takes(Value::Boolean)
        .details("`false` overrides the swarm's label"),
    label(Service, AUTOSCALE_PREFIX, "max=6", "Scale by load, with .min, and .cpu (percent) or .rps (connections a second)")
        .details("See [autoscaling](#autoscaling)"),
    label(Service, SCHEDULE_LABEL, "=@daily", "Run a job by a cron schedule")
        .details("See [scheduled jobs](#scheduled-jobs)"),
    label(Service, ZONE_LABEL, "=Asia/Tokyo", "The schedule's time zone, instead of UTC"),
    label(Service, OVERLAP_LABEL, "=replace", "Stop a run that is still going when the next is due, or with wait let it finish"),
    label(Service, CATCH_UP_LABEL, "=12h", "How late a scheduled run may start, instead of one minute"),
    label(Service, UPDATE_LABEL, "=apply", "Deploy the tag's newer images, or with notify only raise an alert")
        .details("For a service of a stack. [`x-skep-update`](updates.md) sets it, and the next four"),
    label(Service, UPDATE_EVERY_LABEL, "=1w", "How often the leader asks the registry, instead of daily"),
    label(Service, UPDATE_WINDOW_LABEL, "=0 3 * * *", "Begin updates only in a window that opens by this cron schedule"),
    label(Service, UPDATE_WINDOW_LENGTH_LABEL, "=2h", "How long that window stays open, instead of one hour"),
    label(Service, UPDATE_ZONE_LABEL, "=Asia/Tokyo", "The window's time zone, instead of UTC"),
    label(Service, DEPENDS_LABEL, "=db:healthy", "Delay the first start until others are started, healthy or completed")
        .details("A list with commas. Later starts do not wait"),
    label(Service, PREFETCH_LABEL, "=true", "Download the image to all nodes before a stack or bundle is deployed").takes(Value::Boolean)
        .details("No service changes until every node that may run this one has the image"),
    label(Service, RELOAD_LABEL, "=HUP", "Send this signal when a catalog config changes, or with restart replace the task")
        .details("See [the service catalogue](catalog.md), also for the next four"),
    label(Service, ROUTE_LABEL, "=shop.lan/api:8080", "Tell catalog configs which requests to send here"),
    label(Service, PORT_LABEL, "=8080", "The port in catalog configs"),
    label(Service, TAGS_LABEL, "=http,v2", "The tags in catalog configs"),
    label(Service, META_PREFIX, "KEY=VALUE", "Metadata for catalog configs"),

    label(File, ROTATE_LABEL, "=true", "New content under this name updates the services that use it").takes(Value::Boolean)
        .details("See [secrets and configs](#secrets-and-configs)"),
    label(File, EMPTY_LABEL, "=true", ""),
    label(File, VERSION_LABEL, "=NAME", ""),

    label(Node, PREFETCH_LABEL, "=true", "Let this worker fetch images that none of its tasks use").takes(Value::Boolean),
    label(Node, AUTOPILOT_LABEL, "=false", "Never promote or demote this node automatically").takes(Value::Boolean),
    label(Node, TAGS_LABEL, "=edge", "Add these tags to the node's tasks in catalog configs"),

    label(Engine, MEMORY_LABEL, "=4g", "Derive the limits from this much memory").takes(Value::Size)
        .details("See [limits](limits.md)"),
    label(Engine, PAGE_SIZE_LABEL, "=16k", "Set by the agent if the kernel's pages are not 4 KiB")
        .details("See [Pi 5](fleet.md#the-pages-of-a-pi-5)"),
    label(Engine, CLOCK_LABEL, "=set", "Trust a clock that was only restored from disk").takes(Value::Word(&["set", CLOCK_UNSET]))
        .details("See [boot](failures.md#boot)"),

    label(Swarm, AUTOPILOT_LABEL, "=3", "Keep this many managers").takes(Value::Count)
        .details("`swarm update --autopilot` sets it"),
    label(Swarm, REBALANCE_LABEL, "=true", "Rebalance every service that keeps no data on its node").takes(Value::Boolean)
        .details("`swarm update --rebalance` sets it"),
    label(Swarm, STICKY_LABEL, "=false", "Let the tasks of Swarm's services start without their data").takes(Value::Boolean)
        .details("`swarm update --sticky=false` sets it"),
    label(Swarm, WORKER_ACCESS_LABEL, "=read", "What workers may do to the swarm")
        .details("See [workers](security.md#workers)"),
    label(Swarm, BUNDLE_KEYS_LABEL, "=KEY", "Deploy only bundles that one of these keys signed")
        .details("`swarm update --bundle-key` sets it"),
    label(Swarm, JOIN_PREFIX, "worker.uses=10", "Limit a join token")
        .details("`worker.expires-after` limits its time, and `manager` names the other token. See [security](security.md)"),
];

/// The engine label that overrides the memory from which limits are derived. The
/// agent sets it when its cgroup allows less than the machine has.
pub const MEMORY_LABEL: &str = "skep.memory";

/// Service label that holds the image as named in the stack file.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
