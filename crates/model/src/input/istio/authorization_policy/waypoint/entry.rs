// SPDX-License-Identifier: Apache-2.0
//! Translates one entry of `from`, `to` or `when` into conditions for waypoints, and records its invalid fields.

use proto::waypoint as wire;
use wire::Attribute;

use super::values;
use crate::object::Problem;

/// One entry of a clause.
#[derive(Debug, Default)]
pub(super) struct ClauseEntry {
    /// All of them must match.
    pub conditions: Vec<wire::Condition>,
    /// Invalid values and unknown fields.
    pub problems: Vec<Problem>,
}

/// Whether one of the values has to match, or none may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Polarity {
    AnyOf,
    NoneOf,
}

/// An attribute to match, and the parser for its values.
#[derive(Clone, Copy)]
struct AttributeParser<'a> {
    attribute: Attribute,
    key: &'a [String],
    parse: &'a dyn Fn(&str, &mut wire::Condition) -> Result<(), String>,
}

impl ClauseEntry {
    /// An entry without conditions that reports these unknown fields.
    pub(super) fn unknown(fields: &kinds::UnknownFields, path: &str) -> Self {
        let mut entry = Self::default();
        entry.report_unknown(fields, path);
        entry
    }

    fn report_unknown(&mut self, fields: &kinds::UnknownFields, path: &str) {
        for field in fields.keys() {
            self.report(format!("{path}.{field}"), "is not known");
        }
    }

    fn report(&mut self, field: String, reason: &str) {
        self.problems.push(Problem::new(field, reason));
    }

    /// Parses a list into a condition. In a positive list, an invalid value might match anything, so it removes the
    /// whole condition. In a negative list, it excludes nothing.
    fn add(
        &mut self,
        parser: AttributeParser<'_>,
        polarity: Polarity,
        texts: &[String],
        path: &str,
    ) {
        let mut condition = wire::Condition {
            attribute: parser.attribute.into(),
            key: parser.key.to_vec(),
            negated: polarity == Polarity::NoneOf,
            ..wire::Condition::default()
        };
        let mut valid = 0;
        for (position, text) in texts.iter().enumerate() {
            match (parser.parse)(text, &mut condition) {
                Ok(()) => valid += 1,
                Err(reason) => self.report(format!("{path}[{position}]"), &reason),
            }
        }
        let all_valid = valid == texts.len();
        if valid > 0 && (all_valid || polarity == Polarity::NoneOf) {
            self.conditions.push(condition);
        }
    }

    /// Parses the positive and the negative list of an attribute.
    fn add_lists(
        &mut self,
        parser: AttributeParser<'_>,
        [any_of, none_of]: [(&[String], String); 2],
    ) {
        self.add(parser, Polarity::AnyOf, any_of.0, &any_of.1);
        self.add(parser, Polarity::NoneOf, none_of.0, &none_of.1);
    }

    /// Removes the conditions on JWT attributes, because ext_authz runs before JWT validation.
    pub(super) fn drop_jwt_conditions(&mut self, path: &str) {
        let before = self.conditions.len();
        self.conditions.retain(|condition| {
            !matches!(
                condition.attribute(),
                Attribute::RequestPrincipal
                    | Attribute::Audience
                    | Attribute::Presenter
                    | Attribute::Claim
            )
        });
        if self.conditions.len() < before {
            let reason =
                "matches on JWT attributes, but the CUSTOM action runs before JWT validation";
            self.report(path.to_owned(), reason);
        }
    }

    /// Reports an empty entry as a configuration error, so that it fails closed.
    fn report_if_empty(&mut self, path: &str) {
        if self.conditions.is_empty() && self.problems.is_empty() {
            self.report(path.to_owned(), "is empty");
        }
    }
}

/// An entry of `to`.
pub(super) fn operation(to: &kinds::RuleTo, path: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&to.unknown_fields, path);
    let path = format!("{path}.operation");
    let operation = &to.operation;
    entry.report_unknown(&operation.unknown_fields, &path);
    let field = |name: &str| format!("{path}.{name}");
    let parser = |attribute, parse| AttributeParser {
        attribute,
        key: &[],
        parse,
    };
    entry.add_lists(
        parser(Attribute::Host, &values::text),
        [
            (&operation.hosts, field("hosts")),
            (&operation.not_hosts, field("notHosts")),
        ],
    );
    entry.add_lists(
        parser(Attribute::DestinationPort, &values::port),
        [
            (&operation.ports, field("ports")),
            (&operation.not_ports, field("notPorts")),
        ],
    );
    entry.add_lists(
        parser(Attribute::Method, &values::text),
        [
            (&operation.methods, field("methods")),
            (&operation.not_methods, field("notMethods")),
        ],
    );
    entry.add_lists(
        parser(Attribute::Path, &values::path),
        [
            (&operation.paths, field("paths")),
            (&operation.not_paths, field("notPaths")),
        ],
    );
    entry.report_if_empty(&path);
    entry
}

