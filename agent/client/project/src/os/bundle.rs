//! Writes and reads the bundle of an OS release.

use super::{Loaded, directory};
use crate::{PassphraseSource, write_bundle};
use skep_console::exit::{CliResult, Exit};
use skep_images::bundle::{Bundle, BundleOptions, ProjectImages, SecretKey, Source};
use skep_model::clean_name;
use skep_model::os::Loss;
use skep_model::stack::ReleaseNumber;
use std::collections::BTreeSet;
use std::path::Path;

pub struct CreateOptions<'a> {
    /// The release may change the kernel, the firmware and `config.txt`.
    pub changes_boot_files: bool,
    pub accepted_losses: BTreeSet<Loss>,
    pub key: Option<&'a SecretKey>,
    pub passphrase: &'a PassphraseSource,
}

fn file_name(path: &Path) -> String {
    clean_name(&path.file_name().unwrap_or_default().to_string_lossy())
}

pub fn create(dir: &Path, output: &Path, options: &CreateOptions<'_>) -> CliResult {
    let (mut release, archive) = directory::read(dir)?;
    release.name = file_name(output);
    release.number = ReleaseNumber::of_file(&release.name);
    if release.number.is_empty() {
        return Err(Exit::failure(
            "an OS release needs a number, so that an old stick cannot undo it: name it as os.1.skep",
        ));
    }
    release.changes_boot_files = options.changes_boot_files;
    release.accepted_losses.clone_from(&options.accepted_losses);
    let (document, secrets) = skep_bundle::os::split(release)?;
    let encrypted = if secrets.is_empty() {
        None
    } else {
        let passphrase = options
            .passphrase
            .read_new("Passphrase for the profiles: ")?;
        Some(skep_bundle::passphrase::encrypt(&secrets, &passphrase)?)
    };
    let mut images = ProjectImages::default();
    archive.map(|archive| images.add(archive)).transpose()?;
    let names = images.names();
    let sources: [Box<dyn Source>; 1] = [Box::new(images)];
    let recipe = BundleOptions {
        stack: &document,
        secrets: encrypted.as_deref(),
        images: &names,
        platforms: &[],
        sources: &sources,
        base: None,
        spool: &output.with_extension("spool"),
        // The packages are compressed already.
        is_uncompressed: true,
        key: options.key,
        comment: "file:index.json",
    };
    write_bundle(output, &recipe)
}

/// Returns `None` if the bundle has a stack.
pub fn load(path: &Path, passphrase: &PassphraseSource) -> CliResult<Option<Loaded>> {
    let about = |reason: String| Exit::failure(format!("{}: {reason}", path.display()));
    let bundle = Bundle::open(path, &[])?;
    let Some(mut release) = skep_bundle::os::read(&bundle).map_err(about)? else {
        return Ok(None);
    };
    bundle
        .verify(&mut |_| {})
        .map_err(|error| about(error.message))?;
    if let Some(encrypted) = bundle.secrets()? {
        let passphrase = passphrase.read("Passphrase of the bundle's profiles: ")?;
        let secrets = passphrase.decrypt(encrypted).map_err(about)?;
        release.profiles = skep_bundle::os::profiles(&secrets).map_err(about)?;
    }
    // Its owner has chosen it, and may want an older one.
    release.number = ReleaseNumber::default();
    let archive = release.packages.as_ref();
    let packages = archive.map(|archive| skep_bundle::os::packages(&bundle, &archive.digest));
    Ok(Some(Loaded {
        packages: packages.transpose().map_err(about)?,
        release,
    }))
}
