// SPDX-License-Identifier: Apache-2.0
//! Each injected misconfiguration gives the same findings on `/debug/problems` and offline, and a correct mesh gives
//! none.

use std::time::Duration;

use crate::support::{HANG_TIMEOUT, TestServer};
use admin_api::istiod::Problems;
use cluster::{Document, Documents};
use model::analysis;
use model::installation::Installation;
use serde_json::{Value, json};

/// `cart` has a waypoint, `db` has none, and `stock` is only a route's backend.
const CORRECT: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: elsewhere}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: of-another-controller}
spec: {gatewayClassName: nginx, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: of-another-controller}
spec: {parentRefs: [{name: of-another-controller}], rules: [{backendRefs: [{name: elsewhere, port: 80}]}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: app, labels: {app: all, version: v1}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: declares, labels: {app: declares}}, spec: {serviceAccountName: web, containers: [{name: a, ports: [{containerPort: 8000}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: two}, spec: {selector: {app: declares}, ports: [{name: a, port: 8000}, {name: b, port: 9000}]}}
---
apiVersion: v1
kind: Service
metadata: {name: cart, labels: {istio.io/use-waypoint: waypoint}}
spec: {selector: {app: all}, ports: [{name: http, port: 80}]}
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: all}, ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: stock}, spec: {selector: {app: all}, ports: [{name: http, port: 80}]}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: stock}
spec: {host: stock, subsets: [{name: v1, labels: {version: v1}}, {name: v2, labels: {version: v2}}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: cart}
spec: {hosts: [cart], http: [{route: [{destination: {host: stock, subset: v1}}]}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: app}
spec: {selector: {matchLabels: {app: all}}, rules: [{from: [{source: {principals: [
  cluster.local/ns/shop/sa/web, 'cluster.local/ns/shop/sa/w*', cluster.local/ns/elsewhere/sa/a, other.example/ns/shop/sa/a]}}]}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: hbone}
spec: {podSelector: {matchLabels: {app: all}}, ingress: [{ports: [{port: 15000, endPort: 15010}]}]}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {matchLabels: {app: all}}}}
";

const ROUTE: &str = "gateway.networking.k8s.io/v1 HTTPRoute";
const GATEWAY: &str = "gateway.networking.k8s.io/v1 Gateway";
const VIRTUAL: &str = "networking.istio.io/v1 VirtualService";
const RULE: &str = "networking.istio.io/v1 DestinationRule";
const POLICY: &str = "security.istio.io/v1 AuthorizationPolicy";

/// API version and kind, metadata, spec, and a substring of the object's only finding.
#[rustfmt::skip]
const MISCONFIGURED: &[(&str, &str, &str, &str)] = &[
    ("v1 Service", "labels: {istio.io/use-waypoint: typo}", "", "waypoint shop/typo does not exist"),
    ("v1 Pod", "labels: {istio.io/use-waypoint: typo}", "", "waypoint shop/typo does not exist"),
    ("v1 Pod", "labels: {istio.io/use-waypoint: waypoint}", "", "does not serve traffic addressed to workloads"),
    ("v1 Namespace", "labels: {istio.io/use-waypoint: typo}", "", "/typo does not exist"),
    ("v1 Service", "labels: {istio.io/use-waypoint: waypoint, istio.io/use-waypoint-canary: typo}", "", "shop/typo does not exist"),
    ("v1 Namespace", "labels: {istio.io/dataplane-mode: Ambient}", "", "neither ambient nor none"),
    ("v1 Service", "annotations: {istio.io/use-waypoint: waypoint}", "", "move it to metadata.labels"),
    (POLICY, "labels: {istio.io/dry-run: 'true'}", "", "move it to metadata.annotations"),
    (ROUTE, "", "parentRefs: [{group: '', kind: Service, name: cart}], rules: [{backendRefs: [{name: carts, port: 80}]}]", "backendRefs[0]: there is no Service shop/carts"),
    (ROUTE, "", "parentRefs: [{group: '', kind: Service, name: cart}], rules: [{backendRefs: [{name: cart, port: 81}]}]", "has no TCP port 81"),
    (ROUTE, "", "parentRefs: [{group: '', kind: Service, name: carts}], rules: [{}]", "there is no service shop/carts"),
    (ROUTE, "", "parentRefs: [{group: '', kind: Service, name: db}], rules: [{}]", "the route has no effect"),
    (VIRTUAL, "", "hosts: [a], http: [{route: [{destination: {host: stock, subset: v3}}]}]", "has a subset \"v3\""),
    (VIRTUAL, "", "hosts: [b], http: [{route: [{destination: {host: stock, subset: v2}}]}]", "has the labels of subset \"v2\""),
    (VIRTUAL, "", "hosts: [db], http: [{directResponse: {status: 418}}]", "spec.hosts: db.shop.svc.cluster.local is not bound to a waypoint"),
    (VIRTUAL, "", "hosts: [c, carts], http: [{directResponse: {status: 418}}]", "has the host carts.shop"),
    (VIRTUAL, "", "hosts: [d], exportTo: [bank], http: [{directResponse: {status: 418}}]", "does not see this"),
    (VIRTUAL, "", "hosts: [e], http: [{directResponse: {status: 418}, retrys: {}}]", "retrys"),
    (VIRTUAL, "", "hosts: [f], http: [{directResponse: {status: 418}}]", "also routes f.shop"),
    (VIRTUAL, "", "hosts: [f], http: [{directResponse: {status: 419}}]", "also routes f.shop"),
    (RULE, "", "host: db", "is not bound to a waypoint"),
    (POLICY, "", "targetRefs: [{group: '', kind: Service, name: db}], rules: [{to: [{operation: {paths: [/a]}}]}]", "is not bound to a waypoint"),
    (POLICY, "", "selector: {matchLabels: {app: typo}}", "no pod has the labels app=typo"),
    (POLICY, "", "rules: [{from: [{source: {principals: ['spiffe://a/ns/b/sa/c']}}]}]", "without spiffe://"),
    ("security.istio.io/v1 PeerAuthentication", "", "selector: {matchLabels: {app: typo}}", "no pod has the labels"),
    ("v1 Service", "", "selector: {app: typo}", "no pod has the labels"),
    ("networking.k8s.io/v1 NetworkPolicy", "", "podSelector: {matchExpressions: [{key: app, operator: DoesNotExist}]}, ingress: [{ports: [{port: 80}, {port: 15008, protocol: UDP}]}]", "does not allow TCP port 15008"),
    ("v1 Service", "", "selector: {app: declares}, ports: [{port: 80, targetPort: 8080}]", "declares port 8080, only 8000"),
    ("v1 Service", "", "selector: {app: all}, ports: [{port: 80, targetPort: http}]", "has a port named \"http\""),
    (POLICY, "", "rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/webb]}}]}]", "service account shop/webb"),
    (POLICY, "", "targetRefs: [{group: '', kind: Service, name: cart}], rules: [{from: [{source: {serviceAccounts: [webb]}}]}]", "service account shop/webb"),
    (ROUTE, "", "parentRefs: [{kind: Service, name: cart}], rules: [{}]", "group: must be \"\" for a Service"),
    (ROUTE, "", "parentRefs: [{name: typo}], rules: [{}]", "spec.parentRefs: there is no Gateway shop/typo"),
    (GATEWAY, "", "gatewayClassName: waypoint, listeners: [{name: a, port: 15008, protocol: HBONE}]", "no GatewayClass"),
    ("networking.istio.io/v1alpha3 EnvoyFilter", "", "configPatches: []", "not Envoy"),
    ("networking.istio.io/v1 Sidecar", "", "egress: []", "no sidecars"),
    ("networking.istio.io/v1 Gateway", "", "selector: {app: typo}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}]", "matches no pod"),
];

fn documents(yaml: &str) -> Vec<Document> {
    let mut read = Documents::parse("test.yaml", yaml.as_bytes());
    assert_eq!(read.problems, []);
    analysis::set_default_namespace(&mut read.objects, "shop");
    read.objects
}

fn list(documents: &[Document]) -> Value {
    let items: Vec<_> = documents.iter().map(|document| &document.value).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// Each finding as the object's name and the text.
fn offline(documents: &[Document]) -> Vec<(String, String)> {
    let findings = analysis::findings(documents, Installation::new("istio-system".to_owned(), &[]));
    let findings = findings.iter().map(|finding| {
        (
            finding.manifest.name().to_owned(),
            format!("{}: {}", finding.field, finding.reason),
        )
    });
    let mut findings: Vec<_> = findings.collect();
    findings.sort();
    findings
}

/// Waits until the page lists exactly these findings, and returns it.
async fn page_with(server: &TestServer, expected: &[(String, String)]) -> Value {
    let mut live = Vec::new();
    let listed = async {
        loop {
            let response = server.page("/debug/problems").await;
            let page: Value =
                serde_json::from_str(response.split_once("\r\n\r\n").expect("a body").1)
                    .expect("JSON");
            live.clear();
            let problems = serde_json::from_value::<Problems>(page.clone()).expect("problems");
            for finding in problems.findings.iter().filter(|it| !it.is_info()) {
                let name = finding.object.rsplit(['/', ' ']).next().expect("a name");
                live.push((
                    name.to_owned(),
                    format!("{}: {}", finding.field, finding.message),
                ));
            }
            live.sort();
            if live == expected {
                return page;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let page = tokio::time::timeout(HANG_TIMEOUT, listed).await;
    page.unwrap_or_else(|_| panic!("live: {live:#?}\noffline: {expected:#?}"))
}

#[tokio::test]
async fn each_misconfiguration_gives_one_finding_live_and_offline_until_it_is_removed() {
    let mut correct = documents(CORRECT);
    // Two VirtualServices of one host are a finding, so each case has its own.
    for name in 'a'..='f' {
        correct.extend(documents(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, labels: {{istio.io/use-waypoint: waypoint}}}}, \
             spec: {{selector: {{app: all}}, ports: [{{name: http, port: 80}}]}}}}"
        )));
    }
    assert_eq!(offline(&correct), []);
    let injected = MISCONFIGURED.iter().enumerate().flat_map(|(number, (kind, metadata, spec, _))| {
        let (version, kind) = kind.split_once(' ').expect("a version and a kind");
        documents(&format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: m{number}, {metadata}}}\nspec: {{{spec}}}"))
    });
    let injected: Vec<_> = injected.collect();
    let expected = offline(&[correct.as_slice(), &injected].concat());
    for (number, case) in MISCONFIGURED.iter().enumerate() {
        let texts = expected
            .iter()
            .filter(|(name, _)| *name == format!("m{number}"));
        let texts: Vec<_> = texts.map(|(_, text)| text).collect();
        assert!(
            matches!(texts[..], [text] if text.contains(case.3)),
            "{case:?}: {texts:#?}"
        );
    }
    assert_eq!(expected.len(), MISCONFIGURED.len(), "{expected:#?}");

    let server = TestServer::start(&[("correct.json", list(&correct))]).await;
    server.put("mistakes.json", &list(&injected));
    let page = page_with(&server, &expected).await;
    assert_eq!(page["source"], json!([]));
    assert_eq!(
        page["affects"]["HTTPRoute shop/m8"]["hosts"],
        json!(["cart.shop.svc.cluster.local"])
    );
    server.remove("mistakes.json");
    page_with(&server, &[]).await;
}

