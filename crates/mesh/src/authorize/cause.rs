// SPDX-License-Identifier: Apache-2.0
//! The causes of authorization decisions. A policy that the control plane has generated is traced back to the user's object.

use admin_api::cause::{Cause, Code, ObjectRef};
use proto::{
    LINKERD_POLICY_PREFIX, PEER_AUTHENTICATION_PREFIX, REQUIRE_WAYPOINT_PREFIX,
    REQUIRED_TOKEN_PREFIX, STATIC_STRICT,
};

use super::{Decision, DenyReason, PolicySet, RuleName};
use crate::policy::Enforcement;
use crate::workload::Workload;

const AUTHORIZATION_POLICY: &str = "AuthorizationPolicy";
const PEER_AUTHENTICATION: &str = "PeerAuthentication";

/// The object that a policy with the key NAMESPACE/NAME stands for, if it has one of its own.
pub fn policy_object(key: &str) -> Option<ObjectRef> {
    let (namespace, name) = key.split_once('/')?;
    let server = name
        .strip_prefix(LINKERD_POLICY_PREFIX)
        .and_then(|rest| rest.strip_prefix("server:"));
    let (kind, name) = if let Some(name) = name.strip_prefix(PEER_AUTHENTICATION_PREFIX) {
        (PEER_AUTHENTICATION, name)
    } else if let Some(name) = name.strip_prefix(REQUIRED_TOKEN_PREFIX) {
        ("RequestAuthentication", name)
    } else if let Some(name) = name.strip_prefix(proto::ENVOY_FILTER_PREFIX) {
        ("EnvoyFilter", name)
    } else if let Some(name) = name.strip_prefix(proto::GUARD_PREFIX) {
        ("Service", name)
    } else if let Some(name) = name.strip_prefix(proto::WHOLE_POLICY_PREFIX) {
        (AUTHORIZATION_POLICY, name)
    } else if let Some(server) = server {
        ("Server", server.split(':').next()?)
    } else if name.contains(['_', ':']) {
        // No object can have such a name.
        return None;
    } else {
        (AUTHORIZATION_POLICY, name)
    };
    Some(ObjectRef::new(kind, &format!("{namespace}/{name}")))
}

/// The same with the rule, unless the policy's rules are generated.
pub fn rule_object(key: &str, rule: usize) -> Option<ObjectRef> {
    let mut object = policy_object(key)?;
    object.rule = (object.kind == AUTHORIZATION_POLICY).then_some(rule);
    Some(object)
}

pub fn network_policy_cause(denial: &network_policy::Denial) -> Cause {
    let objects = denial.policies.iter().map(|key| network_policy_object(key));
    Cause::new(Code::NetworkPolicy, objects)
}

/// The object that the evaluator's policy NAMESPACE/NAME comes from.
pub fn network_policy_object(key: &str) -> ObjectRef {
    let origin = network_policy::Origin::of(key);
    ObjectRef::new(origin.kind, &origin.key)
}

fn mode_source(workload: &Workload) -> Option<ObjectRef> {
    Some(ObjectRef::new(
        PEER_AUTHENTICATION,
        workload.peer_authentication.as_ref()?,
    ))
}

impl RuleName {
    pub fn object(&self) -> Option<ObjectRef> {
        rule_object(&self.policy.to_string(), self.rule)
    }
}

impl Decision {
    /// `policies` are those of `workload`, and have made the decision.
    pub fn cause(&self, policies: &PolicySet, workload: &Workload) -> Cause {
        match self {
            Self::Allow { rule: None } => Code::Allowed.into(),
            Self::Allow { rule: Some(rule) } => Cause::new(Code::AllowedByRule, rule.object()),
            Self::Deny {
                reason: DenyReason::Rule(rule),
            } if &*rule.policy.name == STATIC_STRICT => {
                Cause::new(Code::PlaintextRefused, mode_source(workload))
            }
            Self::Deny { reason } => reason.cause(policies),
        }
    }
}

impl DenyReason {
    /// Without the workload, it cannot name the PeerAuthentication behind the shared policy. See [`Decision::cause`].
    pub fn cause(&self, policies: &PolicySet) -> Cause {
        match self {
            Self::Rule(rule) | Self::UnparsableRule(rule) => {
                let name = &*rule.policy.name;
                let code = if name == STATIC_STRICT || name.starts_with(PEER_AUTHENTICATION_PREFIX)
                {
                    Code::PlaintextRefused
                } else if name.starts_with(REQUIRE_WAYPOINT_PREFIX) {
                    Code::WaypointRequired
                } else {
                    Code::DeniedByRule
                };
                Cause::new(code, rule.object())
            }
            Self::NotAllowed { .. } => {
                let objects = policies
                    .allow
                    .iter()
                    .filter_map(|policy| policy_object(&policy.key()));
                Cause::new(Code::NoAllowRule, objects)
            }
            Self::Guard { cause, .. } => Cause::clone(cause),
            Self::Missing { policy } => Cause::new(Code::PolicyMissing, policy_object(policy)),
        }
    }
}

impl PolicySet {
    /// The objects behind the policies of `workload`, which these are, and the PeerAuthentication that sets its mode.
    pub fn objects(&self, workload: &Workload) -> Vec<ObjectRef> {
        let mut objects = Vec::from_iter(mode_source(workload));
        for policy in self.deny.iter().chain(&self.allow).chain(&self.dry_run) {
            let object = policy_object(&policy.key()).map(|object| ObjectRef {
                dry_run: policy.enforcement == Enforcement::DryRun,
                ..object
            });
            let object = object.filter(|object| !objects.contains(object));
            objects.extend(object);
        }
        objects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_policy_is_traced_back_to_the_users_object() {
        for (key, expected) in [
            (
                "shop/readers",
                Some("AuthorizationPolicy shop/readers rule 1"),
            ),
            (
                "shop/converted_peer_authentication_db",
                Some("PeerAuthentication shop/db"),
            ),
            ("shop/linkerd:server:db:5432", Some("Server shop/db")),
            ("shop/linkerd:default:deny:all", None),
            ("istio-system/istio_converted_static_strict", None),
        ] {
            let object = rule_object(key, 1).map(|object| object.to_string());
            assert_eq!(object.as_deref(), expected, "{key}");
        }
    }
}
