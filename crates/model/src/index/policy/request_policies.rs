// SPDX-License-Identifier: Apache-2.0
//! The authorization policies and JWT rules of one proxy resource, in a form that can be measured before it is copied.

use prost::Message as _;
use proto::waypoint as wire;

use super::authorization::policies_for;
use super::request_authentication::JwtRules;
use crate::index::state::State;
use crate::input::istio::target_refs::TargetKey;

/// References to the policies that a proxy checks for a request.
pub(crate) struct RequestPolicies<'s> {
    pub(crate) authorization: Vec<&'s wire::Policy>,
    pub(crate) jwt: JwtRules<'s>,
}

impl<'s> RequestPolicies<'s> {
    /// Those that apply to any of these targets.
    pub(crate) fn of_targets(state: &'s State, targets: &[TargetKey]) -> Self {
        let policies = targets
            .iter()
            .flat_map(|target| policies_for(state, target));
        Self {
            authorization: policies.collect(),
            jwt: JwtRules::of_targets(state, targets),
        }
    }

    /// The size of one copy.
    pub(crate) fn bytes(&self, state: &State) -> usize {
        let policies = self.authorization.iter().map(|policy| policy.encoded_len());
        policies.sum::<usize>() + self.jwt.bytes(state)
    }

    pub(crate) fn copy_authorization(&self) -> Vec<wire::Policy> {
        self.authorization.iter().copied().cloned().collect()
    }
}
