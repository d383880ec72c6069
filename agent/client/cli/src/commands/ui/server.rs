//! Accepts the dashboard's connections, with limits on their number and on slow clients.

use super::routes::App;
use futures_rustls::TlsAcceptor;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use rustix::net::sockopt;
use skep_http::http_stream;
use smol::future::FutureExt as _;
use smol::io::{AsyncRead, AsyncWrite};
use smol::lock::Semaphore;
use smol::{Async, Timer};
use smol_hyper::rt::SmolTimer;
use std::convert::Infallible;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// A browser opens six. Further connections wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 256;
/// The request line and the headers, which include the cookies of other local servers.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Timeout for a TLS handshake, and for the head of each request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel ends a connection whose client has vanished or has read nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed accept (no descriptors left), so as not to spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves until the process ends.
pub(super) async fn serve(listener: TcpListener, app: Arc<App>) -> io::Result<()> {
    // Accepted sockets inherit these options.
    sockopt::set_tcp_nodelay(&listener, true)?;
    sockopt::set_socket_keepalive(&listener, true)?;
    // An emulator may lack the others.
    let _ = sockopt::set_tcp_keepidle(&listener, STALL_TIMEOUT / 2);
    let _ = sockopt::set_tcp_keepintvl(&listener, STALL_TIMEOUT / 2);
    #[cfg(target_os = "linux")]
    let _ = sockopt::set_tcp_user_timeout(&listener, STALL_TIMEOUT.as_millis() as u32);
    let listener = Async::new(listener)?;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.acquire_arc().await;
        let Ok((stream, _)) = listener.accept().await else {
            Timer::after(ACCEPT_BACKOFF).await;
            continue;
        };
        let app = app.clone();
        smol::spawn(async move {
            if let Ok(stream) = handshake(stream, &app).await {
                serve_connection(stream, app).await;
            }
            drop(permit);
        })
        .detach();
    }
}

/// One type for both kinds of connection keeps a second HTTP server out of the binary.
trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

async fn handshake(stream: Async<TcpStream>, app: &App) -> io::Result<Box<dyn Connection>> {
    let Some(identity) = &app.access.identity else {
        return Ok(Box::new(stream));
    };
    let expired = async {
        Timer::after(HEAD_TIMEOUT).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    let acceptor = TlsAcceptor::from(identity.config.clone());
    Ok(Box::new(acceptor.accept(stream).or(expired).await?))
}

async fn serve_connection(stream: Box<dyn Connection>, app: Arc<App>) {
    let service = service_fn(|request| {
        let app = app.clone();
        async move { Ok::<_, Infallible>(app.respond(request).await) }
    });
    // An error is the client's, and ends only its connection.
    let _ = http1::Builder::new()
        .timer(SmolTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(http_stream(stream), service)
        .await;
}
