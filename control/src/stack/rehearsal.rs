//! Deploys stacks to a swarm that exists only in memory, to learn what a new fleet's leader would
//! refuse.

use super::*;
use crate::liveness::Liveness;
use crate::request::{LeaderTime, SwarmInit, new_cluster};
use skep_model::random::Random;

/// A new swarm of one node. Its memory is not known, and sets no limit.
pub struct Rehearsal {
    state: State,
    node: NodeId,
    random: Random,
}

impl Rehearsal {
    /// # Errors
    /// The pool of the swarm's subnets is invalid.
    pub fn new(pool: &str) -> Result<Self, ApiError> {
        let mut state = State::default();
        let mut random = Random::new([0; 32]);
        let node = NodeId::from(random.id());
        let description = NodeDescription::default();
        let init = SwarmInit {
            default_addr_pool: vec![pool.to_owned()],
            ..SwarmInit::default()
        };
        state.apply(
            1,
            WallTime(1),
            new_cluster(&init, &node, 1, &description, &mut random)?,
        );
        Ok(Self {
            state,
            node,
            random,
        })
    }

    /// Returns the leader's plan and warnings.
    ///
    /// # Errors
    /// The leader would refuse the stack, after the earlier ones.
    pub fn deploy(&mut self, deploy: StackDeploy) -> Result<StackReport, ApiError> {
        let state = &self.state;
        let observed = &BTreeMap::new();
        let liveness = &Liveness::new(Some(self.node.clone()));
        let mut context = Context {
            state,
            is_rollback: false,
            node: &self.node,
            liveness,
            data_paths: &Vec::new,
            listeners: &BTreeMap::new,
            observed,
            storage: &BTreeMap::new(),
            has_volume: &|_| false,
            is_lease_expired: &|_| false,
            time: LeaderTime::default(),
            wall: WallTime(1),
            random: &mut self.random,
        };
        let evidence = Evidence {
            state,
            observed,
            unplaced: &BTreeMap::new(),
            liveness,
            now: Millis(0),
        };
        let accepted = evaluate(
            &mut context,
            evidence,
            StackRequest::Deploy(Box::new(deploy)),
        )?;
        self.state
            .apply(self.state.version() + 1, WallTime(1), accepted.changes);
        match accepted.reply {
            RequestReply::Stack(report) => Ok(*report),
            _ => Ok(StackReport::default()),
        }
    }
}
