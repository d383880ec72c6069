//! Resolves the values that depend on the whole file or its environment: names of external objects,
//! absolute paths and environment variables.

use super::builds;
use super::error::{ComposeError, Position};
use super::model::{Content, Service, Stack};
use super::section::Extensions;
use super::value::{EnvFile, External, Scalar};
use super::yaml::node::Node;
use super::{Dialect, Reading, Remarks, StackLayer, Surroundings, dotenv, encoding, envfile};
use skep_model::variables::{UsePlace, VariableState};
use std::collections::BTreeMap;

/// The version of a file that specifies none.
const DEFAULT_VERSION: &str = "3.13";

/// Sets the same version on all files. Different versions are an error, as in Docker's client.
pub(super) fn unify_versions(
    files: &mut [StackLayer],
    sources: &[(String, Node)],
) -> Result<(), ComposeError> {
    let mut declared: Option<String> = None;
    for (StackLayer { name, stack, .. }, (_, root)) in files.iter_mut().zip(sources) {
        let (_, position) = root.locate(["version"].into_iter());
        let version = std::mem::take(&mut stack.version).0;
        let normalized = match version.as_str() {
            "" => continue,
            "3" => DEFAULT_VERSION.to_owned(),
            // Version 2 files are accepted and printed as version 3.
            text if text == "2" || text.starts_with("2.") => DEFAULT_VERSION.to_owned(),
            text if is_v3(text) => version,
            _ => {
                let message = format!(
                    "unsupported Compose file version: {version}: leave it out, or write {DEFAULT_VERSION}"
                );
                return Err(ComposeError::new(position, message).in_file(name));
            }
        };
        match &declared {
            Some(declared) if *declared != normalized => {
                let message = format!(
                    "version mismatched between two composefiles : {declared} and {normalized}: \
                     write the same in both, or none"
                );
                return Err(ComposeError::new(position, message).in_file(name));
            }
            _ => declared = Some(normalized),
        }
    }
    let version = declared.unwrap_or_else(|| DEFAULT_VERSION.to_owned());
    for layer in files {
        layer.stack.version = Scalar(version.clone());
    }
    Ok(())
}

fn is_v3(version: &str) -> bool {
    let minor = version
        .strip_prefix("3.")
        .and_then(|minor| minor.parse::<u8>().ok());
    minor.is_some_and(|minor| minor <= 13)
}

/// Resolves the names, paths and variables of one file.
pub(super) fn resolve_file(
    stack: &mut Stack,
    context: &Surroundings,
    diagnostics: &mut Remarks,
) -> Result<(), ComposeError> {
    let warnings = &mut diagnostics.warnings;
    for (name, network) in &mut stack.networks {
        let object = ObjectRef::new("network", name);
        object.resolve_name(&mut network.external, &mut network.name, warnings)?;
        object.prune_extensions(&network.external, &mut network.extensions);
    }
    for (name, volume) in &mut stack.volumes {
        let object = ObjectRef::new("volume", name);
        if volume.external.is_external {
            object.reject_if_set("driver", !volume.driver.is_empty())?;
            object.reject_if_set("driver_opts", !volume.driver_opts.0.is_empty())?;
            object.reject_if_set("labels", !volume.labels.0.is_empty())?;
        }
        object.resolve_name(&mut volume.external, &mut volume.name, warnings)?;
        object.prune_extensions(&volume.external, &mut volume.extensions);
    }
    let secrets = stack.secrets.iter_mut().map(|secret| ("secret", secret));
    let configs = stack.configs.iter_mut().map(|config| ("config", config));
    for (kind, (name, content)) in secrets.chain(configs) {
        let object = ObjectRef::new(kind, name);
        object.resolve_name(&mut content.external, &mut content.name, warnings)?;
        content.file = expand_home(&content.file, context);
        object.resolve_source(content, &context.folder)?;
        let variable = &mut content.environment;
        variable.value = context.passed_variable(&variable.name)?;
    }
    for (name, service) in &mut stack.services {
        let env_files = service.env_file.0.iter_mut().map(|file| &mut file.path);
        for path in env_files.chain(&mut service.label_file.0) {
            *path = expand_home(path, context);
        }
        builds::resolve(&mut service.build, context)?;
        resolve_bind_mounts(service, context, warnings)
            .map_err(|error| error.within("volumes").within(name).within("services"))?;
        let ports = service.ports.0.iter();
        let with_host_ip = ports.filter(|port| !port.host_ip.0.is_empty());
        diagnostics.unprintable.extend(with_host_ip.map(|port| {
            let protocol = match port.protocol.as_str() {
                "" => "tcp",
                protocol => protocol,
            };
            format!(
                "skep publishes {}:{}:{}/{protocol} at that address only, but the printed file lacks the address",
                port.host_ip.0, port.published, port.target
            )
        }));
    }
    Ok(())
}

