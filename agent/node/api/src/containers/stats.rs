//! `GET /containers/{id}/stats`: one sample per second.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use skep_backend::{BlockStats, Containers, CpuStats, InterfaceStats, MemoryStats, Stats};
use skep_base::error::{Kind, Result};
use skep_model::{Empty, WallTime};
use skep_types::container::{self as body, ContainerStats};
use std::time::Duration;

/// Interval between samples, as in Docker.
const INTERVAL: Duration = Duration::from_secs(1);

/// State of a stream of samples.
struct StatsSampler<B> {
    node: B,
    id: String,
    name: String,
    previous: Option<Stats>,
}

pub(super) async fn stats<B: Containers>(call: Call<B>) -> Result<Reply> {
    let mut container = call.node.container(call.param("id"), false).await?;
    super::compose_view::apply(&mut container);
    let sampler = StatsSampler {
        node: call.node.clone(),
        id: container.id.0,
        name: format!("/{}", container.name),
        previous: None,
    };
    if call.query.flag_or("stream", true) {
        let lines = smol::stream::unfold(sampler, |mut sampler| async {
            if sampler.previous.is_some() {
                smol::Timer::after(INTERVAL).await;
            }
            // End the stream when the container is gone.
            let value = sampler.sample().await.ok()?;
            Some((Ok(value), sampler))
        });
        return Ok(response::ndjson(lines));
    }
    let mut sampler = sampler;
    let mut value = sampler.sample().await?;
    if !call.query.flag("one-shot") && container.state.status.is_running() {
        smol::Timer::after(INTERVAL).await;
        value = sampler.sample().await?;
    }
    Ok(response::json(&value))
}

impl<B: Containers> StatsSampler<B> {
    async fn sample(&mut self) -> Result<ContainerStats> {
        let stats = match self.node.container_stats(&self.id).await {
            Ok(stats) => stats,
            // The container is not running. Report zeros, which the client shows as dashes.
            Err(error) if error.kind == Kind::Conflict => Stats::default(),
            Err(error) => return Err(error),
        };
        let previous = self.previous.take().unwrap_or_default();
        let value = sample_body(&self.id, &self.name, &stats, &previous);
        self.previous = Some(stats);
        Ok(value)
    }
}

fn sample_body(id: &str, name: &str, stats: &Stats, previous: &Stats) -> ContainerStats {
    let networks = stats.networks.iter();
    ContainerStats {
        blkio_stats: blkio_body(&stats.block),
        cpu_stats: cpu_body(&stats.cpu),
        id: id.to_owned(),
        memory_stats: memory_body(&stats.memory, stats.read),
        name: name.to_owned(),
        networks: networks
            .map(|(name, counters)| (name.clone(), network_body(counters)))
            .collect(),
        num_procs: 0,
        pids_stats: body::PidsStats {
            current: stats.pids.current,
            limit: stats.pids.limit,
        },
        precpu_stats: cpu_body(&previous.cpu),
        preread: previous.read,
        read: stats.read,
        storage_stats: Empty {},
    }
}

fn network_body(counters: &InterfaceStats) -> body::NetworkStats {
    body::NetworkStats {
        rx_bytes: counters.rx_bytes,
        rx_dropped: counters.rx_dropped,
        rx_errors: counters.rx_errors,
        rx_packets: counters.rx_packets,
        tx_bytes: counters.tx_bytes,
        tx_dropped: counters.tx_dropped,
        tx_errors: counters.tx_errors,
        tx_packets: counters.tx_packets,
    }
}

fn cpu_body(cpu: &CpuStats) -> body::CpuStats {
    body::CpuStats {
        cpu_usage: body::CpuUsage {
            percpu_usage: cpu.per_cpu.clone(),
            total_usage: cpu.total,
            usage_in_kernelmode: cpu.kernel,
            usage_in_usermode: cpu.user,
        },
        online_cpus: cpu.online,
        system_cpu_usage: cpu.system,
        throttling_data: body::ThrottlingData {
            periods: cpu.periods,
            throttled_periods: cpu.throttled_periods,
            throttled_time: cpu.throttled_time,
        },
    }
}

fn memory_body(memory: &MemoryStats, read: WallTime) -> body::MemoryStats {
    if read.is_never() {
        return body::MemoryStats::default();
    }
    body::MemoryStats {
        failcnt: memory.failures,
        limit: memory.limit,
        max_usage: memory.max_usage,
        stats: memory.details.clone(),
        usage: memory.usage,
    }
}

fn blkio_body(devices: &[BlockStats]) -> body::BlkioStats {
    let mut stats = body::BlkioStats::default();
    for device in devices {
        let entries = |read, write| {
            [("read", read), ("write", write)].map(|(op, value)| body::BlkioEntry {
                major: device.major,
                minor: device.minor,
                op: op.to_owned(),
                value,
            })
        };
        let bytes = entries(device.read_bytes, device.write_bytes);
        stats.io_service_bytes_recursive.extend(bytes);
        let operations = entries(device.read_operations, device.write_operations);
        stats.io_serviced_recursive.extend(operations);
    }
    stats
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_sample_includes_the_previous_sample() {
        let mut before = Stats {
            read: WallTime(1),
            ..Stats::default()
        };
        before.cpu.total = 5;
        let mut stats = Stats {
            read: WallTime(1_000_000_001),
            ..Stats::default()
        };
        stats.cpu = CpuStats {
            total: 9,
            system: 100,
            online: 2,
            ..CpuStats::default()
        };
        stats.memory.usage = 4096;
        stats.block.push(BlockStats {
            major: 8,
            read_bytes: 7,
            ..BlockStats::default()
        });
        stats.networks.insert(
            "eth0".into(),
            InterfaceStats {
                rx_bytes: 3,
                ..Default::default()
            },
        );
        let value = json!(sample_body("id", "/name", &stats, &before));
        assert_eq!(value["cpu_stats"]["cpu_usage"]["total_usage"], 9);
        assert_eq!(value["precpu_stats"]["cpu_usage"]["total_usage"], 5);
        assert_eq!(value["memory_stats"], json!({"usage": 4096}));
        assert_eq!(value["networks"]["eth0"]["rx_bytes"], 3);
        assert_eq!(
            value["blkio_stats"]["io_service_bytes_recursive"][0]["value"],
            7
        );
    }

    #[test]
    fn a_stopped_container_has_empty_stats() {
        let stopped = Stats::default();
        let value = json!(sample_body("id", "/name", &stopped, &stopped));
        assert_eq!(value["memory_stats"], json!({}));
        assert_eq!(value["pids_stats"], json!({}));
        assert!(value.get("networks").is_none());
    }
}
