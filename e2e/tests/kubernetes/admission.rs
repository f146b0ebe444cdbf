// SPDX-License-Identifier: Apache-2.0
//! Admission policies: the API server rejects invalid Istio resources, and one that is already stored stays usable.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use e2e::handle::HANG_TIMEOUT;
use e2e::kubernetes::Cluster;
use e2e::manifests::{deploy, documents};
use serde_json::{Value, json};

use super::fixture::{Replica, account, namespace, replica, wait_for_page, ztunnel};

/// Each row has a kind, a part of the expected error, and the object's fields besides its metadata.
const INVALID: &str = r#"
AuthorizationPolicy | unknown top-level field: action | spec: {}, action: DENY
AuthorizationPolicy | spec: unknown field: actoin | spec: {actoin: DENY, rules: [{}]}
AuthorizationPolicy | spec.selector: unknown field: app | spec: {selector: {app: web}}
AuthorizationPolicy | source: unknown field: principal | spec: {rules: [{}, {from: [{source: {principal: [a]}}]}]}
AuthorizationPolicy | unknown field: nmae | spec: {targetRefs: [{kind: Service, nmae: a}]}
AuthorizationPolicy | only one of | spec: {selector: {}, targetRefs: [{kind: Service, name: a}]}
AuthorizationPolicy | group and kind | spec: {targetRef: {kind: Gateway, name: a}}
AuthorizationPolicy | namespace must not | spec: {targetRef: {kind: Service, name: a, namespace: b}}
AuthorizationPolicy | wildcard | spec: {selector: {matchLabels: {app: "*"}}}
AuthorizationPolicy | from: must not be empty | spec: {rules: [{from: []}]}
AuthorizationPolicy | from: must not be empty | spec: {rules: [{from: null}]}
AuthorizationPolicy | spec.action | spec: {action: null, rules: [{}]}
AuthorizationPolicy | spec.selector: has no value | spec: {selector: null}
AuthorizationPolicy | matchLabels{}: has no value | spec: {selector: {matchLabels: {app: null}}}
AuthorizationPolicy | spec.targetRefs: has no value | spec: {targetRefs: null}
AuthorizationPolicy | when: has no value | spec: {rules: [{when: null}]}
AuthorizationPolicy | source.*: has no value | spec: {rules: [{from: [{source: {namespaces: [a], principals: null}}]}]}
PeerAuthentication | spec.mtls: has no value | spec: {mtls: null}
PeerAuthentication | spec.mtls.mode | spec: {mtls: {mode: null}}
RequestAuthentication | audiences: has no value | spec: {jwtRules: [{issuer: a, audiences: null}]}
WasmPlugin | sha256: has no value | spec: {url: a/b, sha256: null}
AuthorizationPolicy | to: must not be empty | spec: {rules: [{to: []}]}
AuthorizationPolicy | source is required | spec: {rules: [{from: [{}]}]}
AuthorizationPolicy | operation: must not be empty | spec: {rules: [{to: [{operation: {ports: []}}]}]}
AuthorizationPolicy | need rules | spec: {action: DENY}
AuthorizationPolicy | need each other | spec: {provider: {name: a}}
AuthorizationPolicy | need each other | spec: {action: CUSTOM, rules: [{}]}
AuthorizationPolicy | cannot match identities | spec: {action: CUSTOM, provider: {name: a}, rules: [{from: [{source: {namespaces: [a]}}]}]}
AuthorizationPolicy | CIDR block | spec: {rules: [{from: [{source: {ipBlocks: [10.0.0.0/33]}}]}]}
AuthorizationPolicy | port number | spec: {rules: [{to: [{operation: {ports: ["65536"]}}]}]}
AuthorizationPolicy | template | spec: {rules: [{to: [{operation: {paths: ["/{id}"]}}]}]}
AuthorizationPolicy | value must not be empty | spec: {rules: [{from: [{source: {principals: [""]}}]}]}
AuthorizationPolicy | cannot be combined | spec: {rules: [{from: [{source: {serviceAccounts: [a], namespaces: [b]}}]}]}
AuthorizationPolicy | values or notValues | spec: {rules: [{when: [{key: source.ip}]}]}
AuthorizationPolicy | known attribute | spec: {rules: [{when: [{key: source.pi, values: [a]}]}]}
PeerAuthentication | unknown top-level field: sepc | sepc: {mtls: {mode: STRICT}}
PeerAuthentication | unknown field: mdoe | spec: {selector: {matchLabels: {a: b}}, portLevelMtls: {"80": {mdoe: STRICT}}}
PeerAuthentication | needs a selector | spec: {portLevelMtls: {"80": {mode: STRICT}}}
PeerAuthentication | must not be empty | spec: {selector: {matchLabels: {a: b}}, portLevelMtls: {}}
RequestAuthentication | only one of | spec: {jwtRules: [{issuer: a, jwks: "{}", jwksUri: "https://a"}]}
RequestAuthentication | issuer or jwksUri | spec: {jwtRules: [{jwks: "{}"}]}
RequestAuthentication | http or https | spec: {jwtRules: [{jwksUri: "ftp://a"}]}
ServiceEntry | unknown field: exportto | spec: {hosts: [a.example], exportto: [.]}
ServiceEntry | may be used once | spec: {hosts: [a.example], ports: [{name: a, number: 1}, {name: b, number: 1}]}
WorkloadEntry | address or network | spec: {}
DestinationRule | unknown field: mdoe | spec: {host: a, trafficPolicy: {tls: {mdoe: SIMPLE}}}
VirtualService | host is required | spec: {http: [{route: [{destination: {}}]}]}
Telemetry | unknown field: provider | spec: {accessLogging: [{provider: a}]}
WasmPlugin | url is required | spec: {}
WasmPlugin | the scheme must be | spec: {url: "ftp://a/b"}
TrafficExtension | exactly one of wasm and lua | spec: {}
TrafficExtension | url is required | spec: {wasm: {}}
TrafficExtension | hexadecimal digits | spec: {wasm: {url: a/b, sha256: short}}
TrafficExtension | unknown field: sha | spec: {wasm: {url: a/b, sha: a}}
"#;

