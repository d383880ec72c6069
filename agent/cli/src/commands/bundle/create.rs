//! `bundle create`: writes a stack, resolved on this machine, and its images to one file.

use super::passphrase::{self, Secrets};
use super::{BASE64_LABEL, KEY_BYTES_MAX, node};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::credentials;
use crate::commands::stack;
use crate::opts::files;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::units;
use crate::term::prompt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::{ProgressBar, ProgressStyle};
use skep_control::compose::{self, FILE_BYTES_MAX, Loaded};
use skep_control::model::{FileKind, PUBLISH_LABEL};
use skep_images::Platform;
use skep_images::bundle::{Archive, Bundle, BundleOptions, SecretKey, Source, create};
use skep_images::registry::{Login, Proxies, Registries, Remote};
use std::collections::BTreeSet;
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["bundle create"],
    "[OPTIONS] STACKFILE [STACKFILE...]",
    "Write a stack and every image it needs into one file",
    Arity::AtLeast(1),
    &[
        "\
o output string Write to this file
. platform list Images for these platforms only (os[/arch[/variant]])
. from list Image source: socket (the default: skep's or Docker's), an archive or layout directory: docker-archive:PATH, oci-archive:PATH, oci-layout:PATH; or registry, for the registries in the image names; repeatable
. insecure-registry list Registry to use without certificate verification
. registry-mirror list Try this Docker Hub mirror first
. base string Include only what has changed since this earlier bundle
. uncompressed bool Store layers uncompressed: the file is larger, and images use less disk space on the nodes
. sign string Sign with the minisign secret key in this file
. with-secrets bool Include the stack's secrets, encrypted with a passphrase",
        passphrase::FLAGS,
    ],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let output = flags.str("output");
    if output.is_empty() {
        return Err(Exit::failure(
            "an output file for the bundle is required: use -o FILE",
        ));
    }
    let platforms = flags
        .list("platform")
        .iter()
        .flat_map(|list| list.split(','));
    let platforms: Vec<Platform> = platforms.map(str::parse).collect::<Result<_, _>>()?;
    let key = match flags.str("sign") {
        "" => None,
        path => Some(read_secret_key(path)?),
    };
    let base = match flags.str("base") {
        "" => None,
        path => Some(Bundle::open(Path::new(path), &[])?),
    };
    let mut loaded = stack::load(&inv.operands, &[], true)?;
    stack::warn_ignored(&loaded);
    let secrets = inline_files(&mut loaded, flags.bool("with-secrets"))?;
    let secrets = match secrets.is_empty() {
        true => None,
        false => {
            let passphrase = passphrase::read(inv, "Passphrase for the secrets: ")?;
            Some(passphrase::encrypt(&secrets, &passphrase)?)
        }
    };
    let text = loaded.stack.to_yaml();
    if text.len() > FILE_BYTES_MAX {
        return Err(Exit::failure(format!(
            "with its configs the stack has {} bytes, at most {FILE_BYTES_MAX} fit: keep large \
             files in an image",
            text.len()
        )));
    }
    let images: BTreeSet<String> = loaded
        .stack
        .services
        .values()
        .map(|s| s.image.clone())
        .collect();
    let images: Vec<String> = images.into_iter().collect();
    let sources = open_sources(inv, &images)?;
    let spool = format!("{output}.{}.new", std::process::id());
    let recipe = BundleOptions {
        stack: text.as_bytes(),
        secrets: secrets.as_deref(),
        images: &images,
        platforms: &platforms,
        sources: &sources,
        base: base.as_ref(),
        spool: Path::new(&spool),
        is_uncompressed: flags.bool("uncompressed"),
        key: key.as_ref(),
        comment: &format!("timestamp:{}\tfile:index.json", now()),
    };
    write_bundle(output, &recipe)
}

fn write_bundle(output: &str, recipe: &BundleOptions<'_>) -> CliResult {
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("[{bar:50}] {bytes}/{total_bytes}") {
        bar.set_style(style.progress_chars("=> "));
    }
    files::write_atomic(output, |file| {
        let progress = &mut |written, total| {
            bar.set_length(total);
            bar.set_position(written);
        };
        Ok(create(recipe, file, progress)?)
    })?;
    bar.finish_and_clear();
    let size = std::fs::metadata(output)?.len();
    exit::print_line(&format!("{output}: {}", units::human_size(size as f64)))
}

