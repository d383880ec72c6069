//! Parses `--mount` and `-v`.

use std::collections::BTreeMap;

use skep_model::{BindOptions, Driver, Empty, Mount, TmpfsOptions, VolumeOptions};
use skep_types::container::{ImageOptions, MountRequest};

use crate::args::go_literal::parse_bool;
use skep_console::units;

/// Splits at commas outside double quotes, as in CSV. Inside quotes, `""` is a literal quote.
pub(super) fn split_csv(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut quoted = false;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => {
                field.push('"');
                chars.next();
            }
            '"' if quoted || field.is_empty() => quoted = !quoted,
            '"' => {
                return Err(
                    "parse error on line 1, column 1: bare \" in non-quoted-field".to_owned(),
                );
            }
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    if quoted {
        return Err(
            "parse error on line 1, column 1: extraneous or missing \" in quoted-field".to_owned(),
        );
    }
    fields.push(field);
    Ok(fields)
}

/// Fields that mean true when given without a value.
const BOOL_FIELDS: &[&str] = &[
    "readonly",
    "ro",
    "volume-nocopy",
    "bind-nonrecursive",
    "bind-create-src",
];

/// Parses `type=bind,source=/a,target=/b,readonly` into the API's mount object.
pub(crate) fn parse_request(text: &str) -> Result<MountRequest, String> {
    if text.trim().is_empty() {
        return Err("value is empty".to_owned());
    }
    let mut request = MountRequest::default();
    request.mount.kind = "volume".to_owned();
    for field in split_csv(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.to_lowercase(), Some(value)),
            None => (field.to_lowercase(), None),
        };
        if value.is_none() && !BOOL_FIELDS.contains(&key.as_str()) {
            return Err(format!("invalid field '{field}' must be a key=value pair"));
        }
        set_field(&mut request, &key, value, &field)?;
    }
    check(&request)?;
    Ok(request)
}

fn bind_options(mount: &mut Mount) -> &mut BindOptions {
    mount.bind_options.get_or_insert_default()
}

fn volume_options(mount: &mut Mount) -> &mut VolumeOptions {
    mount.volume_options.get_or_insert_default()
}

fn volume_driver(mount: &mut Mount) -> &mut Driver {
    volume_options(mount).driver_config.get_or_insert_default()
}

fn tmpfs_options(mount: &mut Mount) -> &mut TmpfsOptions {
    mount.tmpfs_options.get_or_insert_default()
}

fn set_field(
    request: &mut MountRequest,
    key: &str,
    raw_value: Option<&str>,
    field: &str,
) -> Result<(), String> {
    let value = raw_value.unwrap_or("true");
    let invalid = || format!("invalid value for {key}: {value}");
    let boolean = || parse_bool(value).map_err(|_| invalid());
    let insert_pair = |map: &mut BTreeMap<String, String>| {
        let (name, value) = value.split_once('=').unwrap_or((value, ""));
        map.insert(name.to_owned(), value.to_owned());
    };
    let mount = &mut request.mount;
    match key {
        "type" => mount.kind = value.to_lowercase(),
        "source" | "src" => mount.source = absolute_source(value),
        "target" | "dst" | "destination" => mount.target = value.to_owned(),
        "readonly" | "ro" => mount.read_only = boolean()?,
        "consistency" => mount.consistency = value.to_lowercase(),
        "bind-propagation" => bind_options(mount).propagation = value.to_lowercase(),
        "bind-nonrecursive" => bind_options(mount).non_recursive = boolean()?,
        "bind-create-src" => bind_options(mount).create_mountpoint = boolean()?,
        "bind-recursive" => match value {
            "enabled" => {}
            "disabled" => bind_options(mount).non_recursive = true,
            "writable" => bind_options(mount).read_only_non_recursive = true,
            "readonly" => bind_options(mount).read_only_force_recursive = true,
            _ => {
                return Err(format!(
                    "invalid value for {key}: {value} (must be \"enabled\", \"disabled\", \"writable\", or \"readonly\")"
                ));
            }
        },
        "volume-subpath" => volume_options(mount).subpath = value.to_owned(),
        "volume-nocopy" => volume_options(mount).no_copy = boolean()?,
        "volume-label" => insert_pair(&mut volume_options(mount).labels),
        "volume-driver" => volume_driver(mount).name = value.to_owned(),
        "volume-opt" => insert_pair(&mut volume_driver(mount).options),
        "image-subpath" => {
            let subpath = value.to_owned();
            request.image_options = Some(ImageOptions { subpath });
        }
        "tmpfs-size" => {
            tmpfs_options(mount).size_bytes = units::ram_in_bytes(value).map_err(|_| invalid())?;
        }
        "tmpfs-mode" => {
            tmpfs_options(mount).mode = u32::from_str_radix(value, 8).map_err(|_| invalid())?;
        }
        _ => return Err(format!("unexpected key '{key}' in '{field}'")),
    }
    Ok(())
}

