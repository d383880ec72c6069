//! Builds the `process` object of the runtime spec: command, user, environment and limits.

use crate::capabilities::Capabilities;
use crate::user::{self, ResolvedUser};
use oci_spec::runtime::{
    LinuxCapabilities, PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Process, User,
};
use skep_base::error::{Error, Result};
use skep_model::{Config, HostConfig, Ulimit};
use std::collections::{HashMap, HashSet};

/// The default `PATH`.
pub const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The path of the init binary in a container started with `--init`.
pub(crate) const INIT_PATH: &str = "/sbin/docker-init";

/// Returns the command line: the entrypoint followed by the command.
pub(crate) fn args(config: &Config, init: bool) -> Result<Vec<String>> {
    let to_args =
        |argv: &Option<skep_model::Argv>| argv.as_ref().map(|a| a.0.clone()).unwrap_or_default();
    let mut args = to_args(&config.entrypoint);
    args.extend(to_args(&config.cmd));
    if args.is_empty() {
        return Err(Error::invalid("no command specified"));
    }
    if init {
        args.splice(0..0, [INIT_PATH.to_owned(), "--".to_owned()]);
    }
    Ok(args)
}

/// Applies `variables` to `base`. `K=V` replaces a variable in place, and a bare `K` removes it.
pub(super) fn overlay_env(base: &[String], variables: &[String]) -> Vec<String> {
    let mut env: Vec<Option<&String>> = Vec::new();
    let mut positions = HashMap::new();
    for variable in base.iter().chain(variables) {
        let name = variable_name(variable);
        if variable.contains('=') {
            let at = *positions.entry(name).or_insert(env.len());
            match env.get_mut(at) {
                Some(old) => *old = Some(variable),
                None => env.push(Some(variable)),
            }
        } else if let Some(old) = positions.remove(name).and_then(|at| env.get_mut(at)) {
            *old = None;
        }
    }
    env.into_iter().flatten().cloned().collect()
}

pub(crate) fn variable_name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Returns the environment, in the same order as dockerd.
pub(crate) fn env(config: &Config, hostname: &str, home: &str) -> Vec<String> {
    let mut base = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if config.tty {
        base.push("TERM=xterm".to_owned());
    }
    let mut env = overlay_env(&base, &config.env);
    env.retain(|variable| variable != "HOME=");
    if !env.iter().any(|v| v.starts_with("HOME=")) {
        env.push(format!("HOME={home}"));
    }
    env
}

/// Returns the capability sets of the spec.
///
/// Installing a seccomp filter without `no_new_privs` requires CAP_SYS_ADMIN. With
/// `needs_sys_admin`, the process gets it in the permitted and effective sets for that call, and
/// drops it before `exec`.
fn capability_sets(capabilities: Capabilities, needs_sys_admin: bool) -> LinuxCapabilities {
    let permitted = if needs_sys_admin {
        capabilities.with(Capabilities::SYS_ADMIN)
    } else {
        capabilities
    };
    let mut sets = LinuxCapabilities::default();
    sets.set_bounding(Some(capabilities.to_spec()))
        .set_effective(Some(permitted.to_spec()))
        .set_permitted(Some(permitted.to_spec()))
        .set_inheritable(Some(HashSet::new()))
        .set_ambient(Some(HashSet::new()));
    sets
}

/// Returns true if `process` starts with more capabilities than it keeps, in order to install its
/// seccomp filter.
pub fn has_temporary_capabilities(process: &Process) -> bool {
    let sets = process.capabilities().as_ref();
    sets.is_some_and(|sets| sets.permitted() != sets.bounding())
}

/// Converts a ulimit to an rlimit. Docker's names are the kernel's, in lower case and without
/// `RLIMIT_`.
fn rlimit(limit: &Ulimit) -> Result<PosixRlimit> {
    let name = &limit.name;
    let kind = format!("RLIMIT_{}", name.to_ascii_uppercase()).parse::<PosixRlimitType>();
    let is_lower_case = name.bytes().all(|byte| byte.is_ascii_lowercase());
    let Ok(kind) = kind else {
        return Err(Error::invalid(format!("invalid ulimit type: {name}")));
    };
    if !is_lower_case {
        return Err(Error::invalid(format!("invalid ulimit type: {name}")));
    }
    // Docker's -1 (unlimited) casts to `RLIM_INFINITY`.
    PosixRlimitBuilder::default()
        .typ(kind)
        .hard(limit.hard as u64)
        .soft(limit.soft as u64)
        .build()
        .map_err(|e| Error::internal(format!("ulimit {name}: {e}")))
}

