//! Lets `upgrade` drive an OS update.

use super::System;
use crate::upgrade::Driver;
use skep_base::error::Result;
use skep_control::engine::{Contact, Request, View};
use skep_control::request::OsRequest;
use skep_control::upgrade::{Answer, OsRollout};
use skep_model::os::{OsOrder, OsUpdate};
use skep_model::{NodeId, Upgrade, UpgradeNodes, UpgradeReport};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct OsDriver {
    pub(super) system: Arc<System>,
}

impl Driver for OsDriver {
    type Rollout = OsRollout;
    type Order = OsOrder;

    fn version(view: View<'_>) -> u64 {
        view.state().record_version::<OsUpdate>("")
    }

    fn read(view: View<'_>) -> Option<OsRollout> {
        OsRollout::read(view)
    }

    fn stored(rollout: &OsRollout) -> &Upgrade {
        &rollout.rollout.upgrade
    }

    fn orders(rollout: &OsRollout) -> Vec<(NodeId, OsOrder)> {
        rollout.orders()
    }

    fn advance(
        rollout: &OsRollout,
        answers: &BTreeMap<NodeId, Answer>,
        unchanged_ms: u64,
    ) -> Option<UpgradeNodes> {
        rollout.advance(answers, unchanged_ms)
    }

    fn store(rollout: &OsRollout, version: u64, nodes: UpgradeNodes) -> Request {
        Request::Os(Box::new(OsRequest::Advance {
            version,
            nodes,
            excused: rollout.excused.clone(),
        }))
    }

    async fn deliver(&self, to: Option<Contact>, order: OsOrder) -> Result<UpgradeReport> {
        match to {
            Some(contact) => {
                skep_api::send_os_order(&self.system.upgrader.peers, &contact, &order).await
            }
            None => Ok(self.system.obey(order)),
        }
    }
}
