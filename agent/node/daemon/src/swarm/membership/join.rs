//! `swarm join`: requests admission to a swarm from its managers.
//!
//! As in Docker, the client waits for a limited time, and the node keeps trying in the background
//! after that. A rejection ends the attempt.

use crate::swarm::peer::advertise_addr::NodeAddrs;
use crate::swarm::peer::manager_names::host_names;
use crate::swarm::{Swarm, already_in_swarm, lock};
use skep_backend::JoinRequest;
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::Task;
use skep_control::engine::{Input, NodeMembership};
use skep_model::{Availability, NodeRole};
use skep_transport::identity::JoinToken;
use skep_transport::{Admission, JoinDecision, JoinError, Transport};
use smol::channel::{Sender, bounded};
use smol::future::FutureExt as _;
use std::net::SocketAddr;
use std::time::Duration;

/// How long `swarm join` waits, the same as in Docker.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_MESSAGE: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the \"docker info\" command to see the current swarm status of your node.";
/// Delay between rounds of trying all the given managers.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Poll interval while waiting for this node to become a manager.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of manager addresses in one request. Each may cost a handshake timeout.
const REMOTES_MAX: usize = 16;

/// The state of the current join attempt, or the result of the last one.
#[derive(Default)]
pub(crate) enum JoinState {
    #[default]
    Idle,
    Pending {
        /// The join task. Dropping it cancels the attempt.
        _task: Task<()>,
        managers: Vec<String>,
        /// The last error of the attempt.
        last_error: String,
    },
    /// The error message, kept until the next attempt.
    Failed(String),
}

impl JoinState {
    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending { .. })
    }
}

/// A validated join request.
struct JoinParams {
    token: JoinToken,
    remotes: Vec<String>,
    availability: Availability,
    request: JoinRequest,
}

impl JoinParams {
    fn validate(mut request: JoinRequest) -> Result<Self> {
        let own = [&mut request.listen_addr, &mut request.advertise_addr];
        for address in request.remote_addrs.iter_mut().chain(own) {
            *address = address.trim().to_owned();
            if address.contains(|c: char| c.is_whitespace() || c == '/') {
                return Err(Error::invalid(format!(
                    "invalid address {address:?}: write HOST or HOST:PORT"
                )));
            }
        }
        if request.remote_addrs.is_empty() {
            return Err(Error::invalid("at least 1 RemoteAddr is required to join"));
        }
        if request.remote_addrs.len() > REMOTES_MAX {
            let message = format!("cannot join with more than {REMOTES_MAX} manager addresses");
            return Err(Error::invalid(message));
        }
        let availability = match request.availability.as_str() {
            "" | "active" => Availability::Active,
            "pause" => Availability::Pause,
            "drain" => Availability::Drain,
            other => return Err(Error::invalid(format!("invalid Availability: {other:?}"))),
        };
        Ok(Self {
            token: request.join_token.parse()?,
            remotes: request.remote_addrs.clone(),
            availability,
            request,
        })
    }
}

impl Swarm {
    /// Starts a join, and waits until this node is admitted or rejected, or `JOIN_TIMEOUT` elapses.
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<()> {
        self.wait_for_restore().await;
        if self.membership().is_some() {
            return Err(already_in_swarm());
        }
        let params = JoinParams::validate(request)?;
        let (result_tx, outcome) = bounded(1);
        {
            let mut joining = lock(&self.shared.joining);
            if let JoinState::Pending { managers, .. } = &*joining {
                let message = already_in_swarm().message;
                let managers = managers.join(", ");
                return Err(Error::unavailable(format!(
                    "{message} It is still trying to join at {managers}."
                )));
            }
            let managers = params.remotes.clone();
            let task = skep_base::threads::spawn(self.clone().run_join(params, result_tx));
            *joining = JoinState::Pending {
                _task: task,
                managers,
                last_error: String::new(),
            };
        }
        let finished = async {
            let canceled =
                || Error::conflict("the join was canceled by a request to leave the swarm");
            outcome.recv().await.unwrap_or_else(|_| Err(canceled()))
        };
        let timeout = async {
            smol::Timer::after(JOIN_TIMEOUT).await;
            Err(Error::unavailable(TIMEOUT_MESSAGE))
        };
        finished.or(timeout).await
    }

