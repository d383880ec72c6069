//! Sends the requests of one session with a registry, and none after the registry has throttled it.

use hyper::Method;
use skep_http::{HttpRequest, HttpResponse, Proxies, TlsConfigs};
use skep_images::{Error, Result};
use std::cell::RefCell;
use std::ops::ControlFlow;
use std::time::Duration;

/// Progress callback that receives the number of body bytes sent. Returning an error aborts the
/// request.
pub(super) type UploadProgress<'a> = dyn FnMut(u64) -> Result<()> + 'a;

pub(super) struct Client {
    pub(super) http: skep_http::Client,
    /// The server's `Retry-After` delay and error, if the delay was too long to wait for.
    pub(super) throttled: RefCell<Option<(Duration, Error)>>,
}

impl Client {
    pub(super) fn new(trust: TlsConfigs, proxies: Proxies, timeout: Duration) -> Self {
        Self {
            http: skep_http::Client::new(trust, proxies, timeout),
            throttled: RefCell::default(),
        }
    }

    /// Sends a request and waits for the head of the response, whatever its status.
    pub(super) fn send(
        &self,
        request: HttpRequest,
        on_progress: &mut UploadProgress<'_>,
    ) -> Result<HttpResponse> {
        if let Some((_, error)) = &*self.throttled.borrow() {
            return Err(error.clone());
        }
        let name = format!("{} \"{}\"", method_label(&request.method), request.url);
        // The callback's error is kept, because its kind and text say why the upload ended.
        let mut abort = None;
        let response = self
            .http
            .send(request, &mut |sent| match on_progress(sent) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    abort = Some(error);
                    ControlFlow::Break(())
                }
            });
        response.map_err(|error| {
            abort
                .unwrap_or_else(|| super::http_error(error))
                .within(name)
        })
    }
}

/// Formats a method as in Docker's error messages, such as `Get`.
fn method_label(method: &Method) -> String {
    let (first, rest) = method.as_str().split_at(1);
    format!("{first}{}", rest.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_http::UploadBody;
    use std::io;
    use std::net::TcpListener;

    #[test]
    fn a_progress_callback_error_aborts_the_upload() {
        // This server never reads or responds, so the upload stalls once the socket buffers are
        // full.
        let registry = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", registry.local_addr().unwrap());
        let req = HttpRequest {
            method: Method::PUT,
            url: url.parse().unwrap(),
            headers: Vec::new(),
            body: UploadBody::new(Box::new(io::repeat(7)), 1 << 40),
        };
        let client = Client::new(
            TlsConfigs::new("/".into(), true),
            Proxies::default(),
            Duration::from_secs(60),
        );
        let mut times = 0;
        let sent = client.send(req, &mut |_| {
            times += 1;
            Err(Error::conflict("the client went away"))
        });
        let error = sent.err().expect("the upload should fail");
        assert_eq!(
            error.message,
            format!("Put \"{url}\": the client went away")
        );
        assert_eq!(times, 1);
    }
}
