// SPDX-License-Identifier: Apache-2.0
//! ServiceEntries, WorkloadEntries and endpoint selection, tested from two nodes: node b subscribes to the whole mesh,
//! and node a uses on-demand xDS.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::manifests::BUILT_IN;
use e2e::topology::Node;
use e2e::workloads::dns::client::ResolveReport;
use e2e::workloads::traffic::Outcome;
use serde_json::Value;

static SHARED: SharedLab =
    SharedLab::with_manifest("services", env!("CARGO_BIN_EXE_e2e"), on_demand_on_node_a);

/// A client on either node.
const CLIENTS: [(&str, Node); 2] = [("shop/client", Node::A), ("shop/vault", Node::B)];

fn lab() -> &'static Lab {
    SHARED.lab()
}

/// Enables on-demand xDS on node a, which requires disabling its DNS proxy.
fn on_demand_on_node_a() -> String {
    let documents = BUILT_IN.iter().flat_map(|(_, text)| text.split("\n---\n"));
    let overrides = documents.filter_map(|document| {
        if document.contains("name: ztunnel-a\n") {
            let settings = "    env:
    - {name: XDS_ON_DEMAND, value: \"true\"}
    - {name: XDS_ON_DEMAND_TIMEOUT, value: 60s}
    - {name: ISTIO_META_DNS_CAPTURE, value: \"false\"}\n";
            Some(document.replacen("    env:\n", settings, 1))
        } else if document.contains("name: istio-cni-node-a\n") {
            let on = "AMBIENT_DNS_CAPTURE, value: \"true\"";
            Some(document.replace(on, "AMBIENT_DNS_CAPTURE, value: \"false\""))
        } else {
            None
        }
    });
    overrides.collect::<Vec<_>>().join("\n---\n")
}

fn apply_service_entry(namespace: &str, name: &str, spec: &str) {
    let manifest = format!(
        "apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: {name}, namespace: {namespace}}}
spec: {spec}
"
    );
    lab().apply(&manifest).unwrap();
}

fn pod(namespace: &str, name: &str, app: &str, node: Node) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {app}}}}}
spec:
  nodeName: {node}
  serviceAccountName: web
  terminationGracePeriodSeconds: 2
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

/// The address of a server that is not in the mesh.
fn external_ip() -> IpAddr {
    lab().v4("outside/legacy", 9000).unwrap().ip()
}

fn echo(from: &str, target: SocketAddr) -> anyhow::Result<SocketAddr> {
    let report = lab().traffic(from, &["echo", &target.to_string()])?;
    ensure!(report.is_done(), "{from} to {target}: {}", report.outcome);
    report.local.context("a connection has a local end")
}

fn outbound_entry(node: Node, source: SocketAddr) -> Entry {
    let is_match =
        |entry: &Entry| entry.is_final() && entry.source() == Some(source) && !entry.is_inbound();
    lab()
        .wait_for_access_log(node, &format!("the connection from {source}"), is_match)
        .unwrap()
}

/// Waits until a ztunnel has a service that satisfies `predicate`. Once node b has it, so has the control plane, which
/// node a queries on demand.
fn wait_for_service(node: Node, hostname: &str, predicate: impl Fn(&Value) -> bool) {
    lab()
        .wait_for_config(node, hostname, |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            let service = services.find(|service| service["hostname"] == hostname);
            let service = service.context("the service is unknown")?;
            ensure!(predicate(service), "{service}");
            Ok(())
        })
        .unwrap();
}

/// The workload uids of a service's healthy endpoints.
fn healthy_endpoints(service: &Value) -> Vec<&str> {
    let endpoints = service["endpoints"].as_object().into_iter().flatten();
    let healthy = endpoints.filter(|(_, endpoint)| endpoint["status"] == "Healthy");
    healthy.map(|(uid, _)| uid.as_str()).collect()
}

fn has_endpoint(service: &Value) -> bool {
    !healthy_endpoints(service).is_empty()
}

