//! Builds a service's container spec.

use super::{SpecBuilder, invalid, undefined};
use crate::error::ComposeError;
use crate::model::{Content, Healthcheck, Service};
use crate::references::{Mode, Reference, References};
use crate::security::SecurityOption;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use skep_model::{
    ConfigReference, ContainerSpec, CredentialSpec, DnsConfig, Empty, FileTarget, HealthConfig,
    Privileges, SeccompOpts, SecretReference, Ulimit,
};
use std::collections::{BTreeMap, BTreeSet};

impl SpecBuilder<'_> {
    pub(super) fn container(&self, service: &Service) -> Result<ContainerSpec, ComposeError> {
        let healthcheck = service.healthcheck.as_ref().map(healthcheck).transpose();
        let healthcheck = healthcheck.map_err(|error| error.within("healthcheck"))?;
        let secrets = self.file_targets("secret", &service.secrets, &self.stack.secrets)?;
        let privileges = Privileges {
            credential_spec: self.credential_spec(service)?,
            ..privileges(&service.security_opt)?
        };
        let configs = self.configs(service, privileges.credential_spec.as_ref())?;
        let (capability_add, capability_drop) = capabilities(&service.cap_add, &service.cap_drop);
        Ok(ContainerSpec {
            image: service.image.clone(),
            labels: self.labels(&service.labels),
            command: service.entrypoint.0.clone(),
            args: service.command.0.clone(),
            hostname: service.hostname.clone(),
            env: environment(service),
            dir: service.working_dir.clone(),
            user: service.user.clone(),
            groups: service
                .group_add
                .iter()
                .map(|group| group.0.clone())
                .collect(),
            privileges: Some(privileges),
            init: service.init,
            stop_signal: service.stop_signal.clone(),
            tty: service.tty,
            open_stdin: service.stdin_open,
            read_only: service.read_only,
            mounts: self.mounts(service)?,
            stop_grace_period: service.stop_grace_period.map(|period| period.0),
            healthcheck,
            hosts: service
                .extra_hosts
                .0
                .iter()
                .filter_map(|host| hosts_line(host))
                .collect(),
            dns_config: dns(service),
            secrets: secrets.into_iter().map(secret_reference).collect(),
            configs,
            isolation: service.isolation.clone(),
            sysctls: service.sysctls.0.clone(),
            capability_add,
            capability_drop,
            ulimits: ulimits(service),
            oom_score_adj: service.oom_score_adj,
        })
    }

    /// Builds the Windows credential spec. Nodes do not use it, but the service gets it as with
    /// Docker's client. A config is referenced by name until its ID is filled in.
    fn credential_spec(&self, service: &Service) -> Result<Option<CredentialSpec>, ComposeError> {
        let spec = &service.credential_spec;
        let sources = [
            ("Config", &spec.config),
            ("File", &spec.file),
            ("Registry", &spec.registry),
        ];
        let mut given = sources.iter().filter(|(_, source)| !source.is_empty());
        let Some((first, _)) = given.next() else {
            return Ok(None);
        };
        if let Some((second, _)) = given.next() {
            let message = format!("cannot specify both {first:?} and {second:?}");
            return Err(invalid(message).within("credential_spec"));
        }
        let defined = &self.stack.configs;
        let config = match (spec.config.as_str(), defined.get(&spec.config)) {
            ("", _) => String::new(),
            (name, Some(content)) => self.scoped_name(name, &content.name),
            (name, None) => {
                let error = undefined("config", name, defined.keys()).within("config");
                return Err(error.within("credential_spec"));
            }
        };
        Ok(Some(CredentialSpec {
            config,
            file: spec.file.clone(),
            registry: spec.registry.clone(),
        }))
    }

    /// Returns the config references: those mounted as files, plus the credential spec's config,
    /// which has no file.
    fn configs(
        &self,
        service: &Service,
        credentials: Option<&CredentialSpec>,
    ) -> Result<Vec<ConfigReference>, ComposeError> {
        let files = self.file_targets("config", &service.configs, &self.stack.configs)?;
        let credential_config = credentials.filter(|spec| !spec.config.is_empty());
        let credential_config = credential_config.map(|spec| ConfigReference {
            runtime: Some(Empty::default()),
            config_name: spec.config.clone(),
            ..ConfigReference::default()
        });
        let files = files.into_iter().map(config_reference);
        let mut configs: Vec<ConfigReference> = files.chain(credential_config).collect();
        configs.sort_by(|one, other| one.config_name.cmp(&other.config_name));
        Ok(configs)
    }

    /// Returns the name and target file of each of a service's secrets or configs. They are sorted
    /// by name, so that reordering the stack file does not change the spec.
    fn file_targets(
        &self,
        kind: &str,
        references: &References,
        defined: &BTreeMap<String, Content>,
    ) -> Result<Vec<(String, FileTarget)>, ComposeError> {
        let file = |(index, reference): (usize, &Reference)| {
            let source = &reference.source;
            let Some(content) = defined.get(source) else {
                let error = undefined(kind, source, defined.keys());
                return Err(error.within(index.to_string()).within(format!("{kind}s")));
            };
            let or = |text: &str, default: &str| match text {
                "" => default.to_owned(),
                text => text.to_owned(),
            };
            let file = FileTarget {
                name: or(&reference.target, source),
                uid: or(&reference.uid.0, "0"),
                gid: or(&reference.gid.0, "0"),
                mode: reference.mode.unwrap_or(Mode(0o444)).0,
            };
            Ok((self.scoped_name(source, &content.name), file))
        };
        let references = references.0.iter().enumerate();
        let mut files = references.map(file).collect::<Result<Vec<_>, _>>()?;
        let mut targets = BTreeSet::new();
        if let Some((name, _)) = files.iter().find(|(_, file)| !targets.insert(&file.name)) {
            let message = format!("duplicate {kind} target for {name} not allowed");
            return Err(invalid(message).within(format!("{kind}s")));
        }
        files.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(files)
    }
}

