//! The routes of images and their blobs. A long operation returns the stream of its progress.

use crate::filters::Filters;
use crate::{Client, Query, RequestBody, RequestResult, Response, credentials, percent_encode};
use hyper::Method;
use serde::de::DeserializeOwned;
use skep_bundle::specs::Prefetch;
use skep_console::exit::CliResult;
use skep_images::{Digest, Platform};
use skep_types::image::{
    DeleteItem, DistributionInspect, HistoryEntry, ImageSummary, PruneResponse,
};
use std::io::Read;

pub enum ImportSource<'a> {
    Url(&'a str),
    Tar(Box<dyn Read + Send>),
}

pub struct ImportOptions<'a> {
    pub reference: &'a str,
    pub message: &'a str,
    pub platform: &'a str,
    /// Instructions of a Dockerfile.
    pub changes: &'a [String],
}

#[derive(Default)]
pub struct RemoveOptions {
    pub force: bool,
    pub no_prune: bool,
    pub platforms: Vec<Platform>,
}

/// Escapes an image's name for a path, of which its `/`, `:` and `@` are a part.
pub(super) fn escape_name(name: &str) -> String {
    percent_encode(name)
        .replace("%2F", "/")
        .replace("%3A", ":")
        .replace("%40", "@")
}

fn path(name: &str, rest: &str) -> String {
    format!("/images/{}{rest}", escape_name(name))
}

impl Query {
    pub(super) fn with_platforms<'a>(
        self,
        key: &str,
        platforms: impl IntoIterator<Item = &'a Platform>,
    ) -> Self {
        let documents = platforms
            .into_iter()
            .map(|platform| serde_json::json!(platform).to_string());
        self.with_each(key, documents)
    }
}

impl Client {
    pub fn images(&self, all: bool, filters: &Filters) -> RequestResult<Vec<ImageSummary>> {
        let query = Query::new().flag("all", all).filters(filters);
        self.get_as(&query.append_to("/images/json"))
    }

    /// `T` has the members that the caller needs, because the daemons differ in the others.
    pub fn inspect_image<T: DeserializeOwned + Default>(&self, name: &str) -> RequestResult<T> {
        self.get_as(&path(name, "/json"))
    }

    /// Describes the variant of an image that is for exactly this platform.
    pub fn inspect_image_for<T: DeserializeOwned + Default>(
        &self,
        name: &str,
        platform: Option<&Platform>,
    ) -> RequestResult<T> {
        let query = Query::new().with_platforms("platform", platform);
        self.get_as(&query.append_to(&path(name, "/json")))
    }

    pub fn image_history(
        &self,
        name: &str,
        platform: Option<&Platform>,
    ) -> RequestResult<Vec<HistoryEntry>> {
        let query = Query::new().with_platforms("platform", platform);
        self.get_as(&query.append_to(&path(name, "/history")))
    }

    pub fn load_images(
        &self,
        tar: Box<dyn Read + Send>,
        platforms: &[Platform],
        quiet: bool,
    ) -> RequestResult<Response> {
        let query = Query::new()
            .with("quiet", if quiet { "1" } else { "0" })
            .with_platforms("platform", platforms);
        self.request(
            Method::POST,
            &query.append_to("/images/load"),
            RequestBody::Tar(tar),
        )
    }

    /// Returns the images as a tar archive.
    pub fn save_images(&self, names: &[String], platforms: &[Platform]) -> RequestResult<Response> {
        let query = Query::new()
            .with_each("names", names)
            .with_platforms("platform", platforms);
        self.get_stream(&query.append_to("/images/get"))
    }

    pub fn import_image(
        &self,
        source: ImportSource<'_>,
        options: &ImportOptions<'_>,
    ) -> RequestResult<Response> {
        let (from, body) = match source {
            ImportSource::Url(url) => (url, RequestBody::Empty),
            ImportSource::Tar(tar) => ("-", RequestBody::Tar(tar)),
        };
        let query = Query::new()
            .with("fromSrc", from)
            .with_nonempty("repo", options.reference)
            .with_nonempty("message", options.message)
            .with_nonempty("platform", options.platform)
            .with_each("changes", options.changes);
        self.request(Method::POST, &query.append_to("/images/create"), body)
    }

