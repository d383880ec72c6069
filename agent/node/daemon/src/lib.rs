//! The agent daemon: connects the subsystems and runs the single loop that drives the
//! engine (`engine_loop`). It makes no decisions itself. `log_writer` is the log writer thread.
//!
//! ```text
//!   api ──request──► loop  ──step──► engine
//!    ▲                 │ writes ► writer ─► storage ──Stored──► loop
//!    └───response──────┤ routes ► network
//!                      └ steps ─► executor ──observations─────► loop
//! ```

mod api_dialer;
mod backend;
mod background;
mod bundles;
mod catalog;
mod client_process;
mod cluster_requests;
mod collect_metrics;
mod data_mount;
mod data_restore;
mod directories;
mod endpoint;
mod engine_handle;
mod engine_loop;
mod events;
mod floating;
mod health;
mod heap;
mod history;
mod host;
mod host_paths;
mod image_sharing;
mod key_clients;
mod load_monitor;
mod local_docker;
mod logger;
mod metrics;
mod nightly;
mod os;
mod peers;
mod provision;
mod readahead;
mod recovery;
mod replication;
mod runtime;
mod secrets;
mod shutdown;
mod site;
mod stacks;
mod storage_monitor;
mod stored_files;
mod swarm;
mod updates;
mod upgrade;
mod watchdog;

pub use upgrade::run_upgraded_client;

use async_signal::{Signal, Signals};
use backend::{Node, Subsystems};
use clap::Parser;
use directories::{DATA_MODE, RUN_MODE, create_dir};
use endpoint::Endpoint;
use engine_handle::{EngineHandle, Message};
use engine_loop::EngineLoop;
use engine_loop::log_writer::LogWriter;
use events::EventPublisher;
use image_sharing::ImageSharing;
use metrics::Metrics;
use provision::Provision;
use recovery::open_engine;
use replication::Replication;
use runtime::{FETCH_REQUESTS_MAX, open_executor, open_images};
use secrets::SecretTransfer;
use skep_api::Server;
use skep_backend::{EventLog, NodeInfo, PeerStream};
use skep_base::boot_loop;
use skep_base::error::Result;
use skep_base::storage;
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_executor::{Executor, StableApiSocket};
use skep_provision::flags::Flags;
use skep_transport::identity::Identity;
use smol::channel::Sender;
use smol::stream::StreamExt as _;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use swarm::Swarm;

/// Maximum number of observations queued for the engine loop.
const OBSERVATIONS_MAX: usize = 1024;
/// Maximum number of incoming peer streams queued for the API server. Further ones wait at the
/// sender.
const PEER_STREAMS_MAX: usize = 64;
/// Interval between checks that the data directory's disk is mounted.
const DISK_RETRY: Duration = Duration::from_secs(1);
/// Exit code for invalid flags, the same as Docker's.
const USAGE_EXIT_CODE: u8 = 125;

