// SPDX-License-Identifier: Apache-2.0
//! Tests of the verdicts and steps, over manifests.

use clap::Parser;
use serde_json::Value;

use super::*;

const SHOP: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: shop, annotations: {linkerd.io/inject: enabled}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {serviceAccountName: web, containers: [{name: web, ports: [{name: http, containerPort: 80}]}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{name: http, port: 80}]}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: web}, spec: {podSelector: {matchLabels: {app: web}}, port: http}}
---
{apiVersion: policy.linkerd.io/v1alpha1, kind: AuthorizationPolicy, metadata: {name: web}, spec: {
  targetRef: {group: policy.linkerd.io, kind: Server, name: web}, requiredAuthenticationRefs: [{kind: ServiceAccount, name: web}]}}
"#;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
}

fn output(manifests: &str, format: &str) -> (String, ExitCode) {
    let CommandLine { arguments } =
        CommandLine::parse_from(["", "-f", "-", "-n", "shop", "-o", format]);
    report(
        Documents::parse("shop.yaml", manifests.as_bytes()),
        &arguments,
    )
    .unwrap()
}

/// The verdicts as `EFFECT OBJECT`, all commands, and the exit status, for [`SHOP`] with further manifests.
fn migrate(further: &str) -> (Vec<String>, String, ExitCode) {
    let (text, code) = output(&format!("{SHOP}---\n{further}"), "json");
    let report: Value = serde_json::from_str(&text).unwrap();
    let list = |value: &Value| value.as_array().unwrap().clone();
    let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let verdicts = list(&report["findings"]).into_iter();
    let mut verdicts: Vec<_> = verdicts
        .map(|finding| format!("{} {}", word(&finding["effect"]), word(&finding["object"])))
        .collect();
    verdicts.dedup();
    let commands = list(&report["steps"])
        .into_iter()
        .flat_map(|step| list(&step["commands"]));
    (
        verdicts,
        commands.map(|command| word(&command) + "\n").collect(),
        code,
    )
}

#[test]
fn l4_policy_works_as_it_is_and_the_steps_are_in_order() {
    let (verdicts, commands, code) = migrate("");
    let expected = [
        "AuthorizationPolicy shop/web",
        "Deployment shop/web",
        "Namespace shop",
        "Server shop/web",
    ];
    assert_eq!(verdicts, expected.map(|object| format!("Works {object}")));
    assert_eq!(code, ExitCode::SUCCESS);
    let positions = [
        r#"--set-json 'linkerd={"enabled":true}'"#,
        "takeover --linkerd-namespace linkerd --system-namespace istio-system --dry-run\n",
        "takeover --linkerd-namespace linkerd --system-namespace istio-system\n",
        r#"--namespace shop patch deployment/web --patch '{"spec":{"template":{"metadata":{"labels":{"istio.io/dataplane-mode":"ambient"}}}}}'"#,
        "linkerd.injectEnrols=true",
    ];
    assert!(
        positions
            .map(|part| commands.find(part).expect(part))
            .is_sorted()
    );
    assert!(!commands.contains("ambient waypoint"));
    assert!(
        output(SHOP, "table")
            .0
            .contains("\nWorks as it is\n  shop.yaml:")
    );
}

#[test]
fn l7_features_need_a_waypoint_in_the_namespace_of_their_service() {
    for (object, manifest) in [
        (
            "HTTPRoute shop/a",
            "{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: a}, spec: {
              parentRefs: [{group: policy.linkerd.io, kind: Server, name: web}], rules: [{matches: [{method: GET}]}]}}",
        ),
        (
            "HTTPRoute shop/a",
            "{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: a}, spec: {
              parentRefs: [{group: core, kind: Service, name: web, port: 80}], rules: [{timeouts: {request: 1s}}]}}",
        ),
        (
            "ServiceProfile shop/web.shop.svc.cluster.local",
            "{apiVersion: linkerd.io/v1alpha2, kind: ServiceProfile, metadata: {name: web.shop.svc.cluster.local}, spec: {
              routes: [{name: a, condition: {method: GET}, isRetryable: true}]}}",
        ),
        (
            "HTTPLocalRateLimitPolicy shop/a",
            "{apiVersion: policy.linkerd.io/v1alpha1, kind: HTTPLocalRateLimitPolicy, metadata: {name: a}, spec: {
              targetRef: {group: policy.linkerd.io, kind: Server, name: web}, total: {requestsPerSecond: 5}}}",
        ),
        (
            "Service shop/a",
            "{apiVersion: v1, kind: Service, metadata: {name: a, annotations: {retry.linkerd.io/http: 5xx}},
              spec: {selector: {app: web}, ports: [{name: http, port: 80}]}}",
        ),
    ] {
        let (verdicts, commands, code) = migrate(manifest);
        assert!(verdicts.contains(&format!("NeedsWaypoint {object}")), "{object}: {verdicts:?}");
        assert!(!verdicts.iter().any(|verdict| verdict.starts_with("Unsupported")), "{object}: {verdicts:?}");
        assert!(commands.contains("ambient waypoint apply --namespace shop "), "{object}");
        let is_route_of_server = manifest.contains("parentRefs: [{group: policy.linkerd.io, kind: Server");
        assert_eq!(commands.contains("--for all"), is_route_of_server, "{object}");
        assert_eq!(code, ExitCode::from(1));
    }
}

