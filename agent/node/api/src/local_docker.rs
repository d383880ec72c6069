//! `/skep/v1/docker`: copies a project's images and volumes from the Docker daemon on this machine.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::images::transfer::load_archive;
use hyper::StatusCode;
use skep_backend::{Events, LocalDocker, SwarmImages};
use skep_base::error::Result;
use skep_types::local_docker::{COPY_IMAGE_PATH, COPY_VOLUME_PATH, SURVEY_PATH};

pub(crate) fn routes<B: Events + LocalDocker + SwarmImages>(router: &mut Router<B>) {
    router.post(SURVEY_PATH, survey);
    router.post(COPY_VOLUME_PATH, copy_volume);
    router.post(COPY_IMAGE_PATH, copy_image);
}

async fn survey<B: LocalDocker>(mut call: Call<B>) -> Result<Reply> {
    let query = call.json().await?;
    let survey = call.node.survey_docker(call.query.text("socket"), query);
    Ok(response::json(&survey.await?))
}

async fn copy_volume<B: LocalDocker>(call: Call<B>) -> Result<Reply> {
    let socket = call.query.text("socket");
    let name = call.query.text("name");
    call.node
        .copy_docker_volume(socket, call.query.text("source"), name)
        .await?;
    Ok(response::empty(StatusCode::CREATED))
}

async fn copy_image<B: Events + LocalDocker + SwarmImages>(call: Call<B>) -> Result<Reply> {
    let socket = call.query.text("socket");
    let name = call.query.text("name");
    let archive = call.node.save_docker_image(socket, name).await?;
    Ok(load_archive(call.node.clone(), archive, true))
}
