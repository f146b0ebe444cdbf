// SPDX-License-Identifier: Apache-2.0
//! The certificates of waypoints and gateways. The control plane does not learn when an external signer refuses one.

use admin_api::waypoint::State;
use time::OffsetDateTime;

use super::{Finding, Level};
use crate::client::proxies::{Proxies, ProxyKind};
use crate::client::ztunnels::{CONFIG_DUMP, QueryResult, Ztunnels, concurrently};
use crate::commands::Scope;

const CATEGORY: &str = "certificates of waypoints and gateways";

pub(super) fn query(ztunnels: &Ztunnels, scope: &Scope) -> Vec<Finding> {
    let revision = ztunnels.revision().map(str::to_owned);
    let mesh = Ztunnels::of_cluster(
        ztunnels.cluster.clone(),
        ztunnels.system_namespace.clone(),
        revision,
    );
    let (mut proxies, errors) = match Proxies::from(mesh).discover(scope.namespace.as_deref()) {
        Ok(found) => (found.proxies, found.errors),
        Err(error) => (Vec::new(), vec![error]),
    };
    proxies.retain(|proxy| proxy.kind != ProxyKind::Ztunnel && scope.contains(&proxy.namespace));

    let dumps = concurrently(&proxies, |proxy| QueryResult {
        target: proxy.name(),
        result: proxy.admin().json(CONFIG_DUMP),
    });
    let mut findings = check(&dumps, OffsetDateTime::now_utc());
    findings.extend(errors.iter().map(|error| {
        Finding::new(
            CATEGORY,
            Level::Warning,
            format!("can't be listed: {error}"),
        )
    }));
    findings
}

fn check(dumps: &[QueryResult<State>], now: OffsetDateTime) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut valid = 0;
    for QueryResult { target, result } in dumps {
        let dump = match result {
            Ok(dump) => dump,
            Err(error) => {
                findings.push(Finding::new(
                    CATEGORY,
                    Level::Warning,
                    format!("{target} can't be queried: {error}"),
                ));
                continue;
            }
        };
        for (identity, state) in &dump.certificates {
            let details = dump.certificate_details.get(identity);
            if details
                .is_none_or(|details| details.not_after <= now.unix_timestamp().unsigned_abs())
            {
                findings.push(Finding::new(
                    CATEGORY,
                    Level::Failure,
                    format!("{target} has no valid certificate: {state}"),
                ));
            } else if state == "available" {
                valid += 1;
            } else {
                findings.push(Finding::new(
                    CATEGORY,
                    Level::Warning,
                    format!("certificate of {target}: {state}"),
                ));
            }
        }
    }
    if findings.is_empty() {
        findings.push(Finding::new(
            CATEGORY,
            Level::Ok,
            format!("{valid} are valid"),
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::check::tests::response;

    #[test]
    fn a_failed_renewal_is_a_warning_until_the_certificate_expires() {
        let now = OffsetDateTime::from_unix_timestamp(100).unwrap();
        for (state, details, level) in [
            ("available", json!({"id": {"notAfter": 101}}), Level::Ok),
            (
                "available, renewal failed: refused",
                json!({"id": {"notAfter": 101}}),
                Level::Warning,
            ),
            (
                "available, renewal failed: refused",
                json!({"id": {"notAfter": 100}}),
                Level::Failure,
            ),
            ("unavailable: refused", json!({}), Level::Failure),
        ] {
            let dump =
                response(json!({"certificates": {"id": state}, "certificateDetails": details}));
            let finding = check(&[dump], now).remove(0);
            assert_eq!(finding.level, level, "{finding:?}");
            assert_eq!(finding.message.contains("refused"), level != Level::Ok);
        }
    }
}
