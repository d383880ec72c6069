//! Decides whether a task must learn that its file has changed, and when it may get its signal.
//!
//! Invariant: with `restart`, no change among a service's own instances replaces its tasks.
//! Otherwise each replacement would cause the next.

use super::{Catalog, CatalogTemplate, Reader, Service};
use serde::{Deserialize, Serialize};
pub use skep_model::labels::RELOAD_LABEL;
use skep_model::{Labels, Millis, parse_signal};

/// `KILL` and `STOP`, which no process can catch.
const UNCATCHABLE: [i32; 2] = [9, 19];

/// The youngest process that gets a signal, in ms. Go's runtime catches every signal from its
/// start, and exits on those that the program has not asked for yet.
const AGE_MS_MIN: u64 = 1_000;
/// The shortest time between two signals, in ms. A proxy starts new workers for each.
const GAP_MS_MIN: u64 = 500;
/// How long a signal waits for a handler, in ms. A process that uses `sigwait` never shows one.
const HANDLER_WAIT_MS: u64 = 30_000;

/// How a task learns that one of its files has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reload {
    /// It is not told.
    #[default]
    Never,
    Signal(i32),
    /// The leader replaces it.
    Restart,
}

impl Reload {
    /// Reads a service's [`RELOAD_LABEL`].
    ///
    /// # Errors
    /// Names the label, and says which values it takes.
    pub fn from_labels(labels: &Labels) -> Result<Self, String> {
        let Some(text) = labels.get(RELOAD_LABEL) else {
            return Ok(Self::Never);
        };
        match parse_signal(text) {
            None if text == "restart" => Ok(Self::Restart),
            Some(signal) if !UNCATCHABLE.contains(&signal) => Ok(Self::Signal(signal)),
            _ => Err(format!(
                "label {RELOAD_LABEL}: {text:?} is not a signal that a process can catch: \
                 use one such as HUP or USR2, or restart"
            )),
        }
    }
}

/// The state of a task's catalogue configs, as its node reports it to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderStatus {
    /// Why a file is out of date. Empty if none is.
    pub error: String,
    /// A file has changed under [`Reload::Restart`].
    pub wants_replacement: bool,
}

/// A template that is rendered again and again for one task.
#[derive(Debug)]
pub struct LiveTemplate {
    template: CatalogTemplate,
    /// The task's own service at the last successful rendering.
    own: Option<Service>,
}

/// A file's new content.
#[derive(Debug, PartialEq, Eq)]
pub struct Rewrite {
    pub text: String,
    pub needs_reload: bool,
}

impl LiveTemplate {
    pub fn new(template: CatalogTemplate) -> Self {
        Self {
            template,
            own: None,
        }
    }

    /// Renders the template. Returns `None` if the result is `current`, the file's content.
    ///
    /// # Errors
    /// As [`CatalogTemplate::render`].
    pub fn refresh(
        &mut self,
        catalog: &Catalog,
        reader: Reader<'_>,
        reload: Reload,
        current: Option<&str>,
    ) -> Result<Option<Rewrite>, String> {
        let text = self.template.render(catalog, reader)?;
        let is_own = |service: &Service| service.name == reader.task.service_name;
        let own = catalog.services.iter().position(is_own);
        let now = own.map(|index| catalog.services[index].clone());
        let before = std::mem::replace(&mut self.own, now);
        if current == Some(&text) {
            return Ok(None);
        }
        let needs_reload = match (reload, own.zip(before)) {
            (Reload::Never, _) => false,
            (Reload::Restart, Some((index, before))) => {
                let mut frozen = catalog.clone();
                frozen.services[index].instances = before.instances;
                frozen.services[index].exposed = before.exposed;
                self.template.render(&frozen, reader).ok().as_deref() != current
            }
            (Reload::Restart | Reload::Signal(_), _) => true,
        };
        Ok(Some(Rewrite { text, needs_reload }))
    }
}

/// Which process of a container has a handler for a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handler {
    Main,
    /// Only a child of the main process, which may be an init that forwards signals.
    Child,
    Missing,
}

/// Holds a signal back while it would kill the process or be lost.
#[derive(Debug, Default)]
pub struct SignalGate {
    /// The time of the last signal, and its handler.
    last: Option<(Millis, Handler)>,
}