const VALID: &str = r#"
AuthorizationPolicy | | spec: {}
AuthorizationPolicy | | spec: {rules: [{from: [{source: {ipBlocks: ["::1", "fd00::/8", 10.0.0.1]}}], to: [{operation: {paths: ["/a/{*}/{**}", "/b*"]}}]}]}
AuthorizationPolicy | | spec: {rules: [{when: [{key: "request.auth.claims[a][b]", notValues: [a]}]}]}
RequestAuthentication | | spec: {jwtRules: [{jwks_uri: "https://a"}]}
VirtualService | | spec: {http: [{mirrorPercent: 1}]}
TrafficExtension | | spec: {wasm: {url: "localhost:5000/a:1", sha256: ""}}
"#;

const SAMPLES: [&str; 2] = [
    include_str!("../../../crates/kinds/tests/samples/mesh.yaml"),
    include_str!("../../../crates/kinds/tests/samples/traffic.yaml"),
];

fn object(kind: &str, mut fields: Value) -> Result<Value> {
    let known = cluster::Kind::ALL
        .iter()
        .find(|candidate| candidate.as_str() == kind);
    let known = known.context("an unknown kind")?;
    fields["apiVersion"] = json!(format!("{}/{}", known.group(), known.versions()[0]));
    fields["kind"] = json!(known.name());
    fields["metadata"] = json!({"name": "t", "namespace": "shop"});
    Ok(fields)
}

fn table(text: &str) -> Result<Vec<(Value, &str)>> {
    let rows = text.trim().lines().map(|line| {
        let [kind, message, fields] = line.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            bail!("not a row: {line}");
        };
        let fields = serde_saphyr::from_str(&format!("{{{fields}}}"))?;
        Ok((object(kind, fields)?, message))
    });
    rows.collect()
}

pub(super) async fn cluster_with_crds() -> Result<Cluster> {
    let cluster = Cluster::start().await?;
    for name in ["istio-system", "shop"] {
        cluster.put(&namespace(name)).await?;
    }
    cluster.put(&account("istio-system", "ztunnel")).await?;
    cluster.put(&ztunnel()).await?;
    for object in deploy::objects()? {
        if object["kind"] == "CustomResourceDefinition" {
            cluster.install_crd(&object).await?;
        }
    }
    Ok(cluster)
}

