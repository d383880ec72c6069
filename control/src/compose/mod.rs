//! Stack files: what `docker stack` reads, in the words of Docker's client and
//! of today's Compose Specification.
//!
//! Owns: reading YAML, filling in variables, merging several files, and the
//! long form of everything that has a short one. Invariant: the same files,
//! folder and environment give the same stack; every refusal names the file,
//! the line, the column, the field, and a way out. Does not know: files and
//! processes. Who has them gives texts, hears which files services name
//! ([`Draft::named_files`]), and gives those too.
//!
//! | module | does |
//! |---|---|
//! | `encoding`, `yaml` | bytes become text, and text becomes YAML events |
//! | `read`, `node` | YAML becomes a tree whose values know where they stand |
//! | `interpolate`, `dotenv`, `envfile` | variables |
//! | `include`, `select` | other files; which services there are |
//! | `words`, `beyond` | keys of other Compose files, and those of this cluster alone |
//! | `model`, `part` | what there is; how each part is read, merged and printed |
//! | `settle` | what only the whole file and its surroundings tell |
//! | `specs` | what the cluster is asked for |

mod beyond;
mod dotenv;
mod encoding;
mod envfile;
mod include;
mod interpolate;
mod model;
mod mounts;
mod node;
mod part;
mod ports;
mod print;
mod problem;
mod read;
mod references;
mod replace;
mod scalar;
mod security;
mod select;
mod settle;
mod shell;
mod specs;
mod value;
mod words;
mod yaml;

#[cfg(test)]
mod tests;

pub use encoding::decode;
pub use include::{Fetch, with_included};
pub use model::*;
pub use mounts::{Bind, Cluster, ImageOptions, Mount, Mounts, Tmpfs, VolumeOptions};
pub use ports::{HostIp, Port, Ports};
pub use problem::{Place, Problem};
pub use read::FILE_BYTES_MAX;
pub use references::{Mode, Reference, References};
pub use security::SecurityOption;
pub use specs::{IMAGE_LABEL, NAMESPACE_LABEL, NewFile, Specs};
pub use value::{
    Attachments, Bytes, Command, Dependencies, Dependency, Duration, EnvFile, EnvFiles,
    Environment, External, Hosts, Pairs, Ratio, Scalar, Size, Test, Texts, Ulimit, Variable,
};
pub use words::Ineffective;

use node::{Entry, Node, Value};
use part::Part;
use select::{Bases, Selection};
use std::collections::{BTreeMap, BTreeSet};

/// One stack file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct File {
    /// As the user calls it; for messages.
    pub name: String,
    pub text: String,
    /// Where its paths start from, if not where those of the first file do.
    pub folder: Option<String>,
    /// Variables that it has where the environment does not set them.
    pub variables: BTreeMap<String, String>,
    /// As many files before it, from the first on, are of other applications: what
    /// it resets or overrides stays as it is there.
    pub apart: usize,
    /// It is no part of the stack: services of other files extend its own. Its
    /// name is its absolute path.
    pub is_base: bool,
}

/// The variable of the environment that names active profiles, with commas
/// between; `*`: all.
pub const PROFILES: &str = "COMPOSE_PROFILES";

/// What a stack file may refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// The absolute folder that relative paths start from.
    pub folder: String,
    /// The client's variables.
    pub environment: BTreeMap<String, String>,
    /// Whether variables in the files are filled in.
    pub interpolates: bool,
}

impl Surroundings {
    /// Adds the variables of a `.env` file that the environment does not set.
    pub fn add_dot_env(&mut self, file: &File) -> Result<(), Problem> {
        self.read_dot_env(file).map(|_warnings| ())
    }

    /// As [`Self::add_dot_env`], and returns the warnings about the file.
    pub fn read_dot_env(&mut self, file: &File) -> Result<Vec<String>, Problem> {
        let mut read = dotenv::parse(&file.text, &|name| self.variable(name))
            .map_err(|problem| problem.of_file(&file.name))?;
        read.variables.append(&mut self.environment);
        self.environment = read.variables;
        let warnings = read.skipped.into_iter().chain(read.warnings);
        Ok(warnings
            .map(|of| of.of_file(&file.name).to_string())
            .collect())
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.environment.get(name).cloned()
    }

