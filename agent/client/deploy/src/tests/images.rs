//! Images in memory, for the scripted node and for the Docker of the user's computer.

use serde_json::{Value, json};
use skep_console::exit::{CliResult, Exit};
use skep_images::bundle::Source;
use skep_images::{Descriptor, Digest, Platform, Reference};
use skep_project::docker::{Docker, DockerImage};
use skep_project::images::Laptop;
use std::collections::BTreeMap;
use std::io::Read;
use std::process::Command;
use std::rc::Rc;

/// The one image of the project.
pub(super) const IMAGE: &str = "app:latest";

#[derive(Clone, Default, PartialEq)]
pub(super) struct Images {
    pub(super) blobs: BTreeMap<Digest, Vec<u8>>,
    pub(super) targets: BTreeMap<Digest, Descriptor>,
    /// What [`IMAGE`] means.
    pub(super) tagged: Option<Digest>,
}

impl Images {
    /// Builds [`IMAGE`]. A higher `release` is built later.
    pub(super) fn build(&mut self, release: u32) {
        self.build_with_date_of(release, release);
    }

    pub(super) fn build_with_date_of(&mut self, release: u32, dated: u32) {
        let layer = self.add_blob("layer.v1.tar", vec![0; 1024 * (release as usize + 1)]);
        let config = json!({
            "architecture": "arm64",
            "os": "linux",
            "created": build_time(dated),
            "rootfs": {"type": "layers", "diff_ids": [layer.digest]},
        });
        let config = self.add_blob("config.v1+json", config.to_string().into());
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
        self.tag_manifest(manifest.to_string().into());
    }

    /// Gives [`IMAGE`] another digest and the same ID, as `docker save` may.
    pub(super) fn rewrite_manifest(&mut self) {
        let mut manifest = self.blobs[&self.tagged.unwrap()].clone();
        manifest.push(b' ');
        self.tag_manifest(manifest);
    }

    fn tag_manifest(&mut self, manifest: Vec<u8>) {
        let target = self.add_blob("manifest.v1+json", manifest);
        self.tagged = Some(target.digest);
        self.targets.insert(target.digest, target);
    }

    fn add_blob(&mut self, kind: &str, bytes: Vec<u8>) -> Descriptor {
        let digest = Digest::of(&bytes);
        let media_type = format!("application/vnd.oci.image.{kind}");
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": bytes.len()});
        self.blobs.insert(digest, bytes);
        serde_json::from_value(descriptor).unwrap()
    }

    /// Takes the blobs and the images of a bundle or an OCI archive.
    pub(super) fn load(&mut self, archive: &[u8]) {
        for entry in tar::Archive::new(archive).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).unwrap();
            if *entry.path_bytes() == *b"index.json" {
                let mut index: Value = serde_json::from_slice(&bytes).unwrap();
                let targets: Vec<Descriptor> =
                    serde_json::from_value(index["manifests"].take()).unwrap();
                self.targets
                    .extend(targets.into_iter().map(|target| (target.digest, target)));
            }
            self.blobs.insert(Digest::of(&bytes), bytes);
        }
    }

    pub(super) fn target(&self, name: &str) -> Option<Descriptor> {
        self.find(&name.parse().unwrap()).unwrap()
    }

    /// Returns true if it has the image with all of its layers.
    pub(super) fn can_run(&self, name: &str) -> bool {
        let variants = skep_images::bundle::variants(self, &name.parse().unwrap()).unwrap();
        let mut layers = variants.iter().flat_map(|variant| &variant.diff_ids);
        !variants.is_empty() && layers.all(|layer| self.blobs.contains_key(layer))
    }
}

fn build_time(release: u32) -> String {
    format!("202{release}-01-01T00:00:00Z")
}

impl Source for Images {
    fn find(&self, name: &Reference) -> skep_images::Result<Option<Descriptor>> {
        let digest = name.digest.or(self.tagged);
        Ok(digest.and_then(|digest| self.targets.get(&digest).cloned()))
    }

    fn open(&self, blob: &Digest) -> skep_images::Result<Option<Box<dyn Read + '_>>> {
        let bytes = self.blobs.get(blob);
        Ok(bytes.map(|bytes| Box::new(bytes.as_slice()) as Box<dyn Read>))
    }

    fn name(&self) -> String {
        "the test's images".to_owned()
    }
}

/// A computer on which the user has built a release of [`IMAGE`] by hand.
pub(super) struct Computer {
    pub(super) images: Images,
    /// Without one, it has no internet.
    pub(super) registry: Option<Images>,
    pub(super) saves_no_layers: bool,
    pub(super) has_containerd_store: bool,
}

impl Computer {
    pub(super) fn with_release(release: u32) -> Self {
        let mut images = Images::default();
        images.build(release);
        Self {
            images,
            registry: None,
            saves_no_layers: false,
            has_containerd_store: false,
        }
    }
}

impl Laptop for Computer {
    fn docker(&self) -> Result<&dyn Docker, &str> {
        Ok(self)
    }

    fn registries(&self) -> CliResult<Rc<dyn Source>> {
        match &self.registry {
            Some(images) => Ok(Rc::new(images.clone())),
            None => Err(Exit::failure("this computer has no internet")),
        }
    }

    fn is_quiet(&self) -> bool {
        true
    }
}

impl Docker for Computer {
    fn platform(&self) -> Option<&Platform> {
        None
    }

    fn has_containerd_store(&self) -> bool {
        self.has_containerd_store
    }

    fn keeps_digests(&self) -> bool {
        false
    }

    fn inspect(&self, image: &str, _: Option<&Platform>) -> CliResult<Option<DockerImage>> {
        let variant = skep_images::bundle::variants(&self.images, &image.parse()?)?.remove(0);
        let mut image = json!({"Id": variant.id, "Os": "linux", "Architecture": "arm64", "Created": variant.created});
        image["RootFS"] = json!({"Layers": variant.diff_ids});
        if self.has_containerd_store {
            let digest = self.images.tagged.unwrap();
            image["Id"] = json!(digest);
            image["RepoDigests"] = json!([format!("app@{digest}")]);
        }
        Ok(Some(serde_json::from_value(image).unwrap()))
    }

    fn sources(&self, _: &[String], _: &[Platform]) -> CliResult<Vec<Box<dyn Source>>> {
        let mut saved = self.images.clone();
        if self.saves_no_layers {
            saved.blobs.retain(|_, bytes| bytes.starts_with(b"{"));
        }
        Ok(vec![Box::new(saved)])
    }

    fn client(&self) -> Result<Command, String> {
        Err("this Docker does not build".to_owned())
    }
}
