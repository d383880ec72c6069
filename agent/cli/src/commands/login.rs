//! `login` and `logout`.

use super::swarm;
use crate::args::command::{Arity, Command, Invocation};
use crate::client::credentials::{Config, server_key};
use crate::json::Value;
use crate::opts::files;
use crate::output::exit::{self, CliResult, Exit};
use crate::term;
use serde_json::json;
use skep_images::registry::Login;
use std::io::{self, Write as _};

/// Maximum size of a password read from standard input.
const PASSWORD_BYTES_MAX: u64 = 64 << 10;

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["login"],
        "[OPTIONS] [SERVER]",
        "Log in to a registry",
        Arity::AtMost(1),
        &["\
p password string Password or access token
. password-stdin bool Read the password from standard input
u username string Name of the user"],
        login,
    ),
    Command::new(
        &["logout"],
        "[SERVER]",
        "Log out from a registry",
        Arity::AtMost(1),
        &[],
        logout,
    ),
];

fn login(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let (password, from_stdin) = (flags.str("password"), flags.bool("password-stdin"));
    if !password.is_empty() {
        exit::warn("WARNING! Using --password via the CLI is insecure. Use --password-stdin.");
        if from_stdin {
            return Err(Exit::failure(
                "--password and --password-stdin are mutually exclusive",
            ));
        }
    }
    let username = flags.str("username");
    if from_stdin && username.is_empty() {
        return Err(Exit::failure(
            "Must provide --username with --password-stdin",
        ));
    }
    let server = server_key(inv.operands.first().map_or("", String::as_str));
    let mut config = Config::open()?;
    if username.is_empty()
        && password.is_empty()
        && let Some(stored) = config.login(server)?
    {
        exit::print_line("Authenticating with existing credentials...")?;
        return verify_and_store(inv, &mut config, server, stored);
    }
    let password = match from_stdin {
        true => {
            let bytes = files::read("-", PASSWORD_BYTES_MAX)?;
            let text = String::from_utf8_lossy(&bytes);
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
        false => password.to_owned(),
    };
    let needs_prompt = username.is_empty() || password.is_empty();
    if needs_prompt && !term::stdin_is_terminal() {
        return Err(Exit::failure(
            "Cannot perform an interactive login from a non TTY device",
        ));
    }
    let username = match username {
        "" => prompt_username()?,
        name => name.to_owned(),
    };
    let password = match password.is_empty() {
        true => swarm::read_secret("Password: ")?,
        false => password,
    };
    let login = Login {
        username,
        password,
        serveraddress: server.to_owned(),
        ..Login::default()
    };
    verify_and_store(inv, &mut config, server, login)
}

fn prompt_username() -> CliResult<String> {
    exit::print("Username: ")?;
    io::stdout().flush()?;
    let mut name = String::new();
    io::stdin().read_line(&mut name)?;
    match name.trim() {
        "" => Err(Exit::failure("Error: Non-null Username Required")),
        name => Ok(name.to_owned()),
    }
}

/// Has the node verify the credentials with the registry, then stores them.
fn verify_and_store(
    inv: &Invocation,
    config: &mut Config,
    server: &str,
    mut login: Login,
) -> CliResult {
    let body = json!({
        "username": login.username,
        "password": login.password,
        "identitytoken": login.identitytoken,
        "serveraddress": server,
    });
    let response: Value = inv.client.post("/auth", Some(body))?;
    let token = response.text("IdentityToken");
    if !token.is_empty() {
        token.clone_into(&mut login.identitytoken);
        login.password.clear();
    }
    config.store(server, &login)?;
    if config.is_plaintext(server) {
        exit::warn(&format!(
            "\nWARNING! Your credentials are stored unencrypted in '{}'.\n\
             Configure a credential helper to remove this warning.\n",
            config.path()
        ));
    }
    exit::print_line(match response.text("Status") {
        "" => "Login Succeeded",
        status => status,
    })
}

fn logout(inv: &Invocation) -> CliResult {
    let server = server_key(inv.operands.first().map_or("", String::as_str));
    match Config::open()?.erase(server)? {
        true => exit::print_line(&format!("Removing login credentials for {server}")),
        false => exit::print_line(&format!("Not logged in to {server}")),
    }
}
