//! Remembers each board's system for the reports, so that an idle site does not request it at every
//! poll.

use super::SiteLeadership;
use skep_base::clock::monotonic;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_model::Millis;
use skep_model::os::OsUpdate;
use skep_model::site::Board;
use skep_types::os::BoardSystem;

/// How long an inventory is used, in ms. Only a change by hand makes it wrong within that time.
const AGE_MS_MAX: u64 = 86_400_000;

#[derive(Default)]
pub(super) struct Inventories {
    systems: Vec<BoardSystem>,
    /// The boards, and the version of the OS update, for which they were fetched.
    boards: Vec<Board>,
    update_version: u64,
    expires: Millis,
}

/// Returns the boards with their inventories.
pub(super) async fn add_to(leadership: &SiteLeadership, mut boards: Vec<Board>) -> Vec<Board> {
    let version = leadership
        .engine
        .view(|view| view.state().record_version::<OsUpdate>(""));
    let update_version = version.await;
    let is_current = |known: &Inventories| {
        known.boards == boards
            && known.update_version == update_version
            && monotonic() < known.expires
    };
    if !is_current(&lock(&leadership.memory).inventories)
        && let Some(api) = leadership.api.clone()
        && let Ok(systems) = unblock(move || api.client().board_systems()).await
    {
        lock(&leadership.memory).inventories = Inventories {
            systems,
            boards: boards.clone(),
            update_version,
            expires: monotonic().plus(AGE_MS_MAX),
        };
    }
    let memory = lock(&leadership.memory);
    for board in boards.iter_mut().filter(|board| board.is_up) {
        let systems = memory.inventories.systems.iter();
        let mut own = systems.filter(|system| system.hostname == board.name);
        board.os = own.find_map(|system| system.inventory.clone());
    }
    boards
}