#[test]
fn invalid_objects_extensions_and_ingress_mode_are_unsupported() {
    for (object, manifest) in [
        ("Link shop/a", "{apiVersion: multicluster.linkerd.io/v1alpha3, kind: Link, metadata: {name: a}}"),
        (
            "ConfigMap linkerd/linkerd-config",
            "{apiVersion: v1, kind: ConfigMap, metadata: {name: linkerd-config, namespace: linkerd},
              data: {values: 'identity: {serviceAccountTokenProjection: false}'}}",
        ),
        ("TrafficSplit shop/a", "{apiVersion: split.smi-spec.io/v1alpha2, kind: TrafficSplit, metadata: {name: a}}"),
        ("Namespace viz", "{apiVersion: v1, kind: Namespace, metadata: {name: viz, labels: {linkerd.io/extension: viz}}}"),
        (
            "Pod shop/a",
            "{apiVersion: v1, kind: Pod, metadata: {name: a, annotations: {linkerd.io/inject: ingress}}, spec: {containers: []}}",
        ),
        (
            "Pod shop/a",
            "{apiVersion: v1, kind: Pod, metadata: {name: a, annotations: {config.linkerd.io/admin-port: x}, labels: {istio.io/use-waypoint: a}}, spec: {containers: []}}",
        ),
        (
            "NetworkAuthentication shop/a",
            "{apiVersion: policy.linkerd.io/v1alpha1, kind: NetworkAuthentication, metadata: {name: a}, spec: {networks: [{cidr: x}]}}",
        ),
    ] {
        let (verdicts, _, code) = migrate(manifest);
        let of_object: Vec<_> = verdicts.iter().filter(|verdict| verdict.ends_with(object)).collect();
        assert_eq!(of_object, [&format!("Unsupported {object}")]);
        assert_eq!(code, ExitCode::from(1));
    }
    assert_eq!(migrate("a: [").2, ExitCode::from(2));
}