    /// Cancels a join in progress. Returns whether there was one.
    pub(super) async fn cancel_join(&self) -> bool {
        let pending = {
            let mut joining = lock(&self.shared.joining);
            let was_pending = joining.is_pending();
            let before = std::mem::take(&mut *joining);
            was_pending.then_some(before)
        };
        let Some(JoinState::Pending { _task: task, .. }) = pending else {
            return false;
        };
        task.cancel().await;
        if self.membership().is_none() {
            self.close().await;
        }
        true
    }

    async fn run_join(self, params: JoinParams, result_tx: Sender<Result<()>>) {
        let result = self.try_managers(&params).await;
        let next = match &result {
            Ok(_) => JoinState::Idle,
            Err(error) => {
                log::warn!("not in the swarm: {error}");
                self.close().await;
                JoinState::Failed(error.message.clone())
            }
        };
        // The old state owns this very task, so detach it: dropping it would cancel the rest.
        let before = std::mem::replace(&mut *lock(&self.shared.joining), next);
        if let JoinState::Pending { _task: task, .. } = before {
            task.detach();
        }
        let result = match result {
            Ok(NodeRole::Manager) => {
                self.wait_until_manager().await;
                Ok(())
            }
            Ok(NodeRole::Worker) => Ok(()),
            Err(error) => Err(error),
        };
        let _ = result_tx.try_send(result);
    }

    /// Tries the given managers repeatedly, until one admits or rejects this node.
    async fn try_managers(&self, params: &JoinParams) -> Result<NodeRole> {
        let mut is_logged = false;
        loop {
            for remote in &params.remotes {
                match self.try_manager(params, remote).await {
                    Err(error) if error.kind == Kind::Unavailable => {
                        if !is_logged {
                            log::warn!("swarm join: {error}; trying again");
                            is_logged = true;
                        }
                        if let JoinState::Pending { last_error, .. } =
                            &mut *lock(&self.shared.joining)
                        {
                            *last_error = error.message;
                        }
                    }
                    done => return done,
                }
            }
            smol::Timer::after(RETRY_DELAY).await;
        }
    }

