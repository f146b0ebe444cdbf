// SPDX-License-Identifier: Apache-2.0
//! Policy dry run: evaluates a policy against the request history.
//!
//! Each recorded access is authorized with the current policies, and as if the candidate were enforced. Headers and
//! JWTs are not recorded, so conditions on them are evaluated both permissively and restrictively. An access that is
//! allowed now "would" be denied if both evaluations deny it, and "might" be denied if only one does.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use admin_api::dry_run::{Change, ChangedAccess, WaypointResult};
use http::HeaderMap;
use l7_rules::authz::rbac::{
    AccessContext, Action, Assumption, Policy, RequestAttrs, ServerName, Verdict, verdict,
};
use mesh::NamespacedHostname;
use proxy_core::dry_run::{current_minute, keep_most_frequent};

use super::{AccessRecord, ProtocolAttrs, RequestHistory};
use crate::state::SharedState;

/// The policies to evaluate.
pub enum DryRunPolicies {
    /// The policies that are marked as dry run.
    Marked,
    /// A submitted policy that is not enforced.
    Submitted {
        policy: Policy,
        /// The services that it applies to; `None` means all.
        services: Option<Vec<String>>,
    },
}

/// Dry-run results by policy "namespace/name".
pub type DryRunReport = BTreeMap<String, WaypointResult>;

/// Evaluates the candidates on a snapshot of the configuration, so that a slow evaluation does not block config
/// updates.
pub fn evaluate(
    history: &RequestHistory,
    state: &SharedState,
    candidates: &DryRunPolicies,
) -> DryRunReport {
    let mut report = DryRunReport::default();
    let histories = history.snapshot();
    let (settings, served) = {
        let config = state.read();
        let served = histories
            .iter()
            .map(|(service, _)| config.served.get(service).cloned());
        (config.settings.clone(), served.collect::<Vec<_>>())
    };
    let Some(settings) = settings else {
        return report;
    };
    for ((service, service_history), served) in histories.into_iter().zip(served) {
        let Some(served) = served else {
            continue;
        };
        let policies = || settings.policies.iter().chain(served.policies());
        let selected: Vec<&Policy> = match candidates {
            DryRunPolicies::Marked => policies().filter(|policy| policy.is_dry_run()).collect(),
            DryRunPolicies::Submitted { policy, services } => {
                let name = service.to_string();
                let applies = services.as_ref().is_none_or(|all| all.contains(&name));
                applies.then_some(policy).into_iter().collect()
            }
        };
        let (recent, minute) = (service_history.recent.lock(), current_minute());
        for policy in selected {
            let result = report.entry(policy.name().to_owned()).or_default();
            result.services += 1;
            result.evicted += u64::from(recent.evicted(minute));
            result.missed += service_history.missed.load(Ordering::Relaxed);
            if !matches!(policy.action(), Action::Allow | Action::Deny) {
                result.note = Some("dry run supports only ALLOW and DENY policies".to_owned());
                continue;
            }
            for (record, count) in recent.entries(minute) {
                add_access(
                    result,
                    &service,
                    record,
                    count,
                    &settings.trust_domains,
                    |access| {
                        let enforced = policies().filter(|other| !other.is_dry_run());
                        let others = enforced
                            .clone()
                            .filter(|other| other.name() != policy.name());
                        (
                            verdict(enforced, access),
                            verdict(others.chain(std::iter::once(policy)), access),
                        )
                    },
                );
            }
        }
    }
    for result in report.values_mut() {
        keep_most_frequent(&mut result.changes, |access| {
            let peers = (access.service.clone(), access.source.clone());
            let request = (access.method.clone(), access.path.clone());
            (access.count, (peers, request))
        });
    }
    report
}

fn add_access<'p>(
    result: &mut WaypointResult,
    service: &NamespacedHostname,
    record: &AccessRecord,
    count: u32,
    trust_domains: &[Box<str>],
    decide: impl Fn(&AccessContext<'_>) -> (Verdict<'p>, Verdict<'p>),
) {
    let total = u64::from(count);
    result.accesses += total;
    let (current, permissive) = record.with_context(Assumption::Permissive, trust_domains, &decide);
    let (_, restrictive) = record.with_context(Assumption::Restrictive, trust_domains, &decide);
    let (change, new_verdict) = match (
        current.is_denied(),
        permissive.is_denied(),
        restrictive.is_denied(),
    ) {
        (false, true, _) => (Change::WouldDeny, permissive),
        (false, false, true) => (Change::MightDeny, restrictive),
        (true, _, false) => (Change::WouldAllow, restrictive),
        _ => return,
    };
    match change {
        Change::WouldDeny => result.would_deny += total,
        Change::MightDeny => result.might_deny += total,
        Change::WouldAllow => result.would_allow += total,
        Change::None => {}
    }
    let (line, server_name) = match &record.protocol {
        ProtocolAttrs::Http {
            method,
            authority,
            path,
        } => (Some([method, authority, path]), None),
        ProtocolAttrs::Tcp(name) => (None, name.clone().flatten()),
    };
    let part = |index: usize| line.map(|line| line[index].to_string());
    let identity = record.identity.as_ref();
    result.changes.push(ChangedAccess {
        source: identity.map(ToString::to_string).unwrap_or_default(),
        source_ip: record.source_ip,
        service: service.to_string(),
        port: record.port,
        method: part(0),
        authority: part(1),
        path: part(2),
        server_name: server_name.map(Into::into),
        count,
        change,
        reason: new_verdict.to_string(),
    });
}

impl AccessRecord {
    pub(super) fn with_context<T>(
        &self,
        assumption: Assumption,
        trust_domains: &[Box<str>],
        decide: impl Fn(&AccessContext<'_>) -> T,
    ) -> T {
        static NO_HEADERS: LazyLock<HeaderMap> = LazyLock::new(HeaderMap::new);
        let (request, server_name) = match &self.protocol {
            ProtocolAttrs::Http {
                method,
                authority,
                path,
            } => (
                Some(RequestAttrs {
                    method,
                    authority,
                    path,
                    query: None,
                    headers: &NO_HEADERS,
                    jwt: None,
                    assumption: Some(assumption),
                }),
                ServerName::Absent,
            ),
            ProtocolAttrs::Tcp(None) => (None, ServerName::NotInspected),
            ProtocolAttrs::Tcp(Some(None)) => (None, ServerName::Absent),
            ProtocolAttrs::Tcp(Some(Some(name))) => (None, ServerName::Named(name)),
        };
        decide(&AccessContext {
            identity: self.identity.as_ref(),
            source_ip: self.source_ip,
            remote_ip: self.remote_ip,
            destination_ips: self.destination_ip.as_slice(),
            destination_port: self.port,
            trust_domains,
            address_owner: None,
            server_name,
            request,
        })
    }
}

#[cfg(test)]
mod tests;
