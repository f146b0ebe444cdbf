// SPDX-License-Identifier: Apache-2.0
//! Samples all proxies at the start and the end of a window, for `stat` and `edges`.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::proxies::{Proxies, Proxy, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;
use crate::commands::Scope;
use crate::names::Names;
use crate::output::{Format, report_error};
use crate::traffic::{
    Filter, Grouping, Inventory, Name, Reporter, Resource, Sample, Selector, Snapshot, Traffic,
};

/// The path that Envoy serves too.
const METRICS: AdminRequest<'_> = AdminRequest::Get("/stats/prometheus");
const MAX_WINDOW: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct MeasureArgs {
    #[command(flatten)]
    scope: Scope,
    /// Only count traffic from ns/NAME, deploy/NAME or deploy/NAMESPACE/NAME
    #[arg(long, value_name = "KIND/NAME", value_parser = source)]
    from: Option<Selector>,
    /// Only count traffic to a namespace or workload, as for --from, or to svc/NAME
    #[arg(long, value_name = "KIND/NAME")]
    to: Option<Selector>,
    /// How long to measure, such as 500ms, 30s or 2m
    #[arg(short, long, value_name = "DURATION", default_value = "5s", value_parser = window)]
    window: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// Measure while this command runs, instead of for --window. Its output goes to standard error
    #[arg(last = true, conflicts_with = "window")]
    command: Vec<String>,
    #[command(flatten)]
    proxies: Proxies,
}

fn source(text: &str) -> Result<Selector, String> {
    let selector: Selector = text.parse()?;
    match selector.kind {
        Grouping::Services => {
            Err("a client is a namespace or a workload, not a service".to_owned())
        }
        _ => Ok(selector),
    }
}

/// At most [`MAX_WINDOW`], so that no series can both change and expire within it.
fn window(text: &str) -> Result<Duration, String> {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000)];
    let milliseconds = units.into_iter().find_map(|(unit, factor)| {
        text.strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(factor)
    });
    let window = milliseconds.map(Duration::from_millis);
    let valid = window.filter(|window| !window.is_zero() && *window <= MAX_WINDOW);
    valid.ok_or_else(|| "expected a duration from 1ms to 10m, such as 30s".to_owned())
}

pub(crate) struct Measurement {
    pub(crate) traffic: Traffic,
    /// Those that were read both times.
    pub(crate) proxies: Vec<Arc<Proxy>>,
    pub(crate) errors: Vec<Error>,
}

impl MeasureArgs {
    pub(crate) fn filter(&self) -> Filter {
        let qualified = |selector: &Selector| Selector {
            namespace: selector.namespace.clone().or(self.scope.namespace.clone()),
            ..selector.clone()
        };
        Filter {
            namespace: self.scope.namespace.clone(),
            name: None,
            from: self.from.as_ref().map(qualified),
            to: self.to.as_ref().map(qualified),
        }
    }

    /// Fails if the filter has a misspelt name. Call it only for an empty result: traffic may be of a workload that is gone.
    pub(crate) fn check_names(
        &self,
        filter: &Filter,
        listed: Option<&Selector>,
    ) -> Result<(), Error> {
        let selectors = [listed, filter.from.as_ref(), filter.to.as_ref()]
            .into_iter()
            .flatten();
        let namespace = filter.namespace.as_deref().map(Resource::namespace);
        let names = Names::read(&self.proxies);
        selectors
            .filter_map(Selector::resource)
            .chain(namespace)
            .try_for_each(|resource| names.check(&resource))
    }

