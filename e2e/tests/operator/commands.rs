// SPDX-License-Identifier: Apache-2.0
//! One claim about each command.

use std::collections::BTreeMap;
use std::io::read_to_string;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;
use serde_json::Value;

use super::{GATEWAY_ADDRESS, lab, status_of};

/// Runs `ambient` until it has this exit status and prints these parts.
fn expect(line: &str, code: i32, parts: &[&str]) -> Result<String> {
    eventually(line, HANG_TIMEOUT, || {
        let output = lab().ambient(&Vec::from_iter(line.split(' ')))?;
        let words = Vec::from_iter(
            output
                .stdout
                .split_whitespace()
                .chain(output.stderr.split_whitespace()),
        )
        .join(" ");
        ensure!(
            output.code == Some(code) && parts.iter().all(|part| words.contains(part)),
            "{:?}\n{}{}",
            output.code,
            output.stdout,
            output.stderr
        );
        Ok(output.stdout)
    })
}

#[test]
fn explain_shows_each_hop_from_outside() -> Result<()> {
    let hops = [
        "hop 1 plain to ingress gateway",
        "route HTTPRoute shop/fixed rule 0",
        "hop 2 hbone to waypoint",
        "hop 3 hbone to endpoint shop/fixed",
    ];
    expect("explain outside http://fixed.example/", 0, &hops).map(drop)
}

#[test]
fn explain_quotes_the_rule_that_denies() -> Result<()> {
    expect(
        "explain shop/client http://fixed/admin",
        1,
        &["object AuthorizationPolicy shop/fixed", "paths: [/admin]"],
    )
    .map(drop)
}

#[test]
fn explain_names_the_field_by_which_a_rule_matches_or_not() -> Result<()> {
    expect(
        "explain shop/client http://fixed/admin",
        1,
        &["DENY policy shop/fixed rule 0 matches: 80 is in ports; /admin is in paths"],
    )?;
    expect(
        "explain shop/client http://fixed/Admin",
        0,
        &["DENY policy shop/fixed rule 0 does not match: /Admin is not in paths"],
    )
    .map(drop)
}

const NARROW: &str = "---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: narrow, namespace: shop},
 spec: {parentRefs: [{name: edge}], hostnames: [narrow.example], rules: [{matches: [{path: {value: /api}}], backendRefs: [{name: fixed, port: 80}]},
        {matches: [{path: {value: /loop}}], filters: [{type: RequestRedirect, requestRedirect: {scheme: http}}]}]}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: narrow, namespace: shop},
 spec: {targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}], action: DENY,
        rules: [{from: [{source: {ipBlocks: [192.0.2.0/24]}}], to: [{operation: {hosts: [narrow.example], paths: [/api/a]}}]}]}}";

#[test]
fn explain_says_how_a_path_differs_from_a_route() -> Result<()> {
    lab().apply(NARROW)?;
    expect(
        "explain outside http://narrow.example/apis",
        1,
        &["shop/narrow rule 0 does not match: the path /apis is neither /api nor below /api/"],
    )
    .map(drop)
}

#[test]
fn explain_reports_a_redirect_to_the_same_url() -> Result<()> {
    lab().apply(NARROW)?;
    expect(
        "explain outside http://narrow.example/loop",
        1,
        &["redirect loop"],
    )
    .map(drop)
}

#[test]
fn explain_says_that_a_headless_service_has_no_target_port() -> Result<()> {
    lab().apply(
        "---
{apiVersion: v1, kind: Service, metadata: {name: headless, namespace: shop},
 spec: {clusterIP: None, selector: {app: vault}, ports: [{name: http, port: 80, targetPort: 8080}]}}",
    )?;
    expect(
        "explain shop/client http://headless/",
        1,
        &["Service shop/headless: it is headless"],
    )
    .map(drop)
}