#[test]
fn offline_a_pod_template_stands_for_pods_and_a_waypoint_runs() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: app, labels: {app: all, version: v1}}}";
    let yaml = CORRECT.replace("status: {addresses", "# status: {addresses");
    assert_ne!(offline(&documents(&yaml.replace(pod, ""))), []);
    for kind in [
        "apps/v1, kind: Deployment",
        "apps/v1, kind: StatefulSet",
        "apps/v1, kind: DaemonSet",
        "batch/v1, kind: Job",
    ] {
        let template = "template: {metadata: {labels: {app: all, version: v1}}}";
        let owner = format!(
            "{{apiVersion: {kind}, metadata: {{name: app}}, spec: {{selector: {{}}, {template}}}}}"
        );
        assert_eq!(
            offline(&documents(&yaml.replace(pod, &owner))),
            [],
            "{kind}"
        );
    }
}

#[test]
fn a_default_deny_is_reported_for_pods_that_back_a_service() {
    let mut manifests = documents(CORRECT);
    manifests.retain(|document| document.name() != "hbone");
    let findings = offline(&manifests);
    assert!(
        matches!(&findings[..], [(name, text)] if name == "deny" && text.ends_with("reaches app")),
        "{findings:?}"
    );
    manifests.retain(|document| ["Namespace", "Pod", "NetworkPolicy"].contains(&document.kind()));
    assert_eq!(offline(&manifests), []);
}
