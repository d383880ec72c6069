//! Builders for test archives, including archives with one specific defect.

use crate::{
    Digest, Platform, Store,
    oci::config::{ImageConfig, RootFs},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, io::Write, path::Path};
use tar::{EntryType, Header};

/// A tar builder that does not validate names.
#[derive(Clone, Default)]
pub struct TarBuilder {
    pub bytes: Vec<u8>,
}

impl TarBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn header(kind: EntryType, name: &[u8], link: &[u8], size: u64, mode: u32) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_700_000_000);
        let old = header.as_old_mut();
        old.name[..name.len()].copy_from_slice(name);
        old.linkname[..link.len()].copy_from_slice(link);
        header.set_cksum();
        header
    }

    /// Appends an entry with the given header unchanged, and pads the body.
    pub fn raw(mut self, header: &Header, body: &[u8]) -> Self {
        self.bytes.extend_from_slice(header.as_bytes());
        self.bytes.extend_from_slice(body);
        self.bytes.resize(self.bytes.len().next_multiple_of(512), 0);
        self
    }

    pub fn file(self, name: &str, body: impl AsRef<[u8]>) -> Self {
        let body = body.as_ref();
        let size = body.len() as u64;
        let builder = if name.len() > 100 {
            self.long_name(name.as_bytes())
        } else {
            self
        };
        let short = &name.as_bytes()[..name.len().min(100)];
        builder.raw(
            &Self::header(EntryType::Regular, short, b"", size, 0o644),
            body,
        )
    }

    pub fn long_name(self, name: &[u8]) -> Self {
        let header = Self::header(
            EntryType::GNULongName,
            b"././@LongLink",
            b"",
            name.len() as u64 + 1,
            0,
        );
        self.raw(&header, &[name, b"\0"].concat())
    }

    pub fn dir(self, name: &str) -> Self {
        self.raw(
            &Self::header(EntryType::Directory, name.as_bytes(), b"", 0, 0o755),
            b"",
        )
    }

    pub fn symlink(self, name: &str, target: &str) -> Self {
        let header = Self::header(
            EntryType::Symlink,
            name.as_bytes(),
            target.as_bytes(),
            0,
            0o777,
        );
        self.raw(&header, b"")
    }

    pub fn hard_link(self, name: &str, target: &str) -> Self {
        let header = Self::header(
            EntryType::Link,
            name.as_bytes(),
            target.as_bytes(),
            0,
            0o644,
        );
        self.raw(&header, b"")
    }

    pub fn device(self, kind: EntryType, name: &str, major: u32, minor: u32) -> Self {
        let mut header = Self::header(kind, name.as_bytes(), b"", 0, 0o600);
        header.set_device_major(major).unwrap();
        header.set_device_minor(minor).unwrap();
        header.set_cksum();
        self.raw(&header, b"")
    }

    /// Appends PAX records for the next entry.
    pub fn pax(self, records: &[(&str, &[u8])]) -> Self {
        let mut body = Vec::new();
        for (key, value) in records {
            let rest = key.len() + value.len() + 3;
            let mut length = rest + rest.to_string().len();
            length = rest + length.to_string().len();
            body.extend_from_slice(format!("{length} {key}=").as_bytes());
            body.extend_from_slice(value);
            body.push(b'\n');
        }
        let header = Self::header(EntryType::XHeader, b"pax", b"", body.len() as u64, 0o644);
        self.raw(&header, &body)
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.resize(self.bytes.len() + 1024, 0);
        self.bytes
    }
}

/// A builder for an OCI layout.
#[derive(Clone, Default)]
pub struct LayoutBuilder {
    pub blobs: BTreeMap<String, Vec<u8>>,
    pub index: Vec<Value>,
}

/// Returns a JSON descriptor for `bytes`.
pub fn descriptor_json(bytes: &[u8]) -> Value {
    json!({"digest": Digest::of(bytes).to_string(), "size": bytes.len()})
}

impl LayoutBuilder {
    pub fn blob(&mut self, bytes: &[u8]) -> Value {
        self.blobs.insert(Digest::of(bytes).hex(), bytes.to_vec());
        descriptor_json(bytes)
    }

