// SPDX-License-Identifier: Apache-2.0
//! Istio's Gateways, and their status.

use kinds::{Kind, ObjectKey};

use super::policies::served_by;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Table};
use crate::index::state::{Change, Component, State};
use crate::input::istio::gateway::{self, IstioGateway};
use crate::object::{NamespacedName, Problem};
use crate::status::{GATEWAY_ACCEPTED, Verdict, condition, summarize};

/// Istio's Gateways as written.
#[derive(Debug, Default)]
pub(crate) struct IstioGateways {
    objects: Table<NamespacedName, IstioGateway>,
}

impl IstioGateways {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, IstioGateway> {
        &self.objects
    }
}

impl Component for IstioGateways {
    const KINDS: &[Kind] = &[Kind::IstioGateway];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change.parse(gateway::parse);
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
        let mut problems = Vec::new();
        for (gateway, workload) in state.ingress.workloads.all().iter() {
            let Some(servers) = workload.listeners.objects.get(&self.0) else {
                continue;
            };
            selects_any = true;
            if servers.iter().any(|server| !server.listeners.is_empty()) {
                serving.push(gateway);
            }

            let served = state.ingress.gateways.served_listeners(gateway);
            for server in servers {
                let mut errors: Vec<_> = server.errors.iter().map(String::as_str).collect();
                if !workload
                    .listeners
                    .of(server)
                    .all(|listener| served.contains(listener))
                {
                    errors.push("conflicts with a listener of the Gateway API Gateway");
                }

                let field = format!("spec.servers[{}]", server.index);
                problems.extend(
                    errors
                        .iter()
                        .map(|error| Problem::new(&field, format!("at {gateway}: {error}"))),
                );
            }
        }
        if !selects_any {
            let reason = "matches no pod that runs Culvert's proxy with PROXY_MODE=gateway";
            problems.push(Problem::new("spec.selector", reason));
        }

        let all: Vec<_> = object.problems.iter().chain(&problems).collect();
        let accepted = if !selects_any {
            condition(
                GATEWAY_ACCEPTED,
                Verdict::False,
                "TargetNotFound",
                summarize(&all),
            )
        } else if serving.is_empty() {
            condition(GATEWAY_ACCEPTED, Verdict::False, "Invalid", summarize(&all))
        } else if all.is_empty() {
            condition(
                GATEWAY_ACCEPTED,
                Verdict::True,
                "Accepted",
                served_by(&serving),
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