/// One network, volume, secret or config of the file.
struct ObjectRef<'a> {
    kind: &'a str,
    name: &'a str,
}

impl<'a> ObjectRef<'a> {
    fn new(kind: &'a str, name: &'a str) -> Self {
        Self { kind, name }
    }

    fn error(&self, message: String) -> ComposeError {
        ComposeError::new(Position::default(), message)
            .within(self.name)
            .within(format!("{}s", self.kind))
    }

    /// Resolves the name of an external object.
    fn resolve_name(
        &self,
        external: &mut External,
        name: &mut String,
        warnings: &mut Vec<String>,
    ) -> Result<(), ComposeError> {
        let kind = self.kind;
        if !external.is_external {
            return Ok(());
        }
        let legacy_name = std::mem::take(&mut external.name);
        if legacy_name.is_empty() {
            if name.is_empty() {
                self.name.clone_into(name);
            }
            return Ok(());
        }
        if !name.is_empty() {
            return Err(self.error(format!(
                "{kind}.external.name and {kind}.name conflict; only use {kind}.name"
            )));
        }
        warnings.push(format!(
            "{kind} {}: {kind}.external.name is deprecated in favor of {kind}.name",
            self.name
        ));
        *name = legacy_name;
        Ok(())
    }

    /// Rejects a creation option on an external object, which is never created.
    fn reject_if_set(&self, field: &str, is_set: bool) -> Result<(), ComposeError> {
        if is_set {
            let kind = self.kind;
            return Err(self.error(format!(
                "has conflicting parameters \"external\" and {field:?} specified for a {kind}: \
                 leave one of them out"
            )));
        }
        Ok(())
    }

    /// Drops `x-` fields unless the object is external, as Docker's client does.
    fn prune_extensions(&self, external: &External, extensions: &mut Extensions) {
        if !external.is_external {
            *extensions = Extensions::default();
        }
    }

    /// Checks that a secret or config has at most one source, and makes its file path absolute.
    fn resolve_source(&self, content: &mut Content, dir: &str) -> Result<(), ComposeError> {
        let sources = [
            ("file", &content.file),
            ("driver", &content.driver),
            ("environment", &content.environment.name),
            ("content", &content.content),
        ];
        let mut given = sources.iter().filter(|(_, source)| !source.is_empty());
        if let Some((one, _)) = given.next()
            && let Some((other, _)) = given.next()
        {
            let kind = self.kind;
            return Err(self.error(format!(
                "{kind}.{other} and {kind}.{one} conflict; only use {kind}.{other}"
            )));
        }
        let has_other = sources[1..].iter().any(|(_, source)| !source.is_empty());
        if !content.external.is_external && !has_other {
            content.file = absolute_path(dir, &content.file);
        }
        Ok(())
    }
}

/// Makes the directory of each volume that binds one absolute, as Compose does.
pub(super) fn resolve_bound_volumes(stack: &mut Stack, context: &Surroundings) {
    for volume in stack.volumes.values_mut() {
        if let Some(directory) = volume.bound_directory() {
            let directory = absolute_path(&context.folder, &expand_home(directory, context));
            volume.driver_opts.0.insert("device".to_owned(), directory);
        }
    }
}

