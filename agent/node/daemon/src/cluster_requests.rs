//! Serves the executor's requests for what only the swarm has: secrets, configs, images and the
//! service catalogue.

use super::catalog::{self, Sources, Subscription};
use super::engine_handle::Message;
use super::image_sharing::ImageSharing;
use skep_base::threads::spawn;
use skep_control::engine::Input;
use skep_executor::{ClusterRequest, TaskOrder};
use smol::channel::{Receiver, Sender, bounded};
use std::sync::Arc;

/// Maximum number of queued subscriptions to the catalogue. Further ones wait.
const SUBSCRIPTIONS_MAX: usize = 8;

/// Serves the executor's requests, each in its own task.
pub(super) async fn serve(
    requests: Receiver<ClusterRequest>,
    sources: Arc<Sources>,
    images: ImageSharing,
) {
    let (subscribe, subscriptions) = bounded(SUBSCRIPTIONS_MAX);
    spawn(catalog::run(sources.clone(), subscriptions)).detach();
    while let Ok(request) = requests.recv().await {
        spawn(handle(
            request,
            sources.clone(),
            images.clone(),
            subscribe.clone(),
        ))
        .detach();
    }
}

/// Handles one request. Send errors are ignored, because the caller may have given up.
async fn handle(
    request: ClusterRequest,
    sources: Arc<Sources>,
    images: ImageSharing,
    subscribe: Sender<Subscription>,
) {
    let engine = &sources.engine;
    match request {
        ClusterRequest::File { file, reply } => {
            let _ = reply.try_send(sources.files.fetch(&file).await);
        }
        ClusterRequest::Catalog { task, updates } => {
            let _ = subscribe.send(Subscription { task, updates }).await;
        }
        ClusterRequest::Rendered {
            task,
            status,
            reply,
        } => {
            let input = Input::Rendered(task, status);
            engine.send(Message::Input(input)).await;
            let _ = reply.try_send(());
        }
        ClusterRequest::SetAside { task, notice } => {
            let input = Input::SetAside(task, notice);
            engine.send(Message::Input(input)).await;
        }
        ClusterRequest::HeldBack { task, files } => {
            let input = Input::HeldBack(task, files);
            engine.send(Message::Input(input)).await;
        }
        ClusterRequest::Order { task, order, reply } => {
            let input = match order {
                TaskOrder::Restart { reason } => Input::Restart(task.clone(), reason),
                TaskOrder::Stop => Input::StopContainer(task.clone()),
                TaskOrder::Start => Input::StartContainer(task.clone()),
            };
            engine.send(Message::Input(input)).await;
            let may_start = engine.view(move |view| view.may_start_container(&task));
            let _ = reply.try_send(may_start.await);
        }
        ClusterRequest::Image {
            name,
            platform,
            reply,
        } => images.start_image_fetch(name, platform, reply),
        ClusterRequest::MustKeep {
            image,
            removal,
            reply,
        } => {
            let _ = reply.try_send(images.must_keep_image(image, removal).await);
        }
        ClusterRequest::IsSuccessor { task, reply } => {
            let _ = reply.try_send(engine.view(move |view| view.is_successor(&task)).await);
        }
        ClusterRequest::NewerImage { name, reply } => {
            let _ = reply.try_send(images.newer_image(&name).await);
        }
        ClusterRequest::PullLease {
            image,
            status,
            reply,
        } => {
            let _ = reply.try_send(images.request_pull_lease(image, status).await);
        }
    }
}
