// SPDX-License-Identifier: Apache-2.0
//! An object that applies only in its own namespace runs no derivation of another.

use std::path::Path;

use kinds::{Documents, Event};

use crate::index::{Index, Startup};
use crate::installation::Installation;
use crate::mesh::Mesh;

const SHOP: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{value: 10.96.0.9}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop, labels: {istio.io/use-waypoint: wp}}, spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop}, spec: {}, status: {phase: Running, podIP: 10.1.0.1}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: web, namespace: shop}, spec: {podSelector: {}, port: 80}}
";

fn events(text: &str) -> Vec<Event> {
    let documents = Documents::parse(Path::new("test.yaml"), text.as_bytes());
    let objects = documents
        .objects
        .iter()
        .map(|document| document.object().0.expect("a valid object"));
    objects.map(Event::Applied).collect()
}

/// How many derivations run when `added` follows `existing`.
fn runs(existing: &str, added: &str) -> usize {
    let mut installation = Installation::new("istio-system".into(), &[]);
    installation.linkerd = Some(Default::default());
    let mesh = Mesh {
        cluster_id: "one".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: spiffe::TrustDomain::default(),
        root_namespace: "istio-system".to_owned(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    };
    let mut index = Index::new(mesh).with_startup(Startup {
        installation,
        config: Default::default(),
        multi_root: false,
    });
    index.apply(events(existing));

    let before = index.engine.runs;
    index.apply(events(added));
    index.engine.runs - before
}

#[test]
fn an_object_costs_the_same_whatever_other_namespaces_have() {
    for (version, kind, spec) in [
        (
            "telemetry.istio.io/v1",
            "Telemetry",
            "{targetRefs: [{kind: Service, group: '', name: web}]}",
        ),
        (
            "telemetry.istio.io/v1",
            "Telemetry",
            "{selector: {matchLabels: {app: web}}}",
        ),
        ("telemetry.istio.io/v1", "Telemetry", "{}"),
        (
            "networking.istio.io/v1",
            "DestinationRule",
            "{host: '*.local'}",
        ),
        (
            "networking.istio.io/v1",
            "VirtualService",
            "{hosts: ['*'], http: [{directResponse: {status: 200}}]}",
        ),
        (
            "policy.linkerd.io/v1alpha1",
            "MeshTLSAuthentication",
            "{identities: ['*']}",
        ),
        (
            "policy.linkerd.io/v1alpha1",
            "EgressNetwork",
            "{trafficPolicy: Deny}",
        ),
        ("security.istio.io/v1", "AuthorizationPolicy", "{}"),
        ("security.istio.io/v1", "RequestAuthentication", "{}"),
    ] {
        let object = format!(
            "{{apiVersion: {version}, kind: {kind}, metadata: {{name: x, namespace: acme}}, spec: {spec}}}"
        );
        assert_eq!(runs(SHOP, &object), runs("", &object), "{object}");
    }
}