    /// What one file sees: its own folder, and its own variables below the others.
    fn of(&self, file: &File) -> Self {
        let mut environment = file.variables.clone();
        environment.extend(self.environment.clone());
        Self {
            folder: file.folder.as_ref().unwrap_or(&self.folder).clone(),
            environment,
            interpolates: self.interpolates,
        }
    }
}

/// What is worth a word though the files are sound.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks {
    pub warnings: Vec<String>,
    /// What the stack says, but not when it is printed.
    pub unprintable: Vec<String>,
    pub ineffective: Ineffective,
}

/// What one file says of the stack.
#[derive(Clone, Debug)]
struct Layer {
    name: String,
    stack: Stack,
    /// Its own.
    surroundings: Surroundings,
}

/// Files that were read, and may yet need others.
#[derive(Clone, Debug)]
pub struct Draft {
    files: Vec<Layer>,
    /// The same files, to find the places of problems.
    sources: Vec<(String, Node)>,
    remarks: Remarks,
    left_out: BTreeSet<String>,
}

/// A stack, of however many files.
#[derive(Clone, Debug)]
pub struct Loaded {
    pub stack: Stack,
    pub remarks: Remarks,
    sources: Vec<(String, Node)>,
    /// Services of no active profile.
    left_out: BTreeSet<String>,
}

/// Reads stack files; the first decides on nothing but the order. What they
/// include and extend is to be among them: see [`with_included`].
pub fn read(files: &[File], surroundings: Surroundings) -> Result<Draft, Problem> {
    let mut draft = read_all(files, surroundings).map_err(|problem| with_cause(problem, files))?;
    let false_spaces = files.iter().filter_map(false_space);
    let warnings = &mut draft.remarks.warnings;
    warnings.extend(false_spaces.map(|problem| problem.to_string()));
    Ok(draft)
}

fn false_space(file: &File) -> Option<Problem> {
    encoding::false_space(&file.text).map(|problem| problem.of_file(&file.name))
}

/// An invisible character makes the parser report something else, so name it too.
fn with_cause(problem: Problem, files: &[File]) -> Problem {
    let file = files.iter().find(|file| file.name == problem.file);
    match file.and_then(false_space) {
        Some(cause) => problem.followed_by(&cause),
        None => problem,
    }
}

fn read_all(files: &[File], surroundings: Surroundings) -> Result<Draft, Problem> {
    let mut draft = Draft {
        files: Vec::new(),
        sources: Vec::new(),
        remarks: Remarks::default(),
        left_out: BTreeSet::new(),
    };
    let mut bases = Bases::new();
    let parsed = parse_all(files, &surroundings, &mut draft.remarks)?;
    for (file, top, selection) in parsed {
        draft.left_out.extend(selection.left_out.iter().cloned());
        let surroundings = surroundings.of(file);
        let apart = files.iter().take(file.apart);
        let apart = apart.filter(|file| !file.is_base).count();
        let earlier = draft.files.iter_mut().skip(apart);
        for layer in earlier.filter(|_| !file.is_base) {
            for path in &selection.replaced {
                layer.stack.forget(path);
            }
        }
        // What a base says beside its services is nobody's.
        let mut unheard = Remarks::default();
        let remarks = match file.is_base {
            true => &mut unheard,
            false => &mut draft.remarks,
        };
        let stack = make(file, &top, selection, &surroundings, &bases, remarks);
        if file.is_base {
            let sources = [(file.name.clone(), top)];
            let located = |problem: Problem| problem.of_file(&file.name).located(&sources);
            bases.insert(file.name.clone(), stack.map_err(located)?.services);
            let dropped = &mut draft.remarks.ineffective.dropped;
            dropped.append(&mut unheard.ineffective.dropped);
            continue;
        }
        draft.sources.push((file.name.clone(), top));
        let located = |problem: Problem| problem.of_file(&file.name).located(&draft.sources);
        draft.files.push(Layer {
            name: file.name.clone(),
            stack: stack.map_err(located)?,
            surroundings,
        });
    }
    settle::version(&mut draft.files, &draft.sources)?;
    Ok(draft)
}

