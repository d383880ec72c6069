//! A minimal HTTP server for `/metrics`, with a limited connection lifetime.

use super::{Metrics, Snapshot};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use skep_base::error::{Error, Result};
use skep_base::interfaces::listen_tcp;
use skep_http::http_stream;
use smol::future::FutureExt as _;
use smol::lock::Semaphore;
use smol::net::{TcpListener, TcpStream};
use smol_hyper::rt::SmolTimer;
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The limit on concurrent connections: enough for two Prometheus servers and manual requests.
const CONNECTIONS_MAX: usize = 8;
/// The maximum size of the request line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The maximum lifetime of a connection. A scraper can reuse it for a while, but an idle client
/// cannot hold a slot forever.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(120);
/// Pause after a failed accept (no descriptors left), so as not to spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The `Content-Type` of the response, unless the client asks for OpenMetrics.
const CLASSIC_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPENMETRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A bound socket, not yet served.
pub(crate) struct Server {
    listener: TcpListener,
}

impl Server {
    /// Binds the address given by `--metrics-addr`.
    ///
    /// # Errors
    /// Fails if the address cannot be bound. The message names the flag.
    pub(crate) fn bind(address: SocketAddr) -> Result<Self> {
        let with_context =
            |e: std::io::Error| Error::from(e).context(format!("--metrics-addr {address}"));
        let listener = listen_tcp("--metrics-addr", address).map_err(with_context)?;
        Ok(Self {
            listener: TcpListener::try_from(listener).map_err(with_context)?,
        })
    }

    /// Serves requests forever. `gather` returns the node's current state.
    pub(crate) async fn run<F, S>(self, metrics: Metrics, gather: F)
    where
        F: Fn() -> S + Clone + Send + Sync + 'static,
        S: Future<Output = Snapshot> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let permit = permits.acquire_arc().await;
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let serving = serve_connection(stream, metrics.clone(), gather.clone());
                    skep_base::threads::spawn(async move {
                        serving.await;
                        drop(permit);
                    })
                    .detach();
                }
                Err(error) => {
                    log::warn!("metrics: accept: {error}");
                    smol::Timer::after(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

async fn serve_connection<F, S>(stream: TcpStream, metrics: Metrics, gather: F)
where
    F: Fn() -> S,
    S: Future<Output = Snapshot>,
{
    let service = service_fn(|request| {
        let metrics = metrics.clone();
        let snapshot = gather();
        async move { Ok::<_, Infallible>(respond(&request, &metrics, snapshot).await) }
    });
    let served = async {
        let result = http1::Builder::new()
            .timer(SmolTimer::new())
            .header_read_timeout(CONNECTION_LIFETIME_MAX)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(http_stream(stream), service)
            .await;
        if let Err(error) = result {
            log::debug!("metrics: connection: {error}");
        }
    };
    let timeout = async {
        smol::Timer::after(CONNECTION_LIFETIME_MAX).await;
    };
    served.or(timeout).await;
}

async fn respond(
    request: &Request<Incoming>,
    metrics: &Metrics,
    snapshot: impl Future<Output = Snapshot>,
) -> Response<Full<Bytes>> {
    let mut accepted = request
        .headers()
        .get_all(ACCEPT)
        .iter()
        .filter_map(|it| it.to_str().ok());
    let is_classic = !accepted.any(|it| it.contains("application/openmetrics-text"));
    let (status, text) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/metrics") => match metrics.render(&snapshot.await) {
            Ok(page) if is_classic => (StatusCode::OK, super::page::to_classic(&page)),
            Ok(page) => (StatusCode::OK, page),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        },
        (_, "/metrics") => (StatusCode::METHOD_NOT_ALLOWED, "use GET\n".to_owned()),
        _ => (StatusCode::NOT_FOUND, "ask for /metrics\n".to_owned()),
    };
    let kind = match status {
        StatusCode::OK if is_classic => CLASSIC_TYPE,
        StatusCode::OK => OPENMETRICS_TYPE,
        _ => "text/plain; charset=utf-8",
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    let kind = hyper::header::HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    fn send_request(address: SocketAddr, line: &str) -> String {
        let mut stream = std::net::TcpStream::connect(address).expect("is served");
        let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("is read");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("is text");
        text
    }

    #[test]
    fn serves_only_the_metrics_path() {
        let server = Server::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = server.listener.local_addr().expect("is bound");
        assert!(Server::bind(address).is_err_and(|e| e.message.contains("--metrics-addr")));
        skep_base::threads::spawn(server.run(Metrics::default(), || async {
            Snapshot {
                cpus: 7,
                ..Snapshot::default()
            }
        }))
        .detach();
        let page = send_request(address, "GET /metrics");
        assert!(
            page.starts_with("HTTP/1.1 200") && page.contains("cpus_cpus 7\n"),
            "{page}"
        );
        assert!(send_request(address, "GET /").starts_with("HTTP/1.1 404"));
        assert!(send_request(address, "POST /metrics").starts_with("HTTP/1.1 405"));
    }
}
