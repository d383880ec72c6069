//! Stages the restore points to which this node's primaries are to return.

use super::*;
use skep_model::backup::SavedVolume;
use skep_model::replication::PointSource;
use skep_types::backup::Replacement;

/// How long one request waits for the points. The leader then repeats it.
const REQUEST_WAIT: Duration = Duration::from_secs(10);

impl Replication {
    /// Returns false while the points are on their way.
    pub(crate) async fn stage_points(
        &self,
        session: &str,
        points: BTreeMap<String, PointSource>,
    ) -> Result<bool> {
        let began = Instant::now();
        lock(&self.shared.table)
            .fetches
            .entry(session.to_owned())
            .or_insert_with(|| {
                let this = self.clone();
                let session = session.to_owned();
                let fetch = async move {
                    let result = this.fetch_points(&session, points).await;
                    lock(&this.shared.table)
                        .fetches
                        .insert(session, Some(result));
                };
                threads::spawn(fetch).detach();
                None
            });
        while began.elapsed() < REQUEST_WAIT {
            {
                let fetches = &mut lock(&self.shared.table).fetches;
                if let Some(result) = fetches.get_mut(session).and_then(Option::take) {
                    fetches.remove(session);
                    return result.map(|()| true);
                }
            }
            smol::Timer::after(POLL).await;
        }
        Ok(false)
    }

    async fn fetch_points(
        &self,
        session: &str,
        points: BTreeMap<String, PointSource>,
    ) -> Result<()> {
        let volumes = points.keys().map(SavedVolume::named);
        let plan = Replacement {
            volumes: volumes.enumerate().collect(),
            replaces_files: true,
            ..Replacement::default()
        };
        let staging = self.shared.executor.restore_staging();
        let staged = {
            let staging = staging.clone();
            let session = session.to_owned();
            threads::unblock(move || {
                staging
                    .begin_as(&session, &plan)
                    .and_then(|()| staging.numbers(&session))
            })
            .await?
        };
        for (number, (name, source)) in points
            .iter()
            .enumerate()
            .filter(|(number, _)| !staged.contains(number))
        {
            let context = format!("cannot read point {} of volume {name}", source.point);
            let files = self.fetch_point(name, source).await;
            let files = files.map_err(|error| Error::conflict(format!("{context}: {error}")))?;
            let staging = staging.clone();
            let session = session.to_owned();
            threads::unblock(move || staging.take_files(&session, number, &files)).await?;
        }
        let session = session.to_owned();
        threads::unblock(move || staging.hold(&session)).await
    }
}