/// Makes the sources of bind mounts absolute.
fn resolve_bind_mounts(
    service: &mut Service,
    context: &Surroundings,
    warnings: &mut Vec<String>,
) -> Result<(), ComposeError> {
    let mounts = service.volumes.0.iter_mut().enumerate();
    for (index, mount) in mounts.filter(|(_, mount)| mount.kind == "bind") {
        if mount.source.is_empty() {
            let message =
                "has an invalid mount config for type \"bind\": field Source must not be empty";
            return Err(ComposeError::new(Position::default(), message).within(index.to_string()));
        }
        if mount.source.starts_with('~') {
            match context.variable("HOME") {
                Some(home) => mount.source.replace_range(..1, &home),
                None => {
                    let warning = "cannot expand '~', because the environment lacks HOME";
                    warnings.push(warning.to_owned());
                }
            }
        }
        if !is_windows_absolute(&mount.source) {
            mount.source = absolute_path(&context.folder, &mount.source);
        }
    }
    Ok(())
}

/// Returns true for `C:\x` and `\\server\share`. A node may run a different OS than the client.
fn is_windows_absolute(path: &str) -> bool {
    let is_slash = |c: char| c == '/' || c == '\\';
    let mut chars = path.chars();
    let has_drive = chars.next().is_some_and(|c| c.is_ascii_alphabetic())
        && chars.next() == Some(':')
        && chars.next().is_some_and(is_slash);
    has_drive || path.starts_with("\\\\")
}

/// Expands a leading `~/`, as Compose does.
pub(super) fn expand_home(path: &str, context: &Surroundings) -> String {
    let rest = path.strip_prefix('~');
    let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match rest.zip(context.variable("HOME")) {
        Some((rest, home)) => home + rest,
        None => path.to_owned(),
    }
}

/// Resolves `path` relative to `dir`. A path that starts with a slash is returned unchanged. Only
/// if `dir` is a Windows path may `path` have a drive or backslashes, which become slashes.
pub(super) fn absolute_path(dir: &str, path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    let is_windows = is_windows_absolute(dir);
    let whole = if is_windows && is_windows_absolute(path) {
        path.to_owned()
    } else {
        format!("{dir}/{path}")
    };
    // `C:`, or the two backslashes before a server's name.
    let (root, rest) = whole.split_at(if is_windows { 2 } else { 0 });
    let mut parts: Vec<&str> = Vec::new();
    for part in rest.split(|c| c == '/' || is_windows && c == '\\') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let slash = if root == "\\\\" { "" } else { "/" };
    format!("{root}{slash}{}", parts.join("/"))
}

/// The contents of each file, or its read error, by path.
type FileContents = BTreeMap<String, Result<String, String>>;

/// Applies the contents of the env, label and seccomp files that the service names.
pub(super) fn apply_referenced_files(
    key: &str,
    service: &mut Service,
    context: &Surroundings,
    contents: &FileContents,
    reading: &mut Reading,
) -> Result<(), ComposeError> {
    apply_env_files(key, service, context, contents, reading)
        .map_err(|error| error.within("env_file"))?;
    apply_label_files(service, context, contents, &mut reading.remarks.warnings)
        .map_err(|error| error.within("label_file"))?;
    load_seccomp_profiles(service, context, contents).map_err(|error| error.within("security_opt"))
}

fn file_text<'a>(
    path: &str,
    position: Position,
    contents: &'a FileContents,
) -> Result<&'a str, ComposeError> {
    let reason = match contents.get(path) {
        Some(Ok(text)) => return Ok(text),
        Some(Err(reason)) => reason.as_str(),
        None => "was not read",
    };
    Err(ComposeError::new(
        position,
        format!("open {path}: {reason}"),
    ))
}

