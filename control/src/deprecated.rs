//! The released names of public items that were renamed or moved.
//!
//! Each module here is re-exported by the module that it is named after, so that programs written
//! against the old paths still compile. They are re-exports and not type aliases, because a type
//! alias cannot construct a tuple struct or import an enum's variants.

#[rustfmt::skip]
pub(crate) mod root {
    #[deprecated] pub use crate::wire::overlay_frames as frames;
    #[deprecated] pub use crate::format::golang as golang;
    #[deprecated] pub use crate::wal::format as journal;
    #[deprecated] pub use crate::format::json as json;
    #[deprecated] pub use crate::distribution::pull_lease as pulls;
    #[deprecated] pub use crate::error as refusal;
    #[deprecated] pub use crate::discovery as routes;
    #[deprecated] pub use crate::distribution::scheduler as share;
    #[deprecated] pub use crate::format::units as units;
}

#[rustfmt::skip]
pub(crate) mod compose {
    #[deprecated] pub use crate::compose::Position as Place;
    #[deprecated] pub use crate::compose::ComposeError as Problem;
    #[deprecated] pub use crate::compose::HealthTest as Test;
    #[deprecated] pub use crate::compose::StringList as Texts;
}

#[rustfmt::skip]
pub(crate) mod consensus {
    #[deprecated] pub use crate::consensus::MembershipChange as Changed;
    #[deprecated] pub use crate::consensus::CommittedEntry as Committed;
    #[deprecated] pub use crate::consensus::ConfirmedRead as Confirmed;
}

#[rustfmt::skip]
pub(crate) mod discovery {
    #[deprecated] pub use crate::discovery::ServiceNames as Names;
    #[deprecated] pub use crate::discovery::NodeRoute as NodePlace;
    #[deprecated] pub use crate::discovery::mac_for_ip as mac_of;
    #[deprecated] pub use crate::discovery::mac_on_network as mac_on;
}

#[rustfmt::skip]
pub(crate) mod distribution_pull_lease {
    #[deprecated] pub use crate::distribution::pull_lease::PullCoordinator as Pulls;
    #[deprecated] pub use crate::distribution::pull_lease::REPORT_INTERVAL_MS as SAY_EVERY_MS;
    #[deprecated] pub use crate::distribution::pull_lease::PullStatus as Said;
    #[deprecated] pub use crate::distribution::pull_lease::PullDirective as Turn;
}

#[rustfmt::skip]
pub(crate) mod distribution_scheduler {
    #[deprecated] pub use crate::distribution::scheduler::PartResponse as Answer;
    #[deprecated] pub use crate::distribution::scheduler::IN_FLIGHT_MAX as COMING_MAX;
    #[deprecated] pub use crate::distribution::scheduler::Seeder as Giver;
    #[deprecated] pub use crate::distribution::scheduler::DownloadAction as Next;
    #[deprecated] pub use crate::distribution::scheduler::PartSet as Parts;
    #[deprecated] pub use crate::distribution::scheduler::Availability as Stock;
    #[deprecated] pub use crate::distribution::scheduler::Downloader as Taker;
    #[deprecated] pub use crate::distribution::scheduler::PartRequest as Wish;
    #[deprecated] pub use crate::distribution::scheduler::designated_holder as keeper;
}

#[rustfmt::skip]
pub(crate) mod engine {
    #[deprecated] pub use crate::engine::RequestReply as Answer;
    #[deprecated] pub use crate::engine::BootstrapCa as Founding;
    #[deprecated] pub use crate::engine::TransportEvent as Heard;
    #[deprecated] pub use crate::engine::JoinAccepted as Joined;
    #[deprecated] pub use crate::engine::NodeMembership as Member;
    #[deprecated] pub use crate::engine::OldLogPolicy as Older;
    #[deprecated] pub use crate::engine::ApiError as Refusal;
    #[deprecated] pub use crate::engine::OutgoingMessage as Send;
}

