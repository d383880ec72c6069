//! Loads the files that stack files reference with `include` and `extends`.
//!
//! A referenced file is ordered before the file that names it, and its paths are relative to its
//! own directory. An included file may have its own variables and becomes part of the stack; the
//! including file is merged over it. From an `extends` file, only the extended services are used.

use super::error::{ComposeError, Position};
use super::section::{DroppedKeys, handle_unknown_key};
use super::select::Base;
use super::yaml::node::{Entry, Node, Value};
use super::yaml::read;
use super::{File, PROFILES, Surroundings, dotenv, interpolate, resolve};
use std::collections::BTreeMap;

/// Maximum number of files in a stack. The largest public stacks have ten.
const FILES_MAX: usize = 100;

/// Reads a file by its absolute path.
pub type Fetch<'a> = dyn FnMut(&str) -> Result<String, String> + 'a;

/// Returns `files` and everything they include or extend, in the order that [`super::yaml::read`]
/// expects.
///
/// # Errors
/// A file is unreadable or includes itself. The error gives the position of the reference.
pub fn with_included(
    files: Vec<File>,
    context: &Surroundings,
    fetch: &mut Fetch<'_>,
) -> Result<Vec<File>, ComposeError> {
    let mut all = Vec::new();
    for file in files {
        add_with_references(file, context, fetch, &mut Vec::new(), &mut all)?;
    }
    Ok(all)
}

/// Appends the files that `file` references, then `file` itself. `ancestors` is the chain of
/// including files.
fn add_with_references(
    file: File,
    context: &Surroundings,
    fetch: &mut Fetch<'_>,
    ancestors: &mut Vec<String>,
    all: &mut Vec<File>,
) -> Result<(), ComposeError> {
    let own = context.for_file(&file);
    let mut apart = all.len();
    for other in references(&file, &own)? {
        if other.is_first {
            apart = all.len();
        }
        let name = resolve::absolute_path(&own.folder, &resolve::expand_home(&other.path, &own));
        let (key, verb) = key_and_verb(other.is_base);
        let fail = |message: String| {
            let problem = ComposeError::new(other.position, message).within(key);
            Err(problem.in_file(&file.name))
        };
        if ancestors.contains(&name) {
            return fail(format!("{name} {verb} itself"));
        }
        if other.is_base
            && all
                .iter()
                .any(|loaded| loaded.is_base && loaded.name == name)
        {
            continue;
        }
        if all.len() + ancestors.len() >= FILES_MAX {
            return fail(format!("a stack has at most {FILES_MAX} files"));
        }
        let text = match fetch(&name) {
            Ok(text) => text,
            Err(reason) => return fail(format!("open {name}: {reason}")),
        };
        let dir = resolve::absolute_path(&own.folder, &resolve::expand_home(&other.base_dir, &own));
        let mut variables = if other.is_base {
            BTreeMap::new()
        } else {
            default_variables(&file.name, &other, &dir, &own, fetch)?
        };
        variables.extend(file.variables.clone());
        let next = File {
            folder: Some(dir),
            variables,
            name: name.clone(),
            text,
            apart,
            is_base: other.is_base,
        };
        ancestors.push(name);
        add_with_references(next, context, fetch, ancestors, all)?;
        ancestors.pop();
    }
    all.push(file);
    Ok(())
}

/// Returns an included file's default variables: those in its `env_file` files or, without any, in
/// the `.env` of its project directory. `name` and `own` belong to the including file.
fn default_variables(
    name: &str,
    included: &FileReference,
    dir: &str,
    own: &Surroundings,
    fetch: &mut Fetch<'_>,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let mut texts = Vec::new();
    for (position, path) in &included.env_files {
        let path = resolve::absolute_path(&own.folder, &resolve::expand_home(path, own));
        let text = fetch(&path).map_err(|reason| {
            let problem = ComposeError::new(*position, format!("open {path}: {reason}"));
            problem.within("env_file").within("include").in_file(name)
        })?;
        texts.push((path, text));
    }
    if included.env_files.is_empty() {
        let path = resolve::absolute_path(dir, ".env");
        // The default `.env` is optional.
        texts.extend(fetch(&path).ok().map(|text| (path, text)));
    }
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for (path, text) in texts {
        let known = |name: &str| {
            let earlier = || variables.get(name).cloned();
            own.variable(name).or_else(earlier)
        };
        let pairs = dotenv::parse(&text, &known).and_then(dotenv::DotEnv::reject_skipped);
        variables.extend(pairs.map_err(|problem| problem.in_file(&path))?.variables);
    }
    // Active profiles are set for the whole stack, not per file.
    variables.remove(PROFILES);
    Ok(variables)
}

