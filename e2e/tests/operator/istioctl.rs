// SPDX-License-Identifier: Apache-2.0
//! `ambient analyze` on the test data of `istioctl analyze`, and on Istio's samples.
//!
//! Each of Istio's cases runs one analyzer on a fragment of a sidecar mesh. [`complete`] adds what an ambient mesh has around it.
//! `istioctl.yaml` has the words of our finding for each of Istio's messages, and the reason for each that we do not report.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use kinds::{Document, Documents};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Expectations {
    /// By `ANALYZER MESSAGE`: one of these is in our finding.
    words: BTreeMap<String, Vec<String>>,
    /// By the start of `ANALYZER MESSAGE OBJECT`.
    unreported: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
struct Finding {
    object: Option<String>,
    code: String,
    message: String,
}

#[expect(clippy::disallowed_methods, reason = "this test's only setting")]
fn source() -> Result<PathBuf> {
    Ok(std::env::var_os("ISTIO_SRC")
        .context("set ISTIO_SRC to a checkout of Istio")?
        .into())
}

#[test]
#[ignore = "needs Istio's source in ISTIO_SRC: .ci/full operator"]
fn each_message_of_istios_analyzers_has_a_finding_or_a_reason() -> Result<()> {
    let expectations: Expectations = serde_saphyr::from_str(include_str!("istioctl.yaml"))?;
    let directory = source()?.join("pkg/config/analysis/analyzers");
    let mut unused = BTreeSet::from_iter(
        expectations
            .words
            .keys()
            .chain(expectations.unreported.keys()),
    );
    let mut missed = Vec::new();
    let mut counts = BTreeMap::<&str, usize>::new();

    for case in std::fs::read_to_string(directory.join("analyzers_test.go"))?
        .split("\n\t{\n")
        .skip(1)
    {
        let field = |name: &str, end: &[char]| {
            Some(
                case.split_once(name)?
                    .1
                    .trim_start_matches([' ', '&'])
                    .split(end)
                    .next()?
                    .to_owned(),
            )
        };
        let analyzer = field("analyzer:", &['{', '(']).context("a case has no analyzer")?;
        let files = field("inputFiles:", &['}']).unwrap_or_default();
        let files = files
            .split('"')
            .filter(|part| part.starts_with("testdata/"))
            .map(|file| directory.join(file));
        let findings = analyze(&complete(read(files), &analyzer), "info")?;

        for (message, rest) in case
            .split("{msg.")
            .skip(1)
            .filter_map(|entry| entry.split_once(", \""))
        {
            let object = rest.split('"').next().unwrap_or_default();
            let (kind, name) = object.split_once(' ').unwrap_or_default();
            let is_its = |own: &String| {
                own.starts_with(kind)
                    && [' ', '/']
                        .iter()
                        .any(|before| own.ends_with(&format!("{before}{}", name.to_lowercase())))
            };
            let own = Vec::from_iter(
                findings
                    .iter()
                    .filter(|finding| finding.object.as_ref().is_some_and(is_its))
                    .map(|it| format!("{}: {}", it.code, it.message)),
            );

            let key = format!("{analyzer} {message}");
            let line = format!("{key} {object}");
            if expectations
                .words
                .get(&key)
                .into_iter()
                .flatten()
                .any(|words| own.iter().any(|message| message.contains(words)))
            {
                unused.remove(&key);
                *counts.entry("reported").or_default() += 1;
            } else if let Some(start) = expectations
                .unreported
                .keys()
                .find(|start| line.starts_with(*start))
            {
                unused.remove(start);
                *counts.entry("unreported").or_default() += 1;
            } else {
                missed.push(format!("{line}: {}", own.join(" | ")));
            }
        }
    }
    println!("messages: {counts:?}");
    assert!(
        missed.is_empty() && unused.is_empty(),
        "{}\nunused: {unused:?}",
        missed.join("\n")
    );
    Ok(())
}

#[test]
#[ignore = "needs Istio's source in ISTIO_SRC: .ci/full operator"]
fn istios_samples_have_no_finding() -> Result<()> {
    let samples = source()?.join("samples");
    let bookinfo = "bookinfo/platform/kube/bookinfo.yaml bookinfo/platform/kube/bookinfo-versions.yaml bookinfo/gateway-api/bookinfo-gateway.yaml";
    let routes = [
        "all-v1",
        "reviews-50-v3",
        "reviews-90-10",
        "reviews-v1",
        "reviews-v3",
    ]
    .map(|name| format!("{bookinfo} bookinfo/gateway-api/route-{name}.yaml"));
    let virtual_services = ["all-v1", "ratings-test-abort", "ratings-test-delay", "reviews-50-v3", "reviews-jason-v2-v3", "reviews-test-v2"]
        .map(|name| format!("{bookinfo} bookinfo/networking/destination-rule-all.yaml bookinfo/networking/virtual-service-{name}.yaml"));
    let others = [
        "helloworld/helloworld.yaml helloworld/gateway-api",
        "httpbin/httpbin.yaml httpbin/gateway-api curl/curl.yaml extauthz/ext-authz.yaml",
        "tcp-echo/tcp-echo-services.yaml tcp-echo/gateway-api/tcp-echo-all-v1.yaml",
        "ambient-argo/application",
        "addons external websockets/app.yaml jwt-server/jwt-server.yaml",
    ];

    let mut found = Vec::new();
    for files in routes
        .iter()
        .chain(&virtual_services)
        .map(String::as_str)
        .chain(others)
    {
        let mut objects = read(files.split(' ').map(|file| samples.join(file)));
        assert!(!objects.is_empty(), "{files}");
        objects.extend(ambient_namespace("default").map(Document::from));
        found.extend(analyze(&objects, "warning")?);
    }
    assert!(found.is_empty(), "{found:#?}");
    Ok(())
}