/// Asserts that clients on both nodes reach `target`, and that their ztunnels log this service and server.
fn assert_reaches(target: &str, service: &str, server: SocketAddr) {
    wait_for_service(Node::B, service, has_endpoint);
    let target = target.parse().unwrap();
    for (client, node) in CLIENTS {
        let source = eventually(&format!("{client} reaches {service}"), HANG_TIMEOUT, || {
            echo(client, target)
        });
        let entry = outbound_entry(node, source.unwrap());
        assert!(entry.is("dst.service", service), "{entry}");
        assert!(entry.is("dst.addr", &server.to_string()), "{entry}");
    }
}

/// Asserts that each of a client's connections is refused, and that its ztunnel logs `reason`.
fn assert_refused(client: &str, node: Node, target: &str, reason: &str) {
    for report in lab().require_denied(client, &["echo", target]).unwrap() {
        assert_eq!(report.outcome, Outcome::Refused, "{report:?}");
    }
    let from = lab().v4(client, 0).unwrap().ip();
    let is_match = |entry: &Entry| {
        entry.source().is_some_and(|source| source.ip() == from)
            && entry.error().is_some_and(|error| error.contains(reason))
    };
    lab().wait_for_access_log(node, reason, is_match).unwrap();
}

/// Waits until the control plane has written this condition on an object, and returns it.
fn condition(kind: &str, object: &str, name: &str) -> Value {
    let path = format!(".status/{kind}/{object}/istiod-lite.json");
    let path = lab().state().manifests().join(path);
    eventually(&format!("{kind} {object} has {name}"), HANG_TIMEOUT, || {
        let status: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        let conditions = status["status"]["conditions"].as_array();
        let found = conditions
            .into_iter()
            .flatten()
            .find(|condition| condition["type"] == name);
        found.cloned().with_context(|| format!("{status}"))
    })
    .unwrap()
}

#[test]
fn a_service_entry_is_reached_at_its_endpoint_outside_the_mesh() {
    let endpoint_ip = external_ip();
    let spec = format!(
        "{{hosts: [db.example.com], addresses: [192.0.2.10], resolution: STATIC,
          ports: [{{number: 7000, name: tcp-echo, protocol: TCP, targetPort: 9000}}],
          endpoints: [{{address: {endpoint_ip}}}]}}"
    );
    apply_service_entry("shop", "database", &spec);
    assert_reaches(
        "192.0.2.10:7000",
        "db.example.com",
        (endpoint_ip, 9000).into(),
    );
}

#[test]
fn a_host_without_an_address_is_reached_at_an_auto_allocated_one() {
    let endpoint_ip = external_ip();
    let spec = format!(
        "{{hosts: [auto.example.com], resolution: STATIC,
          ports: [{{number: 9000, name: tcp-echo, protocol: TCP}}],
          endpoints: [{{address: {endpoint_ip}}}]}}"
    );
    apply_service_entry("shop", "auto", &spec);
    let path = lab()
        .state()
        .manifests()
        .join(".status/ServiceEntry/shop/auto/istiod-lite.json");
    let allocated = eventually("an address is allocated", HANG_TIMEOUT, || {
        let status: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        let address = &status["status"]["addresses"][0];
        ensure!(address["host"] == "auto.example.com", "{status}");
        Ok(address["value"].as_str().context("text")?.to_owned())
    })
    .unwrap();
    assert_reaches(
        &format!("{allocated}:9000"),
        "auto.example.com",
        (endpoint_ip, 9000).into(),
    );
}

#[test]
fn an_address_in_a_service_entrys_cidr_matches_it() {
    let endpoint_ip = external_ip();
    let spec = format!(
        "{{hosts: [range.example.com], addresses: [198.51.100.0/24], resolution: STATIC,
          ports: [{{number: 9000, name: tcp-echo, protocol: TCP}}],
          endpoints: [{{address: {endpoint_ip}}}]}}"
    );
    apply_service_entry("shop", "range", &spec);
    assert_reaches(
        "198.51.100.77:9000",
        "range.example.com",
        (endpoint_ip, 9000).into(),
    );
}

