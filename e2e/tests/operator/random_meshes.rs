// SPDX-License-Identifier: Apache-2.0
//! For seeded random policies, routes and calls, the verdict of `ambient explain` is what the call gets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;

use super::{GATEWAY_ADDRESS, lab, status_of};

const CALLS_PER_MESH: usize = 8;
const ACCOUNTS: [&str; 4] = ["client", "stranger", "waypoint", "edge-istio"];

#[test]
fn the_verdict_is_what_the_call_gets() -> Result<()> {
    check(0..5, &[0, 200, 403])
}

#[test]
#[ignore = "takes minutes: .ci/full operator"]
fn the_verdict_is_what_the_call_gets_in_many_meshes() -> Result<()> {
    check(5..65, &[0, 200, 302, 403, 404, 500, 503])
}

/// The calls must get each of `statuses`, so that the meshes are known to differ.
fn check(seeds: Range<u64>, statuses: &[u64]) -> Result<()> {
    static ONE_MESH: Mutex<()> = Mutex::new(());
    let _exclusive = ONE_MESH.lock().unwrap_or_else(PoisonError::into_inner);

    let mut seen = BTreeMap::<u64, usize>::new();
    for seed in seeds {
        let mut random = Random(StdRng::seed_from_u64(seed));
        let manifest = random.mesh(seed);
        lab().apply(&manifest)?;
        eventually("the gateway has the mesh's route", HANG_TIMEOUT, || {
            ensure!(
                status_of(
                    lab(),
                    "external",
                    &[GATEWAY_ADDRESS, "-H", &format!("host: seed-{seed}.example")]
                )? == 301
            );
            Ok(())
        })?;

        for _ in 0..CALLS_PER_MESH {
            let call = random.call()?;
            // Another proxy may get the mesh between the explanation and the call.
            let status = eventually("they agree", HANG_TIMEOUT, || call.compare())
                .with_context(|| format!("seed {seed}: {call:?}\n{manifest}"))?;
            *seen.entry(status).or_default() += 1;
        }
    }
    println!("calls by status: {seen:?}");
    ensure!(
        statuses.iter().all(|status| seen.contains_key(status)),
        "{seen:?}"
    );
    Ok(())
}

#[derive(Debug)]
struct Call {
    client: &'static str,
    /// For both curl and `ambient explain`.
    arguments: Vec<String>,
}

#[derive(Deserialize)]
struct Explanation {
    paths: Vec<Path>,
}

#[derive(Deserialize)]
struct Path {
    allowed: bool,
    retried: bool,
    status: Option<u64>,
}

impl Call {
    /// Returns the real status. If the proxies pick among paths, it must be that of one of them.
    fn compare(&self) -> Result<u64> {
        let arguments = Vec::from_iter(self.arguments.iter().map(String::as_str));
        let source = if self.client == "external" {
            "outside"
        } else {
            self.client
        };
        let output = lab().ambient(&[&["explain", "-ojson", source], &arguments[..]].concat())?;
        let Explanation { mut paths } =
            serde_json::from_str(&output.stdout).context(output.stderr)?;
        paths.retain(|path| !path.retried);
        ensure!(
            output.code == Some(paths.iter().any(|path| !path.allowed).into()),
            "{}",
            output.stdout
        );

        let status = status_of(lab(), self.client, &arguments)?;
        let predicts = |path: &Path| match path.status {
            Some(expected) => status == expected,
            None if path.allowed => status == 200,
            // The connection is refused, which an L7 proxy before it reports as 503.
            None => matches!(status, 0 | 503),
        };
        ensure!(
            paths.iter().any(predicts),
            "the call got {status}: {}",
            output.stdout
        );
        Ok(status)
    }
}

struct Random(StdRng);