fn read(files: impl Iterator<Item = PathBuf>) -> Vec<Document> {
    let mut objects = Documents::read(files).objects;
    model::analysis::set_default_namespace(&mut objects, "default");
    objects
}

fn analyze(objects: &[Document], level: &str) -> Result<Vec<Finding>> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(
        &file,
        Vec::from_iter(
            objects
                .iter()
                .map(|object| format!("---\n{}\n", object.value)),
        )
        .concat(),
    )?;
    let programs = binaries::build_only(
        &["ambient"],
        &Environment::from_process(),
        Path::new(env!("CARGO_BIN_EXE_e2e")),
    )?;
    let output = Command::new(programs.join("ambient"))
        .args(["analyze", "-ojson", "--level", level])
        .arg(file.path())
        .output()?;
    let mut report: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(serde_json::from_value(report["findings"].take())?)
}

fn object(api_version: &str, kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn ambient_namespace(name: &str) -> [Value; 2] {
    let labels = json!({"istio.io/dataplane-mode": "ambient", "istio.io/use-waypoint": "waypoint"});
    let waypoint = json!({"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]});
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}),
        object(
            "gateway.networking.k8s.io/v1",
            "Gateway",
            name,
            "waypoint",
            &waypoint,
        ),
    ]
}

/// Adds waypoints, gateway pods and Services, unless the analyzer is about their absence. The case's own objects replace them.
fn complete(mut objects: Vec<Document>, analyzer: &str) -> Vec<Document> {
    let proxy = json!([{"name": "istio-proxy", "image": "culvert/waypoint", "env": [{"name": "PROXY_MODE", "value": "gateway"}]}]);
    let pod = |namespace: &str, name: &str, labels: &Value, containers: &Value| {
        let mut pod = object(
            "v1",
            "Pod",
            namespace,
            name,
            &json!({"containers": containers}),
        );
        pod["metadata"]["labels"] = labels.clone();
        pod
    };
    let service = |namespace: &str, name: &str| {
        object(
            "v1",
            "Service",
            namespace,
            name,
            &json!({"ports": [{"name": "http", "port": 8080}]}),
        )
    };
    let has_pods = objects.iter().any(|it| it.kind() == "Pod");
    let selectors = Vec::from_iter(
        objects
            .iter()
            .filter(|it| it.kind() == "Gateway")
            .filter_map(|it| it.value["spec"]["selector"].as_object().cloned()),
    );
    let namespaces = BTreeSet::from_iter(
        objects
            .iter()
            .map(Document::namespace)
            .filter(|name| !name.is_empty())
            .chain(["default"]),
    );
    let mut added = Vec::from_iter(namespaces.into_iter().flat_map(ambient_namespace));

    for it in &mut objects {
        // An API server rejects some of the names.
        it.value["metadata"]["name"] = it.name().to_lowercase().into();
        if it.kind() == "VirtualService" && it.value["spec"]["hosts"].is_null() {
            let host = format!("host-{}", it.name());
            added.push(service(it.namespace(), &host));
            it.value["spec"]["hosts"] = json!([host]);
        }

        let spec = &it.value["spec"];
        match it.kind() {
            "Namespace" if analyzer == "injection.Analyzer" => {
                added.push(pod(it.name(), "app", &json!({}), &json!([{"name": "app"}])))
            }
            "Pod"
                if selectors.iter().any(|selector| {
                    selector
                        .iter()
                        .all(|(key, value)| it.value["metadata"]["labels"][key] == *value)
                }) =>
            {
                it.value["spec"]["containers"] = proxy.clone();
            }
            // Istio's analyzers assume that its default gateway is installed.
            "Gateway"
                if spec["selector"] == json!({"istio": "ingressgateway"})
                    && spec["servers"].is_array() =>
            {
                let ports = json!({"selector": spec["selector"], "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}]});
                added.extend([
                    pod("istio-system", "ingress", &spec["selector"], &proxy),
                    object("v1", "Service", "istio-system", "ingress", &ports),
                ]);
            }
            "Gateway"
                if !has_pods
                    && spec["selector"].is_object()
                    && analyzer != "gateway.IngressGatewayPortAnalyzer" =>
            {
                added.push(pod(it.namespace(), it.name(), &spec["selector"], &proxy));
            }
            "VirtualService" if analyzer != "virtualservice.DestinationHostAnalyzer" => {
                let backend = &spec["http"][0]["route"][0]["destination"]["host"];
                for host in spec["hosts"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .chain([backend])
                    .filter_map(Value::as_str)
                {
                    let (name, namespace) = match host.split('.').collect::<Vec<_>>()[..] {
                        [name] if name != "*" => (name, it.namespace()),
                        [name, namespace, "svc", ..] if name != "*" => (name, namespace),
                        _ => continue,
                    };
                    added.push(service(namespace, name));
                }
            }
            _ => {}
        }
    }
    added
        .into_iter()
        .map(Document::from)
        .chain(objects)
        .collect()
}