#[test]
fn dns_resolution_without_endpoints_uses_the_host() {
    let spec = "{hosts: [host.lab.example], addresses: [192.0.2.30], resolution: DNS,
          ports: [{number: 53, name: tcp-dns, protocol: TCP}]}";
    apply_service_entry("shop", "by-name", spec);
    wait_for_service(Node::B, "host.lab.example", has_endpoint);
    // That host is the lab's DNS server. Node a does not capture DNS, so the query is proxied as plain TCP.
    let result: ResolveReport = eventually("the host responds", HANG_TIMEOUT, || {
        let arguments = [
            "resolve",
            "host.lab.example",
            "A",
            "--server",
            "192.0.2.30",
            "--tcp",
        ];
        let result: ResolveReport = lab().exec_json("shop/client", &arguments)?;
        ensure!(result.outcome == Outcome::Done, "{result:?}");
        Ok(result)
    })
    .unwrap();
    let resolver = e2e::topology::resolver().v4;
    assert!(
        format!("{:?}", result.message().unwrap()).contains(&resolver.to_string()),
        "{result:?}"
    );
    let server = SocketAddr::new(resolver.into(), 53).to_string();
    let is_match = |entry: &Entry| entry.is_final() && entry.is("dst.service", "host.lab.example");
    let entry = lab()
        .wait_for_access_log(Node::A, "the connection to the host", is_match)
        .unwrap();
    assert!(entry.is("dst.addr", &server), "{entry}");
    let metrics = lab().metrics(Node::A).unwrap();
    let lookups = metrics.sum(
        "istio_on_demand_dns_total",
        &[("hostname", "host.lab.example")],
    );
    assert!(lookups >= 1.0, "{lookups}");
}

#[test]
fn a_host_that_does_not_resolve_fails_with_that_reason() {
    let spec = "{hosts: [missing.lab.example], addresses: [192.0.2.31], resolution: DNS,
          ports: [{number: 9000, name: tcp-echo, protocol: TCP}]}";
    apply_service_entry("shop", "missing", spec);
    wait_for_service(Node::B, "missing.lab.example", has_endpoint);
    let reason = "missing.lab.example, but it has no address";
    for (client, node) in CLIENTS {
        assert_refused(client, node, "192.0.2.31:9000", reason);
    }
}

#[test]
fn a_workload_entry_backs_a_service_and_a_service_entry_that_select_it() {
    let endpoint_ip = external_ip();
    let manifest = format!(
        "apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: vm, namespace: shop, labels: {{app: vm}}}}
spec: {{address: {endpoint_ip}, ports: {{tcp-echo: 9000}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: vm, namespace: shop}}
spec:
  selector: {{app: vm}}
  clusterIP: 10.96.0.41
  clusterIPs: [10.96.0.41]
  ports: [{{name: tcp-echo, port: 7001, targetPort: 1}}]
"
    );
    lab().apply(&manifest).unwrap();
    let spec = "{hosts: [vm.example.com], addresses: [192.0.2.11], resolution: STATIC,
          ports: [{number: 7002, name: tcp-echo, protocol: TCP}],
          workloadSelector: {labels: {app: vm}}}";
    apply_service_entry("shop", "vm", spec);
    let server = (endpoint_ip, 9000).into();
    assert_reaches("10.96.0.41:7001", "vm.shop.svc.cluster.local", server);
    assert_reaches("192.0.2.11:7002", "vm.example.com", server);
}

#[test]
fn a_pod_keeps_its_address_when_an_entry_without_resolution_claims_it() {
    let server = pod("outside", "lone", "lone", Node::B);
    let account =
        "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: web, namespace: outside}\n";
    lab().apply(&format!("{account}---\n{server}")).unwrap();
    lab().wait_ready("outside/lone").unwrap();
    let lone = lab().v4("outside/lone", 9000).unwrap();
    let spec = format!(
        "{{hosts: [pass.example.com], addresses: [{}], resolution: NONE,
          ports: [{{number: 9000, name: tcp-echo, protocol: TCP}}]}}",
        lone.ip()
    );
    apply_service_entry("shop", "pass", &spec);
    wait_for_service(Node::B, "pass.example.com", |_| true);
    for (client, node) in CLIENTS {
        let entry = outbound_entry(node, echo(client, lone).unwrap());
        assert!(entry.is("dst.addr", &lone.to_string()), "{entry}");
        assert!(entry.is("dst.workload", "lone"), "{entry}");
    }
    let conflict = condition("ServiceEntry", "shop/pass", "culvert.io/AddressConflict");
    assert!(
        conflict["message"].to_string().contains("Pod outside/lone"),
        "{conflict}"
    );
}

