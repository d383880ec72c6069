//! Registry credentials, stored as Docker's client stores them: in its `config.json`, or in the
//! credential helpers configured there.

use super::exit::{Exit, Outcome};
use super::files;
use super::json::{Value, indent};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_images::registry::Login;
use skep_images::{DEFAULT_DOMAIN, Reference};
use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The key for Docker Hub's credentials.
pub(super) const HUB: &str = "https://index.docker.io/v1/";
/// The username that marks a helper's secret as an identity token.
const TOKEN: &str = "<token>";
/// Maximum size of `config.json`.
const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// The parsed `config.json`.
pub(super) struct Config {
    path: PathBuf,
    value: Value,
}

impl Config {
    /// Reads the configuration. A missing file counts as empty.
    pub(super) fn open() -> Outcome<Self> {
        let path = super::context::config_directory().join("config.json");
        let value = match path.exists() {
            false => Value::Map(Vec::new()),
            true => {
                let text = files::read(&path.to_string_lossy(), CONFIG_BYTES_MAX)?;
                let wrong =
                    |e: serde_json::Error| Exit::failure(format!("{}: {e}", path.display()));
                Value::parse(&text).map_err(wrong)?
            }
        };
        Ok(Self { path, value })
    }

    /// Returns the credential helper for a server, or `None` if credentials are stored in the file.
    fn helper(&self, server: &str) -> Option<String> {
        let own = self.value.get("credHelpers");
        let own = own.and_then(|own| own.get(host(server)).or_else(|| own.get(server)));
        let name = own.or_else(|| self.value.get("credsStore"))?.str();
        (!name.is_empty()).then(|| format!("docker-credential-{name}"))
    }

    /// Returns the stored credentials for a server.
    pub(super) fn login(&self, server: &str) -> Outcome<Option<Login>> {
        if let Some(helper) = self.helper(server) {
            let Some(told) = ask(&helper, "get", server)? else {
                return Ok(None);
            };
            let told = Value::parse(told.as_bytes())
                .map_err(|e| Exit::failure(format!("{helper}: its answer: {e}")))?;
            let (name, secret) = (told.text("Username"), told.text("Secret").to_owned());
            let mut login = Login {
                serveraddress: server.to_owned(),
                ..Login::default()
            };
            match name {
                TOKEN => login.identitytoken = secret,
                name => (login.username, login.password) = (name.to_owned(), secret),
            }
            return Ok(Some(login));
        }
        let kept = self.value.entries("auths").iter();
        let Some((_, kept)) = kept.clone().find(|(name, _)| name == server).or_else(|| {
            let mut alike = kept;
            alike.find(|(name, _)| host(name) == host(server))
        }) else {
            return Ok(None);
        };
        let mut login = Login {
            username: kept.text("username").to_owned(),
            password: kept.text("password").to_owned(),
            auth: kept.text("auth").to_owned(),
            serveraddress: server.to_owned(),
            identitytoken: kept.text("identitytoken").to_owned(),
            registrytoken: kept.text("registrytoken").to_owned(),
        };
        login.open();
        let is_nobody = login.username.is_empty() && login.identitytoken.is_empty();
        Ok((!is_nobody).then_some(login))
    }

    /// Stores credentials that the server has accepted.
    pub(super) fn keep(&mut self, server: &str, login: &Login) -> Outcome {
        let mut entry = Value::Map(Vec::new());
        match self.helper(server) {
            Some(helper) => {
                let (name, secret) = match login.identitytoken.as_str() {
                    "" => (login.username.as_str(), login.password.as_str()),
                    token => (TOKEN, token),
                };
                let secret = json!({"ServerURL": server, "Username": name, "Secret": secret});
                ask(&helper, "store", &secret.to_string())?;
            }
            None => {
                let pair = format!("{}:{}", login.username, login.password);
                entry.set("auth", STANDARD.encode(pair));
                if !login.identitytoken.is_empty() {
                    entry.set("identitytoken", login.identitytoken.as_str());
                }
            }
        }
        self.value.at_mut("auths").set(server, entry);
        self.write()
    }

