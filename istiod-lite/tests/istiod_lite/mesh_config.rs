// SPDX-License-Identifier: Apache-2.0
//! MeshConfig: each key is supported or reported.

use std::collections::BTreeMap;

use cluster::{Directory, Event, Kind, ObjectKey};
use istiod_lite::backend::ClusterBackend;
use istiod_lite::config::SourceConfig;
use model::Mesh;
use model::index::{Index, Startup};
use model::installation::Installation;
use model::output::xds::ResourceType;
use prost::Message as _;
use proto::waypoint as wire;
use proto::waypoint::access_log::Format;
use serde_json::json;

/// A waypoint with three services: `web` has a route, `db` outlier detection, `near` that and a traffic distribution.
const SHOP: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.0.1}]}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: waypoint, mesh: a}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {clusterIP: 10.96.0.2, ports: [{name: http, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {clusterIP: 10.96.0.3, ports: [{name: http, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: near, namespace: shop}
spec: {clusterIP: 10.96.0.4, trafficDistribution: PreferClose, ports: [{name: http, port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: db, namespace: shop}
spec: {host: db, trafficPolicy: {outlierDetection: {consecutive5xxErrors: 3}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: near, namespace: shop}
spec: {host: near, trafficPolicy: {outlierDetection: {consecutive5xxErrors: 3}}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec:
  hosts: [web]
  http:
  - {match: [{uri: {prefix: /own}}], retries: {attempts: 1}, route: [{destination: {host: web}}]}
  - route: [{destination: {host: web}}]
";

fn config_map(name: &str, mesh: &str) -> String {
    let metadata = json!({"name": name, "namespace": "istio-system"});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"mesh": mesh}})
        .to_string()
}

fn write_dir(manifests: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (position, text) in manifests.iter().enumerate() {
        std::fs::write(dir.path().join(format!("{position}.yaml")), text).expect("written");
    }
    dir
}

/// The index of revision `culvert`, and the resources that it has published.
struct Fixture {
    index: Index,
    resources: BTreeMap<(ResourceType, String), bytes::Bytes>,
}

impl Fixture {
    async fn start(manifests: &[&str]) -> Self {
        Self::start_after(None, manifests).await
    }

    /// `last_valid` is the mesh configuration that an earlier control plane has stored.
    async fn start_after(last_valid: Option<&str>, manifests: &[&str]) -> Self {
        let (manifest_dir, state) = (write_dir(manifests), write_dir(&[]));
        let installation = Installation::new("istio-system".into(), &["culvert".into()]);
        let source = SourceConfig::Directory(manifest_dir.path().into());
        let cluster = ClusterBackend::open(&source).await.expect("opened");
        let config = cluster
            .mesh_config(&installation, state.path(), || {
                last_valid.map(str::to_owned)
            })
            .await
            .expect("read")
            .config;
        let index = Index::new(Mesh {
            cluster_id: "Kubernetes".into(),
            cluster_domain: "corp.internal".into(),
            trust_domain: Default::default(),
            root_namespace: "istio-system".into(),
            auto_allocate: None,
            dry_run_at_ztunnels: true,
        });
        let mut fixture = Self {
            index: index.with_startup(Startup {
                installation,
                config,
                multi_root: false,
            }),
            resources: BTreeMap::new(),
        };
        fixture.apply(manifests).await;
        fixture
    }

    async fn apply(&mut self, manifests: &[&str]) {
        let dir = write_dir(manifests);
        let batch = Directory::open(dir.path()).expect("opened").next().await;
        self.publish(batch.events);
    }

    async fn configure(&mut self, mesh: &str) {
        self.apply(&[&config_map("istio", mesh)]).await;
    }

    fn publish(&mut self, events: impl IntoIterator<Item = Event>) {
        for change in self.index.apply(events).resources {
            let key = (change.key.kind, change.key.name.to_string());
            match change.content.body().cloned() {
                Some(body) => self.resources.insert(key, body),
                None => self.resources.remove(&key),
            };
        }
    }

    fn service(&self, name: &str) -> Option<wire::Service> {
        let name = format!("shop/{name}.shop.svc.corp.internal");
        let body = self.resources.get(&(ResourceType::WaypointService, name))?;
        Some(wire::Service::decode(&**body).expect("a service"))
    }

    /// The keys of MeshConfig that are reported.
    fn reported(&self) -> Vec<&str> {
        let fields = self.index.problems().map(|(_, problem)| &problem.field);
        fields
            .map(|field| field.trim_start_matches("data.mesh."))
            .collect()
    }
}

#[tokio::test]
async fn unsupported_keys_are_reported_except_the_ambient_charts_defaults() {
    let chart = "
trustDomain: cluster.local
rootNamespace: istio-system
enablePrometheusMerge: true
defaultProviders: {metrics: [prometheus]}
defaultConfig:
  discoveryAddress: istiod.istio-system.svc:15012
  image: {imageType: distroless}
  proxyMetadata: {ISTIO_META_ENABLE_HBONE: 'true'}
serviceScopeConfigs:
- {scope: GLOBAL, servicesSelector: {matchExpressions: [{key: istio.io/global, operator: In, values: ['true']}]}}
";
    let mut fixture = Fixture::start(&[&config_map("istio", chart)]).await;
    assert_eq!(fixture.reported(), [""; 0]);
    for (mesh, key) in [
        ("trustDomian: x", "trustDomian"),
        (
            "defaultConfig: {concurrency: 2}",
            "defaultConfig.concurrency",
        ),
        (
            "defaultConfig: {gatewayTopology: {proxyProtocl: {a: 1}}}",
            "defaultConfig.gatewayTopology.proxyProtocl",
        ),
        ("accessLogFile: /var/log/envoy", "accessLogFile"),
        ("accessLogEncoding: XML", "accessLogEncoding"),
        (
            "{accessLogEncoding: JSON, accessLogFormat: plain}",
            "accessLogFormat",
        ),
        (
            "defaultProviders: {tracing: [missing]}",
            "defaultProviders.tracing",
        ),
        (
            "defaultHttpRetryPolicy: {backoff: soon}",
            "defaultHttpRetryPolicy.backoff",
        ),
        (
            "localityLbSetting: {failover: [{from: a, to: a}]}",
            "localityLbSetting.failover[0]",
        ),
        (
            "caCertificates: [{spiffeBundleUrl: 'https://bundle.example'}]",
            "caCertificates[0]",
        ),
        ("caCertificates: [{pem: nonsense}]", "caCertificates[0]"),
        ("trustDomain: corp.example", "trustDomain"),
        ("rootNamespace: istio-config", "rootNamespace"),
        (
            "discoverySelectors: [{matchLabels: {mesh: a}}]",
            "discoverySelectors",
        ),
    ] {
        fixture.configure(mesh).await;
        assert_eq!(fixture.reported(), [key], "{mesh}");
    }
}

#[tokio::test]
async fn the_revisions_config_map_takes_precedence_while_it_exists() {
    let maps = [
        config_map("istio", "shared: 1"),
        config_map("istio-culvert", "own: 1"),
    ];
    let mut fixture = Fixture::start(&[&maps[0], &maps[1]]).await;
    assert_eq!(fixture.reported(), ["own"]);
    let own = ObjectKey::namespaced(Kind::ConfigMap, "istio-system", "istio-culvert");
    fixture.publish([Event::Deleted(own)]);
    assert_eq!(fixture.reported(), ["shared"]);
}

#[tokio::test]
async fn policies_of_the_configured_root_namespace_are_mesh_wide() {
    let policy = |namespace| {
        format!(
            "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: p, namespace: {namespace}}}\nspec: {{}}"
        )
    };
    let mesh = "{rootNamespace: istio-config, discoverySelectors: [{matchLabels: {mesh: a}}]}";
    let fixture = Fixture::start(&[
        &config_map("istio", mesh),
        &policy("istio-config"),
        &policy("istio-system"),
    ])
    .await;
    let scope = |name: &str| {
        let body = &fixture.resources[&(ResourceType::Authorization, name.to_owned())];
        proto::security::Authorization::decode(&**body)
            .expect("a policy")
            .scope()
    };
    assert_eq!(scope("istio-config/p"), proto::security::Scope::Global);
    assert_eq!(scope("istio-system/p"), proto::security::Scope::Namespace);
    assert_eq!(fixture.reported(), [""; 0]);
}

#[tokio::test]
async fn an_invalid_configuration_at_startup_leaves_the_stored_one_active() {
    let stored = "{rootNamespace: istio-config, discoverySelectors: [{matchLabels: {mesh: b}}]}";
    for invalid in [
        "pathNormalization: {normalization: SOME}",
        "discoverySelectors: [{matchExpressions: [{key: mesh, operator: NotIn, values: []}]}]",
        "discoverySelectors: [{matchLabels: mesh}]",
        "rootNamespace: [",
        "rootNamespace: 'istio-config '",
        "trustDomain: [a]",
    ] {
        let manifests = [SHOP, &config_map("istio", invalid)];
        let mut fixture = Fixture::start_after(Some(stored), &manifests).await;
        assert_eq!(fixture.index.mesh_config_text(), Some(stored));
        assert!(fixture.index.mesh_config_error().is_some(), "{invalid}");
        assert_eq!(fixture.index.root_namespace(), "istio-config");
        assert!(fixture.resources.is_empty(), "{invalid}");

        fixture.configure("rootNamespace: istio-config").await;
        assert_eq!(fixture.index.mesh_config_error(), None);
        assert!(fixture.index.discovers("shop"), "{invalid}");
    }
}

#[tokio::test]
async fn a_forbidden_configuration_at_startup_leaves_the_stored_one_active() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bound");
    let server = format!("http://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        let forbid = hyper::service::service_fn(async |_| {
            let status =
                json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": 403});
            http::Response::builder()
                .status(403)
                .body(status.to_string())
        });
        while let Ok((socket, _)) = listener.accept().await {
            let socket = hyper_util::rt::TokioIo::new(socket);
            _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(socket, forbid)
                .await;
        }
    });
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}], "users": [{"name": "c", "user": {}}],
    });
    let state = write_dir(&[&kubeconfig.to_string()]);
    let source = SourceConfig::Kubernetes(Some(state.path().join("0.yaml")));
    let cluster = ClusterBackend::open(&source).await.expect("opened");

    let installation = Installation::new("istio-system".into(), &[]);
    let stored = || Some("rootNamespace: istio-config".to_owned());
    let config = cluster.mesh_config(&installation, state.path(), stored);
    let root = config.await.expect("read").config.settings.root_namespace;
    assert_eq!(root.as_deref(), Some("istio-config"));
}

