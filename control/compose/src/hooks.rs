//! Reads a service's `post_start` and `pre_stop`.
//!
//! A stack file's [`Service`] lacks them, so they travel as extension fields. They are printed under
//! their own keys.

use super::docker_keys::kept_key;
use super::error::ComposeError;
use super::model::Service;
use super::section::{DroppedKeys, Section, record};
use super::value::{Command, Environment};
use super::yaml::node::Entry;
use skep_model::{Hook, HookKind, Hooks};

record! {
    /// One entry of `post_start` or `pre_stop`.
    struct StatedHook {
        command: Command = "command",
        user: String = "user",
        privileged: bool = "privileged",
        working_dir: String = "working_dir",
        environment: Environment = "environment",
    }
    ignored ["image", "per_replica"];
}

/// Checks the hooks among a service's keys, and moves them to extension fields, in long syntax.
pub(super) fn keep(service: &mut [Entry], dropped: &mut DroppedKeys) -> Result<(), ComposeError> {
    for entry in service {
        if HookKind::ALL.iter().all(|kind| kind.key() != entry.key) {
            continue;
        }
        let hooks = Vec::<StatedHook>::read(&entry.node, dropped);
        let hooks = hooks.map_err(|problem| problem.within(&entry.key))?;
        for (index, hook) in hooks.iter().enumerate() {
            if hook.command.is_empty() {
                let problem = entry.node.error("has no command: add one");
                return Err(problem.within(index.to_string()).within(&entry.key));
            }
        }
        // A site's value may have spaces, so a command is split before that value is filled in.
        entry.node.value = hooks.print();
        entry.key = kept_key(&entry.key);
    }
    Ok(())
}

/// Gives the hooks their own keys again, in a service that is about to be printed.
pub(super) fn restore_keys(service: &mut Service) {
    for key in HookKind::ALL.map(HookKind::key) {
        if let Some(hooks) = service.extensions.get(&kept_key(key)) {
            service.extensions.reset(&[kept_key(key)]);
            service.extensions.set(key, hooks.value);
        }
    }
}

pub(super) fn read(service: &Service) -> Result<Hooks, ComposeError> {
    let of_kind = |kind: HookKind| -> Result<Vec<Hook>, ComposeError> {
        let Some(node) = service.extensions.get(&kept_key(kind.key())) else {
            return Ok(Vec::new());
        };
        let stated = Vec::<StatedHook>::read(&node, &mut DroppedKeys::new());
        let stated = stated.map_err(|problem| problem.within(kind.key()))?;
        Ok(stated.into_iter().map(to_hook).collect())
    };
    Ok(Hooks {
        post_start: of_kind(HookKind::PostStart)?,
        pre_stop: of_kind(HookKind::PreStop)?,
    })
}

fn to_hook(stated: StatedHook) -> Hook {
    // Compose does not take a hook's variable without a value from the environment either.
    let variables = stated.environment.0.into_iter();
    let environment = variables.filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    Hook {
        command: stated.command.0,
        user: stated.user,
        privileged: stated.privileged,
        working_dir: stated.working_dir,
        environment: environment.collect(),
    }
}
