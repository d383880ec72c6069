//! The flags that come before the command name, and the host that they select.

use super::flags::Flags;
use crate::client::host::{Host, HostFlags};
use crate::output::exit::CliResult;

/// Flags accepted before the command name.
pub(crate) const GLOBAL_FLAGS: &str = "\
H host list The node to talk to: skep://FLEET, unix://PATH, tcp://HOST:PORT or ssh://[USER@]HOST (default $SKEP_HOST, $DOCKER_HOST, unix:///run/skep/skep.sock)
D debug bool Accepted, without effect
l log-level string Accepted, without effect
c context string The Docker context to use (default $DOCKER_CONTEXT, or the one of docker context use)
. config string Directory of the client's configuration (default $DOCKER_CONFIG, ~/.docker)
. tls bool Same as --tlsverify: the server is always verified
. tlsverify bool Use TLS with a tcp:// host (default $DOCKER_TLS_VERIFY)
. tlscacert string The CA certificate to trust, PEM (default ca.pem in $DOCKER_CERT_PATH)
. tlscert string The client certificate, PEM (default cert.pem there)
. tlskey string The client's private key, PEM (default key.pem there)
v version bool Print the client's version";

/// Selects the host from the parsed global flags and the environment.
pub(crate) fn select_host(global: &Flags, ignores_docker: bool) -> CliResult<Host> {
    let flags = HostFlags {
        hosts: global.list("host"),
        context: global.get("context"),
        uses_tls: global.bool("tls") || global.bool("tlsverify"),
        ca: global.str("tlscacert"),
        cert: global.str("tlscert"),
        key: global.str("tlskey"),
    };
    match ignores_docker {
        true => Host::select_target(&flags),
        false => Host::select(&flags),
    }
}
