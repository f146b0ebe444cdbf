// SPDX-License-Identifier: Apache-2.0
//! The JSON API of `ambient dashboard` against the lab, and its refusal of other sites.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use serde_json::{Value, json};

use crate::waypoint::fixture::{
    CLIENT_ID, SERVER_ID, WAYPOINT_ID, lab, traffic_ok, wait_for_known,
};

const SERVICE: &str = "10.96.0.171:80";

const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: viewed, namespace: guarded, labels: {app: viewed}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: viewed, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: viewed}
  clusterIP: 10.96.0.171
  clusterIPs: [10.96.0.171]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: viewed, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: viewed}]
  rules: [{backendRefs: [{name: viewed, port: 80}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: viewed-admin, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: viewed}]
  action: DENY
  rules: [{to: [{operation: {methods: [DELETE]}}]}, {to: [{operation: {paths: [/admin]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: viewed-readers, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: viewed}]
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: viewed-ports, namespace: guarded}
spec:
  selector: {matchLabels: {app: viewed}}
  action: DENY
  rules: [{to: [{operation: {ports: ["9001"]}}]}, {to: [{operation: {ports: ["9000"]}}]}]
"#;

/// It exits when its standard input closes, and so with this value.
struct Dashboard {
    child: Child,
    address: String,
    secret: String,
}

impl Dashboard {
    fn start(arguments: &[&str]) -> Result<Self> {
        let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
        let dir = binaries::build_only(&["ambient"], &Environment::from_process(), e2e)?;
        let mut child = Command::new(dir.join("ambient"))
            .args(["dashboard", "--port=0", "--no-open", "--until-stdin-closes"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line)?;
        let address = line.split('/').nth(2).context("no address")?.to_owned();
        ensure!(address.starts_with("127.0.0.1:"), "{line}");
        let secret = line.split('/').nth(3).context("no secret")?.to_owned();
        Ok(Self {
            child,
            address,
            secret,
        })
    }

    /// Returns the head and the body of the response. `SECRET` in the request line stands for the printed one.
    fn send(&self, request_line: &str, headers: &str) -> Result<(String, String)> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(HANG_TIMEOUT))?;
        let request_line = request_line.replace("SECRET", &self.secret);
        let request = format!("{request_line} HTTP/1.1\r\n{headers}connection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").context("no body")?;
        Ok((head.to_owned(), body.to_owned()))
    }

    fn get(&self, path: &str, status: u16) -> Result<Value> {
        let (head, body) = self.send(&format!("GET /SECRET/api/{path}"), "host: localhost\r\n")?;
        ensure!(
            head.starts_with(&format!("HTTP/1.1 {status} ")),
            "{path}: {head}\n{body}"
        );
        Ok(serde_json::from_str(&body)?)
    }
}

fn dashboard() -> &'static Dashboard {
    static SHARED: OnceLock<Dashboard> = OnceLock::new();
    SHARED.get_or_init(|| {
        lab().apply(MANIFEST).unwrap();
        lab().wait_ready("guarded/viewed").unwrap();
        wait_for_known(&["guarded/viewed"]);
        Dashboard::start(&[&format!("--lab={}", lab().name())]).unwrap()
    })
}

/// The first element of a list that has these values at these JSON pointers.
fn find<'v>(list: &'v Value, wanted: &[(&str, &str)]) -> Result<&'v Value> {
    let has = |item: &Value, &(pointer, value): &(&str, &str)| {
        item.pointer(pointer).is_some_and(|found| found == value)
    };
    let mut items = list.as_array().into_iter().flatten();
    let found = items.find(|item| wanted.iter().all(|field| has(item, field)));
    found.with_context(|| format!("{wanted:?} is not in {list}"))
}

#[test]
fn the_graph_has_the_edge_through_the_waypoint_with_its_rate() -> Result<()> {
    let dashboard = dashboard();
    let (graph, edge) = eventually("the graph shows the requests", HANG_TIMEOUT, || {
        traffic_ok("shop/client", &["get", SERVICE, "/"]);
        let graph = dashboard.get("graph", 200)?;
        let ends = [
            ("/source/workload", "client"),
            ("/destination/workload", "viewed"),
            ("/hops/0/name", "wp"),
        ];
        let edge = find(&graph["edges"], &ends)?.clone();
        ensure!(edge["requests"]["perSecond"].as_f64() > Some(0.0), "{edge}");
        Ok((graph, edge))
    })?;
    let path = edge["path"].as_array().unwrap().iter().map(|id| {
        let node = find(&graph["nodes"], &[("/id", id.as_str().unwrap())]).unwrap();
        json!([node["kind"], node["name"]])
    });
    assert_eq!(
        Value::from_iter(path),
        json!([
            ["workload", "client"],
            ["waypoint", "wp"],
            ["service", "viewed"],
            ["workload", "viewed"]
        ])
    );
    assert_eq!(graph["sampling"], false);
    assert_eq!(edge["mutualTls"], true);
    assert_eq!(edge["source"]["identity"], CLIENT_ID);
    assert_eq!(
        find(&graph["nodes"], &[("/name", "legacy")])?["inMesh"],
        false
    );
    Ok(())
}