#[test]
fn the_commands_override_no_value_of_linkerds_and_remove_a_manual_sidecar() {
    let (_, commands, _) = migrate(
        r#"{apiVersion: v1, kind: ConfigMap, metadata: {name: linkerd-config, namespace: linkerd},
  data: {values: "{identityTrustDomain: example.org, proxy: {defaultInboundPolicy: deny}}"}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: "db'; id"}, spec: {template: {spec: {containers: [{name: db}, {name: linkerd-proxy}]}}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: moved}, spec: {template: {metadata: {labels: {istio.io/dataplane-mode: ambient}}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web-1-a, labels: {pod-template-hash: "1"}, ownerReferences: [{kind: ReplicaSet, name: web-1}]}}
"#,
    );
    assert!(commands.contains(r#"linkerd={"enabled":true}"#));
    assert!(commands.contains(r"patch 'statefulset/db'\''; id' --patch"));
    assert!(commands.contains(r#""containers":[{"$patch":"delete","name":"linkerd-proxy"}]"#));
    assert!(!commands.contains("moved") && !commands.contains("web-1-a"));
}

#[test]
fn a_workload_that_runs_linkerd_await_is_reported_and_not_moved() {
    for field in [
        "command: [/linkerd-await, '--shutdown', '--', /job]",
        "args: ['-c', 'linkerd-await -- /job']",
    ] {
        let manifest = format!(
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: worker}}\n\
             spec: {{template: {{spec: {{containers: [{{name: a, {field}}}]}}}}}}\n"
        );
        let (verdicts, commands, code) = migrate(&manifest);
        let of_worker: Vec<_> = verdicts
            .iter()
            .filter(|verdict| verdict.ends_with("/worker"))
            .collect();
        assert_eq!(of_worker, ["Unsupported Deployment shop/worker"]);
        assert!(!commands.contains("patch deployment/worker"), "{commands}");
        assert_eq!(code, ExitCode::from(1));
    }
}

#[test]
fn a_takeover_is_stopped_by_what_would_break_sidecars() {
    let config = |values| {
        format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: linkerd-config, namespace: linkerd}}, data: {{values: '{values}'}}}}"
        )
    };
    let egress = |namespaces| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: out, namespace: shop}}, spec: {{podSelector: {{}}, \
         egress: [{{to: [{{namespaceSelector: {{matchExpressions: [{{key: kubernetes.io/metadata.name, operator: In, values: [{namespaces}]}}]}}}}]}}]}}}}"
        )
    };
    let mirror = "{apiVersion: v1, kind: Service, metadata: {name: web-east, namespace: shop, labels: {mirror.linkerd.io/mirrored-service: 'true'}}}";

    for (manifest, obstacles) in [
        (config("linkerdVersion: stable-2.14.10"), 0),
        (config("linkerdVersion: stable-2.13.7"), 1),
        (egress("linkerd, istio-system"), 0),
        (egress("linkerd"), 1),
        (mirror.to_owned(), 1),
        (
            "{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: a, namespace: shop}, spec: {rules: [{matches: [{path: {value: /g%2Fp}}]}]}}".to_owned(),
            1,
        ),
    ] {
        let documents = Documents::parse("shop.yaml", manifest.as_bytes());
        let installed = Installed::find(&documents, "linkerd").unwrap();
        assert_eq!(
            installed.obstacles("istio-system").len(),
            obstacles,
            "{manifest}"
        );
    }
}

#[test]
fn the_client_header_is_reported_for_each_workload_without_a_waypoint() {
    let enrolled = SHOP.replace(
        "{name: shop,",
        "{name: shop, labels: {istio.io/use-waypoint: waypoint},",
    );

    assert_eq!(output(SHOP, "table").0.matches("l5d-client-id").count(), 1);
    assert!(!output(&enrolled, "table").0.contains("l5d-client-id"));
}

