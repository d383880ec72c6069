//! The stub's resources that no test uses. The tests run the real router, which needs them all.

use super::stub::Stub;
use skep_backend::{
    Alerts, AttachOptions, AttachedIo, Backups, ContainerStdio, Event, EventSubscription, Events,
    ExportStream, Images, JoinRequest, LocalDocker, LogQuery, LogStream, Machine, Membership,
    NetworkSnapshot, Networks, OperatingSystem, Replicas, RestoreProgress, RestoreWithVolumes,
    SiteLeader, Stacks, SwarmImages, TerminalSize, Upgrades, Volume, VolumeCreate, VolumeUpload,
    Volumes,
};
use skep_base::error::{Error, Result};
use skep_control::distribution::copies::Removal;
use skep_control::engine::Contact;
use skep_control::health::SentAlerts;
use skep_images::transfer::Transfer;
use skep_images::{Digest, Distribution, ImageUse, Platform, Store};
use skep_model::backup::HeldCopy;
use skep_model::identity::DataCopy;
use skep_model::os::{OsInventory, OsOrder};
use skep_model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_model::stack::{StackReport, StackRequest};
use skep_model::{
    Cluster, EndpointSettings, Network, NetworkId, NetworkSpec, TlsDescription, UpgradeOrder,
    UpgradeReport, WallTime,
};
use skep_types::backup::{ContainerFiles, FoundPath, FoundSource, Measured, Replacement};
use skep_types::condition::Conditions;
use skep_types::history::{HistoryQuery, NodeHistory};
use skep_types::image_copies::ImageCopies;
use skep_types::local_docker::{DockerQuery, DockerSurvey};
use skep_types::machine::{ClockChange, Shutdown};
use skep_types::os::{ShellFrame, ShellRequest};
use skep_types::replication::{PointCheck, SyncedCopy};
use skep_types::site::SiteStatus;
use smol::channel::{Receiver, Sender};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::Duration;

/// Defines methods that fail.
macro_rules! unsupported {
    ($($($word:ident)+ ($($argument:ty),*) -> $output:ty;)*) => {$(
        $($word)+(&self, $(_: $argument),*) -> $output {
            Err(Error::not_implemented("not in these tests"))
        }
    )*};
}

/// Defines methods that return the default of their type.
macro_rules! empty {
    ($($($word:ident)+ ($($argument:ty),*) $(-> $output:ty)?;)*) => {$(
        $($word)+(&self, $(_: $argument),*) $(-> $output)? {
            Default::default()
        }
    )*};
}

pub(super) use {empty, unsupported};

impl Machine for Stub {
    unsupported! {
        fn check_shutdown(Shutdown) -> Result<()>;
        async fn shut_down(Shutdown) -> Result<()>;
        async fn set_clock(WallTime) -> Result<ClockChange>;
        async fn blink(Duration) -> Result<String>;
    }
}

impl OperatingSystem for Stub {
    fn update_os(&self, _order: OsOrder) -> UpgradeReport {
        UpgradeReport::Unsupported("not in these tests".to_owned())
    }

    unsupported! {
        async fn start_shell(ShellRequest, Receiver<ShellFrame>, Sender<ShellFrame>) -> Result<()>;
    }

    empty! {
        async fn os_inventory() -> OsInventory;
        fn note_remote_admin();
    }
}

impl Events for Stub {
    fn events(&self, _since: Option<WallTime>) -> EventSubscription {
        EventSubscription {
            past: Vec::new(),
            live: Box::pin(smol::stream::empty()),
        }
    }

    unsupported! {
        async fn history(HistoryQuery) -> Result<NodeHistory>;
    }

    empty! {
        fn publish(Event);
    }
}

impl Membership for Stub {
    unsupported! {
        async fn swarm_join(JoinRequest) -> Result<()>;
        async fn swarm_unlock(&str) -> Result<()>;
    }

    empty! {
        fn tls(&Cluster) -> TlsDescription;
    }
}

impl Upgrades for Stub {
    unsupported! {
        async fn upgrade_agent(UpgradeOrder) -> Result<UpgradeReport>;
    }
}

impl Stacks for Stub {
    unsupported! {
        async fn change_stack(StackRequest) -> Result<StackReport>;
        async fn decrypt_bundle_secrets(String) -> Result<BTreeMap<String, Vec<u8>>>;
    }

    empty! {
        fn takes_worker_bundles() -> bool;
    }
}

impl Alerts for Stub {
    unsupported! {
        async fn conditions(bool) -> Result<Conditions>;
        async fn test_alerts() -> Result<Vec<String>>;
        async fn adopt_alerts(SentAlerts) -> Result<()>;
    }
}

impl Images for Stub {
    fn registries(&self) -> &skep_registry::Registries {
        unreachable!("these tests do not use a registry")
    }

    fn images(&self) -> &Store {
        unreachable!("these tests do not use the image store")
    }

    empty! {
        async fn images_in_use() -> Vec<ImageUse>;
        async fn verify_images() -> bool;
    }
}

