//! Prints rows of named fields as a table, through a template, or as one JSON object per line.

use crate::exit::{self, CliResult, Exit};
use crate::table;
use crate::template::{Scope, Template};
use skep_templates::json::Value;

/// The columns and default templates of a listing.
pub struct Listing {
    /// The Go type name used in template errors.
    pub row_type: &'static str,
    /// The default table's template, without the word `table`.
    pub columns: &'static str,
    /// The template for `--quiet`.
    pub quiet: &'static str,
    /// Headers by field.
    pub headers: &'static [(&'static str, &'static str)],
}

/// A listing's template failed, with Go's message.
#[derive(Debug)]
pub enum TemplateError {
    Parse(String),
    Execute(String),
}

/// Docker's listings report both stages as parsing errors.
impl From<TemplateError> for Exit {
    fn from(error: TemplateError) -> Self {
        let (TemplateError::Parse(message) | TemplateError::Execute(message)) = error;
        Self::failure(format!("template parsing error: {message}"))
    }
}

/// A row under construction.
#[derive(Default)]
pub struct Row {
    columns: Vec<(String, Value)>,
}

impl Row {
    pub fn new() -> Self {
        Self {
            columns: Vec::new(),
        }
    }

    pub fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.columns.push((field.to_owned(), value.into()));
        self
    }

    /// Adds the `ID` column, shortened if `truncate` is set.
    pub fn id(self, id: &str, truncate: bool) -> Self {
        let shown = if truncate {
            short_id(id)
        } else {
            id.to_owned()
        };
        self.with("ID", shown)
    }

    /// Adds the `Labels` column, and the labels that `.Label` looks up in a template.
    pub fn with_labels(self, labels: &skep_model::Labels) -> Self {
        let entry = |(key, value): (&String, &String)| (key.clone(), Value::String(value.clone()));
        let pairs: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        self.with("Labels", pairs.join(","))
            .with("\0labels", Value::Map(labels.iter().map(entry).collect()))
    }

    /// Finishes the row with its fields sorted by name, as in Docker's JSON.
    pub fn build(mut self) -> Value {
        self.columns.sort_by(|a, b| a.0.cmp(&b.0));
        Value::Map(self.columns)
    }
}

impl Listing {
    /// Returns the requested format, or the default one.
    pub fn resolve_format(&self, format: &str, quiet: bool) -> String {
        match format {
            "" | "table" if quiet => self.quiet.to_owned(),
            "" | "table" => format!("table {}", self.columns),
            other => other.to_owned(),
        }
    }

    /// Prints rows in a chosen format.
    pub fn print(&self, format: &str, rows: &[Value]) -> CliResult {
        exit::print(&self.render(format, rows)?)
    }

    pub fn render(&self, format: &str, rows: &[Value]) -> Result<String, TemplateError> {
        let (is_table, template) = match format {
            "json" => (false, "{{json .}}".to_owned()),
            _ => match format.strip_prefix("table") {
                Some(rest) => (true, unescape(rest)),
                None => (false, unescape(format)),
            },
        };
        let template = Template::parse(&template).map_err(TemplateError::Parse)?;
        let mut text = String::new();
        if is_table {
            let headers = Value::Map(
                self.headers
                    .iter()
                    .map(|(field, header)| ((*field).to_owned(), (*header).into()))
                    .collect(),
            );
            text = template
                .execute(&headers, Scope::header())
                .map_err(TemplateError::Execute)?
                + "\n";
        }
        for row in rows {
            text += &template
                .execute(row, Scope::row(self.row_type))
                .map_err(TemplateError::Execute)?;
            text.push('\n');
        }
        Ok(if is_table {
            table::align(&text, 10, 3)
        } else {
            text
        })
    }
}

/// Trims spaces and expands the `\t` and `\n` escapes.
fn unescape(format: &str) -> String {
    format
        .trim_matches(' ')
        .replace("\\t", "\t")
        .replace("\\n", "\n")
}

/// Parses `--format` for a single document: `json` or a template.
pub fn document_template(format: &str) -> CliResult<Template> {
    let source = if format == "json" {
        "{{json .}}"
    } else {
        format
    };
    Template::parse(source).map_err(|e| Exit::with_code(64, format!("template parsing error: {e}")))
}

/// Returns the first 12 characters of an ID, without its algorithm prefix.
pub fn short_id(id: &str) -> String {
    let id = id.split_once(':').map_or(id, |(_, hex)| hex);
    id.chars().take(12).collect()
}

/// Truncates text to `width` characters, ending in an ellipsis if it was cut.
pub fn ellipsis(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    let mut short: String = text.chars().take(width.saturating_sub(1)).collect();
    short.push('…');
    short
}

/// Joins a host and port, with brackets around an IPv6 address: `[::]:80`.
pub fn join_host_port(host: &str, port: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: Listing = Listing {
        row_type: "formatter.thingContext",
        columns: "{{.ID}}\t{{.Name}}",
        quiet: "{{.ID}}",
        headers: &[("ID", "ID"), ("Name", "NAME"), ("Labels", "LABELS")],
    };

    fn rows() -> Vec<Value> {
        let labels = [("b".into(), "2".into()), ("a".into(), "1".into())].into();
        vec![
            Row::new()
                .with("Name", "n")
                .with("ID", "i")
                .with_labels(&labels)
                .build(),
        ]
    }

    #[test]
    fn tables_templates_quiet_and_json() {
        let text = |format: &str, quiet| {
            LISTING
                .render(&LISTING.resolve_format(format, quiet), &rows())
                .unwrap()
        };
        assert_eq!(text("", false), "ID        NAME\ni         n\n");
        assert_eq!(text("", true), "i\n");
        assert_eq!(
            text("json", false),
            "{\"ID\":\"i\",\"Labels\":\"a=1,b=2\",\"Name\":\"n\"}\n"
        );
        assert_eq!(
            text(r#"table {{upper .Name}}\t{{.Label "a"}}"#, false),
            "NAME      a\nN         1\n"
        );
        assert_eq!(text("{{.Name}}: {{.Labels}}", false), "n: a=1,b=2\n");
    }

    #[test]
    fn a_template_error_names_the_unknown_field() {
        let e = Exit::from(LISTING.render("{{.Foo}}", &rows()).unwrap_err());
        assert_eq!(
            e.message,
            r#"template parsing error: template: :1:2: executing "" at <.Foo>: can't evaluate field Foo in type *formatter.thingContext"#
        );
    }

    #[test]
    fn shortening() {
        assert_eq!(short_id("sha256:0123456789abcdef"), "0123456789ab");
        assert_eq!(ellipsis("abcdef", 4), "abc…");
        assert_eq!(ellipsis("abcd", 4), "abcd");
    }
}
