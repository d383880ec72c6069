//! Registry credentials, stored as Docker's client stores them: in its `config.json`, or in the
//! credential helpers configured there.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_console::draft;
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_images::{DEFAULT_DOMAIN, Reference};
use skep_registry::Login;
use skep_templates::json::{Value, indent};
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The key for Docker Hub's credentials.
pub(crate) const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The username that marks a helper's secret as an identity token.
const TOKEN_USERNAME: &str = "<token>";
/// Maximum size of `config.json`.
const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// The parsed `config.json`.
pub struct Config {
    path: PathBuf,
    value: Value,
}

impl Config {
    /// Reads the configuration. A missing file counts as empty.
    pub fn open() -> CliResult<Self> {
        let path = super::context::config_directory().join("config.json");
        let value = if path.exists() {
            let text = files::read_text(&path.to_string_lossy(), CONFIG_BYTES_MAX)?;
            let invalid = |e: serde_json::Error| Exit::failure(format!("{}: {e}", path.display()));
            Value::parse(text.as_bytes()).map_err(invalid)?
        } else {
            Value::Map(Vec::new())
        };
        Ok(Self { path, value })
    }

    /// Returns the credential helper for a server, or `None` if credentials are stored in the file.
    fn helper(&self, server: &str) -> Option<String> {
        let helpers = self.value.get("credHelpers");
        let helpers = helpers.and_then(|helpers| {
            helpers
                .get(server_host(server))
                .or_else(|| helpers.get(server))
        });
        let name = helpers.or_else(|| self.value.get("credsStore"))?.str();
        (!name.is_empty()).then(|| format!("docker-credential-{name}"))
    }

    /// Returns the stored credentials for a server.
    pub fn login(&self, server: &str) -> CliResult<Option<Login>> {
        if let Some(helper) = self.helper(server) {
            let Some(output) = run_helper(&helper, "get", server)? else {
                return Ok(None);
            };
            let output = Value::parse(output.as_bytes())
                .map_err(|e| Exit::failure(format!("{helper}: invalid output: {e}")))?;
            let name = output.text("Username");
            let secret = output.text("Secret").to_owned();
            let mut login = Login {
                serveraddress: server.to_owned(),
                ..Login::default()
            };
            match name {
                TOKEN_USERNAME => login.identitytoken = secret,
                name => {
                    login.username = name.to_owned();
                    login.password = secret;
                }
            }
            return Ok(Some(login));
        }
        let stored = self.value.entries("auths").iter();
        let Some((_, stored)) = stored.clone().find(|(name, _)| name == server).or_else(|| {
            let mut candidates = stored;
            candidates.find(|(name, _)| server_host(name) == server_host(server))
        }) else {
            return Ok(None);
        };
        let mut login = Login {
            username: stored.text("username").to_owned(),
            password: stored.text("password").to_owned(),
            auth: stored.text("auth").to_owned(),
            serveraddress: server.to_owned(),
            identitytoken: stored.text("identitytoken").to_owned(),
            registrytoken: stored.text("registrytoken").to_owned(),
        };
        login.open();
        let is_anonymous = login.username.is_empty() && login.identitytoken.is_empty();
        Ok((!is_anonymous).then_some(login))
    }

    /// Stores credentials that the server has accepted.
    pub fn store(&mut self, server: &str, login: &Login) -> CliResult {
        let mut entry = Value::Map(Vec::new());
        match self.helper(server) {
            Some(helper) => {
                let (name, secret) = match login.identitytoken.as_str() {
                    "" => (login.username.as_str(), login.password.as_str()),
                    token => (TOKEN_USERNAME, token),
                };
                let secret = json!({"ServerURL": server, "Username": name, "Secret": secret});
                run_helper(&helper, "store", &secret.to_string())?;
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
    pub fn is_plaintext(&self, server: &str) -> bool {
        self.helper(server).is_none()
    }

    /// Removes a server's credentials. Returns whether the file had an entry for it.
    pub fn erase(&mut self, server: &str) -> CliResult<bool> {
        let names = self.value.entries("auths").iter().map(|(name, _)| name);
        let names =
            names.filter(|name| *name == server || server_host(name) == server_host(server));
        let names: Vec<String> = names.cloned().collect();
        if let Some(helper) = self.helper(server) {
            run_helper(&helper, "erase", server)?;
        }
        for name in &names {
            self.value.at_mut("auths").remove(name);
        }
        if !names.is_empty() {
            self.write()?;
        }
        Ok(!names.is_empty())
    }

    pub fn path(&self) -> String {
        self.path.display().to_string()
    }

    fn write(&self) -> CliResult {
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let text = indent(&self.value.to_json());
        Ok(draft::write_private(&self.path, &text)?)
    }
}

/// Returns the `X-Registry-Auth` header value for an image's registry.
pub fn auth_header_for_image(image: &str) -> CliResult<Option<String>> {
    let Ok(name) = image.parse::<Reference>() else {
        return Ok(None);
    };
    Ok(login_for_registry(&name.domain)?.map(|login| login.to_header()))
}

/// Returns the credentials for a registry domain, as written in image names.
pub fn login_for_registry(domain: &str) -> CliResult<Option<Login>> {
    Config::open()?.login(server_key(domain))
}

/// Returns the key under which a registry's credentials are stored.
pub fn server_key(domain: &str) -> &str {
    match domain {
        "" | DEFAULT_DOMAIN | "index.docker.io" => DOCKER_HUB_KEY,
        other => other,
    }
}

/// Extracts the host from a server address. Older clients stored full URLs.
fn server_host(server: &str) -> &str {
    let rest = server.split_once("://").map_or(server, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

/// Runs a credential helper. Returns `None` if it has no credentials for the server.
fn run_helper(helper: &str, action: &str, input: &str) -> CliResult<Option<String>> {
    let failed = |reason: &dyn std::fmt::Display| {
        Exit::failure(format!(
            "error getting credentials - {helper} {action}: {reason}"
        ))
    };
    let mut child = Command::new(helper)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| failed(&e))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: a helper that does not read its input reports its own error.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(|e| failed(&e))?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    match output.status.success() {
        true if str::from_utf8(&output.stdout).is_err() => Err(failed(&"its answer is not UTF-8")),
        true => Ok(Some(text)),
        false if text.contains("credentials not found") => Ok(None),
        false => Err(failed(&text)),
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
            let login = config.login(server_key(domain)).unwrap()?;
            Some((login.username, login.password))
        };
        assert_eq!(pair("docker.io"), Some(("a".into(), "b".into())));
        assert_eq!(pair("reg:5000"), Some(("c".into(), "d:e".into())));
        assert_eq!((pair("none"), pair("absent")), (None, None));
        assert_eq!(config.helper("helped").unwrap(), "docker-credential-x");
        assert!(config.is_plaintext("reg:5000"));
    }
}
