// SPDX-License-Identifier: Apache-2.0
//! The requests in `exchanges/` must get the listed responses, from the waypoint and from Envoy.

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::wasm::client::Message;
use crate::wasm::envoy::Envoy;
use crate::wasm::fixture::Target;
use crate::wasm::modules;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Suite {
    /// The argument of `e2e/wasm/build`, or a file in that directory.
    module: String,
    /// A WasmPlugin's `spec`, without its URL and target.
    spec: Value,
    /// The first one shows that the plugin runs, and can be repeated.
    exchanges: Vec<Exchange>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Exchange {
    request: Message,
    response: String,
    /// Where the waypoint differs from Envoy on purpose.
    waypoint: Option<Difference>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    response: String,
    reason: String,
}

impl Exchange {
    fn waypoint_response(&self) -> &str {
        self.waypoint
            .as_ref()
            .map_or(&self.response, |own| &own.response)
    }
}

impl Suite {
    fn read(name: &str) -> Result<Self> {
        let text = std::fs::read_to_string(format!("tests/wasm/exchanges/{name}.yaml"))?;
        Ok(serde_saphyr::from_str(&text)?)
    }

    fn run(
        &self,
        send: impl Fn(&Message) -> Result<String>,
        expected: fn(&Exchange) -> &str,
    ) -> Result<()> {
        let mut failures = String::new();
        for (number, exchange) in (1..).zip(&self.exchanges) {
            let (request, expected) = (&exchange.request, expected(exchange));
            let actual = send(request).unwrap_or_else(|error| format!("{error:#}"));
            if actual != expected {
                failures +=
                    &format!("\n{number}. {request:?}\n  expected {expected}\n  received {actual}");
            }
        }
        ensure!(
            failures.is_empty(),
            "{} with {}:{failures}",
            self.module,
            self.spec
        );
        Ok(())
    }
}

fn through_waypoint(name: &str) -> Result<()> {
    let mut suite = Suite::read(name)?;
    suite.spec["url"] = format!("file://{}", modules::build(&suite.module)).into();
    let target = Target::service(name);
    target.plugin(name, suite.spec.clone());
    let first = &suite.exchanges[0];
    target.wait_for(&first.request, first.waypoint_response())?;
    suite.run(|request| target.send(request), Exchange::waypoint_response)
}

fn through_envoy(name: &str) -> Result<()> {
    let suite = Suite::read(name)?;
    for exchange in &suite.exchanges {
        if let Some(Difference { response, reason }) = &exchange.waypoint {
            ensure!(
                *response != exchange.response,
                "there is no difference: {reason}"
            );
        }
    }
    let envoy = Envoy::start(&modules::build(&suite.module), &suite.spec)?;
    suite.run(|request| envoy.send(request), |exchange| &exchange.response)
}

#[test]
fn an_http_plugin_behaves_as_in_envoy() -> Result<()> {
    through_waypoint("http")
}

#[test]
fn foreign_functions_behave_as_in_envoy() -> Result<()> {
    through_waypoint("foreign")
}

#[test]
fn a_plugin_of_the_first_abi_behaves_as_in_envoy() -> Result<()> {
    through_waypoint("old-abi")
}

#[test]
fn a_network_plugin_behaves_as_in_envoy() -> Result<()> {
    through_waypoint("network")
}

#[test]
#[ignore = "installs a Rust compiler for Wasm"]
fn a_plugin_on_the_rust_sdk_behaves_as_in_envoy() -> Result<()> {
    through_waypoint("rust")
}

#[test]
#[ignore = "needs an optimized waypoint"]
fn coraza_behaves_as_in_envoy() -> Result<()> {
    through_waypoint("coraza")
}

#[test]
#[ignore = "needs Envoy: ENVOY names its binary"]
fn envoy_gives_the_listed_responses() {
    let results = ["http", "foreign", "old-abi", "network", "rust", "coraza"].map(through_envoy);
    let errors: Vec<_> = results
        .iter()
        .filter_map(|result| Some(format!("{:#}", result.as_ref().err()?)))
        .collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
