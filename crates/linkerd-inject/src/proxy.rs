// SPDX-License-Identifier: Apache-2.0
//! The container `linkerd-proxy` and its volumes.

use std::collections::BTreeMap;

use linkerd_policy::{Release, Settings};
use serde_json::{Value, json};

use crate::pod::{capabilities, inbound_ports, items, token_mount};
use crate::values::{Values, scalar};

const NAME: &str = "linkerd-proxy";
const IDENTITY_DIRECTORY: &str = "/var/run/linkerd/identity/end-entity";
const TOKEN_DIRECTORY: &str = "/var/run/secrets/tokens";
const TOKEN_VOLUME: &str = "linkerd-identity-token";

/// The variables that the kubelet fills in. Later ones refer to them, as `$(_pod_name)`.
const POD_FIELDS: [(&str, &str); 7] = [
    ("_pod_name", "metadata.name"),
    ("_pod_ns", "metadata.namespace"),
    ("_pod_uid", "metadata.uid"),
    ("_pod_ip", "status.podIP"),
    ("_pod_nodeName", "spec.nodeName"),
    ("_pod_sa", "spec.serviceAccountName"),
    ("LINKERD2_PROXY_INBOUND_IPS", "status.podIPs"),
];

/// The variables that hold one value, if it is set.
#[rustfmt::skip]
const FROM_VALUES: &[(&str, &str)] = &[
    ("INBOUND_PORTS_REQUIRE_IDENTITY", "proxy.requireIdentityOnInboundPorts"),
    ("INBOUND_PORTS_REQUIRE_TLS", "proxy.requireTLSOnInboundPorts"),
    ("INBOUND_PORTS_DISABLE_PROTOCOL_DETECTION", "proxy.opaquePorts"),
    ("INBOUND_DEFAULT_POLICY", "proxy.defaultInboundPolicy"),
    ("DESTINATION_PROFILE_NETWORKS", "clusterNetworks"),
    ("POLICY_CLUSTER_NETWORKS", "clusterNetworks"),
    ("CONTROL_STREAM_INITIAL_TIMEOUT", "proxy.control.streams.initialTimeout"),
    ("CONTROL_STREAM_IDLE_TIMEOUT", "proxy.control.streams.idleTimeout"),
    ("CONTROL_STREAM_LIFETIME", "proxy.control.streams.lifetime"),
    ("INBOUND_CONNECT_TIMEOUT", "proxy.inboundConnectTimeout"),
    ("OUTBOUND_CONNECT_TIMEOUT", "proxy.outboundConnectTimeout"),
    ("INBOUND_DISCOVERY_IDLE_TIMEOUT", "proxy.inboundDiscoveryCacheUnusedTimeout"),
    ("OUTBOUND_DISCOVERY_IDLE_TIMEOUT", "proxy.outboundDiscoveryCacheUnusedTimeout"),
    ("SHUTDOWN_GRACE_PERIOD", "proxy.shutdownGracePeriod"),
    ("INGRESS_MODE", "proxy.isIngress"),
    ("LOG_FORMAT", "proxy.logFormat"),
    ("ACCESS_LOG", "proxy.accessLog"),
];

/// What the proxy of one pod is built from.
pub(crate) struct Proxy<'a> {
    pub(crate) values: &'a Values,
    pub(crate) settings: &'a Settings,
    pub(crate) trust_anchors: &'a str,
    /// Without the added containers.
    pub(crate) pod: &'a Value,
}

/// A container's environment.
#[derive(Default)]
struct Environment(Vec<Value>);

impl Environment {
    fn set(&mut self, name: &str, value: &str) {
        self.0.push(json!({"name": name, "value": value}));
    }

    fn proxy(&mut self, name: &str, value: &str) {
        self.set(&format!("LINKERD2_PROXY_{name}"), value);
    }

