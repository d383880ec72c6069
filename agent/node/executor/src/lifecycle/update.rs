//! Changes a container's name, resource limits or restart policy without restarting it.

use super::Executor;
use crate::container::names;
use crate::container::record::Status;
use skep_backend::ContainerUpdate;
use skep_base::error::{Error, Result};
use skep_model::HostConfig;
use skep_shim::cgroup;

impl Executor {
    pub async fn rename(&self, reference: &str, name: &str) -> Result<()> {
        let container = self.inner.containers.find(reference)?;
        let _serial = container.op_lock.lock().await;
        if name.is_empty() {
            return Err(Error::invalid("Neither old nor new names may be empty"));
        }
        let name = names::validate(name)?.to_owned();
        super::task_containers::check_rename(&container)?;
        self.inner.containers.check_is_no_compose_name(&name)?;
        let old = container.name();
        if name == old {
            return Err(Error::invalid(
                "Renaming a container with the same name as its current name",
            ));
        }
        self.inner
            .containers
            .reserve_name(&name, container.id.as_str(), || 0)?;
        let mut record = container.lock().record.clone();
        record.name.clone_from(&name);
        if let Err(error) = self.inner.record_log.save_record(&container, record).await {
            self.inner
                .containers
                .release_name(&name, container.id.as_str());
            return Err(error);
        }
        self.inner
            .containers
            .release_name(&old, container.id.as_str());
        self.inner
            .network
            .rename(container.id.as_str(), &name)
            .await;
        self.inner.networks.update_linked(&container);
        self.inner
            .events
            .emit(&container, "rename", &[("oldName", format!("/{old}"))]);
        Ok(())
    }

    pub async fn update(&self, reference: &str, update: ContainerUpdate) -> Result<()> {
        let container = self.inner.containers.find(reference)?;
        let _serial = container.op_lock.lock().await;
        let (mut record, status) = {
            let inner = container.lock();
            (inner.record.clone(), inner.state.status)
        };
        if matches!(status, Status::Removing | Status::Dead) {
            return Err(Error::conflict(format!(
                "Cannot update container {}: Container is marked for removal and cannot be \"update\".",
                container.id
            )));
        }
        if let Some(reason) = limit_conflict(&record.create.host, &update.resources) {
            let message = format!("Cannot update container {}: {reason}", container.id);
            return Err(Error::conflict(message));
        }
        apply_limits(&mut record.create.host, &update.resources);
        if let Some(policy) = update.restart_policy {
            if record.create.host.auto_remove && !matches!(policy.name.as_str(), "" | "no") {
                return Err(Error::invalid(
                    "Restart policy cannot be updated because AutoRemove is enabled for the container",
                ));
            }
            record.create.host.restart_policy = policy;
        }
        if matches!(status, Status::Running | Status::Paused) {
            let group = self.inner.paths.cgroup(&record);
            let reference = with_paired_limits(update.resources, &record.create.host);
            let warnings =
                skep_base::threads::unblock(move || cgroup::update(&group, &reference)).await?;
            for warning in warnings {
                log::warn!("container {}: {warning}", record.name);
            }
        }
        self.inner
            .record_log
            .save_record(&container, record)
            .await?;
        self.inner.events.emit(&container, "update", &[]);
        Ok(())
    }
}

/// Returns Docker's error text if `update` conflicts with the limits that it leaves unchanged.
fn limit_conflict(host: &HostConfig, update: &HostConfig) -> Option<String> {
    let exclusive = [
        (update.nano_cpus, host.cpu_period, "Nano CPUs", "CPU Period"),
        (update.nano_cpus, host.cpu_quota, "Nano CPUs", "CPU Quota"),
        (update.cpu_period, host.nano_cpus, "CPU Period", "NanoCPUs"),
        (update.cpu_quota, host.nano_cpus, "CPU Quota", "NanoCPUs"),
    ];
    if let Some((.., new, old)) = exclusive.iter().find(|(new, old, ..)| *new > 0 && *old > 0) {
        return Some(format!(
            "Conflicting options: {new} cannot be updated as {old} has already been set"
        ));
    }
    let exceeds_swap = update.memory_swap == 0 && (1..update.memory).contains(&host.memory_swap);
    exceeds_swap.then(|| {
        "Memory limit should be smaller than already set memoryswap limit, update the memoryswap at the same time".to_owned()
    })
}

/// Completes `update` with the limits from `host` that the kernel sets in pairs: memory and swap,
/// and CPU quota and period.
fn with_paired_limits(mut update: HostConfig, host: &HostConfig) -> HostConfig {
    if update.memory != 0 || update.memory_swap != 0 {
        update.memory = host.memory;
        update.memory_swap = host.memory_swap;
    }
    if update.cpu_quota != 0 || update.cpu_period != 0 {
        update.cpu_quota = host.cpu_quota;
        update.cpu_period = host.cpu_period;
    }
    update
}

/// Copies the limits that `update` sets into `host`. Zero and empty values mean unchanged.
fn apply_limits(host: &mut HostConfig, update: &HostConfig) {
    macro_rules! numbers {
        ($($field:ident)*) => {$(
            if update.$field != 0 {
                host.$field = update.$field;
            }
        )*};
    }
    macro_rules! texts {
        ($($field:ident)*) => {$(
            if !update.$field.is_empty() {
                host.$field.clone_from(&update.$field);
            }
        )*};
    }
    macro_rules! options {
        ($($field:ident)*) => {$(
            if update.$field.is_some() {
                host.$field.clone_from(&update.$field);
            }
        )*};
    }
    numbers! {
        cpu_shares memory nano_cpus blkio_weight cpu_period cpu_quota cpu_realtime_period
        cpu_realtime_runtime memory_reservation memory_swap
    }
    texts! { cpuset_cpus cpuset_mems }
    options! { pids_limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_leaves_a_limit_as_it_is() {
        let mut host = HostConfig {
            memory: 5,
            cpuset_cpus: "0".into(),
            ..HostConfig::default()
        };
        let update = HostConfig {
            nano_cpus: 7,
            pids_limit: Some(9),
            ..HostConfig::default()
        };
        apply_limits(&mut host, &update);
        assert_eq!(
            (host.memory, host.nano_cpus, host.pids_limit),
            (5, 7, Some(9))
        );
        assert_eq!(host.cpuset_cpus, "0");
    }
}
