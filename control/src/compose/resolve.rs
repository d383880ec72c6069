//! Resolves the values that depend on the whole file or its environment: names of external objects,
//! absolute paths and environment variables.

use super::model::{Content, Service, Stack};
use super::node::Node;
use super::part::Extensions;
use super::problem::{Place, Problem};
use super::value::{EnvFile, External, Scalar};
use super::{Layer, Remarks, Surroundings, dotenv, encoding, envfile};
use std::collections::BTreeMap;

/// The version of a file that specifies none.
const VERSION: &str = "3.13";

/// Sets the same version on all files. Different versions are an error, as in Docker's client.
pub(super) fn version(files: &mut [Layer], sources: &[(String, Node)]) -> Result<(), Problem> {
    let mut stated: Option<String> = None;
    for (Layer { name, stack, .. }, (_, top)) in files.iter_mut().zip(sources) {
        let (_, place) = top.reach(["version"].into_iter());
        let version = std::mem::take(&mut stack.version).0;
        let known = match version.as_str() {
            "" => continue,
            "3" => VERSION.to_owned(),
            // Version 2 files are accepted and printed as version 3.
            text if text == "2" || text.starts_with("2.") => VERSION.to_owned(),
            text if is_third(text) => version,
            _ => {
                let what = format!(
                    "unsupported Compose file version: {version}: leave it out, or write {VERSION}"
                );
                return Err(Problem::new(place, what).of_file(name));
            }
        };
        match &stated {
            Some(stated) if *stated != known => {
                let what = format!(
                    "version mismatched between two composefiles : {stated} and {known}: \
                     write the same in both, or none"
                );
                return Err(Problem::new(place, what).of_file(name));
            }
            _ => stated = Some(known),
        }
    }
    let version = stated.unwrap_or_else(|| VERSION.to_owned());
    for layer in files {
        layer.stack.version = Scalar(version.clone());
    }
    Ok(())
}

fn is_third(version: &str) -> bool {
    let minor = version
        .strip_prefix("3.")
        .and_then(|minor| minor.parse::<u8>().ok());
    minor.is_some_and(|minor| minor <= 13)
}

/// Resolves the names, paths and variables of one file.
pub(super) fn file(
    stack: &mut Stack,
    surroundings: &Surroundings,
    remarks: &mut Remarks,
) -> Result<(), Problem> {
    let warnings = &mut remarks.warnings;
    for (name, network) in &mut stack.networks {
        let thing = Thing::new("network", name);
        thing.settle(&mut network.external, &mut network.name, warnings)?;
        thing.keep(&network.external, &mut network.extensions);
    }
    for (name, volume) in &mut stack.volumes {
        let thing = Thing::new("volume", name);
        if volume.external.is_external {
            thing.refuse("driver", !volume.driver.is_empty())?;
            thing.refuse("driver_opts", !volume.driver_opts.0.is_empty())?;
            thing.refuse("labels", !volume.labels.0.is_empty())?;
        }
        thing.settle(&mut volume.external, &mut volume.name, warnings)?;
        thing.keep(&volume.external, &mut volume.extensions);
    }
    let secrets = stack.secrets.iter_mut().map(|secret| ("secret", secret));
    let configs = stack.configs.iter_mut().map(|config| ("config", config));
    for (kind, (name, content)) in secrets.chain(configs) {
        let thing = Thing::new(kind, name);
        thing.settle(&mut content.external, &mut content.name, warnings)?;
        content.file = in_home(&content.file, surroundings);
        thing.settle_source(content, &surroundings.folder)?;
        let variable = &mut content.environment;
        variable.value = surroundings.variable(&variable.name);
    }
    for (name, service) in &mut stack.services {
        let env_files = service.env_file.0.iter_mut().map(|file| &mut file.path);
        for path in env_files.chain(&mut service.label_file.0) {
            *path = in_home(path, surroundings);
        }
        mounts(service, surroundings, warnings)
            .map_err(|problem| problem.within("volumes").within(name).within("services"))?;
        let ports = service.ports.0.iter();
        let at_one_address = ports.filter(|port| !port.host_ip.0.is_empty());
        remarks.unprintable.extend(at_one_address.map(|port| {
            let protocol = match port.protocol.as_str() {
                "" => "tcp",
                protocol => protocol,
            };
            format!(
                "ignoring IP-address ({}:{}:{}/{protocol}) service will listen on '0.0.0.0'",
                port.host_ip.0, port.published, port.target
            )
        }));
    }
    Ok(())
}