/// Installs the admission policies, and waits until the server enforces each.
async fn install_policies(cluster: &Cluster) -> Result<()> {
    let files = deploy::files()?.into_iter();
    let policies = files.filter(|(name, _)| name == "admission.yaml");
    for policy in policies.flat_map(|(_, objects)| objects) {
        cluster.put(&policy).await?;
    }
    let deadline = Instant::now() + HANG_TIMEOUT;
    for kind in cluster::Kind::ALL.iter().filter(|kind| kind.is_istio()) {
        let probe = object(kind.as_str(), json!({"spec": {"probe": 1}}))?;
        while cluster.dry_run(&probe).await.is_ok() {
            ensure!(Instant::now() < deadline, "no policy for {kind}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// For each limit, a resource that exceeds it by `extra`.
fn at_the_limits(extra: usize) -> Result<Vec<Value>> {
    let many = |limit: usize, item: &dyn Fn(usize) -> Value| -> Value {
        (1..=limit + extra).map(item).collect()
    };
    let from = json!({"source": {"principals": ["a"], "ipBlocks": ["10.0.0.0/8"]}});
    let rule = json!({"from": [from], "to": [{"operation": {"ports": ["80"]}}]});
    let target = json!({"kind": "Service", "name": "a"});
    let endpoint = json!({
        "address": "10.0.0.1", "ports": {"a": 80}, "labels": {"a": "b"}, "network": "a",
        "locality": "a", "weight": 1, "serviceAccount": "a",
    });
    let policies = [
        json!({"rules": many(512, &|_| rule.clone())}),
        json!({"rules": [{"from": many(512, &|_| from.clone())}]}),
        json!({"targetRefs": many(16, &|_| target.clone())}),
    ];
    let entries = [
        json!({"hosts": many(256, &|i| json!(format!("h{i}.example")))}),
        json!({"hosts": ["a"], "addresses": many(256, &|_| json!("10.0.0.1"))}),
        json!({"hosts": ["a"], "ports": many(256, &|i| json!({"name": format!("p{i}"), "number": i}))}),
        json!({"hosts": ["a"], "resolution": "STATIC", "endpoints": many(4096, &|_| endpoint.clone())}),
    ];
    let policies = policies.map(|spec| ("AuthorizationPolicy", spec));
    let all = policies
        .into_iter()
        .chain(entries.map(|spec| ("ServiceEntry", spec)));
    all.map(|(kind, spec)| object(kind, json!({"spec": spec})))
        .collect()
}

#[tokio::test]
async fn invalid_resources_are_rejected_with_their_cause_and_valid_ones_are_admitted() -> Result<()>
{
    let cluster = cluster_with_crds().await?;
    install_policies(&cluster).await?;
    let mut failures = Vec::new();
    let too_long = at_the_limits(1)?
        .into_iter()
        .map(|object| (object, "is longer than"));
    for (object, message) in table(INVALID)?.into_iter().chain(too_long) {
        match cluster.dry_run(&object).await.map(drop) {
            Err(error) if format!("{error:#}").contains(message) => {}
            other => failures.push(format!(
                "expected {message:?}: {:?}",
                other.map_err(|e| format!("{e:#}"))
            )),
        }
    }
    let mut valid = at_the_limits(0)?;
    valid.extend(table(VALID)?.into_iter().map(|(object, _)| object));
    for text in SAMPLES {
        valid.extend(documents(text)?);
    }
    for mut object in valid {
        object["metadata"]["namespace"] = json!("shop");
        failures.extend(
            cluster
                .dry_run(&object)
                .await
                .err()
                .map(|error| format!("{error:#}")),
        );
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test]
async fn a_null_that_the_client_removes_does_not_turn_a_deny_into_an_allow() -> Result<()> {
    let cluster = cluster_with_crds().await?;
    install_policies(&cluster).await?;
    let policy = |spec| object("AuthorizationPolicy", json!({"spec": spec}));

    // As `kubectl apply` sends it.
    let rule = |policy| {
        object(
            "DestinationRule",
            json!({"spec": {"host": "a", "trafficPolicy": policy}}),
        )
    };
    for (mut applied, written) in [
        (
            policy(json!({"rules": [{}]}))?,
            policy(json!({"action": null, "rules": [{}]}))?,
        ),
        (rule(json!({}))?, rule(json!({"tls": null}))?),
    ] {
        applied["metadata"]["annotations"] =
            json!({"kubectl.kubernetes.io/last-applied-configuration": written.to_string()});
        let error = cluster.dry_run(&applied).await.err().context("admitted")?;
        assert!(
            format!("{error:#}").contains("a key has no value"),
            "{error:#}"
        );
    }

    // As `helm upgrade` sends it.
    let stored = policy(json!({"action": "DENY", "rules": [{}]}))?;
    cluster.put(&stored).await?;
    let patched = cluster
        .merge(&stored, &json!({"spec": {"action": null}}))
        .await;
    let error = patched.err().context("admitted")?;
    assert!(
        format!("{error:#}").contains("removing the action"),
        "{error:#}"
    );
    cluster
        .merge(&stored, &json!({"spec": {"action": "ALLOW"}}))
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_stored_invalid_policy_is_not_pruned_gets_a_status_and_can_be_deleted() -> Result<()> {
    let cluster = cluster_with_crds().await?;
    let spec = json!({"actoin": "DENY", "rules": [{}]});
    let mut stored = object("AuthorizationPolicy", json!({"spec": spec}))?;
    stored["metadata"]["finalizers"] = json!(["example.com/hold"]);
    // In Istio's format: the generation is a string, and the time is optional.
    let other = json!({"type": "Other", "status": "True", "observedGeneration": "1"});
    stored["status"] = json!({"conditions": [other]});
    cluster.put(&stored).await?;
    install_policies(&cluster).await?;

    let plane = replica(&cluster, Replica::A, "").await?;
    let denies = |dump: &Value| dump.to_string().contains("DENY");
    wait_for_page(&plane, "/debug/config_dump?name=shop/t", denies).await?;
    let deadline = Instant::now() + HANG_TIMEOUT;
    let current = loop {
        let current = cluster.get(&stored).await?;
        if current["status"].to_string().contains("spec.actoin") {
            break current;
        }
        ensure!(Instant::now() < deadline, "no condition: {current}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(current["spec"], spec);
    let conditions = current["status"]["conditions"]
        .as_array()
        .context("a list")?;
    assert!(
        conditions
            .iter()
            .any(|condition| condition["type"] == other["type"]),
        "{current}"
    );

    let still_invalid = json!({"spec": {"rules": [{}, {}]}});
    assert!(cluster.merge(&stored, &still_invalid).await.is_err());
    cluster.begin_delete(&stored).await?;
    cluster
        .merge(&stored, &json!({"metadata": {"finalizers": null}}))
        .await?;
    assert_eq!(cluster.find(&stored).await?, None);
    Ok(())
}