    /// Adds one variable for each scalar: `server.http2.keepAliveTimeout` is `SERVER_HTTP2_KEEP_ALIVE_TIMEOUT`.
    fn flatten(&mut self, name: &str, value: &Value) {
        match value {
            Value::Object(map) => map.iter().for_each(|(key, value)| {
                let words = key
                    .chars()
                    .flat_map(|c| c.is_ascii_uppercase().then_some('_').into_iter().chain([c]));
                self.flatten(
                    &format!("{name}_{}", String::from_iter(words).to_uppercase()),
                    value,
                );
            }),
            Value::Null => {}
            _ => self.proxy(name, &scalar(value)),
        }
    }
}

impl Proxy<'_> {
    /// Each volume, and its mount path.
    pub(crate) fn volumes(&self) -> Vec<(Value, &'static str)> {
        let identity =
            json!({"name": "linkerd-identity-end-entity", "emptyDir": {"medium": "Memory"}});
        let mut volumes = vec![(identity, IDENTITY_DIRECTORY)];
        if self.values.is_set("proxy.tracing.enabled") {
            let labels = json!({"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}});
            let volume = json!({"name": "linkerd-podinfo", "downwardAPI": {"items": [labels]}});
            volumes.push((volume, "/var/run/linkerd/podinfo"));
        }
        // Whatever the values say: the Identity API accepts no other audience.
        let token = json!({"path": TOKEN_VOLUME, "expirationSeconds": 86400, "audience": "identity.l5d.io"});
        let volume = json!({"name": TOKEN_VOLUME, "projected": {"sources": [{"serviceAccountToken": token}]}});
        volumes.push((volume, TOKEN_DIRECTORY));
        volumes
    }

    pub(crate) fn container(&self) -> Value {
        let values = self.values;
        let admin = values.get("proxy.ports.admin");
        let probe = |name: &str, path: &str| {
            let mut probe = values.get(name).clone();
            probe["httpGet"] = json!({"path": path, "port": admin});
            probe
        };
        let mut container = values.proxy_image_container(NAME);
        container["env"] = self.environment().into();
        container["ports"] = json!([
            {"name": NAME, "containerPort": values.get("proxy.ports.inbound")},
            {"name": "linkerd-admin", "containerPort": admin},
        ]);
        container["livenessProbe"] = probe("proxy.livenessProbe", "/live");
        container["readinessProbe"] = probe("proxy.readinessProbe", "/ready");
        container["securityContext"] = self.security_context();
        let mounts = self.volumes().into_iter();
        let mounts =
            mounts.map(|(volume, path)| json!({"name": volume["name"], "mountPath": path}));
        container["volumeMounts"] = mounts.chain(token_mount(self.pod)).collect();
        if values.is_set("proxy.nativeSidecar") {
            container["restartPolicy"] = "Always".into();
            if values.is_set("proxy.await") {
                container["startupProbe"] = probe("proxy.startupProbe", "/ready");
            }
            return container;
        }
        if values.is_set("proxy.await") {
            let command = json!([
                "/usr/lib/linkerd/linkerd-await",
                "--timeout=2m",
                format!("--port={admin}")
            ]);
            container["lifecycle"]["postStart"]["exec"]["command"] = command;
        }
        if values.is_set("proxy.waitBeforeExitSeconds") {
            let command = json!(["/bin/sleep", values.text("proxy.waitBeforeExitSeconds")]);
            container["lifecycle"]["preStop"]["exec"]["command"] = command;
        }
        container
    }

    fn security_context(&self) -> Value {
        if self.values.is_set("proxy.securityContext") {
            return self.values.get("proxy.securityContext").clone();
        }
        let mut context = json!({
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "runAsNonRoot": true,
            "runAsUser": self.values.get("proxy.uid"),
            "seccompProfile": {"type": "RuntimeDefault"},
        });
        if let Some(group) = self.values.proxy_group() {
            context["runAsGroup"] = group.into();
        }
        for capabilities in [
            self.values.get("proxy.capabilities"),
            capabilities(self.pod),
        ] {
            if capabilities.is_object() {
                context["capabilities"] = capabilities.clone();
            }
        }
        context
    }

    fn environment(&self) -> Vec<Value> {
        let values = self.values;
        let mut env = Environment::default();
        for (name, path) in POD_FIELDS {
            env.0
                .push(json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}));
        }
        env.set("_pod_containerName", NAME);
        env.set("_l5d_ns", &self.settings.namespace);
        env.set("_l5d_trustdomain", &self.settings.trust_domain);
        for (name, path) in FROM_VALUES.iter().filter(|(_, path)| values.is_set(path)) {
            env.proxy(name, &values.text(path));
        }
        self.add_control_plane(&mut env);
        self.add_listeners(&mut env);
        self.add_workers(&mut env);
        if values.is_set("proxy.tracing.enabled") {
            self.add_tracing(&mut env);
        }
        let headers = match values.text("proxy.logHTTPHeaders").as_str() {
            "insecure" => "",
            _ => ",[{headers}]=off,[{request}]=off",
        };
        env.proxy("LOG", &(values.text("proxy.logLevel") + headers));
        env.proxy(
            "SHUTDOWN_ENDPOINT_ENABLED",
            &values.text("proxy.enableShutdownEndpoint"),
        );
        env.proxy(
            "OUTBOUND_METRICS_HOSTNAME_LABELS",
            &values.text("proxy.metrics.hostnameLabels"),
        );
        for list in ["proxy.additionalEnv", "proxy.experimentalEnv"] {
            env.0.extend(items(values.get(list)).cloned());
        }
        env.0
    }

    fn add_control_plane(&self, env: &mut Environment) {
        let (values, settings) = (self.values, self.settings);
        let namespace = &settings.namespace;
        let suffix = format!("svc.{}.", values.text("clusterDomain"));
        for (api, service, port, account) in [
            (
                "IDENTITY",
                "linkerd-identity-headless",
                8080,
                "linkerd-identity",
            ),
            (
                "DESTINATION",
                "linkerd-dst-headless",
                8086,
                "linkerd-destination",
            ),
            ("POLICY", "linkerd-policy", 8090, "linkerd-destination"),
        ] {
            env.proxy(
                &format!("{api}_SVC_ADDR"),
                &format!("{service}.{namespace}.{suffix}:{port}"),
            );
            env.proxy(
                &format!("{api}_SVC_NAME"),
                &settings.identity(namespace, account),
            );
        }

        // After a rollback, the policy controller of the installed release must understand it.
        let workload = match values.release() {
            Some(Release::Unsupported | Release::V2_14_10) => "$(_pod_ns):$(_pod_name)",
            Some(Release::V2_15) | None => r#"{"ns":"$(_pod_ns)", "pod":"$(_pod_name)"}"#,
        };
        env.proxy("POLICY_WORKLOAD", workload);
        let context = r#"{"ns":"$(_pod_ns)", "nodeName":"$(_pod_nodeName)", "pod":"$(_pod_name)"}"#;
        env.proxy("DESTINATION_CONTEXT", context);
        let is_external = values.is_set("proxy.enableExternalProfiles");
        env.proxy(
            "DESTINATION_PROFILE_SUFFIXES",
            if is_external { "." } else { &suffix },
        );
        if values.is_set("proxy.isGateway") {
            env.proxy("INBOUND_GATEWAY_SUFFIXES", &suffix);
        }
        env.proxy("IDENTITY_DIR", IDENTITY_DIRECTORY);
        env.proxy(
            "IDENTITY_TRUST_ANCHORS",
            &format!("{}\n", self.trust_anchors.trim()),
        );
        env.proxy(
            "IDENTITY_LOCAL_NAME",
            &settings.identity("$(_pod_ns)", "$(_pod_sa)"),
        );
        env.proxy(
            "IDENTITY_TOKEN_FILE",
            &format!("{TOKEN_DIRECTORY}/{TOKEN_VOLUME}"),
        );
    }

    fn add_listeners(&self, env: &mut Environment) {
        let values = self.values;
        for listener in ["control", "admin", "inbound"] {
            let port = values.text(&format!("proxy.ports.{listener}"));
            let address = format!("{}:{port}", values.unspecified_address());
            env.proxy(
                &format!("{}_LISTEN_ADDR", listener.to_uppercase()),
                &address,
            );
        }
        let port = values.text("proxy.ports.outbound");
        let mut addresses = format!("127.0.0.1:{port}");
        env.proxy("OUTBOUND_LISTEN_ADDR", &addresses);
        if !values.is_set("disableIPv6") {
            addresses += &format!(",[::1]:{port}");
        }
        env.proxy("OUTBOUND_LISTEN_ADDRS", &addresses);
        let ports = match values.is_set("proxy.podInboundPorts") {
            true => values.text("proxy.podInboundPorts"),
            false => inbound_ports(self.pod),
        };
        env.proxy("INBOUND_PORTS", &ports);
        for (name, socket, section, no_timeout) in [
            (
                "INBOUND",
                "ACCEPT",
                "proxy.inbound",
                "proxy.disableInboundProtocolDetectTimeout",
            ),
            (
                "OUTBOUND",
                "CONNECT",
                "proxy.outbound",
                "proxy.disableOutboundProtocolDetectTimeout",
            ),
        ] {
            env.proxy(&format!("{name}_{socket}_KEEPALIVE"), "10000ms");
            env.proxy(&format!("{name}_{socket}_USER_TIMEOUT"), "30s");
            env.flatten(name, values.get(section));
            if values.is_set(no_timeout) {
                env.proxy(&format!("{name}_DETECT_TIMEOUT"), "365d");
            }
        }
    }

    fn add_workers(&self, env: &mut Environment) {
        let values = self.values;
        let minimum = ["proxy.cores", "proxy.runtime.workers.minimum"]
            .into_iter()
            .find(|path| values.is_set(path));
        let minimum = minimum.map_or("1".to_owned(), |path| values.text(path));
        env.proxy("CORES", &minimum);
        env.proxy("CORES_MIN", &minimum);
        for (name, path) in [
            ("CORES_MAX", "proxy.runtime.workers.maximum"),
            ("CORES_MAX_RATIO", "proxy.runtime.workers.maximumCPURatio"),
        ] {
            if values.is_set(path) && !values.is_set("proxy.cores") {
                env.proxy(name, &values.text(path));
            }
        }
    }

    fn add_tracing(&self, env: &mut Environment) {
        let value = |name: &str| self.values.text(&format!("proxy.tracing.{name}"));
        let or = |name: &str, default: &str| {
            Some(value(name))
                .filter(|set| !set.is_empty())
                .unwrap_or(default.to_owned())
        };
        env.proxy("TRACE_ATTRIBUTES_PATH", "/var/run/linkerd/podinfo/labels");
        env.proxy("TRACE_PROTOCOL", &or("protocol", "opentelemetry"));
        env.proxy("TRACE_SERVICE_NAME", &or("traceServiceName", NAME));
        env.proxy("TRACE_COLLECTOR_SVC_ADDR", &value("collector.endpoint"));
        let [namespace, account] = ["namespace", "serviceAccountName"]
            .map(|name| value(&format!("collector.meshIdentity.{name}")));
        env.proxy(
            "TRACE_COLLECTOR_SVC_NAME",
            &self.settings.identity(&namespace, &account),
        );

        let configured = self
            .values
            .get("proxy.tracing.labels")
            .as_object()
            .into_iter()
            .flatten();
        let mut attributes: BTreeMap<&str, &Value> = configured
            .map(|(key, value)| (key.as_str(), value))
            .collect();
        let metadata = &self.pod["metadata"];
        for label in ["app.kubernetes.io/name", "app.kubernetes.io/instance"] {
            attributes.extend(
                metadata["labels"]
                    .get(label)
                    .map(|name| ("service.name", name)),
            );
        }
        for (name, value) in metadata["annotations"].as_object().into_iter().flatten() {
            attributes.extend(
                name.strip_prefix("resource.opentelemetry.io/")
                    .map(|key| (key, value)),
            );
        }
        let lines = attributes
            .iter()
            .map(|(key, value)| format!("{key}={}\n", scalar(value)));
        env.proxy("TRACE_EXTRA_ATTRIBUTES", &String::from_iter(lines));
    }
}