/// One network, volume, secret or config of the file.
struct Thing<'a> {
    kind: &'a str,
    name: &'a str,
}

impl<'a> Thing<'a> {
    fn new(kind: &'a str, name: &'a str) -> Self {
        Self { kind, name }
    }

    fn wrong(&self, what: String) -> Problem {
        Problem::new(Place::default(), what)
            .within(self.name)
            .within(format!("{}s", self.kind))
    }

    /// Resolves the name of an external object.
    fn settle(
        &self,
        external: &mut External,
        name: &mut String,
        warnings: &mut Vec<String>,
    ) -> Result<(), Problem> {
        let kind = self.kind;
        if !external.is_external {
            return Ok(());
        }
        let older = std::mem::take(&mut external.name);
        if older.is_empty() {
            if name.is_empty() {
                self.name.clone_into(name);
            }
            return Ok(());
        }
        if !name.is_empty() {
            return Err(self.wrong(format!(
                "{kind}.external.name and {kind}.name conflict; only use {kind}.name"
            )));
        }
        warnings.push(format!(
            "{kind} {}: {kind}.external.name is deprecated in favor of {kind}.name",
            self.name
        ));
        *name = older;
        Ok(())
    }

    /// Rejects a creation option on an external object, which is never created.
    fn refuse(&self, word: &str, is_there: bool) -> Result<(), Problem> {
        if is_there {
            let kind = self.kind;
            return Err(self.wrong(format!(
                "has conflicting parameters \"external\" and {word:?} specified for a {kind}: \
                 leave one of them out"
            )));
        }
        Ok(())
    }

    /// Drops `x-` fields unless the object is external, as Docker's client does.
    fn keep(&self, external: &External, extensions: &mut Extensions) {
        if !external.is_external {
            *extensions = Extensions::default();
        }
    }

    /// Checks that a secret or config has at most one source, and makes its file path absolute.
    fn settle_source(&self, content: &mut Content, folder: &str) -> Result<(), Problem> {
        let sources = [
            ("file", &content.file),
            ("driver", &content.driver),
            ("environment", &content.environment.name),
            ("content", &content.content),
        ];
        let mut given = sources.iter().filter(|(_, source)| !source.is_empty());
        if let (Some((one, _)), Some((other, _))) = (given.next(), given.next()) {
            let kind = self.kind;
            return Err(self.wrong(format!(
                "{kind}.{other} and {kind}.{one} conflict; only use {kind}.{other}"
            )));
        }
        let has_other = sources[1..].iter().any(|(_, source)| !source.is_empty());
        if !content.external.is_external && !has_other {
            content.file = absolute(folder, &content.file);
        }
        Ok(())
    }
}

/// Makes the sources of bind mounts absolute.
fn mounts(
    service: &mut Service,
    surroundings: &Surroundings,
    warnings: &mut Vec<String>,
) -> Result<(), Problem> {
    let mounts = service.volumes.0.iter_mut().enumerate();
    for (number, mount) in mounts.filter(|(_, mount)| mount.kind == "bind") {
        if mount.source.is_empty() {
            let what =
                "has an invalid mount config for type \"bind\": field Source must not be empty";
            return Err(Problem::new(Place::default(), what).within(number.to_string()));
        }
        if mount.source.starts_with('~') {
            match surroundings.variable("HOME") {
                Some(home) => mount.source.replace_range(..1, &home),
                None => {
                    let warning = "cannot expand '~', because the environment lacks HOME";
                    warnings.push(warning.to_owned());
                }
            }
        }
        if !is_absolute_elsewhere(&mount.source) {
            mount.source = absolute(&surroundings.folder, &mount.source);
        }
    }
    Ok(())
}

/// Returns true for `C:\x` and `\\server\share`. A node may run a different OS than the client.
fn is_absolute_elsewhere(path: &str) -> bool {
    let is_slash = |c: char| c == '/' || c == '\\';
    let mut letters = path.chars();
    let has_drive = letters.next().is_some_and(|c| c.is_ascii_alphabetic())
        && letters.next() == Some(':')
        && letters.next().is_some_and(is_slash);
    has_drive || path.starts_with("\\\\")
}

/// Expands a leading `~/`, as Compose does.
pub(super) fn in_home(path: &str, surroundings: &Surroundings) -> String {
    let rest = path.strip_prefix('~');
    let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match rest.zip(surroundings.variable("HOME")) {
        Some((rest, home)) => home + rest,
        None => path.to_owned(),
    }
}

