//! A service's mounts, in short syntax (`data:/var/lib:ro`) or long syntax.

use super::error::ComposeError;
use super::references::Mode;
use super::section::{DroppedKeys, Section, merge_by_key, record};
use super::yaml::node::{Node, Value};

record! {
    /// One mount of a task.
    pub struct Mount {
        /// `bind`, `volume`, `tmpfs`, `npipe`, `image` or `cluster`.
        kind: String = "type",
        source: String = "source",
        target: String = "target",
        read_only: bool = "read_only",
        consistency: String = "consistency",
        bind: Option<Bind> = "bind",
        volume: Option<VolumeOptions> = "volume",
        image: Option<ImageOptions> = "image",
        tmpfs: Option<Tmpfs> = "tmpfs",
        cluster: Option<Cluster> = "cluster",
    }
}

record! {
    pub struct Bind {
        propagation: String = "propagation",
        /// `enabled`, `disabled`, `writable` or `readonly`.
        recursive: String = "recursive",
    }
    ignored ["selinux"];
}

record! {
    pub struct VolumeOptions {
        /// Do not copy the image's files into the volume.
        nocopy: bool = "nocopy",
        subpath: String = "subpath",
    }
    ignored ["labels"];
}

record! {
    pub struct ImageOptions {
        subpath: String = "subpath",
    }
}

record! {
    pub struct Tmpfs {
        size: super::value::Size = "size",
        mode: Option<Mode> = "mode",
    }
}

record! {
    /// Options of a cluster volume mount. There are none.
    pub struct Cluster {}
}

/// Stands for `bind.create_host_path`, also in the stack of a bundle.
const CREATE_KEY: &str = "x-skep-create_host_path";

impl Mount {
    /// Returns true for a bind mount whose source is to be created if no node has it.
    pub fn creates_source(&self) -> bool {
        self.kind == "bind" && self.extensions.get(CREATE_KEY).is_some()
    }

    pub fn set_creates_source(&mut self, creates: bool) {
        if creates {
            self.extensions.set(CREATE_KEY, Value::Bool(true))
        } else {
            self.extensions.reset(&[CREATE_KEY.to_owned()])
        }
    }

    fn read_long_syntax(item: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let mut item = item.clone();
        let mut creates = None;
        if let Value::Map(entries) = &mut item.value
            && let Some(bind) = entries.iter_mut().find(|it| it.key == "bind")
            && let Value::Map(options) = &mut bind.node.value
        {
            creates = options
                .extract_if(.., |it| it.key == "create_host_path")
                .last();
        }
        let mut mount = Self::read(&item, dropped)?;
        if mount.kind.is_empty() {
            return Err(item.error("type is required: volume, bind, tmpfs, image or cluster"));
        }
        if let Some(entry) = creates {
            mount.set_creates_source(
                entry
                    .node
                    .boolean()
                    .map_err(|it| it.within(entry.key).within("bind"))?,
            );
        }
        Ok(mount)
    }
}

/// All mounts of a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Mounts(pub Vec<Mount>);

impl Section for Mounts {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let mount = |(number, item): (usize, &Node)| {
            let mount = match &item.value {
                Value::Text(text) => {
                    parse_short_syntax(text).map_err(|message| item.error(message))
                }
                _ => Mount::read_long_syntax(item, dropped),
            };
            mount.map_err(|problem| problem.within(number.to_string()))
        };
        let items = node.items()?.iter().enumerate();
        items.map(mount).collect::<Result<_, _>>().map(Self)
    }

    /// A later file's mount replaces the one with the same target.
    fn merge_from(&mut self, over: Self) {
        merge_by_key(&mut self.0, over.0, |mount| mount.target.clone());
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// Parses `[SOURCE:]TARGET[:OPTION,...]`. A single letter before a colon is a Windows drive, as in
/// Docker's client.
fn parse_short_syntax(text: &str) -> Result<Mount, String> {
    let mut mount = Mount::default();
    if text.is_empty() {
        return Err("invalid empty volume spec".to_owned());
    }
    let mut parts: Vec<String> = Vec::new();
    let mut has_drive = false;
    for part in text.split(':') {
        match parts.last_mut().filter(|_| has_drive) {
            Some(drive) => *drive = format!("{drive}:{part}"),
            None => parts.push(part.to_owned()),
        }
        let mut letters = part.chars();
        has_drive = !has_drive
            && letters.next().is_some_and(char::is_alphabetic)
            && letters.next().is_none();
    }
    let invalid = |message: &str| Err(format!("invalid spec: {text}: {message}"));
    if text.len() > 2 && parts.iter().any(String::is_empty) {
        return invalid("empty section between colons");
    }
    match parts.as_slice() {
        _ if text.len() <= 2 => text.clone_into(&mut mount.target),
        [target] => target.clone_into(&mut mount.target),
        [source, target, options @ ..] => {
            source.clone_into(&mut mount.source);
            target.clone_into(&mut mount.target);
            match options {
                [] => {}
                [options] => apply_options(&mut mount, options),
                _ => return invalid("too many colons"),
            }
        }
        [] => return invalid("no target"),
    }
    let is_path = is_path(&mount.source);
    mount.kind = if is_path { "bind" } else { "volume" }.to_owned();
    mount.set_creates_source(is_path);
    Ok(mount)
}

/// Applies the known options and ignores the others, as Docker's client does.
fn apply_options(mount: &mut Mount, options: &str) {
    const PROPAGATIONS: &[&str] = &[
        "private", "rprivate", "shared", "rshared", "slave", "rslave",
    ];
    for option in options.split(',') {
        match option {
            "ro" => mount.read_only = true,
            "rw" => mount.read_only = false,
            "nocopy" => {
                mount.volume = Some(VolumeOptions {
                    nocopy: true,
                    ..VolumeOptions::default()
                });
            }
            option if PROPAGATIONS.contains(&option) => {
                mount.bind = Some(Bind {
                    propagation: option.to_owned(),
                    ..Bind::default()
                });
            }
            _ => {}
        }
    }
}

fn is_path(source: &str) -> bool {
    let mut letters = source.chars();
    let has_drive = letters.next().is_some_and(char::is_alphabetic) && letters.next() == Some(':');
    source.starts_with(['.', '/', '~']) || source.starts_with("\\\\") || has_drive
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_forms_are_read() {
        for (text, kind, source, target, read_only) in [
            ("/data", "volume", "", "/data", false),
            ("data:/data", "volume", "data", "/data", false),
            ("./data:/data:ro", "bind", "./data", "/data", true),
            ("~/x:/x:rw,z", "bind", "~/x", "/x", false),
            ("C:\\x:/x", "bind", "C:\\x", "/x", false),
            ("a:/a", "volume", "", "a:/a", false),
        ] {
            let mount = parse_short_syntax(text).expect(text);
            let read = (
                mount.kind.as_str(),
                mount.source.as_str(),
                mount.target.as_str(),
                mount.read_only,
            );
            assert_eq!(read, (kind, source, target, read_only), "{text}");
        }
        let mount = parse_short_syntax("/a:/b:rshared").expect("it is a bind");
        assert_eq!(
            mount.bind.map(|bind| bind.propagation),
            Some("rshared".into())
        );
    }

    #[test]
    fn invalid_mounts_are_rejected() {
        for text in ["", "data::ro", ":/data", "data:/data:ro:x", "data:"] {
            assert!(parse_short_syntax(text).is_err(), "{text}");
        }
    }
}