#[tokio::test]
async fn startup_waits_for_a_valid_configuration_if_none_is_stored() {
    let manifests = write_dir(&[&config_map("istio", "rootNamespace: [")]);
    let source = SourceConfig::Directory(manifests.path().into());
    let cluster = ClusterBackend::open(&source).await.expect("opened");
    let installation = Installation::new("istio-system".into(), &[]);

    let repair = || {
        let repaired = config_map("istio", "rootNamespace: istio-config");
        std::fs::write(manifests.path().join("0.yaml"), repaired).expect("written");
        None
    };
    let state = write_dir(&[]);
    let config = cluster.mesh_config(&installation, state.path(), repair);
    let root = config.await.expect("read").config.settings.root_namespace;
    assert_eq!(root.as_deref(), Some("istio-config"));
}

#[tokio::test]
async fn a_namespace_enters_and_leaves_the_mesh_with_its_labels_and_with_the_selectors() {
    let selecting = |mesh| format!("discoverySelectors: [{{matchLabels: {{mesh: {mesh}}}}}]");
    let all = Fixture::start(&[SHOP]).await.resources;
    assert!(!all.is_empty());
    let mut fixture = Fixture::start(&[SHOP, &config_map("istio", &selecting("b"))]).await;
    assert!(fixture.resources.is_empty() && !fixture.index.discovers("shop"));
    fixture.configure(&selecting("a")).await;
    assert_eq!(fixture.resources, all);
    fixture
        .configure("discoverySelectors: [{matchExpressions: [{key: mesh, operator: Is}]}]")
        .await;
    assert_eq!(
        (&fixture.resources, fixture.reported()),
        (&all, vec!["discoverySelectors"])
    );
    fixture
        .apply(&["apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}"])
        .await;
    assert!(fixture.resources.is_empty());
    fixture.publish([Event::Deleted(ObjectKey::namespaced(
        Kind::Service,
        "shop",
        "db",
    ))]);
    fixture
        .apply(&[SHOP.split("---").nth(1).expect("the namespace")])
        .await;
    assert!(fixture.service("web").is_some() && fixture.service("db").is_none());
}

