//! Parses and renders a catalogue template: connects Go's template language to the functions.

use super::data::{self, Scratch};
use super::functions::{Arguments, FUNCTIONS, Outcome, Work, map};
use super::lookup::{Index, struct_fields};
use super::patterns::Patterns;
use super::{Catalog, Reader, text};
use skep_templates::golang::{Context, Missing, Template, check_arity, kind};
use skep_templates::json::Value;
use std::cell::RefCell;

/// Maximum size of a rendered file, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 4 << 20;
/// The work of one rendering, in bytes that it reads or copies. The evaluator and the functions
/// each have this much. A template over 1,000 services and 5,000 tasks uses less than half.
const WORK_BYTES_MAX: usize = 48 << 20;

/// A parsed template.
#[derive(Debug)]
pub struct CatalogTemplate {
    template: Template,
    /// True if the source mentions the port of a task.
    uses_ports: bool,
}

impl CatalogTemplate {
    /// Parses a template.
    ///
    /// # Errors
    /// Returns the line and the cause of a syntax error or of an unknown function.
    pub fn parse(source: &str) -> Result<Self, String> {
        let names = FUNCTIONS.iter().flat_map(|(_, names)| names.iter());
        let parsed = Template::parse(source, &names.copied().collect::<Vec<_>>());
        Ok(Self {
            template: parsed.map_err(|error| plain(&error))?,
            uses_ports: source.contains(".Port") || source.contains(".Endpoint"),
        })
    }

    /// Renders the template.
    ///
    /// # Errors
    /// Returns the line and the cause if a function fails or a limit is reached.
    pub fn render(&self, catalog: &Catalog, reader: Reader<'_>) -> Result<String, String> {
        self.render_within(catalog, reader, WORK_BYTES_MAX)
    }

    pub(super) fn render_within(
        &self,
        catalog: &Catalog,
        reader: Reader<'_>,
        mut work: usize,
    ) -> Result<String, String> {
        let local = reader.task.node.to_string();
        let rendering = Rendering {
            index: Index::new(catalog, &local, reader.task, self.uses_ports),
            env: reader.env,
            work: Work::new(work),
            patterns: RefCell::default(),
            scratch: RefCell::default(),
        };
        let labels = reader.task.service_labels.iter();
        let data = reader.task.data(&map(labels.map(|(k, v)| (k, v.as_str()))));
        let rendered = self.template.execute_within(&data, &rendering, &mut work);
        rendered.map_err(|error| plain(&error.to_string()))
    }
}

/// Shortens Go's error, which has room for the name of a template.
fn plain(error: &str) -> String {
    let error = error.replacen("template: :", "line ", 1);
    let error = error.replacen("executing \"\": ", "", 1);
    error.replacen("executing \"\" ", "", 1)
}

/// The state of one rendering.
struct Rendering<'a> {
    index: Index<'a>,
    env: &'a [String],
    work: Work,
    patterns: RefCell<Patterns>,
    scratch: RefCell<Scratch>,
}

impl Rendering<'_> {
    fn env(&self, function: &str, given: Arguments<'_>) -> Outcome {
        let name = given.text(0)?;
        self.work.spend(self.env.len(), name.len() + 1)?;
        let mut all = self.env.iter().rev();
        let value = all.find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
        match value {
            None | Some("") if function == "mustEnv" => {
                Err("required environment variable is empty".to_owned())
            }
            _ => Ok(value.unwrap_or(given.text(1)?).into()),
        }
    }

    fn call_known(&self, name: &str, given: Arguments<'_>) -> Outcome {
        let work = &self.work;
        match name {
            "env" | "envOrDefault" | "mustEnv" => return self.env(name, given),
            "regexMatch" => return self.patterns.borrow_mut().is_match(given, work),
            "regexReplaceAll" => return self.patterns.borrow_mut().replace_all(given, work),
            "scratch" => return Ok(Scratch::handle()),
            _ => {}
        }
        if let Some(value) = self.index.call(name, given, work)? {
            return Ok(value);
        }
        if let Some(value) = text::call(name, given, work)? {
            return Ok(value);
        }
        // The evaluator runs `executeTemplate`, unless its first argument is not a name.
        data::call(name, given, work)?.ok_or_else(|| "expected a template's name".to_owned())
    }
}

impl Context for Rendering<'_> {
    fn absent(&self, missing: &Missing<'_>) -> Outcome {
        let name = missing.name;
        match (missing.of, struct_fields(missing.of)) {
            (_, Some(fields)) => Err(format!("no field {name} (use {})", fields.join(", "))),
            // A missing key of a map of strings reads as an empty string.
            (Value::Map(entries), _) => Ok(match entries.first() {
                None | Some((_, Value::String(_))) => "".into(),
                Some(_) => Value::Null,
            }),
            (Value::Null, _) => Ok(Value::Null),
            (other, _) => Err(format!(
                "can't evaluate field {name} in type {}",
                kind(other)
            )),
        }
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Option<Outcome> {
        let (counts, _) = FUNCTIONS.iter().find(|(_, names)| names.contains(&name))?;
        let expected = arguments.len().clamp(*counts.start(), *counts.end());
        let checked = check_arity(name, expected, arguments);
        Some(checked.and_then(|()| self.call_known(name, Arguments { values: arguments })))
    }

    fn method(&self, of: &Value, name: &str, with: &[Value]) -> Option<Outcome> {
        match (of, name, with) {
            (Value::List(_), "Contains", [wanted]) => Some(Ok(data::has(of, wanted).into())),
            _ if *of == Scratch::handle() => Some(
                self.scratch
                    .borrow_mut()
                    .call(name, Arguments { values: with }),
            ),
            _ => None,
        }
    }

    fn output_max(&self) -> usize {
        OUTPUT_BYTES_MAX
    }
}
