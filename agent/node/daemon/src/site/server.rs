//! Polls the channel's server, downloads from it, and uploads the reports.

use super::SiteLeadership;
use super::blobs::Transfer;
use super::facts::{Extras, Snapshot};
use skep_base::clock::monotonic;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_channel::{
    ORDER_BYTES_MAX, REPORT_BYTES_MAX, diagnosis_path, open_order, open_report, order_path,
    outputs_path, report_path, resembles_order,
};
use skep_http::{FileError, FileServer};
use skep_model::site::{Blob, CommandResult, Route, Site, SiteRequest};
use skep_site_control::{Answer, DownloadError, KEEPS_OLD_SERVER, TWIN_CHECK_REPORTS};
use std::time::Duration;

/// After this many conditional requests, the leader fetches the whole order again. An
/// ETag is no proof: nginx makes it from the file's size and time.
const CONDITIONAL_POLLS_MAX: u32 = 96;

/// What the leader keeps between two requests.
#[derive(Default)]
pub(super) struct Link {
    /// A client that is kept resumes its TLS session, which saves the certificates' bytes.
    client: Option<(Route, FileServer)>,
    known: KnownOrder,
    transfer: Option<Transfer>,
    /// The request for `doctor` that has had its answer.
    diagnosed: u64,
    /// The last command as of the outputs that the server has.
    last_command: Option<CommandResult>,
    /// The reports that the server has taken.
    reports: u32,
    retry_after: Option<Duration>,
}

/// The file of the order that the site has.
#[derive(Default)]
struct KnownOrder {
    route: Route,
    serial: u64,
    etag: String,
    /// The polls that have found this ETag.
    polls: u32,
}

/// What must get through on a route before the site keeps it.
#[derive(Clone, Copy, PartialEq)]
enum Proof {
    Order,
    OrderAndReport,
}

/// Returns the HTTP client for a site's requests on `route`.
pub(super) fn client_for(route: &Route) -> Result<FileServer, String> {
    let server = FileServer::new(&route.url, &route.proxy).map_err(|error| error.message)?;
    Ok(server.with_retries())
}

impl Link {
    /// Ends a download that is no longer wanted. If the rest `is_long`, also frees the client.
    pub(super) fn rest(&mut self, is_long: bool) {
        self.transfer = None;
        self.client.take_if(|_| is_long);
    }

