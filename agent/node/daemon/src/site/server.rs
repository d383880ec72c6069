//! Polls the channel's server, downloads from it, and uploads the reports.

use super::blobs::Transfer;
use super::facts::Snapshot;
use crate::backend::Node;
use crate::mutex::lock;
use skep_base::clock::monotonic;
use skep_base::threads::unblock;
use skep_channel::{
    ORDER_BYTES_MAX, diagnosis_path, open_order, order_path, report_path, resembles_order,
};
use skep_control::model::site::{Blob, Route, Site, SiteRequest};
use skep_control::sites::{Answer, DownloadError};
use skep_http::{FileError, FileServer};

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
            None => FileServer::new(&route.url, &route.proxy)
                .map_err(|error| FileError::Unreachable(error.message))?,
        };
        let (result, server) = unblock(move || (work(&server), server)).await;
        self.client = Some((route.clone(), server));
        Ok(result)
    }

    pub(super) async fn poll(&mut self, node: &Node, snapshot: &Snapshot) {
        let site = &snapshot.site;
        let mut routes = vec![&site.order.route, &site.route];
        routes.dedup();
        routes.retain(|route| !route.url.is_empty());
        let mut answer = Answer::Silence(String::new());
        let mut refusal = None;
        for route in routes {
            answer = self.fetch_order(node, site, route).await;
            match &answer {
                Answer::Order => break,
                Answer::Refused(reason) | Answer::Diverted(reason) | Answer::Silence(reason) => {
                    refusal
                        .get_or_insert_with(|| format!("the site keeps its old server: {reason}"));
                }
            }
        }
        // The owner must learn that the new route does not work, and can only by the old one.
        if let Some(reason) = refusal.filter(|_| answer == Answer::Order) {
            answer = Answer::Refused(reason);
        }
        node.subsystems.site.with_poller(snapshot, |poller| {
            if let Answer::Refused(reason) | Answer::Diverted(reason) | Answer::Silence(reason) =
                &answer
                && reason != poller.poll_failure()
            {
                log::warn!("this site gets no order: {reason}");
            }
            poller.polled(monotonic(), answer);
        });
    }

    async fn fetch_order(&mut self, node: &Node, site: &Site, route: &Route) -> Answer {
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
        let order = match open_order(&file.bytes, &site.enrolment) {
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
        let route = Some(route.clone());
        match super::change(node, site, SiteRequest::Order { order, route }).await {
            Ok(()) => {
                self.known = known;
                Answer::Order
            }
            Err(error) => Answer::Refused(error.message),
        }
    }

    pub(super) async fn report(&mut self, node: &Node, snapshot: &Snapshot) {
        let site = &snapshot.site;
        let name = &site.enrolment.name;
        let mut uploaded = self.upload(node, snapshot, report_path(name), false).await;
        // It is large, so it has a file of its own, and is sent once.
        if uploaded.is_ok() && ![0, self.diagnosed].contains(&site.order.doctor) {
            uploaded = self
                .upload(node, snapshot, diagnosis_path(name), true)
                .await;
            if uploaded.is_ok() {
                self.diagnosed = site.order.doctor;
            }
        }
        let failure = uploaded.err().unwrap_or_default();
        let mut memory = lock(&node.subsystems.site.memory);
        if !failure.is_empty() && failure != memory.upload_failure {
            log::warn!("this site cannot report: {failure}");
        }
        memory.upload_failure = failure;
    }

    async fn upload(
        &mut self,
        node: &Node,
        snapshot: &Snapshot,
        path: String,
        with_diagnosis: bool,
    ) -> Result<(), String> {
        let file = snapshot.report(node, with_diagnosis).await;
        let file = file.map_err(|error| error.message)?;
        let put = move |server: &FileServer| server.put(&path, file);
        let result = self.request(&snapshot.site.route, put).await;
        result.flatten().map_err(FileError::into_message)
    }

    /// Downloads for about a second, so that polls and trials go on meanwhile.
    pub(super) async fn download(&mut self, node: &Node, snapshot: &Snapshot, blob: Blob) {
        let leadership = &node.subsystems.site;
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