/// Merges the service's `environment` over its env files. A variable without a value gets the
/// client's. With `docker stack`, so does an empty one.
fn apply_env_files(
    key: &str,
    service: &mut Service,
    context: &Surroundings,
    contents: &FileContents,
    reading: &mut Reading,
) -> Result<(), ComposeError> {
    let is_compose = reading.dialect == Dialect::Compose;
    let path_of = |file: &EnvFile| absolute_path(&context.folder, &file.path);
    let exists = |file: &EnvFile| matches!(contents.get(&path_of(file)), Some(Ok(_)));
    let files = &mut service.env_file.0;
    for file in files.iter().filter(|file| file.is_optional) {
        let name = file.path.rsplit(['/', '\\']).next().unwrap_or_default();
        let state = if exists(file) {
            VariableState::Set
        } else {
            VariableState::MissingFile
        };
        reading
            .uses
            .add(name, state, UsePlace::in_environment(key, None));
    }
    files.retain(|file| !file.is_optional || exists(file));
    let mut environment: BTreeMap<String, Option<String>> = BTreeMap::new();
    for file in files {
        let path = path_of(file);
        let text = file_text(&path, file.position, contents)?;
        let earlier = |name: &str| {
            let value = service.environment.0.get(name).or(environment.get(name));
            value.filter(|_| is_compose)?.clone()
        };
        let lookup = |name: &str| context.variable(name).or_else(|| earlier(name));
        if !file.is_raw {
            reading.uses.add_env_file(key, text, &lookup);
        }
        let lines =
            envfile::read((&path, text), file.is_raw, &lookup, reading).map_err(|message| {
                ComposeError::new(
                    file.position,
                    format!("invalid env file ({path}): {message}"),
                )
            })?;
        environment.extend(lines.into_iter().map(|(name, value)| (name, Some(value))));
    }
    environment.append(&mut service.environment.0);
    for (name, value) in &mut environment {
        if value.is_none() {
            let state = VariableState::of(context.variable(name).as_deref(), VariableState::Unset);
            reading
                .uses
                .add(name, state, UsePlace::in_environment(key, Some(name)));
        }
        if value.as_ref().is_none_or(|it| it.is_empty() && !is_compose)
            && let Some(client_value) = context.passed_variable(name)?
        {
            *value = Some(client_value);
        }
    }
    service.environment.0 = environment;
    Ok(())
}

/// Merges the container labels over those of the label files, which are parsed like `.env`, as in
/// Compose. Clears `label_file`, because Docker's client would reject it.
fn apply_label_files(
    service: &mut Service,
    context: &Surroundings,
    contents: &FileContents,
    warnings: &mut Vec<String>,
) -> Result<(), ComposeError> {
    let mut labels = BTreeMap::new();
    for path in std::mem::take(&mut service.label_file.0) {
        let path = absolute_path(&context.folder, &path);
        let text = file_text(&path, Position::default(), contents)?;
        let invalid = |message: String| {
            ComposeError::new(
                Position::default(),
                format!("invalid label file: {message}"),
            )
        };
        let file = dotenv::parse(text, &|name| context.variable(name))
            .map_err(|error| invalid(error.in_file(&path).to_string()))?;
        let notes = file.skipped.into_iter().chain(file.warnings);
        warnings.extend(notes.map(|error| error.in_file(&path).to_string()));
        let pairs = envfile::reject_undecodable(file.variables);
        labels.extend(pairs.map_err(|message| invalid(format!("{path}: {message}")))?);
    }
    labels.append(&mut service.labels.0);
    service.labels.0 = labels;
    Ok(())
}

/// Stores each seccomp profile file's contents in its option.
fn load_seccomp_profiles(
    service: &mut Service,
    context: &Surroundings,
    contents: &FileContents,
) -> Result<(), ComposeError> {
    for (index, option) in service.security_opt.iter_mut().enumerate() {
        let Some(path) = option.profile_path() else {
            continue;
        };
        let path = absolute_path(&context.folder, path);
        let text = file_text(&path, Position::default(), contents);
        let text = text.map_err(|error| error.within(index.to_string()))?;
        encoding::check(text).map_err(|error| {
            ComposeError::new(Position::default(), error.in_file(&path).to_string())
        })?;
        option.profile = Some(text.to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn paths_resolve_by_the_rules_of_their_directory() {
        for (dir, path, expected) in [
            ("/a/b", r"../c\d", r"/a/c\d"),
            (r"C:\a\b", r"..\c/d", "C:/a/c/d"),
            ("C:/a", "../../b", "C:/b"),
            ("C:/a", r"D:\b", "D:/b"),
            ("C:/a", "/srv", "/srv"),
            (r"\\nas\share", "./b", r"\\nas/share/b"),
        ] {
            assert_eq!(super::absolute_path(dir, path), expected);
        }
    }
}
