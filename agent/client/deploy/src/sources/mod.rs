//! The sources of a bundle's images: a node, this computer's Docker, registries and archives.

mod docker;
mod dockerd;
mod laptop;
pub(crate) mod node;
mod registry;

pub use laptop::{ComputerOptions, ThisComputer};
pub use registry::node_registries;

use skep_client::Client;
use skep_console::exit::CliResult;
use skep_images::Platform;
use skep_images::bundle::{Archive, Source};
use skep_registry::Registries;
use std::path::Path;

/// The sources that the user has chosen.
#[derive(Clone, Debug, Default)]
pub struct SourceOptions {
    /// Each is `socket`, `registry`, or the path of an archive. Without any, a daemon is the source.
    pub from: Vec<String>,
    pub registry_mirrors: Vec<String>,
    pub insecure_registries: Vec<String>,
    pub docker_context: Option<String>,
}

impl SourceOptions {
    /// Returns the paths of the archives and layouts that `--from` names.
    pub fn archives(&self) -> impl Iterator<Item = &str> {
        let sources = self.from.iter().map(String::as_str);
        let archives = sources.filter(|source| !["socket", "registry"].contains(source));
        archives.map(|source| source.split_once(':').map_or(source, |(_, path)| path))
    }

    /// `built` are the images of services with `build`. Temporary files go next to `output`.
    pub fn open(
        &self,
        client: &Client,
        images: &[String],
        built: &[String],
        platforms: &[Platform],
        output: &str,
    ) -> CliResult<Vec<Box<dyn Source>>> {
        let socket = || node::sources(client, self, images, built, platforms, output);
        if self.from.is_empty() {
            return socket();
        }
        let source = |text: &String| -> CliResult<Box<dyn Source>> {
            let path = match text.split_once(':') {
                // The archive format is detected from its content.
                Some(("docker-archive" | "oci-archive" | "oci-layout" | "oci", path)) => path,
                None if text == "registry" => {
                    let registries =
                        Registries::new(&self.registry_mirrors, &self.insecure_registries)?;
                    return Ok(Box::new(registry::open(registries, false)));
                }
                _ => text,
            };
            Ok(Box::new(Archive::open(Path::new(path))?))
        };
        let mut sources = Vec::new();
        for text in &self.from {
            match text.as_str() {
                "socket" => sources.extend(socket()?),
                _ => sources.push(source(text)?),
            }
        }
        Ok(sources)
    }
}
