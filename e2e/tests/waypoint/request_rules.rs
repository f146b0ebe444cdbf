// SPDX-License-Identifier: Apache-2.0
//! A DENY policy with a selector and HTTP conditions: the pod's waypoint enforces it, also for direct calls.

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::workloads::traffic::Outcome;

use crate::waypoint::fixture::{lab, wait_for_sync};

const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: paths, namespace: guarded, labels: {app: paths}}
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
metadata: {name: paths, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: paths}
  clusterIP: 10.96.3.1
  clusterIPs: [10.96.3.1]
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: http-consumer, port: 81, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: paths, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: paths, port: 80}]
  rules:
  - matches: [{path: {value: /alias}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /admin}}}]
    backendRefs: [{name: paths, port: 80}]
  - backendRefs: [{name: paths, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: rewritten, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: paths}
  clusterIP: 10.96.3.19
  clusterIPs: [10.96.3.19]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: rewritten, namespace: guarded}
spec:
  hosts: [rewritten]
  http:
  - match: [{uri: {prefix: /pub}}]
    rewrite: {uri: /static/}
    route: [{destination: {host: rewritten}}]
---
apiVersion: v1
kind: Service
metadata: {name: paths-direct, namespace: guarded, labels: {istio.io/use-waypoint: none}}
spec:
  selector: {app: paths}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: paths-direct, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: paths, namespace: guarded, port: 81}]
  rules: [{backendRefs: [{name: paths-direct, namespace: guarded, port: 80}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: paths, namespace: guarded}
spec:
  selector: {matchLabels: {app: paths}}
  action: DENY
  rules:
  - to: [{operation: {paths: [/admin]}}]
  - from: [{source: {principals: [cluster.local/ns/shop/sa/stranger]}}]
    to: [{operation: {paths: [/orders]}}]
"#;

#[test]
fn only_the_requests_that_the_waypoint_has_checked_reach_the_pod() -> anyhow::Result<()> {
    let lab = lab();
    lab.apply(MANIFEST)?;
    lab.wait_ready("guarded/paths")?;
    lab.wait_for_policy("guarded/paths", "guarded/paths")?;
    wait_for_sync();
    let get = |from, path| anyhow::Ok(lab.traffic(from, &["get", "10.96.3.1:80", path])?.outcome);
    eventually("the pod is reached", HANG_TIMEOUT, || {
        ensure!(get("shop/client", "/")? == Outcome::Done);
        Ok(())
    })?;

    let denied = Outcome::Failed("status 403".to_owned());
    for (from, path, expected) in [
        ("shop/client", "/admin", &denied),
        ("shop/client", "/x/../admin", &denied),
        ("shop/client", "/alias", &denied),
        ("shop/stranger", "/orders", &denied),
        ("shop/client", "/orders", &Outcome::Done),
        ("shop/stranger", "/", &Outcome::Done),
    ] {
        every_attempt(|| {
            let outcome = get(from, path)?;
            ensure!(outcome == *expected, "{from} {path}: {outcome}");
            Ok(())
        })?;
    }

    let rewritten = lab.traffic("shop/client", &["get", "10.96.3.19:80", "/pub../admin"])?;
    assert_eq!(rewritten.outcome, denied);

    // A direct call to the backend of this consumer route is denied.
    let rerouted = lab.traffic("shop/client", &["get", "10.96.3.1:81", "/"])?;
    assert_eq!(rerouted.outcome, denied);

    let pod = lab.v4("guarded/paths", 8080)?.to_string();
    let direct = |path| anyhow::Ok(lab.traffic("shop/client", &["get", &pod, path])?.outcome);
    assert_eq!([direct("/")?, direct("/admin")?], [Outcome::Done, denied]);
    lab.require_denied("shop/client", &["echo", "10.96.3.1:9000"])?;
    Ok(())
}