impl SignalGate {
    /// Returns true if the signal must be sent now, to a process that began at `started`.
    pub fn admit(&mut self, now: Millis, started: Millis, handler: Handler) -> bool {
        let is_ready = match (self.last, handler) {
            (Some((at, _)), _) if now.since(at) < GAP_MS_MIN => false,
            (_, Handler::Main) => true,
            // HAProxy reloads by executing itself, and has no handler meanwhile.
            (Some((at, Handler::Main)), _) => now.since(at) >= HANDLER_WAIT_MS,
            (_, Handler::Child) => true,
            (_, Handler::Missing) => now.since(started) >= HANDLER_WAIT_MS,
        };
        let is_admitted = is_ready && now.since(started) >= AGE_MS_MIN;
        if is_admitted {
            self.last = Some((now, handler));
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Health, Instance};
    use super::*;
    use crate::template::TaskContext;

    #[test]
    fn the_label_takes_a_catchable_signal_or_restart() {
        let parse = |text: &str| Reload::from_labels(&[(RELOAD_LABEL.into(), text.into())].into());
        assert_eq!(parse("sigusr2"), Ok(Reload::Signal(12)));
        assert_eq!(parse("restart"), Ok(Reload::Restart));
        assert_eq!(Reload::from_labels(&Labels::new()), Ok(Reload::Never));
        for text in ["", "KILL", "19", "0", "reload"] {
            assert!(parse(text).unwrap_err().contains("or restart"), "{text}");
        }
    }

    #[test]
    fn a_services_own_instances_cause_a_signal_but_no_restart() {
        let catalog = |own: u8, web: u8| {
            let service = |name: &str, last| Service {
                name: name.into(),
                instances: vec![Instance {
                    task: name.into(),
                    address: [10, 0, 0, last].into(),
                    health: Health::Passing,
                    node: String::new(),
                    exposed: vec![80],
                }],
                ..Service::default()
            };
            Catalog {
                services: vec![service("own", own), service("web", web)],
                nodes: Vec::new(),
            }
        };
        let task = TaskContext {
            service_name: "own".into(),
            ..TaskContext::default()
        };
        let reader = Reader {
            task: &task,
            env: &[],
        };
        let source = "{{range services}}{{range service .Name}}{{.Address}} {{end}}{{end}}";
        let mut live = LiveTemplate::new(CatalogTemplate::parse(source).unwrap());
        let mut file = None;
        let mut needs_reload = |own, web, reload| {
            let rewrite = live.refresh(&catalog(own, web), reader, reload, file.as_deref());
            let rewrite = rewrite.unwrap()?;
            file = Some(rewrite.text);
            Some(rewrite.needs_reload)
        };
        assert_eq!(needs_reload(1, 1, Reload::Never), Some(false));
        assert_eq!(needs_reload(1, 1, Reload::Signal(1)), None);
        assert_eq!(needs_reload(2, 1, Reload::Signal(1)), Some(true));
        assert_eq!(needs_reload(3, 1, Reload::Restart), Some(false));
        assert_eq!(needs_reload(4, 2, Reload::Restart), Some(true));
    }

    #[test]
    fn a_signal_waits_for_a_handler_and_for_the_previous_reload() {
        let mut gate = SignalGate::default();
        let mut admit = |now, handler| gate.admit(Millis(now), Millis(0), handler);
        assert!(!admit(AGE_MS_MIN - 1, Handler::Main));
        assert!(!admit(5_000, Handler::Missing));
        assert!(admit(5_000, Handler::Main));
        assert!(!admit(5_000 + GAP_MS_MIN - 1, Handler::Main));
        assert!(!admit(6_000, Handler::Child), "it is executing itself");
        assert!(admit(6_000, Handler::Main));
        let mut gate = SignalGate::default();
        assert!(gate.admit(Millis(2_000), Millis(0), Handler::Child));
        assert!(!gate.admit(Millis(3_000), Millis(0), Handler::Missing));
        assert!(gate.admit(Millis(HANDLER_WAIT_MS), Millis(0), Handler::Missing));
    }
}
