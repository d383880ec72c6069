//! Writes and removes the files of a WebDAV server or of a bucket. Every method blocks.

use super::{FileError, FileServer, Request};
use crate::client::{HttpResponse, UploadBody};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{CACHE_CONTROL, CONTENT_LENGTH, HeaderName, IF_NONE_MATCH};
use hyper::{Method, StatusCode, Uri};
use md5::{Digest as _, Md5};
use std::fs::File;
use std::path::Path;

/// With these, WebDAV servers refuse a file in a directory that does not exist.
const NO_DIRECTORY: [StatusCode; 2] = [StatusCode::CONFLICT, StatusCode::NOT_FOUND];

fn dav_method(name: &str) -> Method {
    Method::from_bytes(name.as_bytes()).unwrap_or_default()
}

impl FileServer {
    /// Writes a file that changes, and that no cache may therefore keep.
    ///
    /// # Errors
    /// The server does not take the file.
    pub fn put(&self, path: &str, bytes: &[u8]) -> Result<(), FileError> {
        let response = self.put_small(path, bytes, None)?;
        self.conclude(path, response)
    }

    fn upload_headers(&self, bytes: &[u8]) -> Vec<(HeaderName, String)> {
        let mut headers = vec![(CACHE_CONTROL, "no-cache".to_owned())];
        // With Object Lock, a bucket takes no file without a checksum.
        if self.is_bucket() {
            headers.push((
                HeaderName::from_static("content-md5"),
                STANDARD.encode(Md5::digest(bytes)),
            ));
        }
        headers
    }

    fn put_small(
        &self,
        path: &str,
        bytes: &[u8],
        condition: Option<(HeaderName, String)>,
    ) -> Result<HttpResponse, FileError> {
        let mut headers = self.upload_headers(bytes);
        headers.extend(condition);
        let mut request = Request {
            headers: &headers,
            body: &|| Ok(UploadBody::from_bytes(bytes.to_vec())),
            ..Request::new(Method::PUT)
        };
        let response = self.send_to(path, &request)?;
        if self.is_bucket() || !NO_DIRECTORY.contains(&response.status()) {
            return Ok(response);
        }
        drop(response);
        self.make_directory(path.rsplit_once('/').map_or("", |(parent, _)| parent));
        request.is_follow_up = true;
        self.send_to(path, &request)
    }

    /// Writes a large file, for as long as the server reads. `progress` gets the bytes that are sent.
    ///
    /// # Errors
    /// The file cannot be read, or the server does not take it.
    pub fn put_file(
        &self,
        path: &str,
        file: &Path,
        progress: &dyn Fn(u64),
    ) -> Result<(), FileError> {
        // The server may close the connection before a refusal of a large body has arrived.
        self.make_directory(path.rsplit_once('/').map_or("", |(parent, _)| parent));
        let body = || {
            let opened = File::open(file)?;
            let size = opened.metadata()?.len();
            Ok(UploadBody::new(Box::new(opened), size))
        };
        let request = Request {
            body: &body,
            progress: Some(progress),
            is_follow_up: true,
            ..Request::new(Method::PUT)
        };
        let response = self.send_to(path, &request)?;
        self.conclude(path, response)
    }

    /// Like [`Self::put`], for as long as the server reads. The file's directory must exist.
    ///
    /// # Errors
    /// The server does not take the file.
    pub fn put_large(&self, path: &str, bytes: &[u8]) -> Result<(), FileError> {
        let request = Request {
            headers: &self.upload_headers(bytes),
            body: &|| Ok(UploadBody::from_bytes(bytes.to_vec())),
            progress: Some(&|_| {}),
            ..Request::new(Method::PUT)
        };
        let response = self.send_to(path, &request)?;
        self.conclude(path, response)
    }

    /// Makes a directory, and those above it. If that fails, so does the next upload.
    pub fn make_directory(&self, path: &str) {
        if !self.is_bucket() {
            self.make_collection(format!("{}/{path}", self.base).trim_end_matches('/'));
        }
    }

    fn make_collection(&self, url: &str) {
        let Ok(parsed) = format!("{url}/").parse::<Uri>() else {
            return;
        };
        let request = Request {
            is_follow_up: true,
            ..Request::new(dav_method("MKCOL"))
        };
        // RFC 4918 has 409 for a missing parent, and some servers answer 404.
        let lacks_parent = self.send(&parsed, &request).is_ok_and(|response| {
            [StatusCode::CONFLICT, StatusCode::NOT_FOUND].contains(&response.status())
        });
        if let Some((parent, _)) = url.rsplit_once('/')
            && lacks_parent
            && parsed.path() != "/"
        {
            self.make_collection(parent);
            let _ = self.send(&parsed, &request);
        }
    }

    /// Writes a file into a bucket unless one has its name, and returns whether it has.
    ///
    /// # Errors
    /// The bucket does not take the file.
    pub fn create_in_bucket(&self, path: &str, bytes: &[u8]) -> Result<bool, FileError> {
        let response = self.put_small(path, bytes, Some((IF_NONE_MATCH, "*".to_owned())))?;
        match response.status() {
            // S3 answers 409 while another client writes the file.
            StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT => Ok(false),
            StatusCode::NOT_IMPLEMENTED if self.size_of(path)?.is_some() => Ok(false),
            StatusCode::NOT_IMPLEMENTED => self.put(path, bytes).map(|()| true),
            _ => self.conclude(path, response).map(|()| true),
        }
    }

    /// Sends WebDAV's `MOVE` or `COPY`. Returns false if `to` exists, and may not be replaced.
    ///
    /// # Errors
    /// The server refuses it for another reason.
    pub fn relocate(
        &self,
        method: &str,
        from: &str,
        to: &str,
        may_replace: bool,
    ) -> Result<bool, FileError> {
        let overwrite = if may_replace { "T" } else { "F" };
        let headers = [
            (
                HeaderName::from_static("destination"),
                self.url(to)?.to_string(),
            ),
            (HeaderName::from_static("overwrite"), overwrite.to_owned()),
        ];
        let request = Request {
            headers: &headers,
            ..Request::new(dav_method(method))
        };
        let response = self.send_to(from, &request)?;
        if response.status() == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        self.conclude(&format!("{to} ({method})"), response)
            .map(|()| true)
    }

    /// Succeeds also if there is no such file.
    ///
    /// # Errors
    /// The server keeps the file.
    pub fn delete(&self, path: &str) -> Result<(), FileError> {
        let request = Request {
            // Nextcloud would keep the file in its trash bin, where it still takes room.
            headers: &[(
                HeaderName::from_static("x-nc-skip-trashbin"),
                "true".to_owned(),
            )],
            ..Request::new(Method::DELETE)
        };
        let response = self.send_to(path, &request)?;
        match self.conclude(path, response) {
            Err(FileError::NotFound(_)) => Ok(()),
            result => result,
        }
    }

    /// Returns `None` if there is no such file.
    ///
    /// # Errors
    /// The server does not answer that.
    pub fn size_of(&self, path: &str) -> Result<Option<u64>, FileError> {
        let headers = [(CACHE_CONTROL, "no-cache".to_owned())];
        let response = self.follow(Method::HEAD, path, &headers)?;
        let size = response.header(CONTENT_LENGTH).parse().unwrap_or(0);
        match self.conclude(path, response) {
            Err(FileError::NotFound(_)) => Ok(None),
            result => result.map(|()| Some(size)),
        }
    }

    fn conclude(&self, path: &str, mut response: HttpResponse) -> Result<(), FileError> {
        let result = self.check(path, &mut response);
        self.client.finish(response);
        result
    }
}
