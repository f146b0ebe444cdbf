// SPDX-License-Identifier: Apache-2.0
//! Waypoints in the lab: a Gateway, and the objects that the waypoint controller would create for it.

use std::fmt::Write as _;
use std::time::Duration;

use admin_api::explain::{Call, Decision, Payload, Protocol, Report};
use admin_api::ztunnel::Hop;
use anyhow::{Context as _, Result};

use crate::handle::{LabHandle, eventually};
use crate::topology::{Node, TRUST_DOMAIN};

/// A waypoint with one pod.
#[derive(Debug, Clone, Copy)]
pub struct Waypoint {
    pub namespace: &'static str,
    /// The name of the Gateway, and of its Service, service account and pod.
    pub name: &'static str,
    pub node: Node,
    /// The `istio.io/waypoint-for` label: `service`, `workload`, `all` or `none`.
    pub waypoint_for: &'static str,
    /// The last part of its Service's addresses, 10.96.0.x and fd96::x.
    pub vip_suffix: u8,
}

impl Waypoint {
    /// Its SPIFFE ID.
    pub fn identity(&self) -> String {
        format!(
            "spiffe://{TRUST_DOMAIN}/ns/{}/sa/{}",
            self.namespace, self.name
        )
    }

    /// Its pod, as `namespace/name`.
    pub fn pod(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Deploys the waypoint and returns its pod, as `namespace/name`, once it is ready. With an API server only the
    /// Gateway is applied: the control plane creates the other objects, and Kubernetes the pod.
    pub fn deploy(&self, lab: &LabHandle) -> Result<String> {
        if !lab.has_api_server()? {
            lab.apply(&self.manifest())?;
            lab.wait_ready(&self.pod())?;
            return Ok(self.pod());
        }
        lab.apply(&self.gateway_only())?;
        let prefix = format!("{}-", self.name);
        let pod = eventually("the waypoint has a pod", Duration::from_secs(60), || {
            let pods = lab.state().pods()?;
            let found = pods
                .into_iter()
                .map(|record| record.pod)
                .find(|pod| pod.namespace == self.namespace && pod.name.starts_with(&prefix));
            found.context("no pod yet")
        })?;
        lab.wait_ready(&pod.to_string())?;
        Ok(pod.to_string())
    }

    /// All of its objects.
    pub fn manifest(&self) -> String {
        self.manifest_without_pod() + &self.pod_manifest(self.name, self.node)
    }

    /// Only the Gateway.
    fn gateway_only(&self) -> String {
        let Self {
            namespace,
            name,
            waypoint_for,
            ..
        } = self;
        format!(
            r#"apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}, namespace: {namespace}, labels: {{istio.io/waypoint-for: {waypoint_for}}}}}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {{namespaces: {{from: All}}}}}}]
"#
        )
    }

    /// The service account, Gateway and Service without a pod: a waypoint with no endpoints.
    pub fn manifest_without_pod(&self) -> String {
        let Self {
            namespace,
            name,
            vip_suffix,
            ..
        } = self;
        let gateway = self.gateway_only();
        format!(
            r#"apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: {namespace}}}
---
{gateway}status: {{addresses: [{{type: Hostname, value: {name}.{namespace}.svc.cluster.local}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: {namespace}, labels: {{gateway.istio.io/managed: istio.io-mesh-controller}}}}
spec:
  selector: {{gateway.networking.k8s.io/gateway-name: {name}}}
  clusterIP: 10.96.0.{vip_suffix}
  clusterIPs: [10.96.0.{vip_suffix}, "fd96::{vip_suffix}"]
  ipFamilies: [IPv4, IPv6]
  ipFamilyPolicy: PreferDualStack
  ports: [{{name: mesh, port: 15008}}]
---
"#
        )
    }

    /// The manifest of a waypoint pod with the given name.
    pub fn pod_manifest(&self, pod: &str, node: Node) -> String {
        let Self {
            namespace, name, ..
        } = self;
        let mut text = format!(
            r#"apiVersion: v1
kind: Pod
metadata:
  name: {pod}
  namespace: {namespace}
  labels:
    gateway.networking.k8s.io/gateway-name: {name}
    istio.io/dataplane-mode: none
    networking.istio.io/tunnel: http
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 5
  volumes:
  - name: tokens
    projected: {{sources: [{{serviceAccountToken: {{audience: istio-ca, expirationSeconds: 43200, path: istio-token}}}}]}}
  containers:
  - name: istio-proxy
    image: culvert/waypoint
    args: [proxy, waypoint]
    securityContext: {{capabilities: {{drop: [ALL]}}}}
    readinessProbe: {{httpGet: {{path: /healthz/ready, port: 15021}}}}
    env:
"#
        );
        for (variable, value) in [
            ("GATEWAY_NAME", *name),
            ("CA_ADDRESS", "$(LAB_CONTROL_PLANE)"),
            ("XDS_ADDRESS", "$(LAB_CONTROL_PLANE)"),
            ("CA_ROOT_CA", "$(LAB_ROOT_CERTIFICATES)"),
            ("XDS_ROOT_CA", "$(LAB_ROOT_CERTIFICATES)"),
            ("AUTH_TOKEN", "$(LAB_VOLUMES)/tokens/istio-token"),
            ("ISTIO_META_CLUSTER_ID", "$(LAB_CLUSTER_ID)"),
            ("NETWORK", "$(LAB_NETWORK)"),
            ("TERMINATION_GRACE_PERIOD_SECONDS", "5"),
            ("LOG_FORMAT", "json"),
            ("RUST_LOG", "info"),
            ("RUST_BACKTRACE", "1"),
        ] {
            let _ = writeln!(text, "    - {{name: {variable}, value: \"{value}\"}}");
        }
        for (variable, field) in [
            ("POD_NAME", "metadata.name"),
            ("POD_NAMESPACE", "metadata.namespace"),
            ("NODE_NAME", "spec.nodeName"),
            ("INSTANCE_IP", "status.podIP"),
            ("SERVICE_ACCOUNT", "spec.serviceAccountName"),
        ] {
            let _ = writeln!(
                text,
                "    - {{name: {variable}, valueFrom: {{fieldRef: {{fieldPath: {field}}}}}}}"
            );
        }
        text + "---\n"
    }
}

/// A `GET` request to a service, as it arrives at a waypoint from a client with this `namespace/account`.
pub fn request_from(account: &str, service: &str, path: &str) -> Call {
    let account = account.replace('/', "/sa/");
    Call {
        hop: Hop {
            client_identity: Some(format!("spiffe://{TRUST_DOMAIN}/ns/{account}")),
            address: service.to_owned(),
            ..Hop::default()
        },
        payload: Payload {
            protocol: Some(Protocol::Http),
            method: "GET".to_owned(),
            path: path.to_owned(),
            headers: vec![("host".to_owned(), service.to_owned())],
        },
        ..Call::default()
    }
}

/// What a waypoint's pod would do with a call. If it has several backends, a refusal counts.
pub fn explain(lab: &LabHandle, pod: &str, call: &Call) -> Result<Decision> {
    let body = serde_json::to_string(call)?;
    let curl = "curl --silent --fail --noproxy * 127.0.0.1:15000/debug/explain --data";
    let mut arguments = vec!["exec", pod, "--"];
    arguments.extend(curl.split(' ').chain([&*body]));

    let report: Report = serde_json::from_str(&lab.run_ok(&arguments)?)?;
    let decisions = report.decisions.into_iter();
    decisions
        .min_by_key(|decision| decision.allowed)
        .context("no decision")
}
