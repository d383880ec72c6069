//! Admits the clients whose access keys the swarm lists, and passes their streams to the API.
//!
//! Invariant: a connection ends as soon as this manager applies the removal of its key. Only the
//! manager's own copy of the state is read, so clients need no quorum.

use super::engine_handle::EngineHandle;
use skep_backend::KeyStream;
use skep_base::mutex::lock;
use skep_base::threads::spawn;
use skep_control::engine::View;
use skep_model::access_key::{AccessKey, CaLineage, Role};
use skep_transport::{ClientConnection, Greeting, REVOKED};
use smol::channel::Sender;
use smol::net::unix::UnixStream;
use std::sync::{Arc, Mutex, Weak};

/// Connections of one key, and of all keys. Only the first limit applies to admins.
const KEY_CONNECTIONS_MAX: usize = 32;
const CONNECTIONS_MAX: usize = 128;

#[derive(Clone)]
pub(super) struct KeyClients {
    engine: EngineHandle,
    streams: Sender<KeyStream>,
    /// The key of each open connection.
    connected: Arc<Mutex<Vec<Weak<AccessKey>>>>,
}

impl KeyClients {
    pub(super) fn new(engine: &EngineHandle, server: &mut skep_api::Server) -> Self {
        let (streams, for_server) = smol::channel::bounded(1);
        server.add_key_streams(for_server);
        Self {
            engine: engine.clone(),
            streams,
            connected: Arc::default(),
        }
    }

    pub(super) async fn serve(self, client: ClientConnection) -> Option<()> {
        let id = client.key_id.clone();
        let found = self.engine.view(move |view| {
            let key = view.state().record(&id);
            let version = version(view, &id);
            Some((greeting(view, key.is_some())?, key, version))
        });
        let (mut greeting, key, admitted) = found.await?;
        let key = self.admit(key);
        greeting.refusal = key.as_ref().err().map(|it| (*it).to_owned());
        client.greet(&greeting).await.ok()?;
        let key = key.ok()?;
        let id = client.key_id.clone();
        let ended = self.engine.wait_for(move |view| {
            if view.is_manager() {
                (version(view, &id) != admitted).then_some(REVOKED)
            } else {
                Some("it is no longer a manager")
            }
        });
        let serving = async {
            while self.pass_stream(&client, &key).await.is_some() {}
            "its API takes no more connections"
        };
        client.close(smol::future::or(ended, serving).await);
        Some(())
    }

    /// Counts a connection for as long as the result lives.
    fn admit(&self, key: Option<AccessKey>) -> Result<Arc<AccessKey>, &'static str> {
        let key = Arc::new(key.ok_or(
            "this access key was revoked, or never registered: get a new one from `skep access \
             create`, with an admin key, or `skep access recover`",
        )?);
        let mut all = lock(&self.connected);
        all.retain(|it| it.strong_count() > 0);
        let same = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.id == key.id);
        if same.count() >= KEY_CONNECTIONS_MAX
            || all.len() >= CONNECTIONS_MAX && key.role != Role::Admin
        {
            return Err("too many clients are connected: end some, or share one `skep proxy`");
        }
        all.push(Arc::downgrade(&key));
        Ok(key)
    }

    async fn pass_stream(&self, client: &ClientConnection, key: &AccessKey) -> Option<()> {
        let stream = client.accept().await?;
        let has_leader = self.engine.view(|view| view.leader().is_some()).await;
        let (ours, theirs) = UnixStream::pair().ok()?;
        self.streams.send((key.clone(), theirs)).await.ok()?;
        spawn(stream.relay(has_leader, ours)).detach();
        Some(())
    }
}

fn version(view: View<'_>, id: &str) -> u64 {
    view.state().record_version::<AccessKey>(id)
}

/// Returns `None` unless this node is a manager.
fn greeting(view: View<'_>, is_known: bool) -> Option<Greeting> {
    let lineage: CaLineage = view.state().record("").unwrap_or_default();
    let mut greeting = Greeting {
        has_leader: view.leader().is_some(),
        crosses: lineage.crosses,
        is_rotating: view.managed().ok()?.is_rotating_ca(),
        ..Greeting::default()
    };
    // A new manager that lacks its own record is still reading the log.
    let own = view
        .state()
        .node(view.node_id()?)
        .filter(|it| it.raft_id.is_some())?;
    if is_known {
        greeting.hostname = own.description.hostname.clone();
        greeting.managers = view.managers().iter().map(|it| it.addr).collect();
        greeting.nodes = view.state().nodes().count();
    }
    Some(greeting)
}