/// Resolves `path` relative to `folder`. An absolute path is returned unchanged.
pub(super) fn absolute(folder: &str, path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    let mut parts: Vec<&str> = Vec::new();
    for part in folder.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// The contents of each file, or its read error, by path.
type Read = BTreeMap<String, Result<String, String>>;

/// Applies the contents of the env, label and seccomp files that the service names.
pub(super) fn named_files(
    service: &mut Service,
    surroundings: &Surroundings,
    read: &Read,
    warnings: &mut Vec<String>,
) -> Result<(), Problem> {
    environment(service, surroundings, read, warnings)
        .map_err(|problem| problem.within("env_file"))?;
    labels(service, surroundings, read, warnings)
        .map_err(|problem| problem.within("label_file"))?;
    rights(service, surroundings, read).map_err(|problem| problem.within("security_opt"))
}

fn text_of<'a>(path: &str, place: Place, read: &'a Read) -> Result<&'a str, Problem> {
    let why = match read.get(path) {
        Some(Ok(text)) => return Ok(text),
        Some(Err(why)) => why.as_str(),
        None => "was not read",
    };
    Err(Problem::new(place, format!("open {path}: {why}")))
}

/// Merges the service's `environment` over its env files. A variable with a missing or empty value
/// gets the client's.
fn environment(
    service: &mut Service,
    surroundings: &Surroundings,
    read: &Read,
    warnings: &mut Vec<String>,
) -> Result<(), Problem> {
    let path_of = |file: &EnvFile| absolute(&surroundings.folder, &file.path);
    let is_there = |file: &EnvFile| matches!(read.get(&path_of(file)), Some(Ok(_)));
    let files = &mut service.env_file.0;
    files.retain(|file| !file.is_optional || is_there(file));
    let mut environment = BTreeMap::new();
    for file in files {
        let path = path_of(file);
        let text = text_of(&path, file.place, read)?;
        let lookup = |name: &str| surroundings.variable(name);
        let lines =
            envfile::read((&path, text), file.is_raw, &lookup, warnings).map_err(|what| {
                Problem::new(file.place, format!("invalid env file ({path}): {what}"))
            })?;
        environment.extend(lines.into_iter().map(|(name, value)| (name, Some(value))));
    }
    environment.append(&mut service.environment.0);
    for (name, value) in &mut environment {
        if value.as_ref().is_none_or(String::is_empty)
            && let Some(own) = surroundings.variable(name)
        {
            *value = Some(own);
        }
    }
    service.environment.0 = environment;
    Ok(())
}

/// Merges the container labels over those of the label files, which are parsed like `.env`, as in
/// Compose. Clears `label_file`, because Docker's client would reject it.
fn labels(
    service: &mut Service,
    surroundings: &Surroundings,
    read: &Read,
    warnings: &mut Vec<String>,
) -> Result<(), Problem> {
    let mut labels = BTreeMap::new();
    for path in std::mem::take(&mut service.label_file.0) {
        let path = absolute(&surroundings.folder, &path);
        let text = text_of(&path, Place::default(), read)?;
        let invalid =
            |what: String| Problem::new(Place::default(), format!("invalid label file: {what}"));
        let file = dotenv::parse(text, &|name| surroundings.variable(name))
            .map_err(|problem| invalid(problem.of_file(&path).to_string()))?;
        let noted = file.skipped.into_iter().chain(file.warnings);
        warnings.extend(noted.map(|problem| problem.of_file(&path).to_string()));
        let pairs = envfile::refuse_undecodable(file.variables);
        labels.extend(pairs.map_err(|what| invalid(format!("{path}: {what}")))?);
    }
    labels.append(&mut service.labels.0);
    service.labels.0 = labels;
    Ok(())
}

/// Stores each seccomp profile file's contents in its option.
fn rights(service: &mut Service, surroundings: &Surroundings, read: &Read) -> Result<(), Problem> {
    for (number, option) in service.security_opt.iter_mut().enumerate() {
        let Some(path) = option.file() else {
            continue;
        };
        let path = absolute(&surroundings.folder, path);
        let text = text_of(&path, Place::default(), read);
        let text = text.map_err(|problem| problem.within(number.to_string()))?;
        encoding::check(text).map_err(|problem| {
            Problem::new(Place::default(), problem.of_file(&path).to_string())
        })?;
        option.profile = Some(text.to_owned());
    }
    Ok(())
}