    /// Runs blocking requests with the client for `route`.
    async fn request<T: Send + 'static>(
        &mut self,
        route: &Route,
        work: impl FnOnce(&FileServer) -> T + Send + 'static,
    ) -> Result<T, FileError> {
        let server = match self.client.take().filter(|(own, _)| own == route) {
            Some((_, server)) => server,
            None => client_for(route).map_err(FileError::Unreachable)?,
        };
        let (result, server) = unblock(move || (work(&server), server)).await;
        self.retry_after = server.retry_after();
        self.client = Some((route.clone(), server));
        Ok(result)
    }

    /// Returns for how long the last response wants no further request.
    pub(super) fn take_retry_after_ms(&mut self) -> Option<u64> {
        let pause = self.retry_after.take()?;
        Some(u64::try_from(pause.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) async fn poll(&mut self, leadership: &SiteLeadership, snapshot: &Snapshot) {
        let old = &snapshot.site.route;
        let new = &snapshot.site.order.route;
        let answer = if old == new || old.url.is_empty() || new.url.is_empty() {
            let route = if new.url.is_empty() { old } else { new };
            self.fetch_order(leadership, snapshot, route, Proof::Order)
                .await
        } else {
            self.try_to_move(leadership, snapshot).await
        };
        leadership.with_poller(snapshot, |poller| {
            if let Answer::Refused(reason) | Answer::Diverted(reason) | Answer::Silence(reason) =
                &answer
                && reason != poller.poll_failure()
            {
                log::warn!("this site gets no order: {reason}");
            }
            poller.polled(monotonic(), answer);
        });
    }

    /// Polls while the order names another route than the one in use.
    async fn try_to_move(&mut self, leadership: &SiteLeadership, snapshot: &Snapshot) -> Answer {
        let old = &snapshot.site.route;
        let new = &snapshot.site.order.route;
        let from_new = self
            .fetch_order(leadership, snapshot, new, Proof::OrderAndReport)
            .await;
        let (Answer::Refused(reason) | Answer::Diverted(reason) | Answer::Silence(reason)) =
            &from_new
        else {
            return from_new;
        };
        let from_old = self
            .fetch_order(leadership, snapshot, old, Proof::Order)
            .await;
        // The owner must learn that the new route does not work, and can only by the old one.
        if from_old == Answer::Order {
            return Answer::Refused(format!("{KEEPS_OLD_SERVER}: {reason}"));
        }
        // A server that takes no reports is better than one that gives no orders.
        if matches!(from_new, Answer::Refused(_))
            && self
                .fetch_order(leadership, snapshot, new, Proof::Order)
                .await
                == Answer::Order
        {
            return Answer::Order;
        }
        from_old
    }

    /// Stores the order, and with it `route` as the one in use.
    async fn fetch_order(
        &mut self,
        leadership: &SiteLeadership,
        snapshot: &Snapshot,
        route: &Route,
        proof: Proof,
    ) -> Answer {
        let site = &snapshot.site;
        let known = &self.known;
        let is_known = known.route == *route && known.serial == site.order.serial;
        // Two orders that are written in one second may have the same ETag. So an ETag counts only
        // once a second poll has found the same order under it.
        let is_trusted = is_known && (2..CONDITIONAL_POLLS_MAX).contains(&known.polls);
        let etag = if is_trusted {
            known.etag.clone()
        } else {
            String::new()
        };
        let path = order_path(&site.enrolment.name);
        let get = move |server: &FileServer| server.get(&path, &etag, ORDER_BYTES_MAX);
        let file = match self.request(route, get).await.flatten() {
            Ok(Some(file)) => file,
            Ok(None) => {
                self.known.polls += 1;
                return Answer::Order;
            }
            Err(FileError::Unreachable(reason)) => return Answer::Silence(reason),
            Err(FileError::Unavailable(reason)) => return Answer::Diverted(reason),
            Err(error) => return Answer::Refused(error.into_message()),
        };
        let order = match open_order(&file.bytes, &site.enrolment, &snapshot.pair) {
            Ok(order) => order,
            Err(reason) if resembles_order(&file.bytes) => return Answer::Refused(reason),
            Err(reason) => return Answer::Diverted(reason),
        };
        let is_confirmed =
            is_known && self.known.etag == file.etag && self.known.serial == order.serial;
        let known = KnownOrder {
            route: route.clone(),
            serial: order.serial,
            etag: file.etag,
            polls: if is_confirmed { 2 } else { 1 },
        };
        let request = SiteRequest::Order {
            order: Box::new(order),
            route: Some(route.clone()),
        };
        // `skep sites` treats a report on the new server as a completed move. So the site uploads
        // one only if it will accept the order.
        if proof == Proof::OrderAndReport
            && Site::after(Some(site.clone()), request.clone()).is_ok()
            && let Err(reason) = self
                .upload(leadership, snapshot, route, Extras::default())
                .await
        {
            return Answer::Refused(format!("a report does not get through: {reason}"));
        }
        match super::change(leadership, site, request).await {
            Ok(()) => {
                self.known = known;
                Answer::Order
            }
            Err(error) => Answer::Refused(error.message),
        }
    }

    pub(super) async fn report(&mut self, leadership: &SiteLeadership, snapshot: &Snapshot) {
        let uploaded = self.upload_all(leadership, snapshot).await;
        let failure = uploaded.err().unwrap_or_default();
        let mut memory = lock(&leadership.memory);
        if !failure.is_empty() && failure != memory.upload_failure {
            log::warn!("this site cannot report: {failure}");
        }
        memory.upload_failure = failure;
    }

    /// What is large has a file of its own, and is sent once.
    async fn upload_all(
        &mut self,
        leadership: &SiteLeadership,
        snapshot: &Snapshot,
    ) -> Result<(), String> {
        let site = &snapshot.site;
        self.look_for_twin(leadership, snapshot).await;
        // The outputs go first, because the owner looks for them once a report has their command.
        let last_command = site.commands.last().map(CommandResult::without_output);
        let mut outputs = Ok(());
        let is_awaited = self.last_command.is_some() || !site.order.commands.is_empty();
        if is_awaited && last_command != self.last_command {
            let extras = Extras {
                outputs: true,
                ..Extras::default()
            };
            outputs = self.upload(leadership, snapshot, &site.route, extras).await;
            if outputs.is_ok() {
                self.last_command = last_command;
            }
        }
        self.upload(leadership, snapshot, &site.route, Extras::default())
            .await?;
        self.reports = self.reports.wrapping_add(1);
        if ![0, self.diagnosed].contains(&site.order.doctor) {
            let extras = Extras {
                diagnosis: true,
                ..Extras::default()
            };
            self.upload(leadership, snapshot, &site.route, extras)
                .await?;
            self.diagnosed = site.order.doctor;
        }
        outputs
    }

    async fn look_for_twin(&mut self, leadership: &SiteLeadership, snapshot: &Snapshot) {
        let is_suspected = lock(&leadership.memory).twin_reports > 0;
        // Before this leader's first report, the file may well be that of an earlier card.
        if self.reports % TWIN_CHECK_REPORTS != 1 && !is_suspected {
            return;
        }
        let enrolment = &snapshot.site.enrolment;
        let path = report_path(&enrolment.name);
        let get = move |server: &FileServer| server.get(&path, "", REPORT_BYTES_MAX);
        let file = self.request(&snapshot.site.route, get).await.flatten();
        let file = file.ok().flatten();
        let found =
            file.and_then(|file| open_report(&file.bytes, &enrolment.name, &enrolment.key).ok());
        let mut memory = lock(&leadership.memory);
        let is_other = |found: &str, own: &str| !found.is_empty() && found != own;
        if found.is_some_and(|report| {
            is_other(&report.swarm, &snapshot.facts.swarm)
                || is_other(&report.public_key, &snapshot.pair.public)
        }) {
            memory.twin_reports = TWIN_CHECK_REPORTS;
        } else {
            memory.twin_reports = memory.twin_reports.saturating_sub(1);
        }
    }

    async fn upload(
        &mut self,
        leadership: &SiteLeadership,
        snapshot: &Snapshot,
        route: &Route,
        extras: Extras,
    ) -> Result<(), String> {
        let name = &snapshot.site.enrolment.name;
        let path = if extras.diagnosis {
            diagnosis_path(name)
        } else if extras.outputs {
            outputs_path(name)
        } else {
            report_path(name)
        };
        let file = snapshot.report(leadership, extras).await;
        let file = file.map_err(|error| error.message)?;
        let put = move |server: &FileServer| server.put(&path, &file);
        let result = self.request(route, put).await;
        result.flatten().map_err(FileError::into_message)
    }

    /// Downloads for about a second, so that polls and trials go on meanwhile.
    pub(super) async fn download(
        &mut self,
        leadership: &SiteLeadership,
        snapshot: &Snapshot,
        blob: Blob,
    ) {
        let blobs = leadership.blobs.clone();
        let running = self
            .transfer
            .take()
            .filter(|transfer| transfer.blob == blob);
        let advance = move |server: &FileServer| {
            let mut transfer = match running {
                Some(transfer) => transfer,
                None => blobs.resume(server, blob)?,
            };
            let is_whole = transfer.advance()?;
            Ok((transfer.received, (!is_whole).then_some(transfer)))
        };
        let result = self.request(&snapshot.site.route, advance).await;
        let result = result.map_err(|error| DownloadError::Interrupted(error.into_message()));
        let result = result.flatten().map(|(received, transfer)| {
            self.transfer = transfer;
            received
        });
        if let Err(
            DownloadError::Interrupted(reason)
            | DownloadError::Refused(reason)
            | DownloadError::Damaged(reason),
        ) = &result
        {
            log::warn!("this site's download is paused: {reason}");
        }
        let site = &snapshot.site;
        leadership.with_poller(snapshot, |poller| {
            poller.downloaded(site, monotonic(), result)
        });
    }
}
