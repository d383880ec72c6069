//! Implements [`Containers`] and [`ContainerLifecycle`] with the executor.

use super::Node;
use skep_backend::{
    Container, ContainerLifecycle, ContainerUpdate, Containers, ExitFuture, RemoveOptions, Stats,
    WaitCondition,
};
use skep_base::error::Result;
use skep_model::{ContainerCreate, ContainerId};

impl Containers for Node {
    async fn containers(&self, sizes: bool) -> Vec<Container> {
        self.executor().containers(sizes).await
    }

    async fn container(&self, container: &str, size: bool) -> Result<Container> {
        self.executor().container(container, size).await
    }

    async fn container_pids(&self, container: &str) -> Result<Vec<u32>> {
        self.executor().stats().pids(container).await
    }

    async fn container_stats(&self, container: &str) -> Result<Stats> {
        self.executor().stats().sample(container).await
    }
}

impl ContainerLifecycle for Node {
    async fn container_create(
        &self,
        name: &str,
        create: ContainerCreate,
        platform: Option<String>,
    ) -> Result<ContainerId> {
        self.executor().create(name, create, platform).await
    }

    async fn container_start(&self, container: &str) -> Result<()> {
        self.executor().start(container).await
    }

    async fn container_stop(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        self.executor().stop(container, signal, grace_seconds).await
    }

    async fn container_restart(
        &self,
        container: &str,
        signal: &str,
        grace_seconds: Option<i64>,
    ) -> Result<()> {
        self.executor()
            .restart(container, signal, grace_seconds)
            .await
    }

    async fn container_kill(&self, container: &str, signal: &str) -> Result<()> {
        self.executor().kill(container, signal).await
    }

    async fn container_pause(&self, container: &str) -> Result<()> {
        self.executor().pause(container).await
    }

    async fn container_unpause(&self, container: &str) -> Result<()> {
        self.executor().unpause(container).await
    }

    async fn container_rename(&self, container: &str, name: &str) -> Result<()> {
        self.executor().rename(container, name).await
    }

    async fn container_unlink(&self, container: &str, alias: &str) -> Result<()> {
        self.executor().networks().unlink(container, alias).await
    }

    async fn container_update(&self, container: &str, update: ContainerUpdate) -> Result<()> {
        self.executor().update(container, update).await
    }

    async fn container_remove(&self, container: &str, options: RemoveOptions) -> Result<()> {
        self.executor().remove(container, options).await
    }

    async fn container_wait(&self, container: &str, until: WaitCondition) -> Result<ExitFuture> {
        self.executor().wait(container, until)
    }
}