    /// Tries each address of one manager. The caller should retry on `Kind::Unavailable`.
    async fn try_manager(&self, params: &JoinParams, remote: &str) -> Result<NodeRole> {
        for addr in resolve(remote, self.shared.flags.listen.port()).await? {
            let JoinRequest {
                listen_addr,
                advertise_addr,
                data_path_addr,
                ..
            } = &params.request;
            let mut addrs =
                NodeAddrs::resolve(listen_addr, advertise_addr, &self.shared.flags, Some(addr))?
                    .with_data_path(data_path_addr)?;
            addrs.manager_names = host_names(&params.remotes);
            let transport = self.open(addrs.listen, None)?;
            match self
                .send_join_request(&transport, params, &addrs, addr)
                .await
            {
                Ok(admitted) => return self.complete_join(admitted, addrs).await,
                Err(error) if error.kind == Kind::Unavailable => {
                    log::debug!("swarm join at {addr}: {error}");
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::unavailable(format!(
            "no manager answers at {remote}"
        )))
    }

    async fn send_join_request(
        &self,
        transport: &Transport,
        params: &JoinParams,
        addrs: &NodeAddrs,
        addr: SocketAddr,
    ) -> Result<Admission> {
        let token = &params.token;
        let wants = NodeRole::Worker;
        let request = self.build_join_request(
            Some(token.text.clone()),
            addrs.addr,
            wants,
            params.availability,
        )?;
        let digests = std::slice::from_ref(&token.digest);
        match transport.join(addr, digests, request).await {
            Ok(JoinDecision::Admitted(admitted)) => Ok(*admitted),
            Ok(JoinDecision::Refused {
                reason,
                is_transient,
            }) => Err(if is_transient {
                Error::unavailable(reason)
            } else {
                Error::invalid(reason)
            }),
            // Managers send this only for requests without a token.
            Ok(JoinDecision::NotAMember) => Err(Error::unavailable(
                "the manager did not check the join token",
            )),
            Err(JoinError::WrongCa(_)) => Err(Error::invalid(format!(
                "remote CA does not match fingerprint. Expected: {}: the token is another \
                 swarm's, or older than its root certificate",
                token.digest
            ))),
            // A worker may be compromised, so it must never see a manager token.
            Err(JoinError::NotAManager(_)) => Err(Error::invalid(format!(
                "the node at {addr} is a worker: a node joins through a manager (\"docker swarm join-token worker\" on one shows the command)",
            ))),
            Err(JoinError::Other(error)) => Err(error),
        }
    }

    async fn complete_join(&self, admitted: Admission, addrs: NodeAddrs) -> Result<NodeRole> {
        let _guard = self.shared.membership_lock.lock().await;
        let addr = addrs.addr;
        self.store_addrs(addrs).await?;
        let member = admitted.into_membership(addr);
        self.clock()
            .follow_issuer(member.certificate()?.signed_at());
        let role = member.certificate()?.role;
        let joined = NodeMembership {
            cluster: member.cluster.clone(),
            node: lock(&self.shared.identity).node.clone(),
            role,
            addr,
            managers: member.managers.clone(),
        };
        *lock(&self.shared.trust) = None;
        self.store_membership(member).await?;
        log::info!("this node joined swarm {} as {role:?}", joined.cluster);
        self.send_input(Input::Joined(Box::new(joined))).await;
        self.wake_renewal();
        Ok(role)
    }

    /// Waits until this node has a manager's cluster state, because the user's next command may
    /// need it.
    async fn wait_until_manager(&self) {
        while !self.shared.engine.view(|view| view.is_manager()).await {
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }
}

/// Resolves `HOST[:PORT]` to socket addresses.
pub(super) async fn resolve(remote: &str, port: u16) -> Result<Vec<SocketAddr>> {
    let has_port = remote.parse::<SocketAddr>().is_ok()
        || (remote.rsplit_once(':'))
            .is_some_and(|(host, port)| !host.contains(':') && port.parse::<u16>().is_ok());
    let named = match (has_port, remote.parse()) {
        (true, _) => remote.to_owned(),
        (false, Ok(ip)) => SocketAddr::new(ip, port).to_string(),
        (false, Err(_)) => format!("{remote}:{port}"),
    };
    // Not smol's thread pool, which does not recover after a failure to spawn a thread.
    let found =
        skep_base::threads::unblock(move || skep_base::resolver::resolve_address(&named)).await;
    found.map_err(|e| Error::unavailable(format!("{remote}: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_addresses_resolve_with_or_without_a_port() {
        let first_addr = |remote: &str| {
            let found = smol::future::block_on(resolve(remote, 2377)).expect(remote);
            found.first().map(ToString::to_string)
        };
        assert_eq!(first_addr("10.1.2.3").as_deref(), Some("10.1.2.3:2377"));
        assert_eq!(first_addr("10.1.2.3:99").as_deref(), Some("10.1.2.3:99"));
        assert_eq!(first_addr("fd00::1").as_deref(), Some("[fd00::1]:2377"));
        assert_eq!(first_addr("[fd00::1]:99").as_deref(), Some("[fd00::1]:99"));
    }

    #[test]
    fn join_requests_are_validated_before_contacting_a_manager() {
        let error_of =
            |request: JoinRequest| JoinParams::validate(request).err().map(|e| e.message);
        assert_eq!(
            error_of(JoinRequest::default()).as_deref(),
            Some("at least 1 RemoteAddr is required to join")
        );
        let named = JoinRequest {
            remote_addrs: vec!["10.0.0.1".into()],
            ..JoinRequest::default()
        };
        assert_eq!(error_of(named).as_deref(), Some("invalid join token"));
    }
}
