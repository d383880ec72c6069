//! Makes the swarm the site that `site.json` on a manager's card names.
//!
//! Invariant: the file is erased only once the swarm has stored its key.

use super::problems::Topic;
use super::{Shared, keys};
use crate::bundles::OwnSocket;
use crate::engine_handle::EngineHandle;
use skep_base::backoff::Backoff;
use skep_base::disk::io_error;
use skep_base::provision::SITE_FILE;
use skep_base::threads::unblock;
use skep_provision::flags::Flags;
use smol::Timer;
use std::time::Duration;

/// The first pause after a failure, such as an election. It doubles.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

pub(super) async fn enrol(shared: &Shared, flags: &Flags, engine: &EngineHandle) {
    if let Err(reason) = try_enrol(shared, flags, engine).await {
        shared.problems.set(Topic::Site, reason).await;
    }
}

async fn try_enrol(shared: &Shared, flags: &Flags, engine: &EngineHandle) -> Result<(), String> {
    let dir = shared.dir.clone();
    let Some(text) = unblock(move || skep_provision::keys::read_site(&dir)).await? else {
        return Ok(());
    };
    let api = OwnSocket::new(flags).ok_or("the agent has no unix:// address in --host")?;
    let waiting = format!("{SITE_FILE} is not used until this node is a manager");
    if !engine.view(|view| view.is_manager()).await {
        shared.problems.set(Topic::Site, waiting).await;
    }
    engine
        .wait_for(|view| view.is_manager().then_some(()))
        .await;
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let client = api.client();
        let enrolment = text.clone();
        let Err(failure) = unblock(move || client.enrol_site(enrolment)).await else {
            break;
        };
        let reason = format!("this swarm is no site yet: {}", failure.message);
        shared.problems.set(Topic::Site, reason).await;
        Timer::after(backoff.next_pause()).await;
    }
    shared.problems.clear(Topic::Site).await;
    let path = shared.dir.join(SITE_FILE);
    let data_dir = flags.data_dir.clone();
    let erased = unblock(move || {
        keys::check_durable(&data_dir)?;
        keys::erase(&path).map_err(|error| io_error("erase", &path, &error))
    });
    let erased = erased.await;
    erased.map_err(|error| format!("the site's key stays readable on the card: {error}"))
}
