//! Finds out whether a tag has another image in its registry than the fleet runs. No layer is read.

use crate::project::node_platforms;
use crate::sources::node::NodeSource;
use jiff::Timestamp;
use skep_client::Client;
use skep_images::bundle::{ImageVariant, variants, variants_for};
use skep_images::{Digest, Error, Kind, Platform, Reference};
use skep_registry::{Login, Registries, RegistryFailure, Remote};
use std::collections::BTreeSet;

/// How far a check goes to tell two digests of one image from two images.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// It reads a manifest only if the registry does not know the running digest. Docker Hub counts
    /// each manifest that is read as a pull.
    Digest,
    Manifest,
}

/// How the image of a tag differs from the one that the fleet runs.
pub struct Difference {
    /// The tag would give some board another image than it runs.
    pub is_other_image: bool,
    /// The paths that only one of the two declares as a volume, if their configs were read.
    pub volumes: Option<BTreeSet<String>>,
    /// Why that image is no update of the running one.
    pub drawback: Option<String>,
}

pub struct TagCheck<'a> {
    pub client: &'a Client,
    pub registries: &'a Registries,
    pub login: Option<Login>,
    /// It has a tag, and no digest.
    pub name: &'a Reference,
    pub running: Digest,
}

impl TagCheck<'_> {
    /// Returns the digest that the tag has now.
    pub fn latest(&self) -> Result<Digest, RegistryFailure> {
        self.registries.digest_of(self.name, self.login.as_ref())
    }

    pub fn compare(&self, latest: Digest, depth: Depth) -> Result<Difference, RegistryFailure> {
        let by_digests = Difference {
            is_other_image: latest != self.running,
            volumes: None,
            drawback: None,
        };
        // An image that came through `docker save` has another digest than in its registry.
        if latest == self.running || depth == Depth::Digest && self.is_in_registry(self.running)? {
            return Ok(by_digests);
        }
        let platforms =
            node_platforms(self.client).map_err(|exit| Error::internal(exit.message))?;
        let login = |_: &str| self.login.clone();
        let registry = Remote::new(self.registries.clone(), &login);
        let node = NodeSource::new(Client::new(self.client.host().clone()));
        let running_name = self.pinned(self.running);
        let mut running = match variants(&node, &running_name) {
            // This node lacks the image's documents.
            Err(error) if error.kind == Kind::Invalid => Vec::new(),
            variants => variants?,
        };
        // This node may lack the variants that other boards run.
        if (running.is_empty() || running.len() < platforms.len())
            && self.is_in_registry(self.running)?
        {
            running = variants_for(&registry, &running_name, &platforms)?;
        }
        if running.is_empty() {
            return Ok(Difference {
                volumes: Some(BTreeSet::new()),
                ..by_digests
            });
        }
        let offered = variants_for(&registry, &self.pinned(latest), &platforms)?;
        let is_running = |new: &ImageVariant| running.iter().any(|old| old.id == new.id);
        let pair = running.first().zip(offered.first());
        let volumes = pair.map(|(old, new)| &old.volumes ^ &new.volumes);
        Ok(Difference {
            is_other_image: offered.is_empty() || !offered.iter().all(is_running),
            volumes: Some(volumes.unwrap_or_default()),
            drawback: drawback(&running, &offered, &platforms),
        })
    }

    fn is_in_registry(&self, digest: Digest) -> Result<bool, RegistryFailure> {
        let name = self.pinned(digest);
        match self.registries.digest_of(&name, self.login.as_ref()) {
            Ok(_) => Ok(true),
            Err(failure) if failure.error.kind == Kind::NotFound => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    fn pinned(&self, digest: Digest) -> Reference {
        Reference {
            digest: Some(digest),
            ..self.name.clone()
        }
    }
}

/// Returns why the `offered` variants must not replace the `running` ones by themselves.
fn drawback(
    running: &[ImageVariant],
    offered: &[ImageVariant],
    boards: &[Platform],
) -> Option<String> {
    let built = |variant: &ImageVariant| variant.created.as_ref()?.parse::<Timestamp>().ok();
    boards.iter().find_map(|board| {
        let old = best_for(board, running)?;
        // Images are published one platform at a time, and a database may refuse the files that it has
        // written with another word size.
        let Some(new) = best_for(board, offered)
            .filter(|new| board.rank(&new.platform) == board.rank(&old.platform))
        else {
            return Some(format!(
                "the tag no longer has the platform {}, which runs",
                old.platform
            ));
        };
        // A mirror may serve an earlier image, which would meet the data of the later one.
        built(new)
            .zip(built(old))
            .filter(|(new, old)| new < old)
            .map(|(new, _)| {
                format!("the tag has an older image than the one that runs, built at {new}")
            })
    })
}

fn best_for<'a>(board: &Platform, variants: &'a [ImageVariant]) -> Option<&'a ImageVariant> {
    let ranked = variants
        .iter()
        .filter_map(|variant| Some((board.rank(&variant.platform)?, variant)));
    let (_, best) = ranked.min_by_key(|(rank, _)| *rank)?;
    Some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variant(platform: &str, created: &str) -> ImageVariant {
        ImageVariant {
            platform: platform.parse().unwrap(),
            id: Digest::of(created.as_bytes()),
            diff_ids: Vec::new(),
            created: Some(created.to_owned()),
            volumes: BTreeSet::new(),
        }
    }

    #[test]
    fn an_update_keeps_the_platform_and_never_takes_an_older_image() {
        let boards = ["linux/arm64".parse().unwrap()];
        let running = [variant("linux/arm64", "2026-05-01T12:00:00Z")];
        let judge = |platform, created| drawback(&running, &[variant(platform, created)], &boards);
        assert_eq!(judge("linux/arm64/v8", "2026-06-01T00:00:00Z"), None);
        assert_eq!(judge("linux/arm64", "2026-05-01T12:00:00Z"), None);
        let narrower = judge("linux/arm/v7", "2026-06-01T00:00:00Z").unwrap();
        assert!(narrower.contains("platform linux/arm64"), "{narrower}");
        let older = judge("linux/arm64", "2026-05-01T13:00:00+02:00").unwrap();
        assert!(older.contains("an older image"), "{older}");
    }
}
