//! Node-level commands: `version`, `info`, `doctor`, `events`, `system df`, `system prune`, and
//! `system dial-stdio`, the proxy that runs on `ssh://` hosts.

mod df;
pub(super) mod doctor;
mod info;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;

use serde::Serialize;
use skep_types::system::{Actor, Component, Event, Version};

use crate::args::command::{Arity, Command, Invocation};
use crate::prune;
use crate::render::inspect;
use skep_client::document::{self, Document};
use skep_client::filters::Filters;
use skep_client::routes::system::EventOptions;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::format::document_template;
use skep_console::prompt;
use skep_console::stdcopy;
use skep_console::template::{Scope, Template};
use skep_console::time::Timestamp;
use skep_console::{table, units};
use skep_templates::json::Value;

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["version"],
        "[OPTIONS]",
        "Show the client and server versions",
        Arity::Exactly(0),
        &[inspect::FLAGS],
        version,
    ),
    Command::new(
        &["system info", "info"],
        "[OPTIONS]",
        "Display system-wide information",
        Arity::Exactly(0),
        &[inspect::FLAGS],
        info::run,
    ),
    Command::new(
        &["doctor"],
        "",
        "Diagnose problems with the node and suggest fixes",
        Arity::Exactly(0),
        &[],
        doctor::run,
    ),
    Command::new(
        &["system events", "events"],
        "[OPTIONS]",
        "Stream events in real time",
        Arity::Exactly(0),
        &["\
f filter filter Filter the output (type=…, event=…, container=…, …)
. format string Format output using a template, or json
. since string Show events since a timestamp or a relative time (such as 10m)
. until string Stream events until a timestamp or a relative time"],
        events,
    ),
    Command::new(
        &["system df"],
        "[OPTIONS]",
        "Show disk usage",
        Arity::Exactly(0),
        &["\
. format string Format output using a template, table TEMPLATE, or json
v verbose bool Show the usage of each object"],
        df::run,
    ),
    Command::new(
        &["system prune"],
        "[OPTIONS]",
        "Remove unused data",
        Arity::Exactly(0),
        &["\
a all bool Remove all unused images, not only dangling ones
. filter filter Remove only matching objects (label=…, until=…)
f force bool Do not prompt for confirmation
. volumes bool Also remove unused anonymous volumes"],
        prune,
    ),
    Command::new(
        &["system dial-stdio"],
        "",
        "Proxy standard input and output to the node's API",
        Arity::Exactly(0),
        &[],
        dial_stdio,
    ),
];

/// Prints the output of `skep --version`.
pub(crate) fn short_version(program: &str) -> CliResult {
    let version = skep_base::VERSION;
    exit::print_line(&match program {
        // Scripts parse this line.
        "docker" => format!("Docker version {version}, build skep"),
        _ => format!("{program} version {version}"),
    })
}

/// Go's name (`GOARCH`) for the architecture that this client was built for.
const ARCHITECTURE: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    b"x86" => "386",
    _ => std::env::consts::ARCH,
};

/// The default template of `version`: the client section, then the server's components.
const VERSION_TEMPLATE: &str = "\
Client:
 Version:\t{{.Client.Version}}
 API version:\t{{.Client.ApiVersion}}{{if ne .Client.ApiVersion .Client.DefaultAPIVersion}} (downgraded from {{.Client.DefaultAPIVersion}}){{end}}
 OS/Arch:\t{{.Client.Os}}/{{.Client.Arch}}
 Context:\t{{.Client.Context}}
{{- with .Server}}

Server:{{if .Platform.Name}} {{.Platform.Name}}{{end}}
{{- range .Components}}
 {{.Name}}:
{{- if eq .Name \"Engine\"}}
  Version:\t{{.Version}}
  API version:\t{{.Details.ApiVersion}} (minimum version {{.Details.MinAPIVersion}})
{{- if .Details.GoVersion}}
  Go version:\t{{.Details.GoVersion}}{{end}}
  Git commit:\t{{.Details.GitCommit}}
  Built:\t{{.Details.BuildTime}}
  OS/Arch:\t{{.Details.Os}}/{{.Details.Arch}}
  Experimental:\t{{.Details.Experimental}}
{{- else}}
  Version:\t{{.Version}}
{{- range $key, $value := .Details}}
  {{$key}}:\t{{$value}}
{{- end}}
{{- end}}
{{- end}}
{{- end}}
";

/// `.Client` in the template of `version`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ClientVersion {
    version: &'static str,
    /// The version negotiated with the server.
    api_version: String,
    #[serde(rename = "DefaultAPIVersion")]
    default_api_version: String,
    os: &'static str,
    arch: &'static str,
    context: &'static str,
}

fn version(inv: &Invocation) -> CliResult {
    let template = match inv.flags.str("format") {
        "" => Template::parse(VERSION_TEMPLATE).map_err(Exit::failure)?,
        format => document_template(format)?,
    };
    let default = skep_client::newest_version();
    let server = inv
        .client
        .api_version()
        .and_then(|version| Ok((version, inv.client.version_document()?)));
    let client = ClientVersion {
        version: skep_base::VERSION,
        api_version: match &server {
            Ok(((major, minor), _)) => format!("{major}.{minor}"),
            Err(_) => default.clone(),
        },
        default_api_version: default,
        os: if cfg!(target_os = "macos") {
            "darwin"
        } else {
            std::env::consts::OS
        },
        arch: ARCHITECTURE,
        context: "default",
    };
    let mut document = Value::Null;
    document.set("Client", document::to_raw(&client)?);
    let failed = match server {
        Ok((_, server)) => {
            document.set("Server", with_engine_component(server));
            None
        }
        Err(error) => {
            document.set("Server", Value::Null);
            Some(error)
        }
    };
    let text = template
        .execute(&document, Scope::document())
        .map_err(|e| Exit::failure(format!("template parsing error: {e}")))?;
    exit::print(&table::align(
        &(text.trim_end_matches('\n').to_owned() + "\n"),
        20,
        1,
    ))?;
    failed.map_or(Ok(()), |error| Err(error.into()))
}

/// Adds the `Engine` component and the other fields that the default template needs to the server's
/// response, if they are missing.
fn with_engine_component(server: Document<Version>) -> Value {
    let Document {
        typed: version,
        mut raw,
    } = server;
    let mut components = raw.list("Components").to_vec();
    let is_engine = |component: &Component| component.name == Component::ENGINE;
    let index = version.components.iter().position(is_engine);
    let index = index.unwrap_or_else(|| {
        let mut engine = Value::Null;
        engine.set("Name", Component::ENGINE);
        engine.set("Version", version.version.as_str());
        components.push(engine);
        components.len() - 1
    });
    let details = components[index].at_mut("Details");
    let reported = |key: &str| version.components.get(index)?.details.get(key);
    for (key, default) in version
        .engine_details()
        .into_iter()
        .chain([("Experimental", "")])
    {
        details.set(key, reported(key).map_or(default, String::as_str));
    }
    if let Some(built) = Timestamp::parse(reported("BuildTime").unwrap_or(&version.build_time)) {
        details.set("BuildTime", built.ansi_c());
    }
    raw.set("Components", Value::List(components));
    raw.at_mut("Platform").set("Name", version.platform.name);
    raw
}

/// Maximum length of one event line, in bytes.
const EVENT_BYTES_MAX: u64 = 1024 * 1024;

fn events(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let template = match flags.str("format") {
        "" => None,
        format => Some(event_template(format)?),
    };
    let timestamp = |name: &str| Timestamp::api_parameter(flags.str(name));
    let response = inv.client.events(&EventOptions {
        since: timestamp("since")?,
        until: timestamp("until")?,
        filters: Filters::parse(flags.list("filter"))?,
    })?;
    let mut lines = BufReader::new(response);
    loop {
        let mut line = Vec::new();
        if lines
            .by_ref()
            .take(EVENT_BYTES_MAX)
            .read_until(b'\n', &mut line)?
            == 0
        {
            return Ok(());
        }
        if line.trim_ascii().is_empty() {
            continue;
        }
        let event = Value::parse(&line)
            .map_err(|e| Exit::failure(format!("invalid event from daemon: {e}")))?;
        let text = match &template {
            None => event_text(&Document::from_raw(event)?.typed),
            Some(template) => template.execute(&event, Scope::event())?,
        };
        exit::print_line(&text)?;
    }
}

/// Parses `format` and runs it on an empty event, so that errors are reported before the first
/// event arrives.
fn event_template(format: &str) -> CliResult<Template> {
    let to_exit = |e: String| Exit::with_code(64, format!("Error parsing format: {e}"));
    let source = match format {
        "json" => "{{json .}}",
        other => other,
    };
    let template = Template::parse(source).map_err(to_exit)?;
    let mut empty_event = Value::Null;
    empty_event.set("Actor", document::to_raw(&Actor::default())?);
    template
        .execute(&empty_event, Scope::event())
        .map_err(to_exit)?;
    Ok(template)
}

fn event_text(event: &Event) -> String {
    let timestamp = match (event.time_nano, event.time) {
        (0, 0) => None,
        (0, seconds) => Some(Timestamp {
            seconds,
            nanoseconds: 0,
        }),
        (n, _) => Some(Timestamp {
            seconds: n.div_euclid(units::SECOND),
            nanoseconds: u32::try_from(n.rem_euclid(units::SECOND)).unwrap_or(0),
        }),
    };
    let mut text = timestamp
        .map(|m| m.local_rfc3339_nanos() + " ")
        .unwrap_or_default();
    text += &format!("{} {} {}", event.kind, event.action, event.actor.id);
    let attributes: Vec<String> = event
        .actor
        .attributes
        .iter()
        .map(|(k, v)| format!("{k}={v}"))
        .collect();
    if !attributes.is_empty() {
        text += &format!(" ({})", attributes.join(", "));
    }
    text
}

fn prune(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let all = flags.bool("all");
    let volumes = flags.bool("volumes");
    let filters = Filters::parse(flags.list("filter"))?;
    if volumes && filters.contains("until") {
        return Err(Exit::failure(
            "ERROR: The \"until\" filter is not supported with \"--volumes\"",
        ));
    }
    prompt::confirm(flags.bool("force"), &prune_warning(all, volumes, &filters))?;
    let mut bytes = prune::containers(&inv.client, &filters)?.print()?;
    bytes += prune::networks(&inv.client, &filters)?.print()?;
    if volumes {
        bytes += prune::volumes(&inv.client, &filters)?.print()?;
    }
    bytes += prune::images(&inv.client, all, filters)?.print()?;
    prune::print_total(bytes)
}

fn prune_warning(all: bool, volumes: bool, filters: &Filters) -> String {
    let mut text = "WARNING! This will remove:\n  - all stopped containers\n  - all networks not used by at least one container\n".to_owned();
    if volumes {
        text += "  - all anonymous volumes not used by at least one container\n";
    }
    text += if all {
        "  - all images without at least one container associated to them\n"
    } else {
        "  - all dangling images\n"
    };
    let mut named: Vec<String> = Vec::new();
    for key in ["label", "label!", "until"] {
        named.extend(
            filters
                .get(key)
                .iter()
                .map(|value| format!("{key}={value}")),
        );
    }
    named.sort_by_cached_key(|text| skep_console::units::natural_key(text));
    if !named.is_empty() {
        text += "\n  Items to be pruned will be filtered with:\n";
        named
            .iter()
            .for_each(|filter| text += &format!("  - {filter}\n"));
    }
    text + "\nAre you sure you want to continue?"
}

/// Proxies stdin and stdout to the API until the server closes the connection. EOF on stdin
/// half-closes the connection, so pending requests still get their response.
fn dial_stdio(inv: &Invocation) -> CliResult {
    let unreachable =
        |e: io::Error| Exit::failure(format!("failed to open the raw stream connection: {e}"));
    let stream = inv.client.host().connect().map_err(unreachable)?;
    let stream = stream.into_blocking()?;
    let mut up = stream.try_clone()?;
    std::thread::spawn(move || {
        let _ = stdcopy::copy(&mut io::stdin().lock(), &mut up);
        let _ = up.shutdown(Shutdown::Write);
    });
    let mut down = stream;
    stdcopy::copy(&mut down, &mut io::stdout().lock())?;
    io::stdout().flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patched(response: &str) -> Value {
        let raw = Value::parse(response.as_bytes()).unwrap();
        with_engine_component(Document::from_raw(raw).unwrap())
    }

    #[test]
    fn a_missing_engine_component_is_built_from_the_top_level_members() {
        let server = patched(r#"{"Version": "17.03", "Os": "linux", "Unknown": 1}"#);
        let engine = &server.list("Components")[0];
        assert_eq!(engine.text("Version"), "17.03");
        assert_eq!(engine.text("Details.Os"), "linux");
        assert_eq!(server.int("Unknown"), 1);
    }

    #[test]
    fn reported_engine_details_are_kept() {
        let server = patched(
            r#"{"Os": "linux", "Arch": "arm", "Components": [
                {"Name": "runc"}, {"Name": "Engine", "Details": {"Os": "other"}}]}"#,
        );
        let details = server.list("Components")[1].at("Details");
        assert_eq!((details.text("Os"), details.text("Arch")), ("other", "arm"));
    }
}
