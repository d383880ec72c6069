//! Serves the executor's requests for what only other nodes have: secrets, configs and images.

use super::image_sharing::ImageSharing;
use super::secrets::SecretTransfer;
use skep_executor::ClusterRequest;
use smol::channel::Receiver;

/// Serves the executor's requests, each in its own task.
pub(super) async fn serve(
    requests: Receiver<ClusterRequest>,
    secrets: SecretTransfer,
    images: ImageSharing,
) {
    while let Ok(request) = requests.recv().await {
        skep_base::threads::spawn(handle(request, secrets.clone(), images.clone())).detach();
    }
}

/// Handles one request. Send errors are ignored, because the caller may have given up.
async fn handle(request: ClusterRequest, secrets: SecretTransfer, images: ImageSharing) {
    match request {
        ClusterRequest::File { file, reply } => {
            let _ = reply.try_send(secrets.fetch_file(&file).await);
        }
        ClusterRequest::Image {
            name,
            platform,
            reply,
        } => images.start_image_fetch(name, platform, reply),
        ClusterRequest::MustKeep { image, reply } => {
            let _ = reply.try_send(images.must_keep_image(image).await);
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
