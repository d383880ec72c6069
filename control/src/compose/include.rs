//! Loads the files that stack files reference with `include` and `extends`.
//!
//! A referenced file is ordered before the file that names it, and its paths are relative to its
//! own directory. An included file may have its own variables and becomes part of the stack; the
//! including file is merged over it. From an `extends` file, only the extended services are used.

use super::node::{Entry, Node, Value};
use super::part::{Dropped, unknown};
use super::problem::{Place, Problem};
use super::select::Base;
use super::{File, PROFILES, Surroundings, dotenv, interpolate, read, resolve};
use std::collections::BTreeMap;

/// Maximum number of files in a stack. The largest public stacks have ten.
const FILES_MAX: usize = 100;

/// Reads a file by its absolute path.
pub type Fetch<'a> = dyn FnMut(&str) -> Result<String, String> + 'a;

/// Returns `files` and everything they include or extend, in the order that [`super::read`]
/// expects.
///
/// # Errors
/// A file is unreadable or includes itself. The error gives the position of the reference.
pub fn with_included(
    files: Vec<File>,
    surroundings: &Surroundings,
    fetch: &mut Fetch<'_>,
) -> Result<Vec<File>, Problem> {
    let mut all = Vec::new();
    for file in files {
        add(file, surroundings, fetch, &mut Vec::new(), &mut all)?;
    }
    Ok(all)
}

/// Appends the files that `file` references, then `file` itself. `above` is the chain of including
/// files.
fn add(
    file: File,
    surroundings: &Surroundings,
    fetch: &mut Fetch<'_>,
    above: &mut Vec<String>,
    all: &mut Vec<File>,
) -> Result<(), Problem> {
    let own = surroundings.of(&file);
    let mut apart = all.len();
    for other in named(&file, &own)? {
        if other.is_first {
            apart = all.len();
        }
        let name = resolve::absolute(&own.folder, &resolve::in_home(&other.path, &own));
        let (word, verb) = word(other.is_base);
        let wrong = |what: String| {
            let problem = Problem::new(other.place, what).within(word);
            Err(problem.of_file(&file.name))
        };
        if above.contains(&name) {
            return wrong(format!("{name} {verb} itself"));
        }
        if other.is_base && all.iter().any(|of| of.is_base && of.name == name) {
            continue;
        }
        if all.len() + above.len() >= FILES_MAX {
            return wrong(format!("a stack has at most {FILES_MAX} files"));
        }
        let text = match fetch(&name) {
            Ok(text) => text,
            Err(why) => return wrong(format!("open {name}: {why}")),
        };
        let folder = resolve::absolute(&own.folder, &resolve::in_home(&other.from, &own));
        let mut variables = match other.is_base {
            true => BTreeMap::new(),
            false => variables(&file.name, &other, &folder, &own, fetch)?,
        };
        variables.extend(file.variables.clone());
        let next = File {
            folder: Some(folder),
            variables,
            name: name.clone(),
            text,
            apart,
            is_base: other.is_base,
        };
        above.push(name);
        add(next, surroundings, fetch, above, all)?;
        above.pop();
    }
    all.push(file);
    Ok(())
}

/// Returns an included file's default variables: those in its `env_file` files or, without any, in
/// the `.env` of its project directory. `name` and `own` belong to the including file.
fn variables(
    name: &str,
    included: &Named,
    folder: &str,
    own: &Surroundings,
    fetch: &mut Fetch<'_>,
) -> Result<BTreeMap<String, String>, Problem> {
    let mut texts = Vec::new();
    for (place, path) in &included.env_files {
        let path = resolve::absolute(&own.folder, &resolve::in_home(path, own));
        let text = fetch(&path).map_err(|why| {
            let problem = Problem::new(*place, format!("open {path}: {why}"));
            problem.within("env_file").within("include").of_file(name)
        })?;
        texts.push((path, text));
    }
    if included.env_files.is_empty() {
        let path = resolve::absolute(folder, ".env");
        // The default `.env` is optional.
        texts.extend(fetch(&path).ok().map(|text| (path, text)));
    }
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for (path, text) in texts {
        let known = |name: &str| {
            let earlier = || variables.get(name).cloned();
            own.variable(name).or_else(earlier)
        };
        let pairs = dotenv::parse(&text, &known).and_then(dotenv::DotEnv::complete);
        variables.extend(pairs.map_err(|problem| problem.of_file(&path))?.variables);
    }
    // Active profiles are set for the whole stack, not per file.
    variables.remove(PROFILES);
    Ok(variables)
}