/// The stack of one file, as far as that alone tells.
fn make(
    file: &File,
    top: &Node,
    selection: Selection,
    surroundings: &Surroundings,
    bases: &Bases,
    remarks: &mut Remarks,
) -> Result<Stack, Problem> {
    let mut stack = Stack::read(top, &mut remarks.ineffective.dropped)?;
    let folder = &surroundings.folder;
    let selected = selection.apply(&mut stack, bases, folder);
    selected.map_err(|problem| problem.within("services"))?;
    settle::file(&mut stack, surroundings, remarks)?;
    if file.folder.is_none() {
        return Ok(stack);
    }
    // The other files know neither its folder nor its variables.
    for service in stack.services.values_mut() {
        for file in &mut service.env_file.0 {
            file.path = settle::absolute(folder, &file.path);
        }
        for path in &mut service.label_file.0 {
            *path = settle::absolute(folder, path);
        }
        for option in &mut service.security_opt {
            option.start_from(folder);
        }
        let environment = service.environment.0.iter_mut();
        for (name, value) in environment.filter(|(_, value)| value.is_none()) {
            *value = surroundings.variable(name);
        }
    }
    Ok(stack)
}

/// The files' values, and which of their services there are: all of them say that
/// together.
fn parse_all<'a>(
    files: &'a [File],
    surroundings: &Surroundings,
    remarks: &mut Remarks,
) -> Result<Vec<(&'a File, Node, Selection)>, Problem> {
    let mut parsed: Vec<(&File, Node, Selection)> = Vec::new();
    for file in files {
        let (top, selection) = parse(file, &surroundings.of(file), remarks)
            .map_err(|problem| problem.of_file(&file.name))?;
        let earlier = parsed.iter_mut().skip(file.apart);
        for (_, _, earlier) in earlier.filter(|_| !file.is_base) {
            selection.replace_profiles(earlier);
        }
        parsed.push((file, top, selection));
    }
    let active = surroundings.variable(PROFILES).unwrap_or_default();
    let own = parsed.iter().filter(|(file, ..)| !file.is_base);
    let left_out = select::left_out(own.map(|(_, _, selection)| selection), &active);
    if left_out.is_empty() {
        return Ok(parsed);
    }
    let names: Vec<&str> = left_out.iter().map(String::as_str).collect();
    remarks.warnings.push(format!(
        "left out, for none of their profiles is active (--profile, or {PROFILES}): {}",
        names.join(", ")
    ));
    for (_, _, selection) in parsed.iter_mut().filter(|(file, ..)| !file.is_base) {
        selection.left_out.clone_from(&left_out);
    }
    Ok(parsed)
}

/// A file's values with their variables filled in, in the words of stack files.
fn parse(
    file: &File,
    surroundings: &Surroundings,
    remarks: &mut Remarks,
) -> Result<(Node, Selection), Problem> {
    let mut selection = Selection::default();
    let (entries, more) = read::document(&file.text)?;
    let mut top = Node {
        place: Place { line: 1, column: 1 },
        value: Value::Map(entries),
        ..Node::default()
    };
    let ignored = "only the first YAML document is read, as by docker stack, so the rest is \
        ignored: merge it into the first, or move it to a second file";
    let mut warnings = Vec::from_iter(more.map(|place| Problem::new(place, ignored)));
    if surroundings.interpolates {
        let lookup = |name: &str| surroundings.variable(name);
        interpolate::interpolate(&mut top, &lookup, &mut warnings)?;
    }
    let located = warnings.into_iter().map(|of| of.of_file(&file.name));
    remarks.warnings.extend(located.map(|of| of.to_string()));
    if let Value::Map(entries) = &mut top.value {
        let asked = beyond::Asked::of(entries)?;
        // What it names was read before.
        entries.retain(|entry| entry.key != "include");
        let services = section(entries, "services");
        selection = Selection::take(services).map_err(|problem| problem.within("services"))?;
        for service in services {
            words::translate(&mut service.node, asked, &mut remarks.ineffective)
                .map_err(|problem| problem.within(&service.key).within("services"))?;
        }
    }
    selection.replaced.extend(replace::take(&mut top)?);
    Ok((top, selection))
}