/// Makes the stack self-contained by inlining the files that it references. Returns the secrets'
/// contents if `with_secrets` is set.
fn inline_files(loaded: &mut Loaded, with_secrets: bool) -> CliResult<Secrets> {
    let specs = loaded.specs("bundle");
    let specs = specs.map_err(|problem| Exit::failure(problem.to_string()))?;
    let stack = &mut loaded.stack;
    for service in stack.services.values_mut() {
        // Its variables are already merged into the service's environment.
        service.env_file.0.clear();
        for option in &mut service.security_opt {
            option.take_in_file();
        }
        // The printed stack file cannot express a host IP, so use the equivalent label.
        for port in service
            .ports
            .0
            .iter()
            .filter(|port| !port.host_ip.0.is_empty())
        {
            let label = format!("{PUBLISH_LABEL}{}", port.published);
            let labels = &mut service.deploy.labels.0;
            labels.insert(label, port.host_ip.0.clone());
        }
    }
    let is_new = |(_, content): &(&String, &mut compose::Content)| !content.external.is_external;
    let secrets = stack.secrets.iter_mut().filter(is_new);
    let configs = stack.configs.iter_mut().filter(is_new);
    let mut contents = Secrets::new();
    // `specs.files` has the same order.
    for ((name, content), file) in secrets.chain(configs).zip(&specs.files) {
        if file.kind == FileKind::Config {
            inline_config(content, stack::read_content(file)?);
        } else {
            content.content.clear();
            if with_secrets {
                contents.insert(name.clone(), stack::read_content(file)?);
            }
        }
        content.file.clear();
        content.environment = compose::Variable::default();
    }
    Ok(contents)
}

/// Inlines a config's content into the stack file. Binary content is base64-encoded.
fn inline_config(config: &mut compose::Content, bytes: Vec<u8>) {
    config.content = String::from_utf8(bytes).unwrap_or_else(|binary| {
        config.labels.0.insert(BASE64_LABEL.into(), "true".into());
        STANDARD.encode(binary.into_bytes())
    });
}

fn open_sources<'a>(
    inv: &'a Invocation,
    images: &[String],
) -> CliResult<Vec<Box<dyn Source + 'a>>> {
    let values = inv.flags.list("from");
    let socket = || node::source(inv, images, inv.flags.str("output"));
    if values.is_empty() {
        return Ok(vec![socket()?]);
    }
    let source = |text: &String| -> CliResult<Box<dyn Source + 'a>> {
        let path = match text.split_once(':') {
            None if text == "socket" => return socket(),
            // The archive format is detected from its content.
            Some(("docker-archive" | "oci-archive" | "oci-layout" | "oci", path)) => path,
            None if text == "registry" => {
                let mirrors = inv.flags.list("registry-mirror");
                let registries = Registries::new(mirrors, inv.flags.list("insecure-registry"))?;
                let registries = registries.with_proxies(Proxies::from_environment());
                return Ok(Box::new(Remote::new(registries, &registry_login)));
            }
            _ => text,
        };
        Ok(Box::new(Archive::open(Path::new(path))?))
    };
    values.iter().map(source).collect()
}

/// Returns the user's credentials for a registry. Warns and returns `None` if they are unreadable.
fn registry_login(domain: &str) -> Option<Login> {
    credentials::login_for_registry(domain).unwrap_or_else(|exit| {
        exit::warn(&exit.message);
        None
    })
}

fn read_secret_key(path: &str) -> CliResult<SecretKey> {
    let text = files::read(path, KEY_BYTES_MAX)?;
    let mut password = || {
        let entered = prompt::read_password(&format!("Password of {path}: "));
        entered.map_err(|exit| skep_images::Error::invalid(exit.message))
    };
    let key = SecretKey::parse(&String::from_utf8_lossy(&text), &mut password);
    key.map_err(|e| Exit::failure(format!("{path}: {e}")))
}

/// Returns Unix seconds for the signature's human-readable comment.
fn now() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
