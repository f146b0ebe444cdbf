// SPDX-License-Identifier: Apache-2.0
//! The status and findings of HTTPLocalRateLimitPolicies. The limits themselves are part of a Server's inbound policy.

use kinds::Kind;
use linkerd_policy::Resource;

use crate::index::{Derived, DirtyKey, Findings, Index};
use crate::input::linkerd::rate_limit;
use crate::input::route::status;
use crate::object::{NamespacedName, Problem};
use crate::status::Verdict;

const KIND: Kind = Kind::HTTPLocalRateLimitPolicy;

impl Index {
    /// Marks the policies whose status an object of this kind can change.
    pub(super) fn mark_rate_limits(&mut self, kind: Kind, name: &NamespacedName) {
        if kind == KIND {
            self.dirty.insert(DirtyKey::RateLimit(name.clone()));
        } else if kind != Kind::LinkerdServer {
            return;
        }
        let policies = self.linkerd_policies(&name.namespace).into_iter();
        let names = policies.flat_map(|policies| policies.list(KIND));
        let names = names.map(|(own, _)| NamespacedName::new(name.namespace.clone(), own));
        let keys: Vec<_> = names.map(DirtyKey::RateLimit).collect();
        self.dirty.extend(keys);
    }

    /// The Server that a policy applies to, or else the condition reason and message.
    fn rate_limited_server<'s>(
        &'s self,
        name: &'s NamespacedName,
    ) -> Result<&'s str, (&'static str, String)> {
        let policies = self.linkerd_policies(&name.namespace);
        let resource =
            policies.and_then(|policies| Some((policies, policies.get(KIND, &name.name)?)));
        let Some((policies, Resource::RateLimit(own))) = resource else {
            let message = "has an invalid or unknown field: the object is ignored";
            return Err(("UnsupportedValue", message.to_owned()));
        };
        let server = own.server.as_str();
        let oldest = policies.rate_limit(server).map_or("", |limit| &limit.name);
        match policies.protocol(server) {
            None => Err((
                "NoMatchingTarget",
                format!("spec.targetRef: there is no Server {server}"),
            )),
            Some(_) if *oldest != *name.name => Err((
                "RateLimitReasonAlreadyExists",
                format!("spec.targetRef: the older policy {oldest} applies to Server {server}"),
            )),
            Some(_) => Ok(server),
        }
    }

    pub(in crate::index) fn derive_rate_limit(&self, name: &NamespacedName) -> Option<Derived> {
        self.status_target(&name.key(KIND))?;
        let condition = match self.rate_limited_server(name) {
            Ok(_) => status::accepted(Verdict::True, "Accepted", String::new()),
            Err((reason, message)) => status::accepted(Verdict::False, reason, message),
        };
        Some(Derived {
            conditions: vec![condition],
            ..Derived::default()
        })
    }

    /// Reports the accepted policies that do not limit all requests to their Server.
    pub(in crate::index) fn check_rate_limits(&self, findings: &mut Findings) {
        for object in self
            .store
            .status_targets
            .keys()
            .filter(|object| object.kind == KIND)
        {
            let namespace = object.namespace.as_deref().unwrap_or_default();
            let name = NamespacedName::new(namespace, object.name.as_str());
            let Ok(server) = self.rate_limited_server(&name) else {
                continue;
            };
            let protocol = self
                .linkerd_policies(namespace)
                .and_then(|policies| policies.protocol(server));
            let reason = if !protocol.is_some_and(rate_limit::applies) {
                format!("has no effect under the proxyProtocol of Server {server}, as in Linkerd")
            } else if self.lacks_waypoint(namespace, server) {
                format!("Server {server} needs a waypoint to limit the requests to ambient pods")
            } else {
                continue;
            };
            let problems = findings.entry(object.clone()).or_default();
            problems.push(Problem::new("spec.targetRef", reason));
        }
    }
}
