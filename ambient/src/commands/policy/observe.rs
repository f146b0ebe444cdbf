// SPDX-License-Identifier: Apache-2.0
//! Turns what the proxies have seen into what is allowed. Traffic that no rule may be written for goes into the report. Pure.

use std::time::Duration;

use admin_api::observed::{Call, Server, ServerKind, Traffic};
use admin_api::ztunnel::ExternalHost;
use cluster::Documents;
use time::OffsetDateTime;

use super::Detail;
use super::allowed::{Allowed, Grant, Host, Policy, Target};
use super::manifests::{self, DEFAULT_DENY, Edited, Enforcement, MAX_STEM, NAME_PREFIX};
use super::namespace::Namespace;
use super::report::Report;
use crate::commands::ps::rfc3339;

pub(super) struct Observations {
    /// `None` until an earlier output decides it, which counts as the port.
    detail: Option<Detail>,
    pub allowed: Allowed,
    pub report: Report,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum MergeError {
    #[error("{0}")]
    Syntax(String),
    #[error("it holds no object; a redirection to the same file empties it before it is read")]
    Empty,
    #[error("{object} is in another namespace")]
    Namespace { object: String },
    #[error(
        "{object} cannot be merged, because it is not as generated: {cause}. Keep your own objects in another file"
    )]
    Edited { object: String, cause: Edited },
}

impl Observations {
    pub(super) fn new(detail: Option<Detail>) -> Self {
        Self {
            detail,
            allowed: Allowed::default(),
            report: Report::default(),
        }
    }

    /// Adds an earlier output.
    pub(super) fn merge(&mut self, namespace: &str, text: &str) -> Result<(), MergeError> {
        let Documents { objects, problems } = Documents::parse("", text.as_bytes());
        if let Some(problem) = problems.first() {
            return Err(MergeError::Syntax(problem.to_string()));
        }
        if objects.is_empty() {
            return Err(MergeError::Empty);
        }

        for document in &objects {
            let object = format!("{} {}", document.kind(), document.name());
            if document.namespace() != namespace {
                return Err(MergeError::Namespace { object });
            }
            manifests::read(document, &mut self.allowed)
                .map_err(|cause| MergeError::Edited { object, cause })?;
        }
        self.report.merge(text);

        // A rule with less detail would replace the earlier ones of its caller.
        let grants = self.allowed.policies.values().flat_map(|it| &it.grants);
        self.detail = self.detail.or(grants.map(Grant::detail).max());
        Ok(())
    }

    /// Adds the responses of the proxies, by their names. They should cover the `period` before `now`.
    pub(super) fn add(
        &mut self,
        namespace: &Namespace,
        responses: &[(String, Traffic)],
        now: OffsetDateTime,
        period: Duration,
    ) {
        let uptime = |traffic: &Traffic| Duration::from_secs(traffic.uptime_seconds);
        let longest = responses.iter().map(|(_, traffic)| uptime(traffic)).max();
        let covered = longest.unwrap_or_default().min(period);
        // Rounded up, so that the periods of two polls overlap.
        self.report
            .add_period(now - covered - Duration::from_secs(1), now);

        let all = responses.iter().flat_map(|(_, traffic)| &traffic.servers);
        let servers = Vec::from_iter(all);
        for server in &servers {
            self.add_server(namespace, server, &servers);
        }
        for (proxy, traffic) in responses {
            let is_involved = !traffic.servers.is_empty() || !traffic.external_hosts.is_empty();
            if is_involved && uptime(traffic) < covered {
                // To the minute, so that each poll reports the same time.
                let started = (now - uptime(traffic)).truncate_to_minute();
                let gap = format!(
                    "{proxy} has seen nothing from before its start at about {}",
                    rfc3339(started)
                );
                self.report.add_gap(gap);
            }
            if is_involved && traffic.has_lost_hosts {
                self.report
                    .add_gap(format!("the table of outside hosts of {proxy} was full"));
            }
            for host in &traffic.external_hosts {
                self.add_host(namespace, host);
            }
        }

        let is_ignored = responses.iter().any(|(_, it)| it.ignores_own_entries);
        if is_ignored && !self.allowed.hosts.is_empty() {
            let note = "these ServiceEntries do not count for the mesh's egress mode, because the namespace is not in \
                        egress.serviceEntryNamespaces";
            self.report.add_note(note.to_owned());
        }
    }

    pub(super) fn yaml(&self, namespace: &str, enforcement: Enforcement) -> String {
        self.report.comments() + &manifests::write(&self.allowed, namespace, enforcement)
    }

    fn add_server(&mut self, namespace: &Namespace, server: &Server, all: &[&Server]) {
        let Some((target, title)) = self.target_of(namespace, server) else {
            return;
        };

        // ALLOW policies add up, so a generated one would admit callers without the conditions of a written one.
        let selected = all
            .iter()
            .filter(|other| applies_to(namespace, &target, other));
        let mut policies = selected.flat_map(|other| &other.allow_policies);
        if let Some(written) = policies.find(|key| !namespace.is_generated_policy(key)) {
            let note = format!(
                "{title} gets no new rules, because they would widen the ALLOW policy {written}"
            );
            return self.report.add_note(note);
        }

        if server.lost > 0 {
            self.report
                .add_gap(format!("the history of {title} had no room for some calls"));
        }
        if server.has_waypoint {
            let note = format!(
                "calls to the addresses of {title} pass a waypoint, where no generated policy restricts them"
            );
            self.report.add_note(note);
        }

        let mut grants = Vec::new();
        for call in &server.calls {
            match self.grants_for(namespace, server, call) {
                Ok(found) => grants.extend(found),
                Err(Refusal::Plaintext(client)) => {
                    self.report
                        .add_plaintext(&format!("{title} port {}", call.port), client);
                }
                Err(Refusal::Pattern(text)) => {
                    let note = format!(
                        "{text:?} at {title} is not allowed, because a policy would read it as a pattern"
                    );
                    self.report.add_note(note);
                }
            }
        }

        // The default deny covers a pod without callers, but nothing at a waypoint.
        if !grants.is_empty() || server.kind != ServerKind::Pod {
            let policy = self.policy_for(namespace, target, &title);
            policy.is_public |= server.kind == ServerKind::GatewayPod;
            policy.grants.extend(grants);
        }
    }

