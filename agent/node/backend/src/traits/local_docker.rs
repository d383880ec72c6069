//! The operations on the Docker daemon of the node's own machine.

use crate::Handle;
use skep_base::error::Result;
use skep_types::local_docker::{DockerQuery, DockerSurvey};
use std::io::Read;

/// Reads that daemon, and changes nothing of it. An empty `socket` stands for the usual one.
pub trait LocalDocker: Handle {
    fn survey_docker(&self, socket: &str, query: DockerQuery) -> later!(Result<DockerSurvey>);
    /// Creates a volume from a copy of Docker's. Fails if it exists, or if a container uses Docker's.
    fn copy_docker_volume(&self, socket: &str, source: &str, name: &str) -> later!(Result<()>);
    /// Returns what `docker save` writes. Reading it blocks.
    fn save_docker_image(&self, socket: &str, name: &str) -> later!(Result<Box<dyn Read + Send>>);
}