    /// # Errors
    /// No proxy can be read, or the command cannot start.
    pub(crate) fn measure(&self) -> Result<Measurement, Error> {
        let discovery = self.proxies.discover(self.scope.namespace.as_deref())?;
        let (mut proxies, mut errors) = (discovery.proxies, discovery.errors);
        let mut read = |errors: &mut Vec<Error>| {
            let (snapshot, failures) = sample(&proxies);
            proxies.retain(|proxy| snapshot.contains_key(&proxy.name()));
            errors.extend(failures);
            match errors.pop_if(|_| proxies.is_empty()) {
                Some(last) => {
                    errors.iter().for_each(|error| _ = report_error(error));
                    Err(last)
                }
                None => Ok(snapshot),
            }
        };
        let before = read(&mut errors)?;
        errors.extend(self.wait()?);
        let after = read(&mut errors)?;
        let traffic = Traffic::between(&before, &after);
        errors.extend(traffic.restarted.iter().map(|proxy| Error {
            target: proxy.clone(),
            cause: "it restarted within the window, so its earlier counts are missing".to_owned(),
        }));
        Ok(Measurement {
            traffic,
            proxies,
            errors,
        })
    }

    /// Returns the failure of a command that has run.
    fn wait(&self) -> Result<Option<Error>, Error> {
        let [program, arguments @ ..] = &self.command[..] else {
            #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
            std::thread::sleep(self.window);
            return Ok(None);
        };
        let failed = |cause: String| Error {
            target: program.clone(),
            cause,
        };
        let mut command = Command::new(program);
        let status = command.args(arguments).stdout(std::io::stderr()).status();
        let status = status.map_err(|error| failed(error.to_string()))?;
        Ok((!status.success()).then(|| failed(status.to_string())))
    }
}

impl Measurement {
    /// The JSON output, with `entries` under `key`.
    pub(crate) fn json(&self, key: &str, entries: Value) -> Value {
        let proxy = |proxy: &Arc<Proxy>| {
            let window = self.traffic.windows.get(&proxy.name());
            let seconds = window.map(Duration::as_secs_f64);
            json!({"kind": proxy.kind.as_str(), "name": proxy.name(), "windowSeconds": seconds})
        };
        let error = |error: &Error| json!({"target": error.target, "cause": error.cause});
        json!({
            "windowSeconds": self.traffic.window.as_secs_f64(),
            "proxies": self.proxies.iter().map(proxy).collect::<Value>(),
            "errors": self.errors.iter().map(error).collect::<Value>(),
            key: entries,
        })
    }
}

/// Reads the counters of each proxy.
pub(crate) fn sample(proxies: &[Arc<Proxy>]) -> (Snapshot, Vec<Error>) {
    let samples = concurrently(proxies, |proxy| {
        let page = proxy.metrics().text(METRICS)?;
        let reporter = Reporter {
            kind: proxy.kind,
            workload: Name::new(&proxy.workload.0, &proxy.workload.1),
            gateway: proxy.gateway.clone(),
        };
        Ok((proxy.name(), Sample::parse(&page, reporter, Instant::now())))
    });
    let (mut snapshot, mut errors) = (Snapshot::new(), Vec::new());
    for sample in samples {
        match sample {
            Ok((name, sample)) => _ = snapshot.insert(name, sample),
            Err(error) => errors.push(error),
        }
    }
    (snapshot, errors)
}

/// What the first ztunnel that responds knows. Empty if there is no ztunnel.
pub(crate) fn inventory(proxies: &[Arc<Proxy>]) -> Result<Inventory, Error> {
    let gateways = proxies
        .iter()
        .filter(|proxy| proxy.kind != ProxyKind::Ztunnel);
    let gateways =
        Vec::from_iter(gateways.map(|proxy| Name::new(&proxy.workload.0, &proxy.workload.1)));
    let mut result = Ok(Inventory::default());
    for proxy in proxies
        .iter()
        .filter(|proxy| proxy.kind == ProxyKind::Ztunnel)
    {
        result = proxy
            .admin()
            .json(CONFIG_DUMP)
            .map(|dump| Inventory::from_dump(&dump, &gateways));
        if result.is_ok() {
            break;
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_has_a_unit_and_is_bounded() {
        for (text, milliseconds) in [("1ms", 1), ("30s", 30_000), ("10m", 600_000)] {
            assert_eq!(window(text), Ok(Duration::from_millis(milliseconds)));
        }
        for bad in ["", "5", "0s", "-1s", "11m", "1h", "18446744073709551615m"] {
            assert!(window(bad).is_err(), "{bad}");
        }
    }
}