    /// Adds an image's blobs and returns its manifest's descriptor. Each layer is a pair of stored
    /// and uncompressed bytes.
    pub fn image(&mut self, platform: &str, layers: &[(Vec<u8>, Vec<u8>)]) -> Value {
        let config = image_config(
            platform,
            layers
                .iter()
                .map(|(_, uncompressed)| Digest::of(uncompressed))
                .collect(),
        );
        let config = self.blob(&config);
        let layers: Vec<Value> = layers.iter().map(|(stored, _)| self.blob(stored)).collect();
        // Omit all media types, as umoci does.
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        let mut descriptor = self.blob(manifest.to_string().as_bytes());
        let platform: Platform = platform.parse().unwrap();
        descriptor["platform"] = serde_json::to_value(platform).unwrap();
        descriptor
    }

    pub fn name(&mut self, mut descriptor: Value, name: &str) {
        descriptor["annotations"] = json!({"org.opencontainers.image.ref.name": name});
        self.index.push(descriptor);
    }

    pub fn tar(&self) -> Vec<u8> {
        let index = json!({"schemaVersion": 2, "manifests": self.index}).to_string();
        let mut tar = TarBuilder::new().file("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#);
        tar = tar
            .dir("blobs/")
            .dir("blobs/sha256/")
            .file("index.json", index);
        for (hex, bytes) in &self.blobs {
            tar = tar.file(&format!("blobs/sha256/{hex}"), bytes);
        }
        tar.finish()
    }

    pub fn write(&self, dir: &Path) {
        fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
        let index = json!({"schemaVersion": 2, "manifests": self.index}).to_string();
        fs::write(dir.join("index.json"), index).unwrap();
        for (hex, bytes) in &self.blobs {
            fs::write(dir.join("blobs/sha256").join(hex), bytes).unwrap();
        }
    }
}

pub fn image_config(platform: &str, diff_ids: Vec<Digest>) -> Vec<u8> {
    let platform: Platform = platform.parse().unwrap();
    let mut config = ImageConfig {
        architecture: platform.architecture,
        variant: platform.variant,
        os: platform.os,
        created: Some("2024-01-02T03:04:05Z".into()),
        rootfs: RootFs {
            kind: "layers".into(),
            diff_ids,
        },
        ..ImageConfig::default()
    };
    config.config.cmd = Some(vec!["/hello".into()]);
    serde_json::to_vec(&config).unwrap()
}

/// Returns layer pairs for layers that are stored uncompressed.
pub fn uncompressed_layers(layers: &[Vec<u8>]) -> Vec<(Vec<u8>, Vec<u8>)> {
    layers
        .iter()
        .map(|layer| (layer.clone(), layer.clone()))
        .collect()
}

/// Returns a layout with one image for the host platform.
pub fn layout(name: &str, layers: &[Vec<u8>]) -> LayoutBuilder {
    let mut layout = LayoutBuilder::default();
    let image = layout.image(&Platform::host().to_string(), &uncompressed_layers(layers));
    layout.name(image, name);
    layout
}

pub fn hello_layer() -> Vec<u8> {
    TarBuilder::new()
        .dir("etc/")
        .file("etc/hello", "hello")
        .file("hello", "#!")
        .finish()
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub fn zstd(bytes: &[u8]) -> Vec<u8> {
    ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest)
}

/// Lists all paths under a directory, sorted.
pub fn list_paths(dir: &Path) -> Vec<String> {
    fn walk(dir: &Path, base: &Path, all: &mut Vec<String>) {
        let Ok(entries) = fs::read_dir(dir) else {
            return;
        };
        for entry in entries.flatten() {
            all.push(
                entry
                    .path()
                    .strip_prefix(base)
                    .unwrap()
                    .display()
                    .to_string(),
            );
            if entry.file_type().unwrap().is_dir() {
                walk(&entry.path(), base, all);
            }
        }
    }
    let mut all = Vec::new();
    walk(dir, dir, &mut all);
    all.sort();
    all
}

pub fn load(store: &Store, archive: &[u8]) -> crate::Result<Vec<crate::LoadedImage>> {
    store.load(archive, &mut |_| {})
}
