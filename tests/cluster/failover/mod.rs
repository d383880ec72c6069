//! Tests of crashes, power cuts, failed disks and lost links.

mod chaos;
mod damage;
mod disks;
mod history;
mod live_restore;
mod node_loss;
mod power_failures;
mod reboot;
mod slow_cards;
mod slow_children;
mod stalls;
mod streams;