    /// Returns whether the server's credentials are stored unencrypted in the file.
    pub(super) fn is_plain(&self, server: &str) -> bool {
        self.helper(server).is_none()
    }

    /// Removes a server's credentials. Returns whether the file had an entry for it.
    pub(super) fn forget(&mut self, server: &str) -> Outcome<bool> {
        let names = self.value.entries("auths").iter().map(|(name, _)| name);
        let names = names.filter(|name| *name == server || host(name) == host(server));
        let names: Vec<String> = names.cloned().collect();
        if let Some(helper) = self.helper(server) {
            ask(&helper, "erase", server)?;
        }
        for name in &names {
            self.value.at_mut("auths").remove(name);
        }
        if !names.is_empty() {
            self.write()?;
        }
        Ok(!names.is_empty())
    }

    pub(super) fn path(&self) -> String {
        self.path.display().to_string()
    }

    fn write(&self) -> Outcome {
        if let Some(folder) = self.path.parent() {
            fs::create_dir_all(folder)?;
        }
        files::write_whole(&self.path.to_string_lossy(), |file| {
            file.set_permissions(Permissions::from_mode(0o600))?;
            Ok(file.write_all(indent(&self.value.to_json()).as_bytes())?)
        })
    }
}

/// Returns the `X-Registry-Auth` header value for an image's registry.
pub(super) fn of_image(image: &str) -> Outcome<Option<String>> {
    let Ok(name) = image.parse::<Reference>() else {
        return Ok(None);
    };
    Ok(of_registry(&name.domain)?.map(|login| login.to_header()))
}

/// Returns the credentials for a registry domain, as written in image names.
pub(super) fn of_registry(domain: &str) -> Outcome<Option<Login>> {
    Config::open()?.login(server(domain))
}

/// Returns the key under which a registry's credentials are stored.
pub(super) fn server(domain: &str) -> &str {
    match domain {
        "" | DEFAULT_DOMAIN | "index.docker.io" => HUB,
        other => other,
    }
}

/// Extracts the host from a server address. Older clients stored full URLs.
fn host(server: &str) -> &str {
    let rest = server.split_once("://").map_or(server, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

/// Runs a credential helper. Returns `None` if it has no credentials for the server.
fn ask(helper: &str, action: &str, input: &str) -> Outcome<Option<String>> {
    let failed = |why: &dyn std::fmt::Display| {
        Exit::failure(format!(
            "error getting credentials - {helper} {action}: {why}"
        ))
    };
    let mut program = Command::new(helper)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| failed(&e))?;
    if let Some(mut stdin) = program.stdin.take() {
        // Ignore write errors: a helper that does not read its input reports its own error.
        let _ = stdin.write_all(input.as_bytes());
    }
    let ended = program.wait_with_output().map_err(|e| failed(&e))?;
    let said = String::from_utf8_lossy(&ended.stdout).trim().to_owned();
    match ended.status.success() {
        true => Ok(Some(said)),
        false if said.contains("credentials not found") => Ok(None),
        false => Err(failed(&said)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Config {
        Config {
            path: PathBuf::new(),
            value: Value::parse(text.as_bytes()).unwrap(),
        }
    }

    #[test]
    fn reads_credentials_in_dockers_config_format() {
        let config = config(
            r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpi"},
                "http://reg:5000/v1/": {"auth": "YzpkOmU="}, "none": {}},
                "credHelpers": {"helped": "x"}}"#,
        );
        let pair = |domain: &str| {
            let login = config.login(server(domain)).unwrap()?;
            Some((login.username, login.password))
        };
        assert_eq!(pair("docker.io"), Some(("a".into(), "b".into())));
        assert_eq!(pair("reg:5000"), Some(("c".into(), "d:e".into())));
        assert_eq!((pair("none"), pair("absent")), (None, None));
        assert_eq!(config.helper("helped").unwrap(), "docker-credential-x");
        assert!(config.is_plain("reg:5000"));
    }
}