#[test]
fn namespace_visibility_hides_a_service_entry_from_other_namespaces() {
    let endpoint_ip = external_ip();
    let manifest = format!(
        "apiVersion: v1
kind: Namespace
metadata: {{name: team, labels: {{istio.io/dataplane-mode: ambient, visibility: private}}}}
---
apiVersion: v1
kind: ConfigMap
metadata: {{name: istio, namespace: istio-system}}
data:
  mesh: |
    serviceEntryVisibility:
      policies:
      - visibility: NAMESPACE
        matchingRules: [{{namespaceSelector: {{matchLabels: {{visibility: private}}}}}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: web, namespace: team}}
---
{}---
{}",
        pod("team", "inside-a", "inside", Node::A),
        pod("team", "inside-b", "inside", Node::B)
    );
    lab().apply(&manifest).unwrap();
    let spec = format!(
        "{{hosts: [team.example.com], addresses: [192.0.2.20], resolution: STATIC,
          ports: [{{number: 9000, name: tcp-echo, protocol: TCP}}],
          endpoints: [{{address: {endpoint_ip}}}]}}"
    );
    apply_service_entry("team", "hidden", &spec);
    let status = condition("ServiceEntry", "team/hidden", "istio.io/VisibilityApplied");
    assert_eq!(status["reason"], "Namespace");
    wait_for_service(Node::B, "team.example.com", |service| {
        has_endpoint(service) && service["visibility"] == "Namespace"
    });
    let target: SocketAddr = "192.0.2.20:9000".parse().unwrap();
    for (client, node) in [("team/inside-a", Node::A), ("team/inside-b", Node::B)] {
        lab().wait_ready(client).unwrap();
        let source = eventually(
            &format!("{client} reaches the service"),
            HANG_TIMEOUT,
            || echo(client, target),
        );
        let entry = outbound_entry(node, source.unwrap());
        assert!(entry.is("dst.service", "team.example.com"), "{entry}");
    }
    for (client, node) in CLIENTS {
        // Other namespaces do not see the service: their connections pass through to the address, where nothing
        // listens.
        let report = lab()
            .traffic(client, &["echo", &target.to_string()])
            .unwrap();
        assert_eq!(report.connections, 0, "{report:?}");
        let from = lab().v4(client, 0).unwrap().ip();
        let is_passthrough = |entry: &Entry| {
            entry.is_final()
                && entry.source().is_some_and(|source| source.ip() == from)
                && entry.is("dst.addr", &target.to_string())
        };
        let entry = lab()
            .wait_for_access_log(node, "the attempt", is_passthrough)
            .unwrap();
        assert!(entry.field("dst.service").is_none(), "{entry}");
    }
}

#[test]
fn prefer_close_uses_the_nearest_endpoints_and_fails_over() {
    let service = "apiVersion: v1
kind: Service
metadata: {name: near, namespace: shop}
spec:
  selector: {app: near}
  clusterIP: 10.96.0.42
  clusterIPs: [10.96.0.42]
  trafficDistribution: PreferClose
  ports: [{name: http, port: 80, targetPort: 8080}]
";
    let pods = [
        pod("shop", "near-a", "near", Node::A),
        pod("shop", "near-b", "near", Node::B),
    ];
    lab()
        .apply(&format!("{service}---\n{}---\n{}", pods[0], pods[1]))
        .unwrap();
    lab().wait_ready("shop/near-a").unwrap();
    lab().wait_ready("shop/near-b").unwrap();
    let responding_pods = |client: &str| -> anyhow::Result<Vec<String>> {
        let mut pods = Vec::new();
        for _ in 0..8 {
            let report = lab().traffic(client, &["get", "10.96.0.42:80"])?;
            ensure!(report.is_done(), "{client}: {}", report.outcome);
            let body: Value = serde_json::from_str(&report.response.unwrap_or_default())?;
            pods.push(body["pod"].as_str().context("a name")?.to_owned());
        }
        pods.dedup();
        Ok(pods)
    };
    let wait_for_endpoints = |node: Node, pods: &[&str]| {
        wait_for_service(node, "near.shop.svc.cluster.local", |service| {
            let names = healthy_endpoints(service).into_iter();
            names
                .filter_map(|uid| uid.rsplit('/').next())
                .eq(pods.iter().copied())
        });
    };
    let assert_served_by =
        |client: &str, pod: &str| assert_eq!(responding_pods(client).unwrap(), [pod]);
    wait_for_endpoints(Node::B, &["near-a", "near-b"]);
    // The first connection makes node a subscribe to the service.
    lab()
        .traffic("shop/client", &["get", "10.96.0.42:80"])
        .unwrap();
    wait_for_endpoints(Node::A, &["near-a", "near-b"]);
    assert_served_by("shop/client", "near-a");
    assert_served_by("shop/vault", "near-b");
    lab().delete("pod", "shop/near-a").unwrap();
    wait_for_endpoints(Node::A, &["near-b"]);
    assert_served_by("shop/client", "near-b");
    // Node a receives a pod that it never requested, because it backs a service that node a is subscribed to.
    lab()
        .apply(&pod("shop", "near-again", "near", Node::A))
        .unwrap();
    wait_for_endpoints(Node::A, &["near-again", "near-b"]);
    assert_served_by("shop/client", "near-again");
}

