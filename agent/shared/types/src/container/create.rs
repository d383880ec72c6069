//! Bodies of `POST /containers/create` and `POST /containers/{id}/update`.
//!
//! dockerd stores a request as it is sent, so the client omits empty members or sends `null` where
//! Docker's client does.

use crate::go_json::Object;
use serde::{Deserialize, Serialize, Serializer};
use skep_model::{Config, HealthConfig, HostConfig, Mount, NetworkingConfig, VolumeOptions};
use std::collections::BTreeMap;

/// Members of `HostConfig` that are `null` when empty, both in requests and in responses.
pub(super) const NIL_LISTS: &[&str] = &[
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "CapAdd",
    "CapDrop",
    "DeviceCgroupRules",
    "DeviceRequests",
    "ExtraHosts",
    "GroupAdd",
    "Links",
    "SecurityOpt",
    "Ulimits",
    "VolumesFrom",
];

/// The body of `POST /containers/create`. The members of `config` are at its top level.
///
/// The server decodes the parts one by one, because `#[serde(flatten)]` would drop the name of the
/// offending member from its errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateRequest {
    pub config: Config,
    pub host_config: HostConfig,
    /// Sent in place of `host_config.mounts`.
    pub mounts: Vec<MountRequest>,
    pub networking_config: NetworkingConfig,
}

impl Serialize for CreateRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let host = Object::of(&self.host_config)
            .with("Mounts", &self.mounts)
            .omit_empty(&["Cgroup"])
            .omit_null(&["Init", "MaskedPaths", "ReadonlyPaths"])
            .null_empty(NIL_LISTS)
            .null_empty(&["BlkioWeightDevice", "Mounts"]);
        let endpoints = self.networking_config.endpoints_config.iter();
        let endpoints: BTreeMap<&String, Object> = endpoints
            .map(|(network, endpoint)| (network, Object::of(endpoint).omit_all_empty()))
            .collect();
        let networking = Object::of(&self.networking_config).with("EndpointsConfig", endpoints);
        let health = self
            .config
            .healthcheck
            .as_ref()
            .map(|config| HealthConfigRequest { config });
        Object::of(&self.config)
            .with("Healthcheck", health)
            .with("HostConfig", host)
            .with("NetworkingConfig", networking)
            .omit_empty(&["NetworkDisabled", "OnBuild", "Shell", "StopSignal"])
            .omit_null(&["Healthcheck", "StopTimeout"])
            .serialize(serializer)
    }
}

/// Serializes a health check without its unset members.
#[derive(Clone, Copy, Debug)]
pub(super) struct HealthConfigRequest<'a> {
    pub(super) config: &'a HealthConfig,
}

impl Serialize for HealthConfigRequest<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Object::of(self.config)
            .omit_all_empty()
            .serialize(serializer)
    }
}

/// A mount as the client sends it, without its unset members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountRequest {
    pub mount: Mount,
    /// Only dockerd mounts images, so [`Mount`] has no such field.
    pub image_options: Option<ImageOptions>,
}

impl Serialize for MountRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        mount_object(&self.mount)
            .with("ImageOptions", &self.image_options)
            .omit_null(&["ImageOptions"])
            .serialize(serializer)
    }
}

/// Options for a mount of type `image`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageOptions {
    pub subpath: String,
}

/// Returns a mount without its unset members. Options that are present but empty remain as `{}`.
pub(super) fn mount_object(mount: &Mount) -> Object {
    fn set_members(value: &impl Serialize) -> Object {
        Object::of(value).omit_all_empty()
    }
    let volume = |options: &VolumeOptions| {
        set_members(options)
            .with(
                "DriverConfig",
                options.driver_config.as_ref().map(set_members),
            )
            .omit_null(&["DriverConfig"])
    };
    set_members(mount)
        .with("BindOptions", mount.bind_options.as_ref().map(set_members))
        .with(
            "TmpfsOptions",
            mount.tmpfs_options.as_ref().map(set_members),
        )
        .with("VolumeOptions", mount.volume_options.as_ref().map(volume))
        .omit_null(&["BindOptions", "TmpfsOptions", "VolumeOptions"])
}

/// The response to `POST /containers/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    pub id: String,
    pub warnings: Vec<String>,
}

/// The body of `POST /containers/{id}/update`: the limits and the restart policy. Zero values leave
/// a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct UpdateRequest {
    pub host_config: HostConfig,
}

impl Serialize for UpdateRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        const UPDATABLE: &[&str] = &[
            "BlkioWeight",
            "CpuPeriod",
            "CpuQuota",
            "CpuRealtimePeriod",
            "CpuRealtimeRuntime",
            "CpuShares",
            "CpusetCpus",
            "CpusetMems",
            "Memory",
            "MemoryReservation",
            "MemorySwap",
            "NanoCpus",
            "PidsLimit",
            "RestartPolicy",
        ];
        Object::of(&self.host_config)
            .only(UPDATABLE)
            .serialize(serializer)
    }
}

/// The response to `POST /containers/{id}/update`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    pub warnings: Vec<String>,
}