#[test]
fn explain_has_no_verdict_on_tcp_to_a_udp_port() -> Result<()> {
    lab().apply(
        "---
{apiVersion: v1, kind: Service, metadata: {name: udp, namespace: shop}, spec: {selector: {app: fixed}, ports: [{port: 80, targetPort: 8080, protocol: UDP}]}}",
    )?;
    expect(
        "explain outside/legacy http://udp.shop/",
        2,
        &["has the protocol UDP"],
    )
    .map(drop)
}

#[test]
fn explain_names_the_probe_of_a_pod_that_is_not_ready() -> Result<()> {
    lab().apply(
        "---
{apiVersion: v1, kind: Service, metadata: {name: unready, namespace: shop}, spec: {selector: {app: unready}, ports: [{port: 8080}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: unready, namespace: shop, labels: {app: unready}},
 spec: {nodeName: node-a, containers: [{name: app, image: culvert/app, readinessProbe: {tcpSocket: {port: 8181}}}]}}",
    )?;
    expect(
        "explain shop/client unready:8080",
        1,
        &["its readinessProbe on port 8181"],
    )
    .map(drop)
}

#[test]
fn explain_has_no_verdict_on_a_name_that_ztunnel_looks_up() -> Result<()> {
    lab().apply(
        "---
{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: alias, namespace: istio-system},
 spec: {hosts: [alias.example], resolution: DNS, endpoints: [{address: vault.shop.svc.cluster.local}], ports: [{name: http, number: 80, protocol: HTTP}]}}",
    )?;
    expect(
        "explain outside/legacy http://alias.example/",
        2,
        &["the client is not in the mesh"],
    )?;
    expect(
        "explain shop/stranger http://alias.example/",
        2,
        &["NOT CHECKED: the DNS lookup"],
    )
    .map(drop)
}

#[test]
fn explain_says_why_another_namespace_does_not_get_an_entry() -> Result<()> {
    lab().apply(
        "---
{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: mock, namespace: strict},
 spec: {hosts: [mock.example], resolution: STATIC, endpoints: [{address: 10.77.0.100}], ports: [{name: http, number: 80, protocol: HTTP}]}}",
    )?;
    expect(
        "explain shop/client http://mock.example/",
        2,
        &["ServiceEntry strict/mock has the host, but not for this client"],
    )
    .map(drop)
}

#[test]
fn explain_does_not_take_the_name_of_a_service_entry_for_a_host() -> Result<()> {
    lab().apply(
        "---
{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: entry, namespace: shop},
 spec: {hosts: [named.example], resolution: STATIC, endpoints: [{address: 10.77.0.100}], ports: [{name: http, number: 80, protocol: HTTP}]}}",
    )?;
    expect("explain shop/client http://named.example/", 0, &[])?;
    expect("explain shop/client http://entry/", 2, &["no such service"]).map(drop)
}

#[test]
fn explain_needs_the_address_of_an_outside_client_only_if_a_rule_depends_on_it() -> Result<()> {
    lab().apply(NARROW)?;
    expect(
        "explain outside http://narrow.example/api/a",
        2,
        &["depends on the client's address"],
    )?;
    expect(
        "explain 192.0.2.1 http://narrow.example/api/a",
        1,
        &["192.0.2.1 is in ipBlocks"],
    )?;
    expect("explain 198.51.100.1 http://narrow.example/api/a", 0, &[])?;
    expect("explain outside http://narrow.example/api/b", 0, &[]).map(drop)
}

#[test]
fn explain_has_no_verdict_on_the_tls_of_a_backend() -> Result<()> {
    lab().apply(
        "---
{apiVersion: v1, kind: Service, metadata: {name: tls, namespace: shop, labels: {istio.io/use-waypoint: waypoint}},
 spec: {selector: {app: fixed}, ports: [{name: http, port: 80, targetPort: 8090}]}}
---
{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {name: tls, namespace: shop}, spec: {host: tls, trafficPolicy: {tls: {mode: SIMPLE}}}}",
    )?;
    expect(
        "explain shop/client http://tls/",
        2,
        &["NOT CHECKED", "object DestinationRule shop/tls"],
    )
    .map(drop)
}