/// Returns the key and the verb that error messages use for this kind of reference.
fn word(is_base: bool) -> (&'static str, &'static str) {
    match is_base {
        true => ("extends", "extends"),
        false => ("include", "includes"),
    }
}

/// A reference to another file.
struct Named {
    place: Place,
    path: String,
    /// The directory that its paths are relative to.
    from: String,
    /// Its own env files, each with the position where it is named.
    env_files: Vec<(Place, String)>,
    /// It is the first file of an application, which the following files belong to.
    is_first: bool,
    is_base: bool,
}

/// Returns the files that `file` includes or extends.
fn named(file: &File, surroundings: &Surroundings) -> Result<Vec<Named>, Problem> {
    let mut all = Vec::new();
    let says = |word: &str| file.text.contains(word);
    if !says("include") && !says("extends") {
        return Ok(all);
    }
    let lookup = |name: &str| surroundings.variable(name);
    // The warnings are collected when the whole file is read.
    let fill = |node: &mut Node| match surroundings.interpolates {
        true => interpolate::interpolate(node, &lookup, &mut Vec::new()),
        false => Ok(()),
    };
    let located = |problem: Problem| problem.of_file(&file.name);
    let (top, _) = read::document(&file.text)
        .map_err(|problem| super::with_cause(located(problem), std::slice::from_ref(file)))?;
    for Entry { key, mut node, .. } in top {
        match key.as_str() {
            "services" => all.extend(extended(node, &fill)),
            // Ignore the includes of a file that is only extended.
            "include" if !file.is_base => {
                let found = fill(&mut node).and_then(|()| included(&node));
                let located = |problem: Problem| problem.within("include").of_file(&file.name);
                all.extend(found.map_err(located)?);
            }
            _ => {}
        }
    }
    Ok(all)
}

/// Returns the files named under `extends`. Syntax errors are reported later, when the services are
/// parsed.
fn extended(services: Node, fill: &dyn Fn(&mut Node) -> Result<(), Problem>) -> Vec<Named> {
    let entries = |node: Node| match node.value {
        Value::Map(entries) => entries,
        _ => Vec::new(),
    };
    let services = entries(services).into_iter();
    let words = services.flat_map(|service| entries(service.node));
    let extends = words.filter(|word| word.key == "extends");
    let named = extends.filter_map(|mut extends| {
        fill(&mut extends.node).ok()?;
        let (place, path) = Base::read(&extends.node).ok()?.file?;
        Some(Named {
            place,
            from: parent(&path).to_owned(),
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
fn included(stated: &Node) -> Result<Vec<Named>, Problem> {
    const WORDS: &[&str] = &["path", "project_directory", "env_file"];
    stated.merges()?;
    let mut all = Vec::new();
    for item in stated.items()? {
        let (mut paths, mut from, mut env_files) = (Vec::new(), None, Vec::new());
        match &item.value {
            Value::Map(entries) => {
                for entry in entries {
                    match entry.key.as_str() {
                        "path" => paths = texts(&entry.node)?,
                        "project_directory" => from = Some(entry.node.text()?.to_owned()),
                        "env_file" => env_files = texts(&entry.node)?,
                        _ => unknown(entry, WORDS, &[], &mut Dropped::new())?,
                    }
                }
            }
            _ => paths.push((item.place, item.text()?.to_owned())),
        }
        let first = paths.first().map_or(".", |(_, path)| parent(path));
        let from = from.unwrap_or_else(|| first.to_owned());
        let files = paths.into_iter().enumerate();
        all.extend(files.map(|(number, (place, path))| Named {
            place,
            path,
            from: from.clone(),
            env_files: env_files.clone(),
            is_first: number == 0,
            is_base: false,
        }));
    }
    Ok(all)
}

/// Reads a string or a list of strings, with their positions.
fn texts(node: &Node) -> Result<Vec<(Place, String)>, Problem> {
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        _ => std::slice::from_ref(node),
    };
    let text = |item: &Node| Ok((item.place, item.text()?.to_owned()));
    items.iter().map(text).collect()
}

/// Returns a file's directory.
fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((folder, _)) => folder,
        None => ".",
    }
}