#[test]
fn denials_name_their_rule_or_the_allow_policies() -> Result<()> {
    let dashboard = dashboard();
    let pod = lab().v4("guarded/viewed", 9000)?.to_string();
    for (from, traffic, proxy, expected) in [
        (
            "client",
            &["get", SERVICE, "/admin"][..],
            "waypoint",
            json!(["guarded/viewed-admin", 1, null]),
        ),
        (
            "client",
            &["echo", &pod],
            "ztunnel",
            json!(["guarded/viewed-ports", 1, null]),
        ),
        (
            "stranger",
            &["get", SERVICE],
            "waypoint",
            json!([null, null, ["guarded/viewed-readers"]]),
        ),
    ] {
        // Other tests' failures may push it out of the list, so each attempt adds it again.
        eventually("the denial is listed", HANG_TIMEOUT, || {
            assert!(!lab().traffic(&format!("shop/{from}"), traffic)?.is_done());
            let list = dashboard.get("denials", 200)?;
            let peers = [
                ("/source/name", from),
                ("/destination/name", "viewed"),
                ("/proxy/kind", proxy),
            ];
            let denial = find(&list["denials"], &peers)?;
            let decision = json!([denial["policy"], denial["rule"], denial["allowPolicies"]]);
            ensure!(decision == expected, "{denial}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_workloads_page_has_its_pods_policies_routes_and_certificate() -> Result<()> {
    for (name, identity) in [("viewed", SERVER_ID), ("wp", WAYPOINT_ID)] {
        let (page, certificate) = eventually("the page is complete", HANG_TIMEOUT, || {
            let page = dashboard().get(&format!("workload?namespace=guarded&name={name}"), 200)?;
            let certificate = find(&page["certificates"], &[("/identity", identity)])?.clone();
            ensure!(certificate["serial"].is_string(), "{certificate}");
            Ok((page, certificate))
        })?;
        let [from, until] =
            ["validFrom", "validUntil"].map(|key| certificate[key].as_str().unwrap());
        assert!(from < until, "{certificate}");
        assert_eq!(page["pods"][0]["name"], name);
        let l7 = find(
            &page["policies"],
            &[("/name", "viewed-admin"), ("/layer", "L7")],
        )?;
        assert_eq!(l7["rules"], json!(["method [DELETE]", "path [/admin]"]));
        let l4 = find(
            &page["policies"],
            &[
                ("/name", "viewed-ports"),
                ("/rules/1", "destinationPorts [9000]"),
            ],
        );
        assert_eq!(l4.is_ok(), name == "viewed", "{l4:?}");
        let backend = ("/rules/0/backends/0", "viewed.guarded.svc.cluster.local:80");
        find(
            &page["routes"],
            &[("/kind", "HTTPRoute"), ("/name", "viewed"), backend],
        )?;
    }
    dashboard().get("workload?namespace=guarded&name=missing", 404)?;
    Ok(())
}

#[test]
fn explain_asks_the_waypoint_on_the_path_and_reports_bad_input() -> Result<()> {
    let explain = |query: &str, status| {
        dashboard().get(
            &format!("explain?destination=viewed.guarded:80&{query}"),
            status,
        )
    };
    let denied = explain("source=shop/client&method=DELETE", 200)?;
    assert_eq!(denied["allowed"], false);
    assert_eq!(
        denied["result"],
        "NOT ALLOWED: denied by policy guarded/viewed-admin rule 0 (status 403)"
    );
    let allowed = explain("source=shop/client&header=x-a:1", 200)?;
    assert_eq!(allowed["allowed"], true);
    let route = [
        ("/label", "route"),
        ("/value", "HTTPRoute guarded/viewed rule 0"),
    ];
    assert_eq!(find(&allowed["lines"], &route)?["nested"], true);
    let unknown = explain("source=--help", 400)?["error"].to_string();
    assert!(
        unknown.contains("source") && unknown.contains("--help"),
        "{unknown}"
    );
    Ok(())
}

#[test]
fn the_check_finds_a_manually_deployed_waypoint_ready() -> Result<()> {
    eventually("the waypoint is not reported", HANG_TIMEOUT, || {
        let check = dashboard().get("check", 200)?;
        let waypoints = find(&check["findings"], &[("/category", "waypoints")])?;
        ensure!(!waypoints.to_string().contains("can't"), "{waypoints}");
        ensure!(
            !check.to_string().contains("guarded/wp is not ready"),
            "{check}"
        );
        Ok(())
    })
}

#[test]
fn other_sites_and_methods_are_refused_and_a_missing_cluster_is_reported() -> Result<()> {
    let mut dashboard = Dashboard::start(&["--kubectl=false"])?;
    let own = "host: localhost\r\n";
    for (request, headers, status, reason) in [
        ("GET /", own.to_owned(), 403, "whole address"),
        ("GET /api/graph", own.to_owned(), 403, "whole address"),
        ("GET /SECRET/", own.to_owned(), 200, "<html"),
        ("HEAD /SECRET/app.js", own.to_owned(), 200, ""),
        ("GET /SECRET/nothing", own.to_owned(), 404, "no such page"),
        (
            "GET /SECRET/api/graph",
            own.to_owned(),
            502,
            "false get --raw",
        ),
        ("GET /", "host: example.test\r\n".to_owned(), 403, "Host"),
        ("GET /SECRET/api/graph", String::new(), 403, "Host"),
        (
            "GET /SECRET/api/graph",
            format!("{own}origin: http://example.test\r\n"),
            403,
            "Origin",
        ),
        (
            "GET /SECRET/api/graph",
            format!("{own}sec-fetch-site: cross-site\r\n"),
            403,
            "Sec-Fetch-Site",
        ),
        ("POST /SECRET/api/graph", own.to_owned(), 405, "read-only"),
    ] {
        let (head, body) = dashboard.send(request, &headers)?;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {head}"
        );
        assert!(body.contains(reason), "{request}: {body}");
        for header in [
            "script-src 'self';",
            "frame-ancestors 'none'",
            "nosniff",
            "no-store",
        ] {
            assert!(head.contains(header), "{request}: {head}");
        }
    }
    // `wait` closes its standard input.
    assert!(dashboard.child.wait()?.success());
    Ok(())
}
