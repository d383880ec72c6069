//! Implements [`skep_backend::LocalDocker`] with `local_docker`.

use super::Node;
use crate::local_docker::LocalDocker;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_types::local_docker::{DockerQuery, DockerSurvey};
use std::io::Read;
use std::time::Duration;

/// Covers a dockerd that systemd starts for this request, on a slow board.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(60);

async fn find(socket: &str) -> Result<LocalDocker> {
    let socket = socket.to_owned();
    let found = with_timeout(DOCKER_TIMEOUT, unblock(move || LocalDocker::find(&socket)));
    found.await.ok_or_else(|| {
        Error::internal(
            "Docker does not answer: restart it, or run `systemctl stop docker.socket docker`",
        )
    })
}

impl skep_backend::LocalDocker for Node {
    async fn survey_docker(&self, socket: &str, query: DockerQuery) -> Result<DockerSurvey> {
        let docker = find(socket).await?;
        let executor = self.executor().clone();
        unblock(move || docker.survey(&executor, &query)).await
    }

    async fn copy_docker_volume(&self, socket: &str, source: &str, name: &str) -> Result<()> {
        let docker = find(socket).await?;
        let executor = self.executor().clone();
        let name = name.to_owned();
        let source = source.to_owned();
        unblock(move || docker.copy_volume(&executor, &source, &name)).await
    }

    async fn save_docker_image(&self, socket: &str, name: &str) -> Result<Box<dyn Read + Send>> {
        let docker = find(socket).await?;
        let name = name.to_owned();
        unblock(move || docker.save_image(&name)).await
    }
}
