// SPDX-License-Identifier: Apache-2.0
//! Translates one entry of `from`, `to` or `when` into L4 conditions for ztunnel, and records what cannot be
//! translated.

use proto::security as wire;

use super::values;
use super::values::ValueError;
use crate::object::Problem;

/// One entry of a clause.
#[derive(Debug, Clone, Default)]
pub(super) struct ClauseEntry {
    /// The conditions that a connection must meet.
    pub conditions: wire::Match,
    /// Its trust domains, where `conditions` has principals too. One match cannot hold both lists.
    pub trust_domains: Vec<wire::StringMatch>,
    /// The attributes that ztunnel does not support.
    pub unsupported: Vec<String>,
    /// Invalid values and unknown fields.
    pub problems: Vec<Problem>,
}

impl ClauseEntry {
    /// Whether the whole entry was translated into conditions.
    pub(super) fn is_complete(&self) -> bool {
        self.unsupported.is_empty() && self.problems.is_empty()
    }

    /// An entry without conditions that reports these unknown fields.
    pub(super) fn unknown(fields: &kinds::UnknownFields, path: &str) -> Self {
        let mut entry = Self::default();
        entry.report_unknown(fields, path);
        entry
    }

    fn report_unknown(&mut self, fields: &kinds::UnknownFields, path: &str) {
        for field in fields.keys() {
            self.report(&format!("{path}.{field}"), "is not known");
        }
    }

    fn report(&mut self, field: &str, reason: &str) {
        self.problems.push(Problem::new(field, reason));
    }

    fn add_unsupported(&mut self, attribute: &str, values: &[String]) {
        if !values.is_empty() && !self.unsupported.iter().any(|known| known == attribute) {
            self.unsupported.push(attribute.to_owned());
        }
    }

    /// Parses a positive list. An invalid value might match any connection, so it removes the whole condition.
    fn any_of<T>(
        &mut self,
        texts: &[String],
        path: &str,
        parse: impl Fn(&str) -> Result<T, ValueError>,
    ) -> Vec<T> {
        let before = self.problems.len();
        let values = self.none_of(texts, path, parse);
        if self.problems.len() > before {
            Vec::new()
        } else {
            values
        }
    }

    /// Parses a negative list. An invalid value excludes nothing.
    fn none_of<T>(
        &mut self,
        texts: &[String],
        path: &str,
        parse: impl Fn(&str) -> Result<T, ValueError>,
    ) -> Vec<T> {
        let mut values = Vec::with_capacity(texts.len());
        for (position, text) in texts.iter().enumerate() {
            match parse(text) {
                Ok(value) => values.push(value),
                Err(error) => {
                    self.report(&format!("{path}[{position}]"), &error.describe(text));
                }
            }
        }
        values
    }
}

/// An entry of `to`.
pub(super) fn operation(to: &kinds::RuleTo, path: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&to.unknown_fields, path);
    let path = format!("{path}.operation");
    let operation = &to.operation;
    entry.report_unknown(&operation.unknown_fields, &path);
    for (attribute, values) in [
        ("hosts", &operation.hosts),
        ("notHosts", &operation.not_hosts),
        ("methods", &operation.methods),
        ("notMethods", &operation.not_methods),
        ("paths", &operation.paths),
        ("notPaths", &operation.not_paths),
    ] {
        entry.add_unsupported(attribute, values);
    }
    entry.conditions.destination_ports =
        entry.any_of(&operation.ports, &format!("{path}.ports"), values::port);
    entry.conditions.not_destination_ports = entry.none_of(
        &operation.not_ports,
        &format!("{path}.notPorts"),
        values::port,
    );
    report_if_empty(&mut entry, &path);
    entry
}