fn spec_user(resolved: &ResolvedUser) -> User {
    let mut user = User::default();
    user.set_uid(resolved.uid)
        .set_gid(resolved.gid)
        .set_additional_gids(Some(resolved.groups.clone()));
    user
}

/// The settings that every process in the container has.
pub(crate) struct ProcessConfig<'a> {
    pub(crate) args: &'a [String],
    pub(crate) env: &'a [String],
    pub(crate) tty: bool,
    pub(crate) working_dir: &'a str,
    pub(crate) user: &'a ResolvedUser,
    pub(crate) capabilities: Capabilities,
    pub(crate) needs_sys_admin: bool,
    pub(crate) no_new_privileges: bool,
}

impl ProcessConfig<'_> {
    /// Returns the `process` object of the runtime spec.
    pub(crate) fn spec(&self, host: &HostConfig) -> Result<Process> {
        let cwd = if self.working_dir.is_empty() {
            "/"
        } else {
            self.working_dir
        };
        let rlimits = host.ulimits.iter().map(rlimit).collect::<Result<_>>()?;
        let score = host.oom_score_adj;
        let score = i32::try_from(score)
            .map_err(|_| Error::invalid(format!("invalid OOM score adjustment: {score}")))?;
        let capabilities = capability_sets(self.capabilities, self.needs_sys_admin);
        let mut process = Process::default();
        process
            .set_terminal(Some(self.tty))
            .set_user(spec_user(self.user))
            .set_args(Some(self.args.to_vec()))
            .set_env(Some(self.env.to_vec()))
            .set_cwd(cwd.into())
            .set_capabilities(Some(capabilities))
            .set_rlimits(Some(rlimits))
            .set_no_new_privileges(Some(self.no_new_privileges))
            .set_oom_score_adj(Some(score));
        Ok(process)
    }
}

/// An exec: a command to run in an already running container.
#[derive(Clone, Debug)]
pub struct ExecConfig<'a> {
    pub args: &'a [String],
    pub env: &'a [String],
    pub tty: bool,
    /// If empty, the container's working directory is used.
    pub working_dir: &'a str,
    /// If empty, the container's user is used.
    pub user: &'a str,
    /// The container's `--user`.
    pub container_user: &'a str,
    /// The container's `--group-add`.
    pub group_add: &'a [String],
    pub privileged: bool,
    /// The capabilities granted if `privileged` is set.
    pub available: Capabilities,
}