/// An entry of `from`. `namespace` is the policy's, and the default for service accounts.
pub(super) fn source(from: &kinds::RuleFrom, path: &str, namespace: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&from.unknown_fields, path);
    let path = format!("{path}.source");
    let source = &from.source;
    entry.report_unknown(&source.unknown_fields, &path);
    let field = |name: &str| format!("{path}.{name}");
    let account =
        |text: &str, condition: &mut wire::Condition| values::account(text, namespace, condition);
    let parser = |attribute, parse| AttributeParser {
        attribute,
        key: &[],
        parse,
    };
    entry.add_lists(
        parser(Attribute::SourcePrincipal, &values::text),
        [
            (&source.principals, field("principals")),
            (&source.not_principals, field("notPrincipals")),
        ],
    );
    entry.add_lists(
        parser(Attribute::RequestPrincipal, &values::request_principal),
        [
            (&source.request_principals, field("requestPrincipals")),
            (
                &source.not_request_principals,
                field("notRequestPrincipals"),
            ),
        ],
    );
    entry.add_lists(
        parser(Attribute::SourceNamespace, &values::name),
        [
            (&source.namespaces, field("namespaces")),
            (&source.not_namespaces, field("notNamespaces")),
        ],
    );
    entry.add_lists(
        parser(Attribute::SourceServiceAccount, &account),
        [
            (&source.service_accounts, field("serviceAccounts")),
            (&source.not_service_accounts, field("notServiceAccounts")),
        ],
    );
    entry.add_lists(
        parser(Attribute::SourceTrustDomain, &values::name),
        [
            (&source.trust_domains, field("trustDomains")),
            (&source.not_trust_domains, field("notTrustDomains")),
        ],
    );
    entry.add_lists(
        parser(Attribute::SourceIp, &values::ip_block),
        [
            (&source.ip_blocks, field("ipBlocks")),
            (&source.not_ip_blocks, field("notIpBlocks")),
        ],
    );
    entry.add_lists(
        parser(Attribute::RemoteIp, &values::ip_block),
        [
            (&source.remote_ip_blocks, field("remoteIpBlocks")),
            (&source.not_remote_ip_blocks, field("notRemoteIpBlocks")),
        ],
    );
    entry.report_if_empty(&path);
    entry
}

/// An entry of `when`.
pub(super) fn condition(when: &kinds::RuleCondition, path: &str, namespace: &str) -> ClauseEntry {
    let mut entry = ClauseEntry::unknown(&when.unknown_fields, path);
    if when.values.is_empty() && when.not_values.is_empty() {
        entry.report(path.to_owned(), "has neither values nor notValues");
        return entry;
    }
    let account =
        |text: &str, condition: &mut wire::Condition| values::account(text, namespace, condition);
    let key = match values::key(&when.key) {
        Ok(key) => key,
        Err(reason) => {
            entry.report(format!("{path}.key"), &reason);
            return entry;
        }
    };
    let attribute = key.attribute;
    let parse: &dyn Fn(&str, &mut wire::Condition) -> Result<(), String> = match attribute {
        Attribute::SourceIp | Attribute::RemoteIp | Attribute::DestinationIp => &values::ip_block,
        Attribute::DestinationPort => &values::port,
        Attribute::SourceServiceAccount => &account,
        Attribute::SourceNamespace | Attribute::SourceTrustDomain => &values::name,
        Attribute::RequestPrincipal => &values::request_principal,
        _ => &values::text,
    };
    let parser = AttributeParser {
        attribute,
        key: &key.path,
        parse,
    };
    let lists = [
        (when.values.as_slice(), format!("{path}.values")),
        (&when.not_values, format!("{path}.notValues")),
    ];
    entry.add_lists(parser, lists);
    entry
}