#[rustfmt::skip]
pub(crate) mod error {
    #[deprecated] pub use crate::error::ApiError as Refusal;
}

#[rustfmt::skip]
pub(crate) mod format_golang {
    #[deprecated] pub use crate::format::golang::ExecError as Fault;
    #[deprecated] pub use crate::format::golang::check_arity as takes;
}

#[rustfmt::skip]
pub(crate) mod gossip {
    #[deprecated] pub use crate::gossip::GossipOutput as Out;
    #[deprecated] pub use crate::gossip::NatMapping as Translated;
    #[deprecated] pub use crate::gossip::DuplicateNode as Twin;
}

#[rustfmt::skip]
pub(crate) mod model {
    #[deprecated] pub use crate::model::NodeAssignment as Assigned;
    #[deprecated] pub use crate::model::IMAGE_MOUNT_ERROR as IMAGE_MOUNTS;
    #[deprecated] pub use crate::model::RegistryLogin as Login;
    #[deprecated] pub use crate::model::StateOwner as Mover;
    #[deprecated] pub use crate::model::START_FAILED_PREFIX as NOT_STARTED;
    #[deprecated] pub use crate::model::FileReference as NamedFile;
    #[deprecated] pub use crate::model::SCALED_PREFIX as SCALED;
    #[deprecated] pub use crate::model::Observed as Seen;
    #[deprecated] pub use crate::model::NetworkConfigReference as SettingsReference;
    #[deprecated] pub use crate::model::NODE_DOWN_ERROR as WENT_DOWN;
    #[deprecated] pub use crate::model::devices_label as devices_told;
    #[deprecated] pub use crate::model::is_device_advertised as is_device_told;
    #[deprecated] pub use crate::model::is_rotatable as is_rotated;
}

#[rustfmt::skip]
pub(crate) mod plan {
    #[deprecated] pub use crate::plan::NodeLiveness as Reach;
    #[deprecated] pub use crate::plan::LivenessTracker as Reaches;
    #[deprecated] pub use crate::plan::PlanInput as World;
}

#[rustfmt::skip]
pub(crate) mod request {
    #[deprecated] pub use crate::request::RequestReply as Answer;
    #[deprecated] pub use crate::request::AttachRequest as Attach;
    #[deprecated] pub use crate::request::BootstrapCa as Founding;
    #[deprecated] pub use crate::request::JoinAccepted as Joined;
    #[deprecated] pub use crate::request::ApiError as Refusal;
}

#[rustfmt::skip]
pub(crate) mod state {
    #[deprecated] pub use crate::state::FIRST_VERSION as FIRST;
}

#[rustfmt::skip]
pub(crate) mod template {
    #[deprecated] pub use crate::template::FileContext as Given;
    #[deprecated] pub use crate::template::TaskContext as Subject;
}

#[rustfmt::skip]
pub(crate) mod wal_format {
    #[deprecated] pub use crate::wal::format::OldLogPolicy as Older;
}

#[rustfmt::skip]
pub(crate) mod wire {
    #[deprecated] pub use crate::wire::ClusterInfo as Bulletin;
    #[deprecated] pub use crate::wire::TransportEvent as Heard;
    #[deprecated] pub use crate::wire::StreamKind as Kind;
    #[deprecated] pub use crate::wire::Channel as Lane;
    #[deprecated] pub use crate::wire::ReportAck as Reported;
    #[deprecated] pub use crate::wire::DecodeError as Unread;
}

#[rustfmt::skip]
pub(crate) mod wire_overlay_frames {
    #[deprecated] pub use crate::wire::overlay_frames::PARTIAL_FRAMES_MAX as FRAMES_IN_PIECES;
}

#[rustfmt::skip]
pub(crate) mod worker {
    #[deprecated] pub use crate::worker::RestartDecision as LocalVerdict;
    #[deprecated] pub use crate::worker::WorkerOutput as Out;
    #[deprecated] pub use crate::worker::decide_restart as decide_local;
}