    /// The scope of the server's policy, and its name in the report.
    fn target_of(&mut self, namespace: &Namespace, server: &Server) -> Option<(Target, String)> {
        let name = server.name.clone();
        match server.kind {
            ServerKind::Service => Some((Target::Service(name.clone()), format!("service {name}"))),
            ServerKind::ServiceEntry => {
                Some((Target::ServiceEntry(name.clone()), format!("entry {name}")))
            }
            ServerKind::Pod | ServerKind::GatewayPod => {
                let Some(pod) = namespace.pod(&name) else {
                    self.report
                        .add_gap(format!("the pod {name} was deleted while it was read"));
                    return None;
                };
                let workload = namespace.workload_of(pod);
                if !workload.selector.is_empty() {
                    return Some((Target::Pods(workload.selector), workload.name));
                }
                if !server.calls.is_empty() || server.kind == ServerKind::GatewayPod {
                    let note = format!(
                        "no call to {} is allowed, because it has no label to select it by",
                        workload.name
                    );
                    self.report.add_note(note);
                }
                None
            }
            ServerKind::Other => None,
        }
    }

    fn grants_for<'c>(
        &self,
        namespace: &Namespace,
        server: &Server,
        call: &'c Call,
    ) -> Result<Vec<Grant>, Refusal<'c>> {
        let Some(identity) = &call.identity else {
            return Err(Refusal::Plaintext(
                call.plaintext_client.as_deref().unwrap_or("unknown"),
            ));
        };
        let literal = |text: &'c str| match text.contains(['*', '{', '}']) || text.is_empty() {
            true => Err(Refusal::Pattern(text)),
            false => Ok(text.to_owned()),
        };
        let method = call
            .method
            .as_deref()
            .filter(|_| self.detail >= Some(Detail::Method));
        let grant = Grant {
            principal: literal(identity.strip_prefix("spiffe://").unwrap_or(identity))?,
            port: call.port,
            method: method.map(literal).transpose()?,
            path: None,
        };

        let Some(path) = call
            .path
            .as_deref()
            .filter(|_| self.detail == Some(Detail::Route))
        else {
            return Ok(vec![grant]);
        };
        let paths = match namespace.route_prefix(&server.name, path) {
            Some(prefix) => vec![literal(&path[..prefix.len()])?, format!("{prefix}/*")],
            None => vec![literal(path)?],
        };
        let grants = paths.into_iter().map(|path| Grant {
            path: Some(path),
            ..grant.clone()
        });
        Ok(grants.collect())
    }

    fn policy_for(&mut self, namespace: &Namespace, target: Target, title: &str) -> &mut Policy {
        let policies = &mut self.allowed.policies;
        let is_free = |name: &String| {
            name != DEFAULT_DENY
                && !namespace.has_written_policy(name)
                && policies.values().all(|policy| policy.name != *name)
        };
        let stem = title.get(..MAX_STEM).unwrap_or(title).replace(' ', "-");
        let stem = format!("{NAME_PREFIX}{}", stem.trim_end_matches(['.', '-']));
        let numbered = (2..u32::MAX).map(|number| format!("{stem}-{number}"));
        let name = std::iter::once(stem.clone()).chain(numbered).find(is_free);

        policies.entry(target).or_insert_with(|| Policy {
            name: name.unwrap_or_default(),
            ..Policy::default()
        })
    }

    fn add_host(&mut self, namespace: &Namespace, called: &ExternalHost) {
        let ExternalHost { host, port, .. } = called;
        let owner = called.listed_by.as_deref();
        let allowed = match owner {
            _ if called.is_denied => Err("is not allowed, because it is denied today".to_owned()),
            None => Host::parse(host)
                .ok_or("is not allowed, because a ServiceEntry cannot have that host".to_owned()),
            Some(key) => match (namespace.generated_host(key), key.split_once('/')) {
                (Some(host), _) => Ok(host),
                (None, Some((owner, _))) if owner == namespace.name => return,
                // An entry of this namespace would take its place, and skip its settings.
                (None, _) => Err(format!(
                    "is reached through {key}, which counts only if the operator lists its namespace"
                )),
            },
        };

        match allowed {
            Ok(host) => _ = self.allowed.hosts.entry(host).or_default().insert(*port),
            Err(reason) => self.report.add_note(format!("{host} port {port} {reason}")),
        }
    }
}

/// Why a call gets no rule.
enum Refusal<'c> {
    Plaintext(&'c str),
    Pattern(&'c str),
}

/// Whether a policy for the target would apply to the server.
fn applies_to(namespace: &Namespace, target: &Target, server: &Server) -> bool {
    match (target, server.kind) {
        (Target::Service(name), ServerKind::Service)
        | (Target::ServiceEntry(name), ServerKind::ServiceEntry) => *name == server.name,
        (Target::Pods(selector), ServerKind::Pod | ServerKind::GatewayPod) => {
            namespace.pod(&server.name).is_some_and(|pod| {
                let mut labels = selector.iter();
                labels.all(|(key, value)| pod.label(key) == Some(value))
            })
        }
        _ => false,
    }
}
