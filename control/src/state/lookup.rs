//! Resolves a user's reference to an object as Docker does: by full id, then exact name, then
//! unique id prefix.

use super::*;
use skep_model::error::ApiError;

impl State {
    /// Finds a service by id, name or id prefix.
    ///
    /// # Errors
    /// `service x not found`, or the prefix is ambiguous.
    pub fn find_service(&self, name_or_id: &str) -> Result<&Service, ApiError> {
        if let Some(found) = self.services.get(&ServiceId::from(name_or_id)) {
            return Ok(found);
        }
        if let Some(found) = self.service_named(name_or_id) {
            return Ok(found);
        }
        let candidates = self.services.range(ServiceId::from(name_or_id)..);
        unique_by_prefix(
            "service",
            name_or_id,
            candidates.map(|(id, object)| (id.as_str(), object)),
        )
    }

    /// Finds a node by id, name, hostname or id prefix. The argument `self` means `self_id`.
    ///
    /// # Errors
    /// `node x not found`, or the name or prefix is ambiguous.
    pub fn find_node(&self, name_or_id: &str, self_id: Option<&NodeId>) -> Result<&Node, ApiError> {
        let id = match self_id {
            Some(id) if name_or_id == "self" => id.clone(),
            _ => NodeId::from(name_or_id),
        };
        if let Some(found) = self.nodes.get(&id) {
            return Ok(found);
        }
        let mut named = self.nodes_named(name_or_id);
        if let Some(found) = named.next() {
            let others = named.count();
            return if others == 0 {
                Ok(found)
            } else {
                Err(ambiguous("node", name_or_id, others + 1))
            };
        }
        let candidates = self.nodes.range(id..);
        unique_by_prefix(
            "node",
            name_or_id,
            candidates.map(|(id, object)| (id.as_str(), object)),
        )
    }

    /// Like [`State::find_node`]. If several nodes have the name, as after a board was reflashed,
    /// the error lists their IDs and states.
    pub(crate) fn find_node_or_list(
        &self,
        name_or_id: &str,
        self_id: Option<&NodeId>,
        state_of: impl Fn(&NodeId) -> NodeState,
    ) -> Result<&Node, ApiError> {
        /// A whole fleet may have its image's host name.
        const LISTED_MAX: usize = 10;
        self.find_node(name_or_id, self_id).map_err(|mut error| {
            let named = self.nodes_named(name_or_id).take(LISTED_MAX);
            let named = named.map(|it| format!("{} ({})", it.id, state_of(&it.id).as_str()));
            let named: Vec<String> = named.collect();
            if !named.is_empty() {
                error.message += &format!(": use an ID: {}", named.join(", "));
            }
            error
        })
    }

    fn nodes_named<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Node> {
        let nodes = self.nodes.values();
        nodes.filter(move |node| node.spec.name == name || node.description.hostname == name)
    }

    /// Finds a network by id, name or id prefix.
    ///
    /// # Errors
    /// `network x not found`, or the prefix is ambiguous.
    pub fn find_network(&self, name_or_id: &str) -> Result<&Network, ApiError> {
        if let Some(found) = self.networks.get(&NetworkId::from(name_or_id)) {
            return Ok(found);
        }
        if let Some(found) = self.network_named(name_or_id) {
            return Ok(found);
        }
        let candidates = self.networks.range(NetworkId::from(name_or_id)..);
        unique_by_prefix(
            "network",
            name_or_id,
            candidates.map(|(id, object)| (id.as_str(), object)),
        )
    }

    /// Finds a secret or config by id, name or id prefix.
    ///
    /// # Errors
    /// `secret x not found`, or the prefix is ambiguous.
    pub fn find_file(&self, kind: FileKind, name_or_id: &str) -> Result<&StoredFile, ApiError> {
        let is_kind = |file: &&StoredFile| file.kind == kind && !file.is_login();
        if let Some(found) = self.file(&FileId::from(name_or_id)).filter(is_kind) {
            return Ok(found);
        }
        if let Some(found) = self.file_named(kind, name_or_id).filter(is_kind) {
            return Ok(found);
        }
        let candidates = self.files.range(FileId::from(name_or_id)..);
        let candidates = candidates.map(|(id, file)| (id.as_str(), file.as_ref()));
        let candidates = candidates.filter(|(_, file)| is_kind(file));
        unique_by_prefix(kind.noun(), name_or_id, candidates)
    }
}

/// Returns the only entry whose id starts with `prefix`. `candidates` must yield ids in order,
/// starting at `prefix`.
fn unique_by_prefix<'a, T>(
    noun: &str,
    prefix: &str,
    candidates: impl Iterator<Item = (&'a str, T)>,
) -> Result<T, ApiError> {
    if prefix.is_empty() {
        return Err(not_found(noun, prefix));
    }
    let mut matching = candidates.take_while(|(id, _)| id.starts_with(prefix));
    let Some((_, found)) = matching.next() else {
        return Err(not_found(noun, prefix));
    };
    match matching.count() {
        0 => Ok(found),
        others => Err(ambiguous(noun, prefix, others + 1)),
    }
}

/// Returns Docker's "not found" error for any object type.
pub(crate) fn not_found(noun: &str, name_or_id: &str) -> ApiError {
    ApiError::not_found(format!("{noun} {name_or_id} not found"))
}

fn ambiguous(noun: &str, name_or_id: &str, matches: usize) -> ApiError {
    ApiError::invalid(format!(
        "{noun} {name_or_id} is ambiguous ({matches} matches found)"
    ))
}