    /// `tag` may be a digest, or empty for every tag.
    pub fn pull_image(&self, repository: &str, tag: &str, platform: &str) -> CliResult<Response> {
        let query = Query::new()
            .with("fromImage", repository)
            .with_nonempty("tag", tag)
            .with_nonempty("platform", platform);
        self.post_with_login(repository, &query.append_to("/images/create"))
    }

    /// `tag` is empty for every tag.
    pub fn push_image(
        &self,
        repository: &str,
        tag: &str,
        platform: Option<&Platform>,
    ) -> CliResult<Response> {
        let query = Query::new()
            .with_nonempty("tag", tag)
            .with_platforms("platform", platform);
        self.post_with_login(repository, &query.append_to(&path(repository, "/push")))
    }

    /// Brings an image to the nodes that meet the constraints. If no node has it, one pulls it.
    pub fn prefetch_image(&self, wanted: &Prefetch<'_>) -> CliResult<Response> {
        let login = credentials::auth_header_for_image(wanted.image)?;
        Ok(self.prefetch_image_as(wanted, login.as_deref())?)
    }

    /// Like [`Self::prefetch_image`], with this value of `X-Registry-Auth` in place of the user's.
    pub fn prefetch_image_as(
        &self,
        wanted: &Prefetch<'_>,
        login: Option<&str>,
    ) -> RequestResult<Response> {
        let query = Query::new()
            .with("image", wanted.image)
            .with_each("constraint", &wanted.constraints);
        let path = query.append_to("/skep/v1/images/prefetch");
        self.request_with_auth(login, Method::POST, &path, RequestBody::Empty)
    }

    /// Sends the user's credentials for the registry of `image` along.
    fn post_with_login(&self, image: &str, path: &str) -> CliResult<Response> {
        let login = credentials::auth_header_for_image(image)?;
        Ok(self.request_with_auth(login.as_deref(), Method::POST, path, RequestBody::Empty)?)
    }

    pub fn tag_image(&self, name: &str, repository: &str, tag: &str) -> RequestResult<()> {
        let query = Query::new()
            .with("repo", repository)
            .with_nonempty("tag", tag);
        self.post_action(&query.append_to(&path(name, "/tag")))
    }

    pub fn remove_image(
        &self,
        name: &str,
        options: &RemoveOptions,
    ) -> RequestResult<Vec<DeleteItem>> {
        let query = Query::new()
            .flag("force", options.force)
            .flag("noprune", options.no_prune)
            .with_platforms("platforms", &options.platforms);
        self.request(
            Method::DELETE,
            &query.append_to(&path(name, "")),
            RequestBody::Empty,
        )?
        .decode()
    }

    pub fn prune_images(&self, filters: &Filters) -> RequestResult<PruneResponse> {
        self.post_empty(&Query::new().filters(filters).append_to("/images/prune"))
    }

    /// Describes an image of the swarm or of a registry, for which `auth` has the credentials.
    pub fn inspect_distribution(
        &self,
        name: &str,
        auth: Option<&str>,
    ) -> RequestResult<DistributionInspect> {
        let path = format!("/distribution/{}/json", escape_name(name));
        self.request_with_auth(auth, Method::GET, &path, RequestBody::Empty)?
            .decode()
    }

    /// Describes an image that the node has, without asking a registry.
    pub fn inspect_local_distribution(&self, name: &str) -> RequestResult<DistributionInspect> {
        self.get_as(&format!("/distribution/{}/json?local=1", escape_name(name)))
    }

    pub fn blob(&self, digest: &Digest) -> RequestResult<Response> {
        self.get_stream(&format!("/skep/v1/blobs/{digest}"))
    }

    /// Returns the chunk list of a layer.
    pub fn blob_chunks(&self, diff_id: &Digest) -> RequestResult<Response> {
        self.get_stream(&format!("/skep/v1/blobs/{diff_id}/chunks"))
    }

    /// Returns those of `blobs` that the node lacks, and with `verify` also those that are damaged.
    pub fn missing_blobs(&self, blobs: &[Digest], verify: bool) -> RequestResult<Vec<Digest>> {
        let query = Query::new().flag("unverified", !verify);
        self.post_as(&query.append_to("/skep/v1/blobs/missing"), &blobs)
    }
}
