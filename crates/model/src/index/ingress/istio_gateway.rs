// SPDX-License-Identifier: Apache-2.0
//! Istio's Gateways, and their status.

use kinds::{Kind, ObjectKey};

use super::policies::served_by;
use crate::index::consent::permit_istio_gateway;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, ScopeIndex, ScopeKey, Table};
use crate::index::state::{Change, Component, State};
use crate::input::istio::gateway::{self, IstioGateway};
use crate::object::{Labels, NamespacedName, Problem};
use crate::status::{GATEWAY_ACCEPTED, Verdict, condition, summarize};

/// Istio's Gateways as written.
#[derive(Debug, Default)]
pub(crate) struct IstioGateways {
    objects: Table<NamespacedName, IstioGateway>,
    scopes: ScopeIndex<NamespacedName>,
    /// The same, by the namespace of the object.
    pub(super) own_scopes: ScopeIndex<NamespacedName>,
}

impl IstioGateways {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, IstioGateway> {
        &self.objects
    }

    /// Those whose selector matches a gateway, in any order.
    pub(crate) fn selecting(
        &self,
        label_sets: &[&Labels],
    ) -> Vec<(&NamespacedName, &IstioGateway)> {
        let names = self.scopes.selecting(ScopeKey::ANY_NAMESPACE, label_sets);
        names
            .filter_map(|name| self.objects.get_key_value(name))
            .collect()
    }
}

impl Component for IstioGateways {
    const KINDS: &[Kind] = &[Kind::IstioGateway];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change.parse(gateway::parse);
        let selector = after.as_ref().map(|gateway| &gateway.selector);
        self.scopes
            .set(change.name, ScopeKey::ANY_NAMESPACE, selector, change.work);
        self.own_scopes
            .set(change.name, &change.name.namespace, selector, change.work);
        self.objects.set(change.name, after, change.work);
        change.work.ensure(IstioGatewayStatus(change.name.clone()));
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct IstioGatewayStatus(NamespacedName);

impl Derivation for IstioGatewayStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::IstioGateway))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let object = state.ingress.istio_gateways.objects.get(&self.0)?;

        let mut selects_any = false;
        let mut serving = Vec::new();
        let mut forbidden = Vec::new();
        let mut problems = Vec::new();
        let workloads = &state.ingress.workloads;
        let selected = workloads.selected(ScopeKey::ANY_NAMESPACE, &object.selector);
        for (gateway, workload) in selected
            .into_iter()
            .filter_map(|name| workloads.all().get_key_value(name))
        {
            let Some(servers) = workload.listeners.objects.get(&self.0) else {
                if let Err(reason) = permit_istio_gateway(state, &self.0, gateway) {
                    forbidden.push(format!("does not apply to {gateway}: {reason}"));
                }
                continue;
            };
            selects_any = true;
            if servers.iter().any(|server| !server.listeners.is_empty()) {
                serving.push(gateway);
            }

            for server in servers {
                let field = format!("spec.servers[{}]", server.index);
                let errors = server.errors.iter();
                problems.extend(
                    errors.map(|error| Problem::new(&field, format!("at {gateway}: {error}"))),
                );
            }
        }

        // Several namespaces may use one selector, each for its own gateway. That is no problem.
        if !selects_any {
            let reason = if forbidden.is_empty() {
                "matches no pod that runs Culvert's proxy with PROXY_MODE=gateway".to_owned()
            } else {
                summarize(&forbidden)
            };
            problems.push(Problem::new("spec.selector", reason));
        }

        let all: Vec<_> = object.problems.iter().chain(&problems).collect();
        let accepted = if !selects_any {
            condition(
                GATEWAY_ACCEPTED,
                Verdict::False,
                if forbidden.is_empty() {
                    "TargetNotFound"
                } else {
                    "NotAllowed"
                },
                summarize(&all),
            )
        } else if serving.is_empty() {
            condition(GATEWAY_ACCEPTED, Verdict::False, "Invalid", summarize(&all))
        } else if all.is_empty() {
            forbidden.insert(0, served_by(&serving));
            condition(
                GATEWAY_ACCEPTED,
                Verdict::True,
                "Accepted",
                summarize(&forbidden),
            )
        } else {
            condition(
                GATEWAY_ACCEPTED,
                Verdict::True,
                "PartiallyInvalid",
                summarize(&all),
            )
        };

        Some(Derived {
            problems,
            ..Derived::from_conditions([accepted])
        })
    }
}