/// Runs the agent. The first element of `args` is `agent`.
pub fn main(args: &[OsString]) -> ExitCode {
    let flags = match Flags::try_parse_from(args) {
        Ok(flags) => flags,
        Err(error) => {
            upgrade::launch_with_unknown_flags(args);
            let _ = error.print();
            return if error.use_stderr() {
                ExitCode::from(USAGE_EXIT_CODE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    logger::install(flags.log_level);
    skep_shim::nofile_limit::raise();
    // Not `smol::block_on`, which would make this thread take turns running the reactor.
    match smol::future::block_on(run(flags, args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(mut flags: Flags, args: &[OsString]) -> Result<()> {
    if flags.clean_up {
        return shutdown::clean_up(&flags, args);
    }
    if flags.stop_containers {
        upgrade::launch(&flags.data_dir)?;
        return shutdown::stop_containers(&flags).await;
    }
    if let Some(device) = &flags.deploy_stick {
        upgrade::launch(&flags.data_dir)?;
        // This process cannot tell how the last boot has ended, and counts only bundles that are due.
        guard_against_boot_loops(&flags, true);
        return bundles::deploy_stick(&flags, device);
    }
    wait_for_disk(&flags.data_dir).await;
    upgrade::launch(&flags.data_dir)?;
    skep_shim::systemd_scope::configure(&flags.cgroup_parent);
    create_dir(&flags.data_dir, DATA_MODE)?;
    create_dir(&flags.run_dir, RUN_MODE)?;
    data_mount::watch(&flags.data_dir)?;
    let _lock = storage::lock(&flags.data_dir)?;
    guard_against_boot_loops(&flags, history::lacks_stop(&flags.data_dir));
    boot_loop::admit_agent().await;
    let provision = Provision::load(&mut flags, args).await;
    serve(flags, provision).await
}

/// An agent in namespaces of its own starts and ends independently of its machine.
fn guard_against_boot_loops(flags: &Flags, follows_reset: bool) {
    if host::sharing::Sharing::read().is_the_machine() {
        boot_loop::enable(&flags.data_dir, &flags.run_dir, follows_reset);
    }
}

fn start_history(flags: &Flags, hostname: &str) -> history::History {
    let is_the_machine = host::sharing::Sharing::read().is_the_machine();
    history::History::start(&flags.data_dir, &flags.run_dir, hostname, is_the_machine)
}

/// Waits until the data directory's disk is mounted. With an empty mount point, the agent would
/// start as a new node.
async fn wait_for_disk(data_dir: &Path) {
    let mut is_logged = false;
    while let Some(mount_point) = Mounts::read().missing_mount(&resolve_symlinks(data_dir)) {
        if !std::mem::replace(&mut is_logged, true) {
            log::warn!(
                "waiting for {} to be mounted: /etc/fstab lists it, and the data directory is on it",
                mount_point.display()
            );
        }
        smol::Timer::after(DISK_RETRY).await;
    }
}

async fn serve(flags: Flags, provision: Option<Provision>) -> Result<()> {
    let signals = Signals::new([Signal::Term, Signal::Int])?;
    // Bind first, so that a second agent on the same socket fails here.
    let mut server = Server::bind(&flags.api_hosts(), flags.tls_files().as_ref())?;
    let api_socket = open_container_socket(&flags, &mut server);
    let metrics_server = flags.metrics_addr.map(metrics::Server::bind).transpose()?;
    let metrics = Metrics::default();
    let events = EventLog::default();
    let facts = host::info::read(&flags).inspect(log_startup)?;
    let images = open_images(&flags).await?;
    let (seen_tx, observations) = smol::channel::bounded(OBSERVATIONS_MAX);
    let (fetch_tx, fetch_rx) = smol::channel::bounded(FETCH_REQUESTS_MAX);
    let executor = open_executor(&flags, &images, &events, seen_tx, fetch_tx, api_socket).await?;
    let (handle, messages) = EngineHandle::new();
    let replication = Replication::open(&handle, Endpoint::default(), &executor);
    let adopted = executor.adopt().await?;
    executor.start_image_gc(flags.image_gc_high_threshold);
    let identity = Identity::open(&flags.data_dir)?;
    let (mut engine, logs) = open_engine(&flags, &identity, &executor, adopted, &handle).await?;
    let installer = upgrade::Installer::open(&flags, &mut engine);
    let log_writer = LogWriter::start(logs, handle.clone(), metrics.clone())?;
    let (peers, from_peers) = smol::channel::bounded(PEER_STREAMS_MAX);
    let description = host::info::describe(&facts);
    let api = (peers, key_clients::KeyClients::new(&handle, &mut server));
    let services = peer_services(&flags, &handle, api, &executor, &images, &replication).await;
    let endpoint = services.endpoint.clone();
    let sharing = services.image_sharing.clone();
    let swarm = Swarm::new(&flags, handle.clone(), description, identity, services);
    let write_error = log_writer.error();
    let history = start_history(&flags, &facts.hostname);
    // Without this start on the disk, the next agent would take a reset for an orderly stop.
    history.sync().await;
    let engine_loop = EngineLoop::new(
        engine,
        log_writer,
        swarm.clone(),
        executor.clone(),
        (events.clone(), history.clone()),
        metrics.clone(),
    );
    let engine_thread = engine_loop.start(messages, observations)?;
    swarm.send_description().await;
    swarm.start();
    let subsystems = Subsystems {
        floating: floating::Floating::start(&handle, &flags.data_dir),
        condition: load_monitor::spawn(&handle, &swarm, &sharing, &executor, &images, facts.cpus),
        executor,
        images,
        events: EventPublisher {
            log: events,
            history: history.clone(),
        },
        history,
        engine: handle,
        facts,
        swarm,
        endpoint,
        image_sharing: sharing,
        metrics,
        write_error,
        provision,
        led: host::led::Led::default(),
        run_dir: flags.run_dir.clone(),
        takes_worker_bundles: !flags.no_worker_requests,
        replication,
    };
    let node = Node::new(&flags, subsystems, installer);
    background::start(&flags, metrics_server, fetch_rx, &node);
    let (stop, stopped) = smol::channel::bounded::<()>(1);
    let serving = skep_base::threads::spawn(server.run(node.clone(), from_peers, stopped));
    log::info!("serving {}", flags.api_hosts().join(", "));
    shut_down(&flags, signals, &node, (stop, serving), engine_thread).await
}

/// Waits for a signal or an upgrade, and stops the API, the transport and the engine. After a
/// signal, also stops the containers if `--drain-on-exit` is set or the host is shutting down.
async fn shut_down(
    flags: &Flags,
    signals: Signals,
    node: &Node,
    (stop, serving): (smol::channel::Sender<()>, impl Future),
    engine_thread: std::thread::JoinHandle<()>,
) -> Result<()> {
    let subsystems = &node.subsystems;
    let watchdog = watchdog::Watchdog::arm(&subsystems.engine);
    let cause = wait_for_exit(signals, node).await;
    drop(watchdog);
    let is_host_stopping = cause == ExitCause::Signal && shutdown::is_host_stopping().await;
    let drains = is_host_stopping || cause == ExitCause::Signal && flags.drain_on_exit;
    log::info!("stopping; containers {}", shutdown_text(drains));
    drop(stop);
    // First, because the time until a failover counts from when the swarm hears of the exit.
    subsystems.replication.send_last_rounds(drains).await;
    smol::future::zip(serving, subsystems.swarm.prepare_exit(!drains)).await;
    subsystems.floating.hand_over().await;
    subsystems.swarm.close().await;
    // Stop the engine first, so that it does not see the containers' exits as failures.
    subsystems.engine.send(Message::Stop).await;
    let _ = skep_base::threads::unblock(move || engine_thread.join()).await;
    subsystems.history.stop(&subsystems.facts.hostname).await;
    if cause == ExitCause::Signal {
        boot_loop::stop(is_host_stopping).await;
    }
    if drains {
        subsystems.executor.stop_all().await;
    }
    log::info!("stopped");
    match cause {
        ExitCause::Signal => Ok(()),
        ExitCause::Upgrade => upgrade::Installer::hand_over(),
        ExitCause::DiskReturned => Err(upgrade::start_again()),
    }
}

/// Creates the endpoint, and the parts of this node that other nodes can access through it.
async fn peer_services(
    flags: &Flags,
    engine: &EngineHandle,
    (streams, key_clients): (Sender<PeerStream>, key_clients::KeyClients),
    executor: &Executor,
    images: &skep_images::Store,
    replication: &Replication,
) -> swarm::PeerServices {
    let endpoint = replication.endpoint();
    swarm::PeerServices {
        replication: replication.clone(),
        streams,
        key_clients,
        forwarders: executor.network().forwarders().await,
        image_sharing: ImageSharing::new(
            flags,
            engine.clone(),
            endpoint.clone(),
            images.clone(),
            executor.registries().clone(),
        ),
        secret_transfer: SecretTransfer::new(engine.clone(), endpoint.clone()),
        endpoint,
    }
}

/// Opens the stable API socket that containers mount instead of the agent's own sockets. On
/// failure, the only effect is that containers lose API access when this agent exits.
fn open_container_socket(flags: &Flags, server: &mut Server) -> Option<StableApiSocket> {
    let opened = StableApiSocket::open(&flags.run_dir, &server.paths()).and_then(
        |(api_socket, listeners)| {
            server.add(listeners)?;
            Ok(api_socket)
        },
    );
    let warning = "containers that mount the API socket will lose API access when this agent exits";
    opened
        .inspect_err(|error| log::warn!("{warning}: {error}"))
        .ok()
}

/// Logs the version, the host name and any startup warnings.
fn log_startup(facts: &NodeInfo) {
    log::info!("skep {} on {}", skep_base::VERSION, facts.hostname);
    for warning in &facts.setup_warnings {
        log::warn!("{warning}");
    }
}

/// Returns the log text for what happens to the containers at shutdown.
fn shutdown_text(drains: bool) -> &'static str {
    if drains {
        "will be stopped too"
    } else {
        "run on"
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExitCause {
    Signal,
    Upgrade,
    /// The agent reads its volumes only at its start.
    DiskReturned,
}

/// Waits until this agent is to end. A signal after that exits the process immediately.
async fn wait_for_exit(mut signals: Signals, node: &Node) -> ExitCause {
    let signalled = async {
        if let Some(Ok(signal)) = signals.next().await {
            log::info!("{signal:?} received");
        }
        ExitCause::Signal
    };
    let upgraded = async {
        node.workflows.upgrader.installer.exit_requested().await;
        ExitCause::Upgrade
    };
    let mounted = async {
        storage_monitor::disk_returned(&node.subsystems.executor).await;
        ExitCause::DiskReturned
    };
    let cause = smol::future::or(signalled, smol::future::or(upgraded, mounted)).await;
    let again = async move {
        if let Some(Ok(signal)) = signals.next().await {
            log::warn!(
                "{signal:?} received again: exiting immediately, without waiting for \
                 operations in progress"
            );
            std::process::exit(128 + signal as i32);
        }
    };
    skep_base::threads::spawn(again).detach();
    cause
}