#[test]
fn a_missing_weighted_waypoint_is_never_bypassed() {
    let gateway = |name: &str, address: &str| {
        format!(
            "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}, namespace: shop}}
spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}
status: {{addresses: [{{type: IPAddress, value: {address}}}]}}
---
"
        )
    };
    let service = "apiVersion: v1
kind: Service
metadata:
  name: guarded
  namespace: shop
  labels: {istio.io/use-waypoint: main, istio.io/use-waypoint-canary: next}
  annotations: {istio.io/use-waypoint-canary-weight: \"100\"}
spec:
  selector: {app: web}
  clusterIP: 10.96.0.43
  clusterIPs: [10.96.0.43]
  ports: [{name: tcp-echo, port: 9000}]
";
    let waypoints = gateway("main", "10.96.9.1") + &gateway("next", "10.96.9.2");
    lab().apply(&(waypoints + service)).unwrap();
    let status = condition("Service", "shop/guarded", "istio.io/WaypointBound");
    assert_eq!(
        (&status["status"], &status["reason"]),
        (&"True".into(), &"WaypointAccepted".into())
    );
    wait_for_service(Node::B, "guarded.shop.svc.cluster.local", |service| {
        service["weightedWaypoints"]
            .to_string()
            .contains("10.96.9.2")
    });
    for (client, node) in CLIENTS {
        assert_refused(
            client,
            node,
            "10.96.0.43:9000",
            "waypoint /10.96.9.2 is unknown",
        );
    }
}

#[test]
fn on_demand_xds_serves_the_first_connection_and_fetches_nothing_else() {
    // The very first connection to a mesh service, and one to a pod, from a node that knows neither.
    let ledger: SocketAddr = "10.96.0.30:9000".parse().unwrap();
    let entry = outbound_entry(Node::A, echo("shop/client", ledger).unwrap());
    assert!(
        entry.is("dst.service", "ledger.strict.svc.cluster.local"),
        "{entry}"
    );
    assert!(
        entry.is("dst.identity", "spiffe://cluster.local/ns/strict/sa/ledger"),
        "{entry}"
    );
    let pod = lab().v4("shop/web-b", 9000).unwrap();
    let entry = outbound_entry(Node::A, echo("shop/client", pod).unwrap());
    assert!(
        entry.is("dst.identity", "spiffe://cluster.local/ns/shop/sa/web"),
        "{entry}"
    );
    let metrics = lab().metrics(Node::A).unwrap();
    let lookups = metrics.sum("culvert_on_demand_lookups_total", &[("result", "answered")]);
    assert!(lookups >= 2.0, "{lookups}");

    let unused_service = "apiVersion: v1
kind: Service
metadata: {name: never-asked-for, namespace: strict}
spec: {clusterIP: 10.96.0.99, clusterIPs: [10.96.0.99], ports: [{name: tcp, port: 1}]}
";
    lab().apply(unused_service).unwrap();
    wait_for_service(Node::B, "never-asked-for.strict.svc.cluster.local", |_| {
        true
    });
    let on_demand = lab().config_dump(Node::A).unwrap().to_string();
    assert!(!on_demand.contains("never-asked-for"));
}