#[tokio::test]
async fn the_default_retry_policy_applies_where_a_rule_has_none() {
    let mut fixture = Fixture::start(&[SHOP]).await;
    let attempts = |fixture: &Fixture| {
        let service = fixture.service("web").expect("served");
        let rules = service.ports[0].tables[0].http[0].rules.iter();
        let retries = rules
            .map(|rule| &rule.retry)
            .chain([&service.default_retry]);
        retries
            .map(|retry| Some(retry.as_ref()?.attempts))
            .collect::<Vec<_>>()
    };
    assert_eq!(attempts(&fixture), [Some(1), None, None]);
    fixture
        .configure("defaultHttpRetryPolicy: {attempts: 0}")
        .await;
    assert_eq!(attempts(&fixture), [Some(1), Some(0), Some(0)]);
}

#[tokio::test]
async fn mesh_failover_needs_outlier_detection_and_yields_to_a_traffic_distribution() {
    let mut fixture = Fixture::start(&[SHOP]).await;
    for (setting, expected) in [
        ("{failover: [{from: east, to: west}]}", [false, true, false]),
        (
            "{distribute: [{from: east/*, to: {west/*: 100}}]}",
            [true, true, false],
        ),
        ("{enabled: false}", [false; 3]),
    ] {
        fixture
            .configure(&format!("localityLbSetting: {setting}"))
            .await;
        let locality = |name| {
            fixture
                .service(name)
                .expect("served")
                .ports
                .remove(0)
                .traffic_policy?
                .load_balancer?
                .locality
        };
        assert_eq!(
            ["web", "db", "near"].map(|name| locality(name).is_some()),
            expected,
            "{setting}"
        );
    }
}

