//! Lets `raft-proto` build on a machine without `protoc`.
//!
//! The build script of `raft-proto` calls prost-build 0.11, which runs `protoc`
//! to parse `eraftpb.proto`. The workspace patches that dependency with this
//! crate, which offers the three calls that the script makes. It parses the
//! file with `protobuf-parse` and passes the descriptors to the current
//! prost-build for code generation. The field tags and types are the same
//! either way, so the encoding is too; the format 1 fixtures check that.
//!
//! Delete this crate when a release of `raft` no longer needs `protoc`.

use prost::Message as _;
use protobuf::Message as _;
use std::io;
use std::path::{Path, PathBuf};

/// The part of `prost_build::Config` that `protobuf-build` uses.
#[derive(Default)]
pub struct Config {
    inner: codegen::Config,
}

impl Config {
    /// Returns prost-build's default configuration.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory that receives the generated files.
    pub fn out_dir(&mut self, path: impl Into<PathBuf>) -> &mut Self {
        self.inner.out_dir(path);
        self
    }

    /// Generates Rust code for `protos`, resolving their imports in `includes`.
    pub fn compile_protos(
        &mut self,
        protos: &[impl AsRef<Path>],
        includes: &[impl AsRef<Path>],
    ) -> io::Result<()> {
        // protoc only warns about a missing include directory, and raft-proto
        // names one. protobuf-parse treats it as an error.
        let includes = includes.iter().filter(|path| path.as_ref().is_dir());
        let descriptors = protobuf_parse::Parser::new()
            .pure()
            .includes(includes)
            .inputs(protos)
            .file_descriptor_set()
            .map_err(io::Error::other)?;
        let encoded = descriptors.write_to_bytes()?;
        let descriptors = prost_types::FileDescriptorSet::decode(encoded.as_slice());
        self.inner
            .compile_fds(descriptors.map_err(io::Error::other)?)
    }
}