#[test]
fn explain_has_no_verdict_on_a_call_that_has_just_failed_unpredictably() -> Result<()> {
    eventually("explain reports the failure", HANG_TIMEOUT, || {
        status_of(lab(), "shop/client", &["10.77.0.53:8181"])?;
        let output = lab().ambient(&["explain", "shop/client", "10.77.0.53:8181"])?;
        ensure!(
            output.code == Some(2) && output.stdout.contains("whether it still fails"),
            "{}",
            output.stdout
        );
        Ok(())
    })
}

#[test]
fn explain_names_the_ports_of_a_pod_that_does_not_listen() -> Result<()> {
    expect(
        "-n shop explain client pod/fixed:8181",
        1,
        &["nothing listens on", ":8080"],
    )
    .map(drop)
}

/// The namespace `fenced` has a client, and a server behind a NodePort and a hostPort.
const FENCED: &str = "---
{apiVersion: v1, kind: Namespace, metadata: {name: fenced, labels: {istio.io/dataplane-mode: ambient}}}
---
{apiVersion: security.istio.io/v1, kind: PeerAuthentication, metadata: {name: mutual, namespace: fenced}, spec: {mtls: {mode: STRICT}}}
---
{apiVersion: v1, kind: Service, metadata: {name: server, namespace: fenced},
 spec: {type: NodePort, selector: {app: server}, ports: [{name: http, port: 80, targetPort: 8080, nodePort: 30080}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: server, namespace: fenced, labels: {app: server}},
 spec: {nodeName: node-a, containers: [{name: app, image: culvert/app, ports: [{containerPort: 8080, hostPort: 8088}]}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client, namespace: fenced, labels: {app: client}},
 spec: {nodeName: node-b, containers: [{name: app, image: culvert/app}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: fence, namespace: fenced},
 spec: {podSelector: {matchLabels: {app: client}}, policyTypes: [Egress], egress: [{ports: [{port: 8080}, {port: 53, protocol: UDP}]}]}}";

#[test]
fn explain_names_the_peer_authentication_behind_each_address_of_a_pod() -> Result<()> {
    lab().apply(FENCED)?;
    let node = Node::A.uplink().v4;

    for destination in [
        format!("{node}:30080"),
        format!("{node}:8088"),
        "http://server.fenced.svc/".to_owned(),
    ] {
        let output = expect(
            &format!("explain 10.77.0.100 {destination}"),
            1,
            &["NOT ALLOWED: denied by the mode STRICT of PeerAuthentication fenced/mutual"],
        )?;
        ensure!(!output.contains("istio_converted"), "{output}");
    }
    Ok(())
}

#[test]
fn explain_names_the_network_policy_that_blocks_a_tunnel() -> Result<()> {
    lab().apply(FENCED)?;
    expect(
        "explain fenced/client http://server/",
        2,
        &["NetworkPolicy fenced/fence", "15008"],
    )
    .map(drop)
}

#[test]
fn the_access_log_has_the_reason_of_a_denial_as_a_code() -> Result<()> {
    lab().apply(FENCED)?;
    eventually("the denial is logged", HANG_TIMEOUT, || {
        status_of(lab(), "outside/legacy", &["http://server.fenced/"])?;
        let log = lab().log("ztunnel-a")?;
        let has_reason = |line: &str| {
            line.contains("PlaintextRefused") && line.contains("PeerAuthentication fenced/mutual")
        };
        ensure!(log.lines().any(has_reason), "no line has the reason");
        Ok(())
    })
}

#[test]
fn the_access_log_names_a_route_whose_backend_is_invalid() -> Result<()> {
    lab().apply(
        "---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: mistaken, namespace: shop},
 spec: {parentRefs: [{name: edge}], hostnames: [mistaken.example], rules: [{backendRefs: [{name: fixed, port: 8080}]}]}}",
    )?;
    eventually("the failure is logged", HANG_TIMEOUT, || {
        status_of(
            lab(),
            "external",
            &[GATEWAY_ADDRESS, "-H", "host: mistaken.example"],
        )?;
        let log = lab().run_ok(&["logs", "shop/deploy/edge-istio"])?;
        let reason =
            r#""reason_code":"InvalidRoute","reason_objects":"HTTPRoute shop/mistaken rule 0""#;
        ensure!(log.contains(reason), "no line has the reason: {log}");
        Ok(())
    })
}

#[test]
fn a_misspelt_name_is_an_error_in_every_command() -> Result<()> {
    for (line, name) in [
        ("explain shop/client svc/shop/fixde:80", "fixed"),
        ("stat svc/fixde -w 1ms", "fixed"),
        ("edges --from deploy/cleint -w 1ms", "client"),
        ("tap pod/shop/fixde", "fixed"),
        ("proxy-config egde", "edge"),
        ("ps workloads -n shpo", "shop"),
        ("waypoint apply -n shpo", "shop"),
    ] {
        expect(line, 2, &[&format!("did you mean {name}?")])?;
    }
    Ok(())
}

#[test]
fn a_connection_that_the_waypoint_denies_counts_once_as_denied() -> Result<()> {
    let call = format!(
        "{} --lab {} exec shop/stranger -- curl -s --noproxy fixed fixed:6379; true",
        env!("CARGO_BIN_EXE_e2e"),
        lab().name()
    );
    for (command, key) in [("stat svc", "rows"), ("edges", "edges")] {
        eventually(command, HANG_TIMEOUT, || {
            let options = [
                "--to",
                "svc/shop/fixed",
                "--from",
                "shop/stranger",
                "-ojson",
                "--",
                "sh",
                "-c",
                &call,
            ];
            let output: Value = serde_json::from_str(
                &lab()
                    .ambient(&Vec::from_iter(command.split(' ').chain(options)))?
                    .stdout,
            )?;
            let sum = |figure: &str| {
                output[key]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(|row| row["tcp"][figure].as_u64())
                    .sum::<u64>()
            };
            ensure!(
                ["opened", "failed", "denied"].map(sum) == [1; 3],
                "{output:#}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn every_component_reports_its_version() -> Result<()> {
    let lines = [
        "client",
        "control plane",
        "node agent",
        "ztunnel",
        "waypoint",
        "gateway",
    ]
    .map(|name| format!("{name} {} (commit", env!("CARGO_PKG_VERSION")));
    expect("version", 0, &lines.each_ref().map(String::as_str)).map(drop)
}

#[test]
fn proxy_status_shows_a_synced_waypoint() -> Result<()> {
    expect(
        "proxy-status shop/waypoint -o yaml",
        0,
        &["kind: waypoint", "state: Synced"],
    )
    .map(drop)
}

#[test]
fn the_routes_and_policies_of_l7_proxies_are_listed() -> Result<()> {
    expect(
        "proxy-config shop/edge",
        0,
        &[
            "HTTP 80",
            "fixed.example",
            "fixed.shop.svc.cluster.local:80",
        ],
    )?;
    expect(
        "proxy-config shop/waypoint",
        0,
        &["shop/fixed 0 DENY service shop/fixed", "/admin"],
    )?;
    expect(
        "ps policies -n shop",
        0,
        &["shop fixed Deny Gateway/shop/waypoint"],
    )
    .map(drop)
}

#[test]
fn a_log_level_changes_at_one_proxy_until_it_is_reset() -> Result<()> {
    expect("log-level shop/edge --level xds=debug", 0, &[])?;
    assert_eq!(
        expect("log-level -n shop", 0, &[])?
            .matches("xds=debug")
            .count(),
        1
    );
    ensure!(!expect("log-level shop/edge --reset", 0, &[])?.contains("xds=debug"));
    Ok(())
}

#[test]
fn a_bug_report_has_objects_dumps_and_logs_but_no_secret() -> Result<()> {
    status_of(lab(), "shop/client", &["fixed/admin?a=secret-in-a-query"])?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("report.tar.gz");
    ensure!(
        lab()
            .ambient(&[
                "bug-report",
                "-n",
                "shop",
                "--file",
                &path.to_string_lossy()
            ])?
            .code
            == Some(0)
    );

    let mut files = BTreeMap::new();
    for entry in
        tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path)?)).entries()?
    {
        let entry = entry?;
        files.insert(entry.path()?.display().to_string(), read_to_string(entry)?);
    }
    assert_eq!(files["bug-report/errors.txt"], "");
    for (file, part) in [
        ("HTTPRoute.gateway.networking.k8s.io.yaml", "x-tenant"),
        ("config_dump.json", "fixed.shop"),
        ("current.log", "/admin"),
        ("check.txt", "Result:"),
    ] {
        ensure!(
            files
                .iter()
                .any(|(name, text)| name.ends_with(file) && text.contains(part)),
            "no {file} has {part}"
        );
    }
    assert_eq!(
        files.iter().find(|(_, text)| text.contains("secret-in-a")),
        None
    );
    Ok(())
}

#[test]
fn a_file_is_analyzed_with_the_objects_of_the_cluster() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    for (port, code, part) in [(80, 0, "Findings: 0."), (8080, 1, "PortNeverMatches")] {
        let spec = format!(
            "{{targetRefs: [{{group: '', kind: Service, name: fixed}}], action: DENY, rules: [{{to: [{{operation: {{ports: ['{port}'], paths: [/new]}}}}]}}]}}"
        );
        std::fs::write(
            &file,
            format!(
                "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: new, namespace: shop}}\nspec: {spec}"
            ),
        )?;
        expect(&format!("analyze {}", file.path().display()), code, &[part])?;
    }
    Ok(())
}

#[test]
fn a_rule_that_cannot_work_is_in_analyze_check_and_the_status() -> Result<()> {
    lab().apply(
        "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: typo, namespace: strict},
          spec: {action: DENY, rules: [{from: [{source: {namespaces: [shpo]}}]}]}}",
    )?;
    expect(
        "analyze -n strict",
        1,
        &["strict/typo", "[warning UnknownSource]"],
    )?;
    expect(
        "check -n strict --wait",
        0,
        &[
            "warning UnknownSource. Fix:",
            "Result: passed with warnings.",
        ],
    )?;
    eventually("the status has the finding", HANG_TIMEOUT, || {
        let policy = lab().run_ok(&[
            "kubectl",
            "get",
            "--raw",
            "/apis/security.istio.io/v1/namespaces/strict/authorizationpolicies/typo",
        ])?;
        ensure!(policy.contains("culvert.io/Ineffective"), "{policy}");
        Ok(())
    })
}

#[test]
fn the_connectivity_test_passes_and_removes_its_pods() -> Result<()> {
    let output = lab().ambient(&["connectivity", "test", "-n", "probes"])?;
    ensure!(
        output.code == Some(0) && output.stdout.contains("ok    a policy denies a path"),
        "{}{}",
        output.stdout,
        output.stderr
    );
    lab().wait_for_no_workload(Node::A, "probes/member-0")
}

#[test]
fn ztunnel_names_an_external_host_as_the_pod_has_resolved_it() -> Result<()> {
    status_of(lab(), "shop/client", &["host.lab.example:8080"])?;
    let page = lab()
        .traffic("node-a", &["get", "127.0.0.1:15000", "/debug/external"])?
        .response;
    let hosts: Vec<Value> = serde_json::from_str(&page.context("no response")?)?;
    ensure!(
        hosts.iter().any(|it| it["workload"] == "client"
            && it["host"] == "host.lab.example"
            && it["port"] == 8080),
        "{hosts:?}"
    );
    Ok(())
}
