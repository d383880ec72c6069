//! Fills the unset fields of a container's configuration from its image, by Docker's rules.

use crate::process::variable_name;
use skep_model::Config;
use std::collections::HashSet;

/// Merges the image's configuration into the user's.
pub fn merge(user: &mut Config, image: &Config) {
    if user.user.is_empty() {
        user.user.clone_from(&image.user);
    }
    for (port, empty) in &image.exposed_ports {
        user.exposed_ports.entry(port.clone()).or_insert(*empty);
    }
    merge_env(&mut user.env, &image.env);
    for (key, value) in &image.labels {
        user.labels
            .entry(key.clone())
            .or_insert_with(|| value.clone());
    }
    merge_command(user, image);
    if let Some(theirs) = &image.healthcheck {
        let ours = user.healthcheck.get_or_insert_default();
        if ours.test.is_empty() {
            ours.test.clone_from(&theirs.test);
        }
        for (mine, other) in [
            (&mut ours.interval, theirs.interval),
            (&mut ours.timeout, theirs.timeout),
            (&mut ours.start_period, theirs.start_period),
            (&mut ours.start_interval, theirs.start_interval),
            (&mut ours.retries, theirs.retries),
        ] {
            if *mine == 0 {
                *mine = other;
            }
        }
    }
    if user.working_dir.is_empty() {
        user.working_dir.clone_from(&image.working_dir);
    }
    for (path, empty) in &image.volumes {
        user.volumes.entry(path.clone()).or_insert(*empty);
    }
    if user.stop_signal.is_empty() {
        user.stop_signal.clone_from(&image.stop_signal);
    }
    if user.shell.is_empty() {
        user.shell.clone_from(&image.shell);
    }
}

/// Appends the image's variables after the user's, except those that the user has set.
fn merge_env(user: &mut Vec<String>, image: &[String]) {
    let set: HashSet<&str> = user.iter().map(|it| variable_name(it)).collect();
    let inherited = image.iter().filter(|it| !set.contains(variable_name(it)));
    let inherited: Vec<String> = inherited.cloned().collect();
    user.extend(inherited);
}

/// Merges entrypoint and command. A user-specified entrypoint does not inherit the image's command.
/// An entrypoint of one empty string clears the image's entrypoint.
fn merge_command(user: &mut Config, image: &Config) {
    let is_set =
        |argv: &Option<skep_model::Argv>| argv.as_ref().is_some_and(|argv| !argv.0.is_empty());
    if is_set(&user.entrypoint) {
        if let Some(argv) = &mut user.entrypoint
            && argv.0.iter().all(String::is_empty)
        {
            argv.0.clear();
        }
        return;
    }
    if !is_set(&user.cmd) {
        user.cmd.clone_from(&image.cmd);
    }
    if user.entrypoint.is_none() {
        user.entrypoint.clone_from(&image.entrypoint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::{Argv, HealthConfig};

    fn argv(args: &[&str]) -> Option<Argv> {
        Some(Argv(args.iter().map(|w| (*w).to_owned()).collect()))
    }

    fn image() -> Config {
        Config {
            entrypoint: argv(&["/entry"]),
            cmd: argv(&["serve"]),
            env: vec!["PATH=/bin".to_owned(), "MODE=image".to_owned()],
            user: "web".to_owned(),
            working_dir: "/srv".to_owned(),
            healthcheck: Some(HealthConfig {
                test: vec!["CMD".to_owned(), "ok".to_owned()],
                retries: 3,
                ..HealthConfig::default()
            }),
            ..Config::default()
        }
    }

    #[test]
    fn unset_fields_come_from_the_image() {
        let mut user = Config::default();
        merge(&mut user, &image());
        assert_eq!(user.entrypoint, argv(&["/entry"]));
        assert_eq!(user.cmd, argv(&["serve"]));
        assert_eq!(user.user, "web");
        assert_eq!(user.working_dir, "/srv");
        assert_eq!(user.env, ["PATH=/bin", "MODE=image"]);
    }

    #[test]
    fn user_settings_override_the_image() {
        let mut user = Config {
            cmd: argv(&["shell"]),
            env: vec!["MODE=user".to_owned()],
            healthcheck: Some(HealthConfig {
                retries: 9,
                ..HealthConfig::default()
            }),
            ..Config::default()
        };
        merge(&mut user, &image());
        assert_eq!(user.entrypoint, argv(&["/entry"]));
        assert_eq!(user.cmd, argv(&["shell"]));
        assert_eq!(user.env, ["MODE=user", "PATH=/bin"]);
        let health = user.healthcheck.unwrap();
        assert_eq!((health.retries, health.test.len()), (9, 2));

        let mut user = Config {
            entrypoint: argv(&["/mine"]),
            ..Config::default()
        };
        merge(&mut user, &image());
        assert_eq!((user.entrypoint, user.cmd), (argv(&["/mine"]), None));

        let mut user = Config {
            entrypoint: argv(&[""]),
            cmd: argv(&["sh"]),
            ..Config::default()
        };
        merge(&mut user, &image());
        assert_eq!((user.entrypoint, user.cmd), (argv(&[]), argv(&["sh"])));
    }
}