impl SwarmImages for Stub {
    unsupported! {
        async fn resolve_image(&str) -> Result<Distribution>;
        async fn fetch_image(&str, Option<Platform>, Sender<Transfer>) -> Result<()>;
        async fn fetch_layer(Digest, Option<u64>, Sender<Transfer>) -> Result<()>;
        async fn send_image(&Contact, &str) -> Result<()>;
        async fn announce_tag(&str, &str) -> Result<()>;
        async fn gather_image(&str, &str) -> Result<Digest>;
    }

    empty! {
        async fn newer_image(&str) -> Option<String>;
        async fn latest_load(&str) -> Option<skep_types::bundle::LatestLoad>;
        async fn release_image(&str, Removal) -> Option<String>;
        async fn image_copies() -> Vec<ImageCopies>;
    }
}

impl Backups for Stub {
    unsupported! {
        async fn record_volumes(skep_model::backup::RecordedData, Duration, skep_model::backup::RecordingBasis) -> Result<ExportStream>;
        async fn begin_restore(RestoreWithVolumes) -> Result<RestoreProgress>;
        async fn stage_volumes(&str, VolumeUpload) -> Result<()>;
        async fn finish_restore(&str, RestoreWithVolumes) -> Result<RestoreProgress>;
        async fn cancel_restore(&str) -> Result<()>;
        async fn begin_replacement(Replacement) -> Result<String>;
        async fn look_before_replacement(Replacement) -> Result<BTreeMap<usize, DataCopy>>;
        async fn hold_replacement(&str) -> Result<()>;
        async fn stage_points(&str, BTreeMap<String, skep_model::replication::PointSource>) -> Result<bool>;
        async fn finish_replacement(&str, skep_backend::Finish) -> Result<Vec<String>>;
    }

    empty! {
        async fn find_paths(Vec<String>) -> BTreeMap<String, FoundPath>;
        async fn mark_data(Vec<String>) -> BTreeMap<String, DataCopy>;
        async fn measure_data(BTreeSet<String>, BTreeSet<String>) -> BTreeMap<String, Measured>;
        async fn survey_containers(Vec<String>) -> Vec<ContainerFiles>;
        async fn find_sources(Vec<String>) -> BTreeMap<String, FoundSource>;
        async fn has_volumes_disk() -> bool;
        fn held_copies() -> BTreeMap<String, HeldCopy>;
    }
}

impl Replicas for Stub {
    unsupported! {
        async fn change_volume(VolumeRequest) -> Result<VolumeReply>;
        async fn sync_volume(&str, bool) -> Result<Vec<SyncedCopy>>;
        fn replica_export(&str, Option<&str>) -> Result<ExportStream>;
        async fn restore_points(&str) -> Result<Vec<RestorePoint>>;
        async fn copy_usage() -> Result<Vec<skep_types::system::CopyUsage>>;
        async fn verify_points(&str) -> Result<PointCheck>;
        async fn restore_volumes(RestoreRequest) -> Result<u64>;
    }

    empty! {
        fn replicated_volumes() -> BTreeMap<String, ReplicatedVolume>;
        fn has_replica(&str) -> bool;
    }
}

impl ContainerStdio for Stub {
    unsupported! {
        async fn attach(&str, AttachOptions) -> Result<AttachedIo>;
        async fn logs(&str, LogQuery) -> Result<LogStream>;
        async fn resize(&str, TerminalSize) -> Result<()>;
    }
}

impl Networks for Stub {
    unsupported! {
        async fn network_create(NetworkSpec) -> Result<NetworkId>;
        async fn network_remove(&str) -> Result<()>;
        async fn network_connect(&str, &str, EndpointSettings) -> Result<()>;
        async fn network_disconnect(&str, &str, bool) -> Result<()>;
    }

    empty! {
        async fn networks() -> Vec<NetworkSnapshot>;
        async fn known_network(&str) -> Option<Network>;
    }
}

impl Volumes for Stub {
    unsupported! {
        async fn volume(&str) -> Result<Volume>;
        async fn volume_create(VolumeCreate) -> Result<Volume>;
        async fn volume_export(&str, skep_backend::ExportRequest) -> Result<ExportStream>;
        async fn volume_remove(&str, bool) -> Result<()>;
    }

    empty! {
        async fn volumes(bool) -> Vec<Volume>;
    }
}

impl LocalDocker for Stub {
    unsupported! {
        async fn survey_docker(&str, DockerQuery) -> Result<DockerSurvey>;
        async fn copy_docker_volume(&str, &str, &str) -> Result<()>;
        async fn save_docker_image(&str, &str) -> Result<Box<dyn Read + Send>>;
    }
}

impl SiteLeader for Stub {
    unsupported! {
        async fn site_status() -> Result<SiteStatus>;
        async fn take_order(Vec<u8>) -> Result<()>;
        async fn take_blob(Box<dyn Read + Send>) -> Result<()>;
        async fn site_report() -> Result<Vec<u8>>;
    }
}