/// Derives an exec's `process` object from `init`, that of the container. Also returns the
/// capabilities that the exec keeps.
pub fn exec_process(
    init: &Process,
    exec: &ExecConfig<'_>,
    passwd: &str,
    group: &str,
) -> Result<(Process, Capabilities)> {
    let mut process = init.clone();
    let mut env = init.env().clone().unwrap_or_default();
    if !exec.user.is_empty() {
        let identity = user::resolve(exec.user, exec.group_add, passwd, group)?;
        // A `HOME` equal to the container user's home directory was set by default. Any other value
        // was set explicitly and also applies to other users.
        let default_home = user::resolve(&init.user().uid().to_string(), &[], passwd, group)?.home;
        let is_explicit = env
            .iter()
            .filter_map(|v| v.strip_prefix("HOME="))
            .any(|home| home != default_home);
        if !is_explicit {
            env = overlay_env(&env, &[format!("HOME={}", identity.home)]);
        }
        process.set_user(spec_user(&identity));
    } else if let Ok(identity) = user::resolve(exec.container_user, exec.group_add, passwd, group) {
        // The accounts may have changed since the start. If the user is gone, its IDs still serve.
        process.set_user(spec_user(&identity));
    }
    if exec.tty && !env.iter().any(|v| v.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    let capabilities = if exec.privileged {
        exec.available
    } else {
        let sets = init.capabilities().as_ref();
        let bounding = sets.and_then(|sets| sets.bounding().as_ref());
        bounding.into_iter().flatten().copied().collect()
    };
    let sets = capability_sets(capabilities, has_temporary_capabilities(init));
    process
        .set_args(Some(exec.args.to_vec()))
        .set_env(Some(overlay_env(&env, exec.env)))
        .set_terminal(Some(exec.tty))
        .set_capabilities(Some(sets));
    if !exec.working_dir.is_empty() {
        process.set_cwd(exec.working_dir.into());
    }
    Ok((process, capabilities))
}

/// Returns the name by which an error calls a program. A whole command line may have been given as
/// the program, and those who read a task's error may not see its arguments.
pub fn program_name(program: &str) -> String {
    match program.find(|letter: char| letter.is_whitespace() || letter == '=') {
        Some(end) => format!("{} [and more, all in one item]", &program[..end]),
        None => program.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oci_spec::runtime::Capability;
    use serde_json::json;
    use skep_model::Argv;
    use std::path::Path;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|w| (*w).to_owned()).collect()
    }

    #[test]
    fn args_are_init_then_entrypoint_then_command() {
        let config = Config {
            entrypoint: Some(Argv(strings(&["/entry"]))),
            cmd: Some(Argv(strings(&["a", "b"]))),
            ..Config::default()
        };
        assert_eq!(args(&config, false).unwrap(), ["/entry", "a", "b"]);
        assert_eq!(
            args(&config, true).unwrap(),
            ["/sbin/docker-init", "--", "/entry", "a", "b"]
        );
        let none = args(&Config::default(), false).unwrap_err();
        assert_eq!(none.message, "no command specified");
    }

    #[test]
    fn environment_follows_docker_order_and_overrides() {
        let config = Config {
            tty: true,
            env: strings(&["PATH=/opt", "A=1", "TERM", "A=2"]),
            ..Config::default()
        };
        assert_eq!(
            env(&config, "box", "/root"),
            ["PATH=/opt", "HOSTNAME=box", "A=2", "HOME=/root"]
        );
    }

    /// With a scan for each variable, this would run for hours.
    #[test]
    fn a_long_environment_is_merged_without_a_scan_for_each_variable() {
        let config = |range: std::ops::Range<u32>| Config {
            env: range.map(|n| format!("V{n}=x")).collect(),
            ..Config::default()
        };
        let mut user = config(0..100_000);
        crate::merge::merge(&mut user, &config(50_000..150_000));
        assert_eq!(overlay_env(&[], &user.env), config(0..150_000).env);
    }

    #[test]
    fn an_exec_inherits_and_overrides() {
        let init: Process = serde_json::from_value(json!({
            "user": {"uid": 33, "gid": 33, "additionalGids": [33, 50]},
            "env": ["PATH=/bin", "HOME=/srv", "A=1"], "cwd": "/srv",
            "capabilities": {"bounding": ["CAP_CHOWN"], "permitted": ["CAP_CHOWN", "CAP_SYS_ADMIN"]},
        })).unwrap();
        let command = strings(&["sh"]);
        let added = strings(&["A=2"]);
        let mut exec = ExecConfig {
            group_add: &[],
            container_user: "www",
            args: &command,
            env: &added,
            tty: true,
            working_dir: "",
            user: "",
            privileged: false,
            available: Capabilities { bits: 7 },
        };
        let (process, capabilities) = exec_process(&init, &exec, "", "").unwrap();
        assert_eq!(process.user(), init.user());
        assert_eq!(capabilities.to_spec(), [Capability::Chown].into());
        let expected = strings(&["PATH=/bin", "HOME=/srv", "A=2", "TERM=xterm"]);
        assert_eq!(*process.env(), Some(expected));
        assert_eq!(process.cwd(), Path::new("/srv"));
        assert_eq!(
            *process.capabilities().as_ref().unwrap().permitted(),
            Some([Capability::Chown, Capability::SysAdmin].into())
        );

        exec.user = "0";
        exec.privileged = true;
        exec.working_dir = "/tmp";
        let passwd = "root:x:0:0::/root:/bin/sh\nwww:x:33:33::/srv:/bin/sh\n";
        let (process, capabilities) = exec_process(&init, &exec, passwd, "").unwrap();
        assert_eq!((process.user().uid(), process.user().gid()), (0, 0));
        assert_eq!(capabilities, Capabilities { bits: 7 });
        assert_eq!(process.cwd(), Path::new("/tmp"));
        let has_home = |process: &Process, home: &str| {
            process
                .env()
                .as_ref()
                .unwrap()
                .contains(&format!("HOME={home}"))
        };
        assert!(has_home(&process, "/root"), "{process:?}");
        // `HOME` differs from the container user's home, so it counts as explicit.
        let (process, _) = exec_process(&init, &exec, "", "").unwrap();
        assert!(has_home(&process, "/srv"), "{process:?}");
    }

    #[test]
    fn ulimits_have_docker_names() {
        let convert = |name: &str| {
            rlimit(&Ulimit {
                name: name.to_owned(),
                soft: 1,
                hard: -1,
            })
        };
        let names = "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio \
                     rttime sigpending stack as";
        for name in names.split(' ') {
            let limit = convert(name).unwrap();
            assert_eq!((limit.soft(), limit.hard()), (1, u64::MAX), "{name}");
        }
        for name in ["NOFILE", "files", ""] {
            let error = convert(name).unwrap_err();
            assert_eq!(error.message, format!("invalid ulimit type: {name}"));
        }
    }
}