/// Checks the required fields and rejects options that do not fit the mount's type.
fn check(request: &MountRequest) -> Result<(), String> {
    let mount = &request.mount;
    let kind = &request.mount.kind;
    if kind.is_empty() {
        return Err("type is required".to_owned());
    }
    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }
    for (owner, has_options) in [
        ("volume", mount.volume_options.is_some()),
        ("bind", mount.bind_options.is_some()),
        ("tmpfs", mount.tmpfs_options.is_some()),
        ("image", request.image_options.is_some()),
    ] {
        if has_options && kind != owner {
            return Err(format!(
                "cannot mix '{owner}-*' options with mount type '{kind}'"
            ));
        }
    }
    let Some(bind) = &mount.bind_options else {
        return Ok(());
    };
    if bind.read_only_non_recursive && !mount.read_only {
        return Err(
            "option 'bind-recursive=writable' requires 'readonly' to be specified in conjunction"
                .to_owned(),
        );
    }
    if bind.read_only_force_recursive && !mount.read_only {
        return Err(
            "option 'bind-recursive=readonly' requires 'readonly' to be specified in conjunction"
                .to_owned(),
        );
    }
    Ok(())
}

/// Resolves a source that starts with a dot against the client's working directory.
fn absolute_source(path: &str) -> String {
    if !path.starts_with('.') {
        return path.to_owned();
    }
    let Ok(cwd) = std::env::current_dir() else {
        return path.to_owned();
    };
    let mut resolved = cwd;
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                resolved.pop();
            }
            part => resolved.push(part),
        }
    }
    resolved.to_string_lossy().into_owned()
}

/// Splits `-v` arguments into binds and anonymous volumes.
pub(crate) fn parse_volumes(
    specs: &[String],
) -> Result<(Vec<String>, BTreeMap<String, Empty>), String> {
    let mut binds = Vec::new();
    let mut anonymous = BTreeMap::new();
    for spec in specs {
        let Some((source, rest)) = spec.split_once(':') else {
            if spec.is_empty() {
                return Err("invalid empty volume spec".to_owned());
            }
            anonymous.insert(spec.clone(), Empty {});
            continue;
        };
        if spec.split(':').any(str::is_empty) {
            return Err(format!(
                "invalid spec: {spec}: empty section between colons"
            ));
        }
        binds.push(format!("{}:{rest}", absolute_source(source)));
    }
    Ok((binds, anonymous))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn mount_json(text: &str) -> Result<Value, String> {
        parse_request(text).map(|mount| json!(mount))
    }

    #[test]
    fn mounts_of_every_type() {
        assert_eq!(
            mount_json("type=bind,source=/a,target=/b,ro,bind-propagation=rslave").unwrap(),
            json!({"Type":"bind","Source":"/a","Target":"/b","ReadOnly":true,"BindOptions":{"Propagation":"rslave"}})
        );
        assert_eq!(
            mount_json("src=v,dst=/d,volume-driver=local,\"volume-opt=o=a,b\",volume-nocopy")
                .unwrap(),
            json!({"Type":"volume","Source":"v","Target":"/d","VolumeOptions":{"NoCopy":true,"DriverConfig":{"Name":"local","Options":{"o":"a,b"}}}})
        );
        assert_eq!(
            mount_json("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777").unwrap(),
            json!({"Type":"tmpfs","Target":"/t","TmpfsOptions":{"SizeBytes":1_048_576,"Mode":0o1777}})
        );
    }

    #[test]
    fn errors_have_dockers_messages() {
        let error_for = |text| mount_json(text).unwrap_err();
        assert_eq!(
            error_for("foo"),
            "invalid field 'foo' must be a key=value pair"
        );
        assert_eq!(
            error_for("type=bind,targ=/y"),
            "unexpected key 'targ' in 'targ=/y'"
        );
        assert_eq!(error_for("type=volume,source=a"), "target is required");
        assert_eq!(
            error_for("type=bind,target=/a,volume-nocopy"),
            "cannot mix 'volume-*' options with mount type 'bind'"
        );
    }

    #[test]
    fn parses_the_short_volume_syntax() {
        let specs = ["/data", "v:/v:ro", "/h:/c"].map(str::to_owned);
        let (binds, anonymous) = parse_volumes(&specs).unwrap();
        assert_eq!(binds, ["v:/v:ro", "/h:/c"]);
        assert_eq!(json!(anonymous), json!({ "/data": {} }));
        assert_eq!(
            parse_volumes(&[":/x".to_owned()]).unwrap_err(),
            "invalid spec: :/x: empty section between colons"
        );
    }
}
