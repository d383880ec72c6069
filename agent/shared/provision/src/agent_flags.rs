//! Adds the flags from `skep.toml` to those of the command line.
//!
//! Invariant: the agent can start with the result. A setting that would make it exit is left out,
//! because a board without an agent can be reached by nobody.

use super::settings::{FlagSetting, Mistake};
use crate::flags::{Flags, parse_generic_resources, parse_labels};
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, CommandFactory as _, Parser as _};
use skep_base::error::{Error, Result};
use skep_registry::Registries;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};

/// Checks what only the node itself can, such as that a port is free.
pub type HostCheck = fn(&Flags) -> Result<()>;

/// Flags that are in use before `skep.toml` is read, or that `--stop-containers` must see too.
const COMMAND_LINE_ONLY: [&str; 7] = [
    "data-dir",
    "run-dir",
    "cgroup-parent",
    "provision",
    "deploy-stick",
    "stop-containers",
    "clean-up",
];

/// Returns the flags of `args` with the usable `settings`, if there are any, and the mistakes. A
/// flag on the command line wins, except that repeatable flags add up.
pub fn merge(
    args: &[OsString],
    settings: &[FlagSetting],
    on_host: HostCheck,
) -> (Option<Flags>, Vec<Mistake>) {
    let mut merged = None;
    let mut mistakes = Vec::new();
    let command = Flags::command();
    let Ok(given) = command.clone().try_get_matches_from(args) else {
        return (merged, mistakes);
    };
    let Ok(own) = Flags::try_parse_from(args) else {
        return (merged, mistakes);
    };
    let check = |flags: &Flags| check(flags).and_then(|()| on_host(flags));
    // If the command line itself is at fault, the agent says so when it starts.
    let is_checkable = check(&own).is_ok();
    let mut settings: Vec<&FlagSetting> = settings.iter().collect();
    // A TCP address needs the TLS files.
    settings.sort_by_key(|it| (it.name == "host", it.line));
    // The settings come first, so that a label on the command line replaces theirs.
    let (program, rest) = args.split_at(1.min(args.len()));
    let mut accepted = program.to_vec();
    for setting in settings {
        let tried = to_arg(&command, &given, setting).and_then(|arg| {
            let mut all = accepted.iter().chain(&arg).chain(rest).cloned();
            let mut flags = Flags::try_parse_from(&mut all).map_err(|e| first_line(&e))?;
            if own.hosts.is_empty() && !flags.hosts.is_empty() {
                flags.hosts.extend(own.api_hosts());
            }
            if is_checkable {
                check(&flags).map_err(|error| error.message)?;
            }
            Ok((arg, flags))
        });
        match tried {
            Ok((arg, flags)) => {
                accepted.extend(arg);
                merged = Some(flags);
            }
            Err(reason) => mistakes.push(Mistake {
                line: setting.line,
                message: format!("{}: {reason}", setting.name.escape_debug()),
            }),
        }
    }
    (merged, mistakes)
}

/// Returns the argument for a setting, or `None` if it has no effect.
fn to_arg(
    command: &clap::Command,
    given: &ArgMatches,
    FlagSetting { name, value, .. }: &FlagSetting,
) -> Result<Option<OsString>, String> {
    let mut flags = command.get_arguments();
    let flag = flags.find(|flag| flag.get_long() == Some(name));
    let flag = flag.ok_or("unknown key in [agent]: \"skep agent --help\" lists the flags")?;
    if COMMAND_LINE_ONLY.contains(&name.as_str()) {
        return Err("this flag works only on the command line, as in /etc/default/skep".into());
    }
    if name == "host" && !value.starts_with("tcp://") {
        return Err("only tcp:// addresses can be added here".into());
    }
    let arg = match (flag.get_action(), value.as_str()) {
        (ArgAction::Append, _) => return Ok(Some(format!("--{name}={value}").into())),
        (ArgAction::SetTrue, "true") => format!("--{name}"),
        (ArgAction::SetTrue, "false") => return Ok(None),
        (ArgAction::SetTrue, _) => return Err("expected true or false".into()),
        _ => format!("--{name}={value}"),
    };
    let is_given = given.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine);
    Ok((!is_given).then(|| arg.into()))
}

fn first_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    line.trim_start_matches("error: ").to_owned()
}

/// Tries those steps of the agent's start that a flag's value can fail.
fn check(flags: &Flags) -> Result<()> {
    parse_labels(&flags.labels)?;
    parse_generic_resources(&flags.generic_resources)?;
    Registries::new(&flags.registry_mirrors, &flags.insecure_registries)?;
    for address in flags
        .hosts
        .iter()
        .filter_map(|it| it.strip_prefix("tcp://"))
    {
        if flags.tls_files().is_none() {
            return Err(Error::invalid(
                "TCP requires --tlscacert, --tlscert and --tlskey",
            ));
        }
        if address.parse::<IpAddr>().is_err() && address.parse::<SocketAddr>().is_err() {
            return Err(Error::invalid("use tcp://IP:PORT"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::settings;
    use super::*;

    fn merge_text(command_line: &str, text: &str) -> (Option<Flags>, Vec<Mistake>) {
        let args: Vec<OsString> = command_line.split(' ').map(OsString::from).collect();
        merge(&args, &settings::parse(text).0.flags, |_| Ok(()))
    }

    #[test]
    fn the_command_line_wins_and_lists_add_up() {
        let text = "[labels]\nrack = 1\n[agent]\nlog-level = \"debug\"\njson-logs = true\n\
            no-vxlan = false\ndata-path-port = 4790\ninsecure-registry = [\"a\", \"--b\"]";
        let command_line = "agent --log-level warn --json-logs --label rack=2";
        let (flags, mistakes) = merge_text(command_line, text);
        assert!(mistakes.is_empty(), "{mistakes:?}");
        let flags = flags.unwrap();
        assert_eq!(flags.log_level, log::LevelFilter::Warn);
        assert_eq!(parse_labels(&flags.labels).unwrap()["rack"], "2");
        assert_eq!(flags.insecure_registries, ["a", "--b"]);
        assert_eq!(flags.data_path_port, 4790);
        assert!(flags.json_logs && !flags.no_vxlan);
    }

    #[test]
    fn a_flag_that_would_end_the_agent_is_a_mistake() {
        for (line, expected) in [
            ("log-levl = \"debug\"", "unknown key"),
            ("help = true", "unknown key"),
            ("log-level = \"loud\"", "invalid value 'loud'"),
            ("image-rate = [\"1m\", \"2m\"]", "multiple times"),
            ("json-logs = \"yes\"", "true or false"),
            ("data-dir = \"/mnt\"", "only on the command line"),
            ("stop-containers = true", "only on the command line"),
            ("node-generic-resource = \"gpu\"", "KIND=COUNT"),
            ("registry-mirror = \"ftp://a\"", "ftp://a"),
            ("label = \"=a\"", "the key is missing"),
            ("host = \"tcp://127.0.0.1:0\"", "TCP requires --tlscacert"),
        ] {
            let (flags, mistakes) =
                merge_text("agent", &format!("[agent]\nno-vxlan = true\n{line}"));
            assert!(flags.unwrap().no_vxlan);
            let is_expected = |it: &Mistake| it.line == 3 && it.message.contains(expected);
            assert!(
                matches!(&mistakes[..], [one] if is_expected(one)),
                "{mistakes:?}"
            );
        }
    }
}
