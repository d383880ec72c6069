//! Builds the `process` object of the runtime spec: command, user, environment and limits.

use crate::capabilities::Capabilities;
use crate::user::ResolvedUser;
use serde_json::{Value, json};
use skep_base::error::{Error, Result};
use skep_control::model::{Config, HostConfig, Ulimit};

/// The default `PATH`.
pub(crate) const DEFAULT_PATH: &str =
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The path of the init binary in a container started with `--init`.
pub(crate) const INIT_PATH: &str = "/sbin/docker-init";

/// Returns the command line: the entrypoint followed by the command.
pub(crate) fn args(config: &Config, init: bool) -> Result<Vec<String>> {
    let to_args = |argv: &Option<skep_control::model::Argv>| {
        argv.as_ref().map(|a| a.0.clone()).unwrap_or_default()
    };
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
pub(super) fn overlay_env(base: Vec<String>, variables: &[String]) -> Vec<String> {
    let key = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
    let mut env = base;
    for variable in variables {
        let name = key(variable);
        if !variable.contains('=') {
            env.retain(|old| key(old) != name);
        } else if let Some(old) = env.iter_mut().find(|old| key(old) == name) {
            old.clone_from(variable);
        } else {
            env.push(variable.clone());
        }
    }
    env
}

/// Returns the environment, in the same order as dockerd.
pub(crate) fn env(config: &Config, hostname: &str, home: &str) -> Vec<String> {
    let mut base = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if config.tty {
        base.push("TERM=xterm".to_owned());
    }
    let mut env = overlay_env(base, &config.env);
    env.retain(|variable| variable != "HOME=");
    if !env.iter().any(|v| v.starts_with("HOME=")) {
        env.push(format!("HOME={home}"));
    }
    env
}

/// Returns the capability sets of the spec.
///
/// Installing a seccomp filter without `no_new_privs` requires CAP_SYS_ADMIN. With `needs_sys_admin`,
/// the process gets it in the permitted and effective sets for that call, and drops it before
/// `exec`.
pub(super) fn capability_sets(capabilities: Capabilities, needs_sys_admin: bool) -> Value {
    let permitted = if needs_sys_admin {
        capabilities.with(Capabilities::SYS_ADMIN)
    } else {
        capabilities
    };
    json!({
        "bounding": capabilities.names(),
        "effective": permitted.names(),
        "permitted": permitted.names(),
        "inheritable": [],
        "ambient": [],
    })
}

/// Converts ulimits to the spec's rlimits. Docker's names are the kernel's, in lower case and
/// without `RLIMIT_`.
pub(super) fn rlimits(ulimits: &[Ulimit]) -> Result<Vec<Value>> {
    const KNOWN: [&str; 16] = [
        "core",
        "cpu",
        "data",
        "fsize",
        "locks",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
        "as",
    ];
    let rlimit = |limit: &Ulimit| {
        if !KNOWN.contains(&limit.name.as_str()) {
            return Err(Error::invalid(format!(
                "invalid ulimit type: {}",
                limit.name
            )));
        }
        // Docker's -1 (unlimited) casts to `RLIM_INFINITY`.
        Ok(json!({
            "type": format!("RLIMIT_{}", limit.name.to_ascii_uppercase()),
            "hard": limit.hard as u64,
            "soft": limit.soft as u64,
        }))
    };
    ulimits.iter().map(rlimit).collect()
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
    pub(crate) fn spec(&self, host: &HostConfig) -> Result<Value> {
        let cwd = if self.working_dir.is_empty() {
            "/"
        } else {
            self.working_dir
        };
        Ok(json!({
            "terminal": self.tty,
            "user": {
                "uid": self.user.uid,
                "gid": self.user.gid,
                "additionalGids": self.user.groups,
            },
            "args": self.args,
            "env": self.env,
            "cwd": cwd,
            "capabilities": capability_sets(self.capabilities, self.needs_sys_admin),
            "rlimits": rlimits(&host.ulimits)?,
            "noNewPrivileges": self.no_new_privileges,
            "oomScoreAdj": host.oom_score_adj,
        }))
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
    /// The container's `--group-add`.
    pub group_add: &'a [String],
    pub privileged: bool,
    /// The capabilities granted if `privileged` is set.
    pub available: Capabilities,
}

/// Derives an exec's `process` object from the container's `spec`. Also returns the exec's user and
/// the capabilities that it keeps.
pub fn exec_process(
    spec: &Value,
    exec: &ExecConfig<'_>,
    passwd: &str,
    group: &str,
) -> Result<(Value, ResolvedUser, Capabilities)> {
    let init = spec
        .get("process")
        .ok_or_else(|| Error::internal("the container's spec has no process"))?;
    let mut process = init.clone();
    let identity = if exec.user.is_empty() {
        init_identity(init)
    } else {
        crate::user::resolve(exec.user, exec.group_add, passwd, group)?
    };
    let strings = |value: Option<&Value>| -> Vec<String> {
        let list = value.and_then(Value::as_array).into_iter().flatten();
        list.filter_map(|v| v.as_str().map(str::to_owned)).collect()
    };
    let mut env = strings(init.get("env"));
    if !exec.user.is_empty() {
        // A `SHIM_CGROUP` equal to the container user's home directory was set by default. Any other value
        // was set explicitly and also applies to other users.
        let init = init_identity(init).uid.to_string();
        let default_home = crate::user::resolve(&init, &[], passwd, group)?.home;
        let is_explicit = env
            .iter()
            .filter_map(|v| v.strip_prefix("HOME="))
            .any(|home| home != default_home);
        if !is_explicit {
            env = overlay_env(env, &[format!("HOME={}", identity.home)]);
        }
    }
    if exec.tty && !env.iter().any(|v| v.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    env = overlay_env(env, exec.env);
    let mut capabilities = Capabilities::default();
    for name in strings(init.pointer("/capabilities/bounding")) {
        capabilities = capabilities.with(Capabilities::parse(&name)?);
    }
    if exec.privileged {
        capabilities = exec.available;
    }
    let needs_sys_admin =
        init.pointer("/capabilities/permitted") != init.pointer("/capabilities/bounding");
    process["args"] = json!(exec.args);
    process["env"] = json!(env);
    process["terminal"] = json!(exec.tty);
    process["capabilities"] = capability_sets(capabilities, needs_sys_admin);
    process["user"] = json!({
        "uid": identity.uid, "gid": identity.gid, "additionalGids": identity.groups,
    });
    if !exec.working_dir.is_empty() {
        process["cwd"] = json!(exec.working_dir);
    }
    Ok((process, identity, capabilities))
}

fn init_identity(process: &Value) -> ResolvedUser {
    let number = |pointer: &str| {
        let value = process.pointer(pointer).and_then(Value::as_u64);
        value.and_then(|v| u32::try_from(v).ok()).unwrap_or(0)
    };
    let groups = process.pointer("/user/additionalGids");
    let groups = groups.and_then(Value::as_array).into_iter().flatten();
    ResolvedUser {
        uid: number("/user/uid"),
        gid: number("/user/gid"),
        groups: groups
            .filter_map(|g| g.as_u64().and_then(|g| u32::try_from(g).ok()))
            .collect(),
        home: "/".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::Argv;

    fn strings(to_args: &[&str]) -> Vec<String> {
        to_args.iter().map(|w| (*w).to_owned()).collect()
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

    #[test]
    fn an_exec_inherits_and_overrides() {
        let spec = json!({"process": {
            "user": {"uid": 33, "gid": 33, "additionalGids": [33, 50]},
            "env": ["PATH=/bin", "HOME=/srv", "A=1"], "cwd": "/srv",
            "capabilities": {"bounding": ["CAP_CHOWN"], "permitted": ["CAP_CHOWN", "CAP_SYS_ADMIN"]},
        }});
        let command = strings(&["sh"]);
        let added = strings(&["A=2"]);
        let mut exec = ExecConfig {
            group_add: &[],
            args: &command,
            env: &added,
            tty: true,
            working_dir: "",
            user: "",
            privileged: false,
            available: Capabilities(7),
        };
        let (process, identity, capabilities) = exec_process(&spec, &exec, "", "").unwrap();
        assert_eq!((identity.uid, identity.groups), (33, vec![33, 50]));
        assert_eq!(capabilities.names(), ["CAP_CHOWN"]);
        assert_eq!(
            process["env"],
            json!(["PATH=/bin", "HOME=/srv", "A=2", "TERM=xterm"])
        );
        assert_eq!(process["cwd"], "/srv");
        assert_eq!(
            process["capabilities"]["permitted"],
            json!(["CAP_CHOWN", "CAP_SYS_ADMIN"])
        );

        exec.user = "0";
        exec.privileged = true;
        exec.working_dir = "/tmp";
        let passwd = "root:x:0:0::/root:/bin/sh\nwww:x:33:33::/srv:/bin/sh\n";
        let (process, identity, capabilities) = exec_process(&spec, &exec, passwd, "").unwrap();
        assert_eq!((identity.uid, identity.gid), (0, 0));
        assert_eq!(capabilities, Capabilities(7));
        assert_eq!(process["cwd"], "/tmp");
        let has_home = |process: &Value, home: &str| {
            let expected = json!(format!("HOME={home}"));
            process["env"].as_array().unwrap().contains(&expected)
        };
        assert!(has_home(&process, "/root"), "{process}");
        // `SHIM_CGROUP` differs from the container user's home, so it counts as explicit.
        let (process, ..) = exec_process(&spec, &exec, "", "").unwrap();
        assert!(has_home(&process, "/srv"), "{process}");
    }
}
