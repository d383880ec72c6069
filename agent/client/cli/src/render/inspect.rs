//! Prints the daemon's JSON of objects, indented, or through a template.

use skep_client::routes::objects::{InspectOptions, ObjectType};
use skep_client::{Client, RequestResult};
use skep_console::exit::{self, CliResult, Exit};
use skep_console::format::document_template;
use skep_console::template::Scope;
use skep_templates::json::{self, Value};

pub(crate) const FLAGS: &str = "f format string Format output using a template, or json";

/// Prints one document per name. Failures are reported at the end.
pub(crate) fn print_each(
    format: &str,
    names: &[String],
    fetch: impl Fn(&str) -> RequestResult<(String, Scope)>,
) -> CliResult {
    let template = match format {
        "" => None,
        format => Some(document_template(format)?),
    };
    let mut texts = Vec::new();
    let mut rendered = String::new();
    let mut failures = Vec::new();
    for name in names {
        match fetch(name) {
            Err(error) => failures.push(error.to_string()),
            Ok((text, scope)) => match &template {
                None => texts.push(text.trim().to_owned()),
                Some(template) => {
                    let document = Value::parse(text.as_bytes())
                        .map_err(|e| Exit::failure(format!("unable to read inspect data: {e}")))?;
                    match template.execute(&document, scope) {
                        Ok(line) => rendered += &(line + "\n"),
                        Err(e) => {
                            exit::print(if rendered.is_empty() { "\n" } else { &rendered })?;
                            return Err(Exit::failure(format!("template parsing error: {e}")));
                        }
                    }
                }
            },
        }
    }
    match &template {
        Some(_) if rendered.is_empty() => exit::print_line("")?,
        Some(_) => exit::print(&rendered)?,
        None => exit::print_line(&json::indent(&format!("[{}]", texts.join(","))))?,
    }
    Exit::from_failures(failures)
}

/// Runs [`print_each`] for one type of object.
pub(crate) fn print(
    client: &Client,
    object_type: ObjectType,
    names: &[String],
    format: &str,
    options: &InspectOptions,
) -> CliResult {
    print_each(format, names, |name| {
        fetch(client, object_type, name, options)
    })
}

/// Returns an object's JSON, and how a template reads it.
pub(crate) fn fetch(
    client: &Client,
    object_type: ObjectType,
    name: &str,
    options: &InspectOptions,
) -> RequestResult<(String, Scope)> {
    // Docker's templates take the timestamps of these types for strings, and those of the others for times.
    let scope = match object_type {
        ObjectType::Container | ObjectType::Image | ObjectType::Volume | ObjectType::Plugin => {
            Scope::document()
        }
        _ => Scope::typed_document(),
    };
    Ok((client.inspect_object(object_type, name, options)?, scope))
}