#[test]
fn routes_of_a_server_behind_a_headless_service_are_unsupported() {
    let (verdicts, ..) = migrate("
{apiVersion: v1, kind: Service, metadata: {name: members}, spec: {clusterIP: None, selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: a}, spec: {parentRefs: [{group: policy.linkerd.io, kind: Server, name: web}]}}");
    assert!(
        verdicts
            .iter()
            .any(|verdict| verdict.starts_with("Unsupported Server")),
        "{verdicts:?}"
    );
}

#[test]
fn a_route_to_a_backend_that_would_deny_its_waypoint_is_unsupported() {
    for (namespace, is_unsupported) in [("shop", false), ("front", true)] {
        let (verdicts, ..) = migrate(&"
{apiVersion: v1, kind: Service, metadata: {name: site, namespace: NS}, spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: a, namespace: NS}, spec: {
  parentRefs: [{group: core, kind: Service, name: site}], rules: [{backendRefs: [{name: web, namespace: shop, port: 80}]}]}}".replace("NS", namespace));
        assert_eq!(
            verdicts
                .iter()
                .any(|verdict| verdict.starts_with("Unsupported HTTPRoute")),
            is_unsupported,
            "{verdicts:?}"
        );
    }
}

#[test]
fn a_service_that_leads_to_an_ignored_port_is_reported_unless_callers_ignore_it_too() {
    for (port, is_reported) in [(80, true), (4567, false)] {
        let (verdicts, ..) = migrate(&"
{apiVersion: v1, kind: ConfigMap, metadata: {name: linkerd-config, namespace: linkerd},
 data: {values: 'proxyInit: {ignoreInboundPorts: \"4567\", ignoreOutboundPorts: \"4567\"}'}}
---
{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {ports: [{port: PORT, targetPort: 4567}]}}".replace("PORT", &port.to_string()));
        assert_eq!(
            verdicts.contains(&"Unsupported Service shop/site".to_owned()),
            is_reported,
            "{verdicts:?}"
        );
    }
}

#[test]
fn every_selector_on_a_label_of_the_injector_is_named() {
    let selectors = "
{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: admin}, spec: {podSelector: {matchLabels: {linkerd.io/proxy-deployment: web}}, port: 81}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: meshed}, spec: {podSelector: {},
  ingress: [{from: [{podSelector: {matchExpressions: [{key: linkerd.io/control-plane-ns, operator: Exists}]}}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: nightly}, spec: {selector: {linkerd.io/proxy-cronjob: nightly}, ports: [{port: 80}]}}";

    let (text, _) = output(&format!("{SHOP}---{selectors}"), "table");

    let (unsupported, works) = text.split_once("Works as it is").unwrap();
    for (section, expected) in [
        (
            works,
            "spec.podSelector: selects the label linkerd.io/proxy-deployment",
        ),
        (
            works,
            "spec.ingress[0].from[0].podSelector: selects the label linkerd.io/control-plane-ns",
        ),
        (
            unsupported,
            "spec.selector: selects the label linkerd.io/proxy-cronjob",
        ),
    ] {
        assert!(section.contains(expected), "{text}");
    }
    assert!(!text.contains("matches no pod"), "{text}");
}

/// Each change as `workload, route, service: the results in order: callers`, and all commands.
fn changes(manifests: &str) -> (Vec<String>, String) {
    let report: Value = serde_json::from_str(&output(manifests, "json").0).unwrap();
    let line = |change: &Value| {
        let text = |key: &str| change[key].as_str().unwrap_or("-").to_owned();
        let moments = [
            "now",
            "withWaypoints",
            "callerMoved",
            "podMoved",
            "bothMoved",
        ];
        let results = moments.map(|moment| {
            if change["allowed"][moment] == true {
                "+"
            } else {
                "-"
            }
        });
        let (workload, route, service) = (text("workload"), text("route"), text("service"));
        format!(
            "{workload}, {route}, {service}: {}: {}",
            results.concat(),
            change["callers"]
        )
    };
    let changes = report["accessChanges"].as_array().unwrap();
    (
        changes.iter().map(line).collect(),
        report["steps"].to_string(),
    )
}

const SCRAPED: &str = "
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: metrics}, spec: {
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: web}], rules: [{matches: [{path: {value: /metrics}}]}]}}
---
{apiVersion: policy.linkerd.io/v1alpha1, kind: AuthorizationPolicy, metadata: {name: metrics}, spec: {
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: metrics}, requiredAuthenticationRefs: [{kind: ServiceAccount, name: scraper}]}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: scraper}, spec: {template: {metadata: {annotations: {linkerd.io/inject: MODE}},
  spec: {serviceAccountName: scraper, containers: [{name: a}]}}}}";

#[test]
fn a_caller_by_address_moves_before_a_pod_whose_server_has_routes() {
    assert_eq!(changes(SHOP).0, [""; 0]);

    let (found, steps) = changes(&format!("{SHOP}---{}", SCRAPED.replace("MODE", "enabled")));

    assert_eq!(
        found,
        [r#"Deployment shop/web, HTTPRoute metrics, -: +++-+: ["shop/scraper","shop/web"]"#]
    );
    let positions = ["patch deployment/scraper", "patch deployment/web"]
        .map(|part| steps.find(part).expect(part));
    assert!(positions.is_sorted(), "{steps}");
}

#[test]
fn a_cycle_of_callers_is_named() {
    let back = "{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: all}, spec: {podSelector: {matchLabels: {app: scraper}}, port: 81}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: all}, spec: {parentRefs: [{group: policy.linkerd.io, kind: Server, name: all}], rules: [{}]}}
---
{apiVersion: policy.linkerd.io/v1alpha1, kind: AuthorizationPolicy, metadata: {name: all}, spec: {
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: all}, requiredAuthenticationRefs: [{kind: ServiceAccount, name: web}]}}";
    let scraped = SCRAPED.replace("MODE}", "enabled}, labels: {app: scraper}");
    let count = |manifests: String| changes(&manifests).1.matches("form a cycle").count();

    assert_eq!(count(format!("{SHOP}---{scraped}")), 0);
    assert_eq!(count(format!("{SHOP}---{scraped}\n---\n{back}")), 1);
}

