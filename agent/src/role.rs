//! Chooses whether this process is the agent, a shim or the client.
//!
//! The role is chosen here, before any thread exists. The shim clones the container's init process,
//! and the clone of a multithreaded process may inherit a lock that is never released.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// The role of this process, selected by its executable name and first argument.
#[derive(Debug, PartialEq, Eq)]
enum Role {
    Agent,
    Shim,
    Client,
}

fn select_role(argv0: Option<&OsStr>, first: Option<&OsStr>) -> Role {
    let name = argv0.and_then(|path| Path::new(path).file_name());
    match first.and_then(OsStr::to_str) {
        _ if name == Some(OsStr::new("docker")) => Role::Client,
        _ if name == Some(OsStr::new(skep_shim::INIT_NAME)) => Role::Shim,
        Some("agent") => Role::Agent,
        Some("shim") => Role::Shim,
        _ => Role::Client,
    }
}

/// Has a static glibc look for names as musl does. It would load the plugins that `nsswitch.conf`
/// names, and crash in those of another version of itself.
#[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
fn resolve_without_plugins() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: both are C strings that last, and no other thread looks a name up yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

pub(crate) fn run() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    let first = args.get(1).map(OsString::as_os_str);
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    resolve_without_plugins();
    skep_http::set_resolver(skep_base::resolver::resolve_host);
    match select_role(args.first().map(OsString::as_os_str), first) {
        Role::Agent => skep_daemon::main(args.get(1..).unwrap_or_default()),
        Role::Shim => skep_shim::main(&args),
        Role::Client => {
            skep_daemon::run_upgraded_client();
            skep_cli::main(args)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role_for(argv0: &str, first: Option<&str>) -> Role {
        select_role(Some(OsStr::new(argv0)), first.map(OsStr::new))
    }

    #[test]
    fn executable_name_and_first_argument_select_the_role() {
        assert_eq!(role_for("/usr/bin/skep", Some("agent")), Role::Agent);
        assert_eq!(role_for("skep", Some("shim")), Role::Shim);
        assert_eq!(role_for("/sbin/docker-init", Some("--")), Role::Shim);
        assert_eq!(role_for("skep", Some("ps")), Role::Client);
        assert_eq!(role_for("skep", None), Role::Client);
        assert_eq!(
            role_for("/usr/local/bin/docker", Some("agent")),
            Role::Client
        );
        assert_eq!(select_role(None, None), Role::Client);
    }
}
