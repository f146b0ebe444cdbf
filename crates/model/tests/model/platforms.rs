// SPDX-License-Identifier: Apache-2.0
//! Objects of the shapes that Knative, KServe, Flagger and Kubeflow create get no error where they work.

use kinds::Documents;
use model::analysis;
use model::finding::{Code, Severity};
use model::installation::Installation;

const GATEWAY: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: edge, namespace: istio-system, labels: {istio: edge}},
 spec: {containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: local, namespace: istio-system}, spec: {selector: {istio: edge}, ports: [{name: http, port: 80}]}}
---
{apiVersion: networking.istio.io/v1, kind: Gateway, metadata: {name: edge, namespace: istio-system},
 spec: {selector: {istio: edge}, servers: [{port: {name: http, number: 80, protocol: HTTP}, hosts: ['*']}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: revision}, spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: model}, spec: {type: ExternalName, externalName: local.istio-system.svc.cluster.local}}
";

fn codes(manifest: &str) -> Vec<Code> {
    let text = format!("{GATEWAY}---\n{manifest}");
    let mut documents = Documents::parse("a.yaml", text.as_bytes());
    assert_eq!(documents.problems, []);
    analysis::set_default_namespace(&mut documents.objects, "shop");
    let findings = analysis::findings(
        &documents.objects,
        Installation::new("istio-system".to_owned(), &[]),
    );
    findings.iter().map(|finding| finding.code).collect()
}

fn virtual_service(gateways: &str, hosts: &str) -> String {
    format!(
        "{{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {{name: a}},
          spec: {{gateways: [{gateways}], hosts: [{hosts}], http: [{{route: [{{destination: {{host: revision}}}}]}}]}}}}"
    )
}

fn mesh_config(text: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: istio, namespace: istio-system}}, data: {{mesh: '{text}'}}}}"
    )
}

fn denying_paths(paths: &str) -> String {
    format!(
        "{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: a, namespace: istio-system}},
          spec: {{selector: {{matchLabels: {{istio: edge}}}}, action: DENY, rules: [{{to: [{{operation: {{notPaths: [{paths}]}}}}]}}]}}}}"
    )
}

fn has_error(manifest: &str) -> bool {
    codes(manifest)
        .iter()
        .any(|code| code.severity() == Severity::Error)
}

#[test]
fn working_objects_get_no_error() {
    for manifest in [
        virtual_service(
            "mesh",
            "model.shop, model.shop.svc, model.shop.svc.cluster.local",
        ),
        virtual_service(
            "mesh",
            "revision.shop, revision.shop.svc, revision.shop.svc.cluster.local",
        ),
        virtual_service(
            "istio-system/edge, mesh",
            "model.shop.svc.cluster.local, model.example.com",
        ),
        virtual_service("istio-system/edge, mesh", "revision, shop.example.com"),
        mesh_config(
            "{defaultConfig: {holdApplicationUntilProxyStarts: true}, tcpKeepalive: {time: 10s}}",
        ),
        mesh_config("meshMTLS: {minProtocolVersion: TLSV1_3}"),
        denying_paths("/dex/*, /dex/**"),
    ] {
        assert!(!has_error(&manifest), "{manifest}: {:?}", codes(&manifest));
    }
}

#[test]
fn similar_objects_that_do_not_work_still_get_one() {
    for manifest in [
        virtual_service("mesh", "missing.shop.svc.cluster.local"),
        mesh_config("defaultServiceExportTo: [.]"),
        mesh_config("meshMTLS: {minProtocolVersion: TLSV1_3, ecdhCurves: [P-384]}"),
        denying_paths("/dex/**"),
    ] {
        assert!(has_error(&manifest), "{manifest}");
    }
}

#[test]
fn a_provider_setting_without_effect_is_only_a_warning() {
    let provider = "extensionProviders: [{name: a, opentelemetry: {service: revision.shop.svc.cluster.local, port: 80, resource_detectors: {}}}]";
    assert!(codes(&mesh_config(provider)).contains(&Code::NoEffect));
    assert!(!has_error(&mesh_config(provider)));
}

#[test]
fn a_rate_limit_server_that_does_not_exist_is_reported() {
    for (service, port, is_reported) in [
        ("revision", 80, false),
        ("revision", 81, true),
        ("revison", 80, true),
    ] {
        let provider = format!(
            "extensionProviders: [{{name: shared, rateLimit: {{service: {service}.shop.svc.cluster.local, port: {port}, failOpen: true}}}}]"
        );
        let route = virtual_service("istio-system/edge", "a.example").replace(
            "{name: a}",
            "{name: a, annotations: {culvert.io/rate-limit: '5/1h; server=shared'}}",
        );
        let found = codes(&format!("{}\n---\n{route}", mesh_config(&provider)));
        assert_eq!(
            found.contains(&Code::UnresolvedReference),
            is_reported,
            "{service}:{port}: {found:?}"
        );
    }
}