#[test]
fn an_existing_waypoint_is_no_caller() {
    let waypoint = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: waypoint, labels: {istio.io/waypoint-for: all}},
      spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}}";
    let shop = SHOP.replace(
        "{name: shop, ",
        "{name: shop, labels: {istio.io/use-waypoint: waypoint}, ",
    );

    let (found, _) = changes(&format!(
        "{shop}---{}\n---\n{waypoint}",
        SCRAPED.replace("MODE", "enabled")
    ));

    assert_eq!(
        found,
        [r#"Deployment shop/web, HTTPRoute metrics, -: +++-+: ["shop/scraper","shop/web"]"#]
    );
}

#[test]
fn the_sidecars_admin_port_goes_away_and_needs_no_waypoint() {
    let server = "{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: admin}, spec: {podSelector: {}, port: linkerd-admin}}";
    let scraped = SCRAPED
        .replace("Server, name: web", "Server, name: admin")
        .replace("MODE", "enabled");

    let text = output(&format!("{SHOP}---{scraped}\n---\n{server}"), "table").0;

    assert!(
        text.contains("this port goes away with the sidecar"),
        "{text}"
    );
    assert!(!text.contains("ambient waypoint apply"), "{text}");
}

#[test]
fn a_caller_that_keeps_its_sidecar_loses_the_pods_address_for_good() {
    let (found, _) = changes(&format!("{SHOP}---{}", SCRAPED.replace("MODE", "ingress")));

    assert_eq!(
        found[0],
        r#"Deployment shop/web, HTTPRoute metrics, -: +++--: ["shop/scraper"]"#
    );
}

#[test]
fn a_service_without_the_waypoint_denies_the_callers_of_routes() {
    let shop = SHOP.replace(
        "kind: Service, metadata: {name: web}",
        "kind: Service, metadata: {name: web, labels: {istio.io/use-waypoint: none}}",
    );

    let (found, _) = changes(&format!("{shop}---{}", SCRAPED.replace("MODE", "enabled")));

    assert_eq!(
        found[1],
        r#"Deployment shop/web, HTTPRoute metrics, shop/web: +++--: ["shop/scraper","shop/web"]"#
    );
}

#[test]
fn other_callers_lose_the_paths_of_probes_unless_no_network_may_probe() {
    let shop = SHOP.replace(
        "{name: web, ports:",
        "{name: web, readinessProbe: {httpGet: {path: /ready, port: 80}}, ports:",
    );
    let config =
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: linkerd-config, namespace: linkerd},
      data: {values: 'policyController: {probeNetworks: []}'}}";

    let expected = ["-", "shop/web"].map(|service| {
        format!(r#"Deployment shop/web, probe, {service}: +++--: ["outside the mesh"]"#)
    });
    assert_eq!(changes(&shop).0, expected);
    assert_eq!(output(&shop, "table").1, ExitCode::from(1));
    assert_eq!(changes(&format!("{shop}---\n{config}")).0, [""; 0]);
}

#[test]
fn a_pod_that_loses_its_server_with_a_label_opens() {
    let shop = SHOP.replace(
        "podSelector: {matchLabels: {app: web}}",
        "podSelector: {matchLabels: {linkerd.io/proxy-root-parent: web}}",
    );

    let table = output(&shop, "table").0;

    let row = "  Deployment shop/web, port 80, by address\n    denied   denied   denied        allowed    allowed     outside the mesh\n";
    assert!(table.contains(row), "{table}");
}

#[test]
fn a_machine_keeps_its_access_unless_its_id_looks_like_a_foreign_account() {
    let machine = "
{apiVersion: workload.linkerd.io/v1beta1, kind: ExternalWorkload, metadata: {name: db}, spec: {
  meshTLS: {identity: 'ID', serverName: db.example}, workloadIPs: [{ip: 192.0.2.1}]}}
---
{apiVersion: policy.linkerd.io/v1beta1, kind: ServerAuthorization, metadata: {name: db}, spec: {
  server: {name: web}, client: {meshTLS: {identities: ['ID']}}}}";
    let with = |id| format!("{SHOP}---{}", machine.replace("ID", id));

    assert_eq!(changes(&with("spiffe://root.example/db")).0, [""; 0]);
    assert_eq!(
        output(&with("spiffe://root.example/db"), "table").1,
        ExitCode::SUCCESS
    );
    let (found, _) = changes(&with("spiffe://root.example/ns/a/sa/db"));
    assert_eq!(
        found[0],
        r#"Deployment shop/web, -, -: +++--: ["spiffe://root.example/ns/a/sa/db"]"#
    );
}
