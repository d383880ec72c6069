//! The routes that find the volume of any node, and export it.

use crate::{Client, Query, RequestBody, RequestResult, Response, percent_encode};
use hyper::Method;
use skep_types::volume::LOCATIONS_PATH;
use skep_types::volume_transfer::Holder;

#[derive(Clone, Copy, Default)]
pub struct HolderOptions<'a> {
    /// If it is empty, the manager chooses.
    pub node: &'a str,
    pub is_import: bool,
}

#[derive(Clone, Copy, Default)]
pub struct ExportVolumeOptions<'a> {
    pub node: &'a str,
    /// A restore point, or empty for the present files.
    pub point: &'a str,
    pub max_pause_ms: Option<i64>,
    /// The node may send a recording in place of the tar.
    pub takes_recording: bool,
}

fn path(volume: &str, route: &str, query: Query) -> String {
    query.append_to(&format!(
        "{LOCATIONS_PATH}/{}/{route}",
        percent_encode(volume)
    ))
}

impl Client {
    /// Returns the node that an export or an import would use.
    pub fn volume_holder(&self, name: &str, options: HolderOptions<'_>) -> RequestResult<Holder> {
        let query = Query::new()
            .flag("import", options.is_import)
            .with_nonempty("node", options.node);
        self.get_as(&path(name, "holder", query))
    }

    /// The response has the frames that [`skep_types::volume_transfer`] describes.
    pub fn export_volume(
        &self,
        name: &str,
        options: ExportVolumeOptions<'_>,
    ) -> RequestResult<Response> {
        let route = if options.point.is_empty() {
            "export"
        } else {
            "export-point"
        };
        let mut query = Query::new()
            .with("node", options.node)
            .with_nonempty("at", options.point)
            .flag("recording", options.takes_recording);
        if let Some(max_pause_ms) = options.max_pause_ms {
            query = query.with("maxPauseMs", max_pause_ms.to_string());
        }
        self.request(Method::GET, &path(name, route, query), RequestBody::Empty)
    }
}
