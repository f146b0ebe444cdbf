// SPDX-License-Identifier: Apache-2.0
//! The objects, hosts and namespaces that a call has to do with.

use std::collections::BTreeSet;

use admin_api::cause::ObjectRef;
use admin_api::ztunnel::HopTarget;

use super::Explanation;

/// What the paths of a call touch.
#[derive(Default)]
pub(super) struct Touched {
    /// As in `Pod shop/web`.
    pub(super) objects: BTreeSet<String>,
    pub(super) hosts: BTreeSet<String>,
    /// Of the destinations.
    pub(super) namespaces: BTreeSet<String>,
    pub(super) client_namespace: String,
    pub(super) has_ingress: bool,
    /// An ingress gateway has no listener or route for the call.
    pub(super) is_unrouted: bool,
}

impl Touched {
    pub(super) fn new(
        Explanation {
            summary,
            paths,
            excerpts,
            ..
        }: &Explanation,
    ) -> Self {
        let mut touched = Self::default();
        touched.client_namespace = touched.add_pod(&summary.source.workload).to_owned();
        touched.hosts.extend(
            summary
                .destination
                .rsplit_once(':')
                .map(|(host, _)| host.to_owned()),
        );
        touched
            .objects
            .extend(excerpts.iter().map(|excerpt| excerpt.object.clone()));
        let steps = paths.iter().flat_map(|path| &path.steps);
        let backends = steps
            .clone()
            .flat_map(|step| &step.decision.destination)
            .chain(&summary.service);
        for (namespace, host) in
            backends.filter_map(|backend| backend.split(':').next()?.split_once('/'))
        {
            touched.namespaces.insert(namespace.to_owned());
            touched.hosts.insert(host.to_owned());
        }

        for (hop, decision) in steps.filter_map(|step| Some((step.hop.as_ref()?, &step.decision))) {
            if let Some(server) = &hop.server {
                let namespace = touched.add_pod(&server.workload);
                touched.namespaces.insert(namespace.to_owned());
            }
            let objects = decision
                .policy_objects
                .iter()
                .chain(&decision.cause.objects)
                .chain(&decision.route_object);
            touched.objects.extend(objects.map(ObjectRef::title));
            touched.has_ingress |= hop.to == HopTarget::Ingress;
            touched.is_unrouted |= hop.to == HopTarget::Ingress
                && !decision.allowed
                && matches!(decision.status, None | Some(404));
        }
        touched
    }

    /// Returns the pod's namespace.
    fn add_pod<'p>(&mut self, pod: &'p str) -> &'p str {
        let namespace = pod.split('/').next().unwrap_or_default();
        self.objects
            .extend([format!("Pod {pod}"), format!("Namespace {namespace}")]);
        namespace
    }
}