/// Returns the key and the verb that error messages use for this kind of reference.
fn key_and_verb(is_base: bool) -> (&'static str, &'static str) {
    if is_base {
        ("extends", "extends")
    } else {
        ("include", "includes")
    }
}

/// A reference to another file.
struct FileReference {
    position: Position,
    path: String,
    /// The directory that its paths are relative to.
    base_dir: String,
    /// Its own env files, each with the position where it is named.
    env_files: Vec<(Position, String)>,
    /// It is the first file of an application, which the following files belong to.
    is_first: bool,
    is_base: bool,
}

/// Returns the files that `file` includes or extends.
fn references(file: &File, context: &Surroundings) -> Result<Vec<FileReference>, ComposeError> {
    let mut all = Vec::new();
    let mentions = |keyword: &str| file.text.contains(keyword);
    if !mentions("include") && !mentions("extends") {
        return Ok(all);
    }
    let lookup = |name: &str| context.variable(name);
    // The warnings are collected when the whole file is read.
    let substitute = |node: &mut Node| {
        if context.interpolates {
            interpolate::interpolate(node, super::Dialect::Stack, &lookup, &mut Vec::new())
        } else {
            Ok(())
        }
    };
    let located = |problem: ComposeError| problem.in_file(&file.name);
    let (top, _) = read::read_document(&file.text)
        .map_err(|problem| super::with_cause(located(problem), std::slice::from_ref(file)))?;
    for Entry { key, mut node, .. } in top {
        match key.as_str() {
            "services" => all.extend(extends_references(node, &substitute)),
            // Ignore the includes of a file that is only extended.
            "include" if !file.is_base => {
                let found = substitute(&mut node).and_then(|()| include_references(&node));
                let located = |problem: ComposeError| problem.within("include").in_file(&file.name);
                all.extend(found.map_err(located)?);
            }
            _ => {}
        }
    }
    Ok(all)
}

/// Returns the files named under `extends`. Syntax errors are reported later, when the services are
/// parsed.
fn extends_references(
    services: Node,
    substitute: &dyn Fn(&mut Node) -> Result<(), ComposeError>,
) -> Vec<FileReference> {
    let entries = |node: Node| match node.value {
        Value::Map(entries) => entries,
        _ => Vec::new(),
    };
    let services = entries(services).into_iter();
    let keys = services.flat_map(|service| entries(service.node));
    let extends = keys.filter(|key| key.key == "extends");
    let named = extends.filter_map(|mut extends| {
        substitute(&mut extends.node).ok()?;
        let (position, path) = Base::read(&extends.node).ok()?.file?;
        Some(FileReference {
            position,
            base_dir: parent(&path).to_owned(),
            path,
            env_files: Vec::new(),
            is_first: true,
            is_base: true,
        })
    });
    named.collect()
}

/// Parses `include`: a list of paths, or of mappings with one or more paths. The paths of one
/// mapping form one application. Its directory is `project_directory`, or else that of its first
/// file.
fn include_references(node: &Node) -> Result<Vec<FileReference>, ComposeError> {
    const KEYS: &[&str] = &["path", "project_directory", "env_file"];
    node.reject_merge_tag()?;
    let mut all = Vec::new();
    for item in node.items()? {
        let mut paths = Vec::new();
        let mut base_dir = None;
        let mut env_files = Vec::new();
        match &item.value {
            Value::Map(entries) => {
                for entry in entries {
                    match entry.key.as_str() {
                        "path" => paths = read_strings(&entry.node)?,
                        "project_directory" => base_dir = Some(entry.node.text()?.to_owned()),
                        "env_file" => env_files = read_strings(&entry.node)?,
                        _ => handle_unknown_key(entry, KEYS, &[], &mut DroppedKeys::new())?,
                    }
                }
            }
            _ => paths.push((item.position, item.text()?.to_owned())),
        }
        let first = paths.first().map_or(".", |(_, path)| parent(path));
        let base_dir = base_dir.unwrap_or_else(|| first.to_owned());
        let files = paths.into_iter().enumerate();
        all.extend(files.map(|(number, (position, path))| FileReference {
            position,
            path,
            base_dir: base_dir.clone(),
            env_files: env_files.clone(),
            is_first: number == 0,
            is_base: false,
        }));
    }
    Ok(all)
}

/// Reads a string or a list of strings, with their positions.
fn read_strings(node: &Node) -> Result<Vec<(Position, String)>, ComposeError> {
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        _ => std::slice::from_ref(node),
    };
    let text = |item: &Node| Ok((item.position, item.text()?.to_owned()));
    items.iter().map(text).collect()
}

/// Returns a file's directory.
fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((dir, _)) => dir,
        None => ".",
    }
}
