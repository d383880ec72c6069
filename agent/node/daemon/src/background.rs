//! Starts the tasks that run for the lifetime of the agent, and gives each the subsystems it uses.

use crate::backend::{Node, Subsystems};
use crate::engine_handle::{EngineHandle, Message};
use crate::secrets::SecretTransfer;
use crate::stored_files::StoredFiles;
use crate::{
    bundles, catalog, cluster_requests, collect_metrics, data_restore, health, heap, host, metrics,
    nightly, os, provision, readahead, site, storage_monitor, updates, upgrade,
};
use skep_backend::caller;
use skep_base::reactor::Timer;
use skep_base::threads::spawn;
use skep_control::engine::Input;
use skep_executor::{ClusterRequest, Executor};
use skep_provision::flags::Flags;
use skep_types::machine::Shutdown;
use smol::channel::Receiver;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for containers that left swarm networks. The check reads an in-memory
/// table that is empty on most nodes.
const ATTACHMENT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn start(
    flags: &Flags,
    metrics_server: Option<metrics::Server>,
    requests: Receiver<ClusterRequest>,
    node: &Node,
) {
    let Node {
        subsystems,
        workflows,
    } = node;
    let Subsystems {
        engine,
        executor,
        image_sharing,
        swarm,
        ..
    } = &**subsystems;
    let provision = subsystems.provision.as_ref();
    let transfer = SecretTransfer::new(engine.clone(), subsystems.endpoint.clone());
    let files = Arc::new(StoredFiles::new(
        &flags.data_dir,
        engine.clone(),
        swarm.clone(),
        transfer,
    ));
    let sources = Arc::new(catalog::Sources {
        engine: engine.clone(),
        peers: workflows.peers.clone(),
        executor: executor.clone(),
        files: files.clone(),
    });
    let serving = cluster_requests::serve(requests, sources, image_sharing.clone());
    spawn(serving).detach();
    spawn(forward_names(executor.clone(), engine.clone())).detach();
    spawn(executor.stdio().clone().compress_logs()).detach();
    spawn(executor.networks().clone().watch_resolvers()).detach();
    spawn(files.keep()).detach();
    spawn(heap::trim_periodically()).detach();
    spawn(readahead::limit_when_thrashing()).detach();
    spawn(host::follow_devices(executor.clone())).detach();
    storage_monitor::spawn(engine, executor);
    data_restore::start(
        flags,
        engine.clone(),
        executor.restore_staging(),
        node.clone(),
    );
    health::start(&workflows.health, node);
    spawn(health::watch_data_disks(engine.clone(), executor.clone())).detach();
    subsystems.replication.start();
    bundles::publish_stick_settings(flags, provision::has_site_file(provision));
    collect_metrics::serve(metrics_server, node);
    bundles::watch_directory(flags, &workflows.peers, &subsystems.events);
    provision::start(provision, flags, agent_to_provision(node.clone()));
    let configured = provision::manager_addresses(provision);
    spawn(swarm.clone().watch_manager_names(configured)).detach();
    upgrade::start(&workflows.upgrader);
    os::start(
        &workflows.os,
        provision::card_dir(flags),
        reboot_of(node.clone()),
    );
    site::start(&workflows.site);
    nightly::start(flags, engine.clone());
    updates::start(flags, engine.clone());
    image_sharing.start();
    spawn(release_stale_attachments(node.clone())).detach();
}

fn reboot_of(node: Node) -> os::Reboot {
    Box::new(move || {
        // The rollout has made sure that the other managers are up.
        let reboot = skep_api::shut_down_here(&node, Shutdown::Reboot, true);
        smol::future::block_on(caller::scope("an OS update".into(), Box::pin(reboot)))
    })
}

fn agent_to_provision(node: Node) -> provision::Agent {
    provision::Agent {
        engine: node.subsystems.engine.clone(),
        swarm: node.subsystems.swarm.clone(),
        stacks: node.workflows.stacks.clone(),
        events: node.subsystems.events.clone(),
        enrol_admin_key: Box::new(move |id| {
            let node = node.clone();
            Box::pin(async move { skep_api::enrol_admin_key(&node, &id).await })
        }),
    }
}

/// Periodically notifies the leader of containers that have left swarm networks.
async fn release_stale_attachments(node: Node) {
    loop {
        Timer::next_tick(ATTACHMENT_CHECK_INTERVAL).await;
        skep_api::release_orphaned_addresses(&node).await;
    }
}

/// Forwards the names of standalone containers to the engine, which publishes them to the swarm.
async fn forward_names(executor: Executor, handle: EngineHandle) {
    let names = executor.network().subscribe_names().await;
    while let Ok(names) = names.recv().await {
        handle.send(Message::Input(Input::Named(names))).await;
    }
}
