//! The asynchronous reads of the dashboard, which has many open at once, and cancels one by dropping it.

use super::containers;
use super::health::report_path;
use super::logs::LogsOptions;
use super::services::{service_path, task_path};
use super::stacks::stack_path;
use crate::filters::Filters;
use crate::{Client, Download, Query, RequestResult};
use skep_model::replication::VolumeReply;
use skep_model::updates::ImageStatus;
use skep_types::backup::{BackupAge, DATA_PATH, DataPlaces, LATEST_PATH};
use skep_types::condition::{CONDITIONS_PATH, Conditions};
use skep_types::container::{ContainerInspect, ContainerStats};
use skep_types::history::{TIMELINE_PATH, Timeline};
use skep_types::machine::{NodeReport, Vitals};
use skep_types::node::GossipStatus;
use skep_types::replication::{self, POINTS_PATH, PointList};
use skep_types::service::Service;
use skep_types::stack::Stack;
use skep_types::system::{DiskUsage, Info};
use skep_types::task::Task;
use skep_types::timeline;
use skep_types::volume::{LOCATIONS_PATH, Location};
use std::collections::BTreeMap;

impl Client {
    /// Opens the leader's stream of changes, which has a line of JSON for each.
    pub async fn open_overview(&self) -> RequestResult<Download> {
        self.open("/skep/v1/overview").await
    }

    pub async fn open_service_logs(
        &self,
        name: &str,
        options: &LogsOptions,
    ) -> RequestResult<Download> {
        self.open(&options.query().append_to(&service_path(name, "/logs")))
            .await
    }

    pub async fn open_task_logs(&self, id: &str, options: &LogsOptions) -> RequestResult<Download> {
        self.open(&options.query().append_to(&task_path(id, "/logs")))
            .await
    }

    pub async fn fetch_info(&self) -> RequestResult<Info> {
        self.fetch("/info").await
    }

    pub async fn fetch_conditions(&self) -> RequestResult<Conditions> {
        self.fetch(CONDITIONS_PATH).await
    }

    pub async fn fetch_gossip_statuses(&self) -> RequestResult<Vec<GossipStatus>> {
        self.fetch("/skep/v1/nodes").await
    }

    pub async fn fetch_node_report(&self, node: &str) -> RequestResult<NodeReport> {
        self.fetch(&report_path(node)).await
    }

    /// Leaves out the nodes that do not answer.
    pub async fn fetch_vitals(&self, nodes: &[String]) -> RequestResult<BTreeMap<String, Vitals>> {
        let query = Query::new().with("nodes", nodes.join(","));
        self.fetch(&query.append_to("/skep/v1/vitals")).await
    }

    pub async fn fetch_service(&self, name: &str) -> RequestResult<Service> {
        self.fetch(&service_path(name, "")).await
    }

    pub async fn fetch_tasks(&self, filters: &Filters) -> RequestResult<Vec<Task>> {
        self.fetch(&Query::new().filters(filters).append_to("/tasks"))
            .await
    }

    pub async fn fetch_task(&self, id: &str) -> RequestResult<Task> {
        self.fetch(&task_path(id, "")).await
    }

    pub async fn fetch_container(&self, id: &str) -> RequestResult<ContainerInspect> {
        self.fetch(&containers::path(id, "/json")).await
    }

    pub async fn fetch_container_stats(&self, id: &str) -> RequestResult<ContainerStats> {
        self.fetch_elsewhere(None, &containers::path(id, "/stats?stream=0"))
            .await
    }

    /// The stack also has the images that the fleet watches.
    pub async fn fetch_stack_with_changes(&self, name: &str) -> RequestResult<Stack> {
        self.fetch(&stack_path(name, "?changes=1&updates=1")).await
    }

    pub async fn fetch_stack_updates(&self, name: &str) -> RequestResult<Vec<ImageStatus>> {
        let stack: Stack = self.fetch(&stack_path(name, "?updates=1")).await?;
        Ok(stack.updates.unwrap_or_default())
    }

    pub async fn fetch_stack_timeline(&self, name: &str) -> RequestResult<timeline::Timeline> {
        self.fetch(&stack_path(name, "/timeline")).await
    }

    /// Both times are by this computer's clock, as the API takes them.
    pub async fn fetch_timeline(&self, now: &str, since: &str) -> RequestResult<Timeline> {
        let query = Query::new().with("now", now).with("since", since);
        self.fetch(&query.append_to(TIMELINE_PATH)).await
    }

    pub async fn fetch_replicated_volumes(&self) -> RequestResult<VolumeReply> {
        self.fetch(replication::PATH).await
    }

    pub async fn fetch_volume_locations(&self) -> RequestResult<Vec<Location>> {
        self.fetch(LOCATIONS_PATH).await
    }

    pub async fn fetch_volume_usage(&self, node: &str) -> RequestResult<DiskUsage> {
        self.fetch_elsewhere(Some(node), "/system/df?type=volume")
            .await
    }

    pub async fn fetch_restore_points(&self, volume: &str) -> RequestResult<PointList> {
        self.fetch(&Query::new().with("name", volume).append_to(POINTS_PATH))
            .await
    }

    pub async fn fetch_data_places(&self) -> RequestResult<DataPlaces> {
        self.fetch(DATA_PATH).await
    }

    pub async fn fetch_backup_age(&self) -> RequestResult<BackupAge> {
        self.fetch(LATEST_PATH).await
    }
}