impl Random {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())].clone()
    }

    fn call(&mut self) -> Result<Call> {
        let client = self.pick(&[
            "shop/client",
            "shop/client",
            "shop/stranger",
            "shop/vault",
            "strict/ledger",
            "outside/legacy",
            "external",
            "external",
        ]);
        let pod = lab()
            .v4(self.pick(&["shop/web-a", "shop/web-b"]), 8080)?
            .to_string();
        let authority = match client {
            "external" => GATEWAY_ADDRESS,
            _ => self.pick(&[
                "one.shop",
                "one.shop",
                "one.shop",
                "two.shop",
                "one.shop:90",
                "edge-istio.shop",
                &pod,
            ]),
        };
        let url = format!(
            "http://{authority}{}",
            self.pick(&["/", "/admin", "/api/1"])
        );
        let mut arguments = vec![
            &*url,
            "-X",
            self.pick(&["GET", "GET", "POST"]),
            "-H",
            self.pick(&["x-user: a", "x-user: b"]),
        ];
        if [GATEWAY_ADDRESS, "edge-istio.shop"].contains(&authority) {
            arguments.extend([
                "-H",
                self.pick(&[
                    "host: a.example",
                    "host: a.example",
                    "host: a.example",
                    "host: other.example",
                ]),
            ]);
        }
        Ok(Call {
            client,
            arguments: arguments.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Each mesh replaces all objects of the previous one.
    fn mesh(&mut self, seed: u64) -> String {
        let object = |group: &str, kind: &str, name: &str, spec: String| {
            format!(
                "---\n{{apiVersion: {group}/v1, kind: {kind}, metadata: {{name: {name}, namespace: shop}}, spec: {{{spec}}}}}\n"
            )
        };
        let policy = |name, spec| object("security.istio.io", "AuthorizationPolicy", name, spec);
        let route = |name, spec| object("gateway.networking.k8s.io", "HTTPRoute", name, spec);
        let pods = "selector: {matchLabels: {app: web}}";
        let mode = self.pick(&["STRICT", "PERMISSIVE"]);
        let at_gateway = self.pick(&["methods: [POST]", "paths: [/admin]", "paths: [/unused]"]);
        let on_service = |name| format!("targetRefs: [{{group: '', kind: Service, name: {name}}}]");
        let http = [
            "methods: [GET]",
            "paths: [/admin]",
            "notPaths: ['/api/*']",
            "ports: ['80']",
            "ports: ['8080']",
        ];
        [
            self.service("one"),
            self.service("two"),
            object("security.istio.io", "PeerAuthentication", "pods", format!("{pods}, mtls: {{mode: {mode}}}")),
            policy("pods", format!("{pods}, {}", self.rules(&["ports: ['8080']", "ports: ['80']", "notPorts: ['9000']"]))),
            policy("one", format!("{}, {}", on_service("one"), self.rules(&http))),
            policy("two", format!("{}, {}", on_service("two"), self.rules(&http))),
            policy("edge", format!("targetRefs: [{{group: gateway.networking.k8s.io, kind: Gateway, name: edge}}], action: DENY, rules: [{{to: [{{operation: {{hosts: [a.example], {at_gateway}}}}}]}}]")),
            route("one", format!("parentRefs: [{{group: '', kind: Service, name: one, port: 80}}], {}", self.route_rules())),
            route("edge", format!("parentRefs: [{{name: edge}}], hostnames: [a.example], {}", self.route_rules())),
            route("seed", format!("parentRefs: [{{name: edge}}], hostnames: [seed-{seed}.example], rules: [{{filters: [{{type: RequestRedirect, requestRedirect: {{statusCode: 301}}}}]}}]")),
        ]
        .concat()
    }

    fn service(&mut self, name: &str) -> String {
        let waypoint = self.pick(&["waypoint", "waypoint", "none"]);
        let from_ingress = self.pick(&[true, false]);
        let target = self.pick(&[8080, 8080, 8080, 8080, 8080, 8181]);
        format!(
            "---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: shop, labels: {{istio.io/use-waypoint: {waypoint}, istio.io/ingress-use-waypoint: '{from_ingress}'}}}}
spec: {{selector: {{app: web}}, ports: [{{name: http, port: 80, targetPort: {target}}}, {{name: tcp, port: 90, targetPort: 8080}}]}}
"
        )
    }

    fn rules(&mut self, operations: &[&str]) -> String {
        let account = self.pick(&ACCOUNTS);
        let source = self.pick(&[
            format!("principals: [cluster.local/ns/shop/sa/{account}]"),
            format!("notPrincipals: ['*/sa/{account}']"),
            "namespaces: [shop]".to_owned(),
            "notNamespaces: [shop]".to_owned(),
        ]);
        let from = format!("from: [{{source: {{{source}}}}}]");
        let to = format!("to: [{{operation: {{{}}}}}]", self.pick(operations));
        self.pick(&[
            format!("rules: [{{{from}}}, {{{to}}}]"),
            format!("rules: [{{{from}}}]"),
            format!("action: DENY, rules: [{{{from}, {to}}}]"),
            "rules: [{}]".to_owned(),
        ])
    }

    fn route_rules(&mut self) -> String {
        let condition = self.pick(&[
            "path: {value: /api}",
            "method: POST",
            "headers: [{name: x-user, value: a}]",
        ]);
        let action = self.pick(&[
            "backendRefs: [{name: two, port: 80}]",
            "backendRefs: [{name: vault, port: 80}, {name: one, port: 80}]",
            "backendRefs: [{name: missing, port: 80}]",
            "filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]",
            "filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /admin}}}], backendRefs: [{name: one, port: 80}]",
        ]);
        let rest = self.pick(&["/", "/", "/", "/admin"]);
        format!(
            "rules: [{{matches: [{{{condition}}}], {action}}}, {{matches: [{{path: {{value: {rest}}}}}], backendRefs: [{{name: one, port: 80}}]}}]"
        )
    }
}