fn secret_reference((secret_name, file): (String, FileTarget)) -> SecretReference {
    SecretReference {
        file: Some(file),
        secret_id: String::new(),
        secret_name,
    }
}

fn config_reference((config_name, file): (String, FileTarget)) -> ConfigReference {
    ConfigReference {
        file: Some(file),
        config_name,
        ..ConfigReference::default()
    }
}

/// Returns sorted `NAME=VALUE` entries. A bare name unsets the image's variable.
fn environment(service: &Service) -> Vec<String> {
    let pairs = service.environment.0.iter();
    let mut pairs: Vec<String> = pairs
        .map(|(name, value)| match value {
            Some(value) => format!("{name}={value}"),
            None => name.clone(),
        })
        .collect();
    pairs.sort_unstable();
    pairs
}

/// Converts `name:address` to a line of /etc/hosts.
fn hosts_line(host: &str) -> Option<String> {
    let (name, address) = host.split_once(':')?;
    Some(format!("{address} {name}"))
}

fn dns(service: &Service) -> Option<DnsConfig> {
    let config = DnsConfig {
        nameservers: service.dns.0.clone(),
        search: service.dns_search.0.clone(),
        options: service.dns_opt.clone(),
    };
    (config != DnsConfig::default()).then_some(config)
}

fn ulimits(service: &Service) -> Vec<Ulimit> {
    let ulimit = |(name, ulimit): (&String, &crate::value::Ulimit)| Ulimit {
        name: name.clone(),
        soft: ulimit.soft,
        hard: ulimit.hard,
    };
    service.ulimits.iter().map(ulimit).collect()
}

/// Converts `security_opt` to privileges. Docker's client ignores this field.
fn privileges(options: &[SecurityOption]) -> Result<Privileges, ComposeError> {
    let mut privileges = Privileges::default();
    for (index, option) in options.iter().enumerate() {
        let invalid_option = |message: String| {
            let error = invalid(message).within(index.to_string());
            error.within("security_opt")
        };
        match option.parts() {
            ("no-new-privileges", "") => privileges.no_new_privileges = true,
            ("no-new-privileges", value) => {
                privileges.no_new_privileges = value.parse().map_err(|_| {
                    invalid_option(format!(
                        "no-new-privileges must be true or false, not {value:?}"
                    ))
                })?;
            }
            ("seccomp", "" | "builtin" | "default") => privileges.seccomp = None,
            ("seccomp", "unconfined") => {
                privileges.seccomp = Some(SeccompOpts {
                    mode: "unconfined".to_owned(),
                    ..SeccompOpts::default()
                });
            }
            ("seccomp", value) => {
                let profile = option.profile.as_deref().unwrap_or(value);
                // Validate now; otherwise every task would fail at its start.
                serde_json::from_str::<BTreeMap<String, IgnoredAny>>(profile).map_err(|e| {
                    invalid_option(format!("has a seccomp profile that is not valid JSON: {e}"))
                })?;
                privileges.seccomp = Some(SeccompOpts {
                    mode: "custom".to_owned(),
                    profile: STANDARD.encode(profile),
                });
            }
            _ => {}
        }
    }
    Ok(privileges)
}

fn healthcheck(check: &Healthcheck) -> Result<HealthConfig, ComposeError> {
    let nanoseconds = |duration: Option<crate::value::Duration>| duration.map_or(0, |d| d.0);
    if check.disable {
        return Ok(HealthConfig {
            test: vec!["NONE".to_owned()],
            ..HealthConfig::default()
        });
    }
    let retries = i64::try_from(check.retries.unwrap_or(0));
    Ok(HealthConfig {
        test: check.test.0.clone(),
        interval: nanoseconds(check.interval),
        timeout: nanoseconds(check.timeout),
        start_period: nanoseconds(check.start_period),
        start_interval: nanoseconds(check.start_interval),
        retries: retries.map_err(|_| invalid("has too many retries").within("retries"))?,
    })
}

/// Returns the added and dropped capabilities as sorted `CAP_*` names. One that is in both lists is
/// added. `ALL` replaces the rest of its list.
fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let normalize = |names: &[String]| -> BTreeSet<String> {
        let name = |name: &String| {
            let name = name.trim().to_ascii_uppercase();
            match name.as_str() {
                "ALL" => name,
                _ if name.starts_with("CAP_") => name,
                _ => format!("CAP_{name}"),
            }
        };
        let names: BTreeSet<String> = names.iter().map(name).collect();
        if names.contains("ALL") {
            BTreeSet::from(["ALL".to_owned()])
        } else {
            names
        }
    };
    let add = normalize(add);
    let drop = normalize(drop);
    let drop = drop.difference(&add).cloned().collect();
    (add.into_iter().collect(), drop)
}