/// An entry of `from`. `namespace` is the policy's, and the default for service accounts.
pub(super) fn source(from: &kinds::RuleFrom, path: &str, namespace: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&from.unknown_fields, path);
    let path = format!("{path}.source");
    let source = &from.source;
    entry.report_unknown(&source.unknown_fields, &path);
    for (attribute, values) in [
        ("requestPrincipals", &source.request_principals),
        ("notRequestPrincipals", &source.not_request_principals),
        ("remoteIpBlocks", &source.remote_ip_blocks),
        ("notRemoteIpBlocks", &source.not_remote_ip_blocks),
    ] {
        entry.add_unsupported(attribute, values);
    }
    let field = |name: &str| format!("{path}.{name}");
    let account = |text: &str| values::service_account(text, namespace);
    let conditions = wire::Match {
        principals: entry.any_of(
            &source.principals,
            &field("principals"),
            values::string_match,
        ),
        not_principals: entry.none_of(
            &source.not_principals,
            &field("notPrincipals"),
            values::string_match,
        ),
        namespaces: entry.any_of(
            &source.namespaces,
            &field("namespaces"),
            values::string_match,
        ),
        not_namespaces: entry.none_of(
            &source.not_namespaces,
            &field("notNamespaces"),
            values::string_match,
        ),
        service_accounts: entry.any_of(
            &source.service_accounts,
            &field("serviceAccounts"),
            account,
        ),
        not_service_accounts: entry.none_of(
            &source.not_service_accounts,
            &field("notServiceAccounts"),
            account,
        ),
        source_ips: entry.any_of(&source.ip_blocks, &field("ipBlocks"), values::ip_block),
        not_source_ips: entry.none_of(
            &source.not_ip_blocks,
            &field("notIpBlocks"),
            values::ip_block,
        ),
        ..wire::Match::default()
    };
    entry.conditions = conditions;
    let domains = entry.any_of(
        &source.trust_domains,
        &field("trustDomains"),
        values::trust_domain,
    );
    match entry.conditions.principals.is_empty() {
        true => entry.conditions.principals = domains,
        false => entry.trust_domains = domains,
    }
    let excluded = entry.none_of(
        &source.not_trust_domains,
        &field("notTrustDomains"),
        values::trust_domain,
    );
    entry.conditions.not_principals.extend(excluded);
    report_if_empty(&mut entry, &path);
    entry
}

/// An entry of `when`.
pub(super) fn condition(when: &kinds::RuleCondition, path: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&when.unknown_fields, path);
    if when.values.is_empty() && when.not_values.is_empty() {
        entry.report(path, "has neither values nor notValues");
        return entry;
    }
    let (values_path, not_values_path) = (format!("{path}.values"), format!("{path}.notValues"));
    match when.key.as_str() {
        "source.ip" => {
            entry.conditions.source_ips =
                entry.any_of(&when.values, &values_path, values::ip_block);
            entry.conditions.not_source_ips =
                entry.none_of(&when.not_values, &not_values_path, values::ip_block);
        }
        "source.namespace" => {
            entry.conditions.namespaces =
                entry.any_of(&when.values, &values_path, values::string_match);
            entry.conditions.not_namespaces =
                entry.none_of(&when.not_values, &not_values_path, values::string_match);
        }
        "source.principal" => {
            entry.conditions.principals =
                entry.any_of(&when.values, &values_path, values::string_match);
            entry.conditions.not_principals =
                entry.none_of(&when.not_values, &not_values_path, values::string_match);
        }
        "source.trustDomain" => {
            entry.conditions.principals =
                entry.any_of(&when.values, &values_path, values::trust_domain);
            entry.conditions.not_principals =
                entry.none_of(&when.not_values, &not_values_path, values::trust_domain);
        }
        "destination.ip" => {
            entry.conditions.destination_ips =
                entry.any_of(&when.values, &values_path, values::ip_block);
            entry.conditions.not_destination_ips =
                entry.none_of(&when.not_values, &not_values_path, values::ip_block);
        }
        "destination.port" => {
            entry.conditions.destination_ports =
                entry.any_of(&when.values, &values_path, values::port);
            entry.conditions.not_destination_ports =
                entry.none_of(&when.not_values, &not_values_path, values::port);
        }
        key if is_unsupported_key(key) => entry.add_unsupported(key, &[key.to_owned()]),
        key => entry.report(&format!("{path}.key"), &format!("{key:?} is not known")),
    }
    entry
}

/// Whether the key is valid in Istio but not supported by ztunnel.
fn is_unsupported_key(key: &str) -> bool {
    matches!(
        key,
        "remote.ip" | "source.serviceAccount" | "connection.sni"
    ) || key.starts_with("request.")
        || key.starts_with("experimental.envoy.filters.")
}

/// Reports an empty entry as a configuration error, so that it fails closed.
fn report_if_empty(entry: &mut ClauseEntry, path: &str) {
    if entry.is_complete() && entry.conditions == wire::Match::default() {
        entry.report(path, "is empty");
    }
}
