//! The routes through which a node reads the Docker daemon of its own machine. `socket` is empty
//! for a Docker that listens where it usually does.

use crate::{Client, Query, RequestBody, RequestResult, Response};
use hyper::Method;
use skep_types::local_docker::{
    COPY_IMAGE_PATH, COPY_VOLUME_PATH, DockerQuery, DockerSurvey, SURVEY_PATH,
};

fn at_socket(socket: &str) -> Query {
    Query::new().with_nonempty("socket", socket)
}

impl Client {
    pub fn survey_docker(&self, socket: &str, query: &DockerQuery) -> RequestResult<DockerSurvey> {
        self.post_as(&at_socket(socket).append_to(SURVEY_PATH), query)
    }

    pub fn copy_docker_volume(&self, socket: &str, source: &str, name: &str) -> RequestResult<()> {
        let query = at_socket(socket).with("source", source).with("name", name);
        self.post(&query.append_to(COPY_VOLUME_PATH), None)
            .map(drop)
    }

    /// The response streams progress, as that of a load does.
    pub fn copy_docker_image(&self, socket: &str, name: &str) -> RequestResult<Response> {
        let query = at_socket(socket).with("name", name);
        self.request(
            Method::POST,
            &query.append_to(COPY_IMAGE_PATH),
            RequestBody::Empty,
        )
    }
}
