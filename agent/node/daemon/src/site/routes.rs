//! Answers the routes through which a USB stick is the site's channel.

use super::SiteLeadership;
use super::facts::{Extras, Snapshot};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_model::site::{JobState, SiteRequest};
use skep_site_control::{DownloadError, Kind, SiteState, fingerprint};
use skep_types::site::SiteStatus;
use smol::lock::Mutex;
use std::io::Read;

/// Two sticks must not write to one file.
static COPYING: Mutex<()> = Mutex::new(());

async fn of_site(leadership: &SiteLeadership) -> Result<Snapshot> {
    let snapshot = Snapshot::take(leadership).await;
    snapshot.ok_or_else(|| Error::unavailable("this swarm is no site, or its leader has changed"))
}

impl SiteLeadership {
    pub(crate) async fn status(&self) -> Result<SiteStatus> {
        let Some(snapshot) = Snapshot::take(self).await else {
            return Ok(SiteStatus::default());
        };
        let Snapshot { site, facts, .. } = &snapshot;
        Ok(self.with_poller(&snapshot, |poller| {
            let mut status = SiteStatus {
                name: site.enrolment.name.clone(),
                missing: poller.missing_blob(site, facts),
                is_busy: poller.is_busy(site, facts),
                ..SiteStatus::default()
            };
            if !snapshot.pair.public.is_empty() {
                status.fingerprint = fingerprint(&snapshot.pair.public);
            }
            for kind in Kind::ALL {
                let Some(job) = site.job(kind) else { continue };
                let own = poller.status(kind, site, facts);
                status.has_failed |= own.state == JobState::Failed;
                let word = SiteState::from(own.state).as_str();
                let mut line = format!("{}: {word}", job.name);
                if own.state == JobState::Waiting && status.missing.is_none() {
                    line += &format!(": {}", own.message);
                }
                status.summary.push(line);
            }
            status
        }))
    }

    pub(crate) async fn take_order(&self, file: Vec<u8>) -> Result<()> {
        let Snapshot { site, pair, .. } = of_site(self).await?;
        let order =
            skep_channel::open_order(&file, &site.enrolment, &pair).map_err(Error::invalid)?;
        super::change(
            self,
            &site,
            SiteRequest::Order {
                order: Box::new(order),
                route: None,
            },
        )
        .await
    }

    pub(crate) async fn take_blob(&self, file: Box<dyn Read + Send>) -> Result<()> {
        let _only_copy = COPYING.lock().await;
        let snapshot = of_site(self).await?;
        let Snapshot { site, facts, .. } = &snapshot;
        let missing = self.with_poller(&snapshot, |poller| poller.missing_blob(site, facts));
        let blob = missing.ok_or_else(|| Error::conflict("the site's order lacks no file"))?;
        let blobs = self.blobs.clone();
        if let Err(
            DownloadError::Interrupted(reason)
            | DownloadError::Refused(reason)
            | DownloadError::Damaged(reason),
        ) = unblock(move || blobs.copy(blob, file)).await
        {
            let problem = format!("the stick's copy is refused: {reason}");
            self.with_poller(&snapshot, |poller| poller.refuse_file(site, facts, problem));
            return Err(Error::invalid(reason));
        }
        // A full queue wakes the leader as well.
        let _ = self.wake.try_send(());
        Ok(())
    }

    pub(crate) async fn report(&self) -> Result<Vec<u8>> {
        let snapshot = of_site(self).await?;
        let extras = Extras {
            diagnosis: snapshot.site.order.doctor != 0,
            outputs: true,
        };
        snapshot.report(self, extras).await
    }
}
