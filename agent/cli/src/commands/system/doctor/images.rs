//! Has the node verify its images, and finds needed images with too few copies in the swarm.

use super::{Findings, Severity};
use crate::args::command::Invocation;
use skep_control::distribution::copies::COPIES_MIN;
use skep_types::image_copies::{COPIES_PATH, ImageCopies, VERIFY_PATH};

/// Call it before `/info`, whose warnings name the damage. Other daemons lack the route.
pub(super) fn verify(findings: &mut Findings, inv: &Invocation) {
    if let Ok(false) = inv.client.post_as(VERIFY_PATH, &()) {
        let text = "this node is still verifying its images: `info` will name any damage";
        findings.add(Severity::Warning, "image", text);
    }
}

pub(super) fn check_copies(findings: &mut Findings, inv: &Invocation, nodes: usize) {
    match inv.client.get_as::<Vec<ImageCopies>>(COPIES_PATH) {
        Ok(images) if images.is_empty() => {}
        Ok(_) if nodes == 1 => {
            let text = "this node has the only copy of the services' images: join another node, or keep a `swarm backup --with-images`";
            findings.add(Severity::Warning, "image", text);
        }
        Ok(images) => report(findings, &images),
        // An older leader lacks the route, and a restricted worker may not ask.
        Err(error) if matches!(error.status, Some(403 | 404)) => {}
        Err(error) => findings.add(Severity::Warning, "image", &format!("not checked: {error}")),
    }
}

fn report(findings: &mut Findings, images: &[ImageCopies]) {
    let is_scarce = |image: &&ImageCopies| image.nodes.len() < COPIES_MIN;
    for image in images.iter().filter(is_scarce) {
        let state = match image.nodes.first() {
            Some(node) => format!("{node} has the only copy of"),
            None => "no node that is up has confirmed a copy of".to_owned(),
        };
        let advice = match &image.error {
            Some(error) => error,
            None if image.is_pending => "the leader is asking nodes for one",
            None if image.nodes.is_empty() => "load it, or `image prefetch` it from its registry",
            None => "start or join another node, or label a restricted worker skep.prefetch=true",
        };
        let text = format!("{state} {}: {advice}", image.label());
        findings.add(Severity::Warning, "image", &text);
    }
    if !images.iter().any(|image| is_scarce(&image)) {
        let text = "every image that a service needs is on several nodes";
        findings.add(Severity::Pass, "image", text);
    }
}