#[tokio::test]
async fn access_log_settings_and_default_providers_reach_waypoints_below_any_telemetry() {
    let mut fixture = Fixture::start(&[SHOP]).await;
    let telemetry = |fixture: &Fixture| {
        fixture
            .service("web")
            .expect("served")
            .telemetry
            .expect("set")
    };
    let logs = |fixture: &Fixture| telemetry(fixture).access_logs.expect("set").each;
    fixture
        .configure("{accessLogFile: /dev/stdout, accessLogFormat: \"%DURATION%\\n\"}")
        .await;
    assert_eq!(
        logs(&fixture)[0].format,
        Some(Format::Text("%DURATION%".into()))
    );
    fixture
        .configure("{accessLogFile: /dev/stdout, accessLogEncoding: JSON}")
        .await;
    assert!(
        matches!(&logs(&fixture)[0].format, Some(Format::Json(json)) if json.fields["method"] == "%REQ(:METHOD)%")
    );
    let providers = "
defaultProviders: {tracing: [otel], accessLogging: [otel]}
extensionProviders: [{name: otel, opentelemetry: {service: otel.example, port: 4317}}]";
    fixture.configure(providers).await;
    let collector = telemetry(&fixture).tracing.expect("set").collector;
    assert_eq!(collector.as_ref().map(|to| to.port), Some(4317));
    assert_eq!(logs(&fixture)[0].collector, collector);
    let off = "
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: quiet, namespace: shop}
spec: {accessLogging: [{disabled: true}]}";
    fixture.apply(&[off]).await;
    assert_eq!(logs(&fixture), []);
}

#[tokio::test]
async fn an_empty_waypoint_label_overrides_the_namespaces_waypoint() {
    let mut fixture = Fixture::start(&[SHOP]).await;
    assert!(fixture.service("db").is_some());
    let service = "
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {istio.io/use-waypoint: ''}}
spec: {clusterIP: 10.96.0.3, ports: [{name: http, port: 80}]}";
    fixture.apply(&[service]).await;
    assert!(fixture.service("db").is_none());
    let conditions = fixture
        .index
        .conditions(&ObjectKey::namespaced(Kind::Service, "shop", "db"));
    assert_eq!(conditions[0].reason, "WaypointIsNotReady");
}