/// The entries of one part of the file.
fn section<'a>(top: &'a mut [Entry], name: &str) -> &'a mut [Entry] {
    match top.iter_mut().find(|entry| entry.key == name) {
        Some(Entry {
            node:
                Node {
                    value: Value::Map(entries),
                    ..
                },
            ..
        }) => entries,
        _ => &mut [],
    }
}

impl Draft {
    /// The files that services name, of variables, labels and rights, as absolute
    /// paths.
    pub fn named_files(&self) -> impl Iterator<Item = String> {
        self.files.iter().flat_map(|layer| {
            let services = layer.stack.services.values();
            let files = services.flat_map(Service::named_files);
            files.map(move |path| settle::absolute(&layer.surroundings.folder, path))
        })
    }

    /// The whole stack, given the text of each of [`Self::named_files`], or why
    /// there is none.
    pub fn finish(
        self,
        read: &BTreeMap<String, Result<String, String>>,
    ) -> Result<Loaded, Problem> {
        let mut whole: Option<Stack> = None;
        let mut remarks = self.remarks;
        for layer in self.files {
            let mut stack = layer.stack;
            for (service_name, service) in &mut stack.services {
                let warnings = &mut remarks.warnings;
                settle::named_files(service, &layer.surroundings, read, warnings).map_err(
                    |problem| {
                        let problem = problem.within(service_name).within("services");
                        problem.of_file(&layer.name).located(&self.sources)
                    },
                )?;
            }
            match &mut whole {
                Some(whole) => whole.add(stack),
                None => whole = Some(stack),
            }
        }
        let mut stack = whole.unwrap_or_default();
        let names = stack.services.keys().cloned().collect();
        for service in stack.services.values_mut() {
            beyond::wait(service, &names);
        }
        remarks.warnings.extend(specs::passed_over(&stack));
        remarks.warnings.extend(specs::discarded(&stack));
        // Several services may share a file or an anchor.
        let mut seen = BTreeSet::new();
        remarks
            .warnings
            .retain(|warning| seen.insert(warning.clone()));
        Ok(Loaded {
            stack,
            remarks,
            sources: self.sources,
            left_out: self.left_out,
        })
    }
}

impl Loaded {
    /// What the cluster is asked for when the stack is deployed as `name`.
    pub fn specs(&self, name: &str) -> Result<Specs, Problem> {
        let specs = specs::specs(&self.stack, &self.left_out, name);
        specs.map_err(|problem| problem.located(&self.sources))
    }
}

impl Service {
    /// As they stand in the stack file.
    fn named_files(&self) -> impl Iterator<Item = &str> {
        let variables = self.env_file.0.iter().map(|file| file.path.as_str());
        let labels = self.label_file.0.iter().map(String::as_str);
        let rights = self.security_opt.iter().filter_map(SecurityOption::file);
        variables.chain(labels).chain(rights)
    }
}

impl Stack {
    /// Lays a later file's stack over this one: services are merged, everything
    /// else is replaced by name.
    fn add(&mut self, over: Self) {
        self.services.lay_over(over.services);
        self.networks.extend(over.networks);
        self.volumes.extend(over.volumes);
        self.secrets.extend(over.secrets);
        self.configs.extend(over.configs);
    }

    /// The stack as a file, in the long form of everything, to the letter as
    /// Docker's client prints it.
    pub fn to_yaml(&self) -> String {
        let mut top = self.print();
        if let Value::Map(entries) = &mut top
            && self.services.is_empty()
        {
            let services = Entry {
                key: "services".to_owned(),
                node: Value::Map(Vec::new()).into(),
                ..Entry::default()
            };
            entries.insert(1, services);
        }
        print::document(&top)
    }
}
