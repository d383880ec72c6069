//! Decides when a rotation of the root CA is complete.
//!
//! Both CAs are trusted until every node has reported a certificate from the new one. The leader
//! then retires the old CA. As in Swarm, a node that is down blocks this until it returns or is
//! removed.

use crate::view::View;
use skep_model::{Cluster, TlsDescription};
use std::time::Duration;

/// Interval at which a manager checks the [`progress`] of a rotation.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a node must do about a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationProgress {
    /// No rotation is in progress, or this node is not a manager.
    Idle,
    /// Some node lacks a certificate from the new CA, or this manager is not the leader.
    Waiting,
    /// This node is the leader and must send `Request::CaRetire`.
    Complete,
}

/// Returns the progress of the cluster's CA rotation. `describe_ca` returns what a node with a
/// certificate from the cluster's current CA reports. It is called only during a rotation.
///
/// # Errors
/// Returns the error of `describe_ca`.
pub fn progress<E>(
    view: View<'_>,
    describe_ca: impl FnOnce(&Cluster) -> Result<TlsDescription, E>,
) -> Result<RotationProgress, E> {
    let Some(cluster) = view.managed().ok().filter(|it| it.is_rotating_ca()) else {
        return Ok(RotationProgress::Idle);
    };
    let ca = describe_ca(cluster)?;
    let mut nodes = view.state().nodes();
    let is_complete = nodes.all(|node| has_same_issuer(&node.description.tls, &ca));
    Ok(if is_complete && view.is_leader() {
        RotationProgress::Complete
    } else {
        RotationProgress::Waiting
    })
}

fn has_same_issuer(one: &TlsDescription, other: &TlsDescription) -> bool {
    one.cert_issuer_public_key == other.cert_issuer_public_key
        && one.cert_issuer_subject == other.cert_issuer_subject
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_is_its_subject_and_key_whatever_the_node_trusts() {
        let tls = |roots: &str, subject: &str, key: &str| TlsDescription {
            trust_root: roots.into(),
            cert_issuer_subject: subject.into(),
            cert_issuer_public_key: key.into(),
        };
        let ca = tls("new, old", "swarm-ca", "new");
        assert!(has_same_issuer(&tls("new", "swarm-ca", "new"), &ca));
        assert!(!has_same_issuer(&tls("new, old", "swarm-ca", "old"), &ca));
        assert!(!has_same_issuer(&tls("new, old", "other", "new"), &ca));
        assert!(!has_same_issuer(&TlsDescription::default(), &ca));
    }
}
