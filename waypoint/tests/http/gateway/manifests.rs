// SPDX-License-Identifier: Apache-2.0
//! Configures a test gateway with what the control plane's model derives from manifests.

use kinds::Event;
use kinds::parse::{Format, ParsedItem, SecurityImpact, parse};
use model::index::{Index, Startup};
use model::installation::Installation;
use model::output::xds::ResourceType;
use prost::Message as _;
use proto::waypoint as wire;

use super::fixture::TestGateway;

/// The Services that routes may name. A test adds their endpoints.
const SERVICES: &str = "
{apiVersion: v1, kind: Service, metadata: {name: app, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: judge, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
";

/// The fixture's Gateway, with the listener `http` on its first port.
pub(super) const PLAIN_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio, listeners: [{name: http, port: 18080, protocol: HTTP}]}
";

/// The Istio Gateway `edge`, with a server for all hosts on the fixture's first port.
pub(super) const ISTIO_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio, listeners: [{name: unused, port: 18081, protocol: HTTP}]}
---
apiVersion: v1
kind: Pod
metadata: {name: wp, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: wp, app: edge}}
spec: {nodeName: n, serviceAccountName: wp-istio, containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
status: {phase: Running, podIP: 10.0.0.9, podIPs: [{ip: 10.0.0.9}]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec: {selector: {app: edge}, servers: [{port: {number: 18080, protocol: HTTP}, hosts: ['*']}]}
";

/// An HTTPRoute at the fixture's Gateway.
pub(super) fn route(rules: &str) -> String {
    format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: web, namespace: shop}}
spec: {{parentRefs: [{{name: wp}}], rules: {rules}}}
"
    )
}

/// Returns the listeners once they are open.
pub(super) async fn configure(gateway: &mut TestGateway, manifests: &[&str]) -> wire::Gateway {
    let text = [&[SERVICES], manifests].concat().join("\n---\n");
    let mesh = model::Mesh {
        cluster_id: "c".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    };
    let mut index = Index::new(mesh).with_startup(Startup {
        installation: Installation::new("istio-system".into(), &[]),
        config: Default::default(),
        multi_root: false,
    });
    // As in the control plane, a placeholder stands for an unreadable policy.
    let objects = parse(&text, Format::Yaml)
        .into_iter()
        .filter_map(|item| match item {
            ParsedItem::Object { object, .. } => Some(object),
            ParsedItem::Finding(finding) => match finding.impact {
                SecurityImpact::Policy(placeholder) => Some(placeholder.unpack()),
                _ => None,
            },
        });
    let changes = index.apply(objects.map(Event::Applied));

    let mut listeners = None;
    for change in &changes.resources {
        let (kind, name) = (change.key.kind, &change.key.name);
        let Some(body) = change.content.body() else {
            continue;
        };
        match kind {
            ResourceType::Gateway => listeners = Some(wire::Gateway::decode(&**body).unwrap()),
            ResourceType::GatewayRoute | ResourceType::GatewaySecret => {
                let rejections = gateway.push_bytes(kind.url(), name, body.to_vec());
                assert!(rejections.is_empty(), "{rejections:?}");
            }
            _ => {}
        }
    }
    let listeners = listeners.expect("a Gateway");
    gateway.configure(&listeners).await;
    listeners
}
