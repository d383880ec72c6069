//! The `swarm` commands: init, join, leave, update, upgrade, tokens, unlock keys and the CA.

mod ca;
mod join_token;
mod membership;
mod settings;
mod unlock;
mod update;
pub(super) mod upgrade;

use crate::args::command::{Arity, Command};
use crate::opts::{alerts, backup};

const SPEC_FLAGS: &str = "\
# Swarm
. cert-expiry duration Validity period of node certificates (default 2160h0m0s)
. dispatcher-heartbeat duration Heartbeat period; above 5s, the tasks of an unresponsive node are rescheduled after three periods (default 5s)
. external-ca external-ca External certificate authority (protocol=cfssl,url=…)
. max-snapshots uint Number of old Raft logs that each manager keeps, at most 9 (default 0)
. snapshot-interval uint Number of log entries between Raft snapshots (default 10000)
. task-history-limit int Number of finished tasks to keep per slot (default 5)
. worker-access string Access to the swarm through a worker's API socket: full, read or none (default none)";
const NODE_FLAGS: &str = "\
# Node
. advertise-addr string Address or interface to advertise to other nodes (ADDRESS[:PORT])
. availability string Availability of the node: active, pause or drain (default active)
. data-path-addr string Address or interface for container traffic
. listen-addr node-addr Address to listen on (default 0.0.0.0:2377)";

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["swarm init"],
        "[OPTIONS]",
        "Initialize a swarm with this node as its first manager",
        Arity::Exactly(0),
        &[
            NODE_FLAGS,
            SPEC_FLAGS,
            "\
. autolock bool Require an unlock key to restart a manager
. data-path-port uint UDP port for container traffic (default 4789)
. default-addr-pool ipNetSlice Address pool for the subnets of swarm networks, in CIDR format
. default-addr-pool-mask-length uint Prefix length of each subnet in the pool (default 24)
. force-new-cluster bool Create a new cluster from this manager's state",
            backup::RESTORE_FLAGS,
        ],
        membership::init,
    ),
    Command::new(
        &["swarm join"],
        "[OPTIONS] HOST:PORT",
        "Join a swarm",
        Arity::Exactly(1),
        &[
            NODE_FLAGS,
            ". token string Worker or manager join token",
        ],
        membership::join,
    ),
    Command::new(
        &["swarm join-token"],
        "[OPTIONS] (worker|manager)",
        "Show, rotate or limit the join tokens",
        Arity::Exactly(1),
        &["q quiet bool Only display the token\n. rotate bool Rotate the token first", join_token::LIMIT_FLAGS],
        join_token::run,
    ),
    Command::new(
        &["swarm leave"],
        "[OPTIONS]",
        "Leave the swarm",
        Arity::Exactly(0),
        &["f force bool Force this node to leave, even if the swarm loses its quorum"],
        membership::leave,
    ),
    Command::new(
        &["swarm update"],
        "[OPTIONS]",
        "Update the swarm's settings",
        Arity::Exactly(0),
        &[
            SPEC_FLAGS,
            "\
. autolock bool Require an unlock key to restart a manager (true|false)
. autopilot uint Promote and demote nodes to keep this many live managers (0 = off)
. bundle-key list Accept only bundles signed by this minisign public key or key file; repeatable (\"\" accepts any bundle)
. bundle-passphrase-file string Replace the passphrase that the swarm keeps for bundles' secrets by the one in this file
. rebalance bool Move replicas that keep no data on their node to nodes that join (true|false)
. sticky bool Make services with a named local volume wait for the node that has it (true|false)",
            alerts::URL_FLAGS,
        ],
        update::run,
    )
    .help_without_flags(),
    Command::new(
        &["swarm ca"],
        "[OPTIONS]",
        "Show or rotate the swarm's root CA",
        Arity::Exactly(0),
        &["\
. ca-cert pem-file Path to the new root CA certificate (PEM)
. ca-key pem-file Path to the new root CA key (PEM)
. cert-expiry duration Validity period of node certificates
d detach bool Do not wait for the rotation to complete
. external-ca external-ca External certificate authority (protocol=cfssl,url=…)
q quiet bool Suppress progress output
. rotate bool Rotate the root CA"],
        ca::run,
    ),
    Command::new(
        &["swarm unlock-key"],
        "[OPTIONS]",
        "Show or rotate the managers' unlock key",
        Arity::Exactly(0),
        &["q quiet bool Only display the key\n. rotate bool Rotate the key first"],
        unlock::show_key,
    ),
    Command::new(
        &["swarm unlock"],
        "",
        "Unlock this manager with the key read from standard input",
        Arity::Exactly(0),
        &[],
        unlock::run,
    ),
];
