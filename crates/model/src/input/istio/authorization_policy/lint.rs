// SPDX-License-Identifier: Apache-2.0
//! Lints an AuthorizationPolicy. Reports errors that do not change how it is enforced: values that cannot match, and
//! forms that the admission policy rejects although their meaning is clear.

use kinds::Action;

use crate::object::Problem;

/// The admission policy's limits.
const MAX_ENTRIES: usize = 512;
const MAX_SERVICE_ACCOUNTS: usize = 16;

const IDENTITY_KEYS: [&str; 4] = [
    "source.principal",
    "source.namespace",
    "source.serviceAccount",
    "source.trustDomain",
];
const CUSTOM_WITH_IDENTITY: &str =
    "must not match identities with the CUSTOM action; it applies as written";

/// Returns the warnings for one policy.
pub(super) fn check(spec: &kinds::AuthorizationPolicySpec) -> Vec<Problem> {
    let mut linter = Linter {
        is_custom: spec.action == Some(Action::Custom),
        warnings: Vec::new(),
    };
    if linter.is_custom && spec.provider.is_none() {
        linter.add("spec.provider", "is needed by the CUSTOM action");
    }
    linter.check_count("spec.rules", spec.rules.len(), MAX_ENTRIES);
    for (index, rule) in spec.rules.iter().enumerate() {
        linter.rule(&format!("spec.rules[{index}]"), rule);
    }
    linter.warnings
}

struct Linter {
    is_custom: bool,
    warnings: Vec<Problem>,
}

impl Linter {
    fn add(&mut self, field: &str, reason: &str) {
        self.warnings.push(Problem::new(field, reason));
    }

    fn check_count(&mut self, field: &str, count: usize, limit: usize) {
        if count > limit {
            self.add(field, &format!("has more than {limit} entries; all apply"));
        }
    }

    fn values(
        &mut self,
        path: &str,
        lists: [(&str, &[String]); 2],
        check: fn(&str) -> Option<&'static str>,
    ) {
        for (name, values) in lists {
            for (index, value) in values.iter().enumerate() {
                if let Some(warning) = check(value)
                    && !values
                        .iter()
                        .any(|other| check(other).is_none() && covers(other, value))
                {
                    self.add(
                        &format!("{path}.{name}[{index}]"),
                        &format!("{value:?} {warning}"),
                    );
                }
            }
        }
    }

    fn rule(&mut self, path: &str, rule: &kinds::Rule) {
        self.check_count(&format!("{path}.from"), rule.from.len(), MAX_ENTRIES);
        for (index, from) in rule.from.iter().enumerate() {
            self.source(&format!("{path}.from[{index}].source"), &from.source);
        }
        for (index, kinds::RuleTo { operation, .. }) in rule.to.iter().enumerate() {
            let path = format!("{path}.to[{index}].operation");
            self.values(
                &path,
                [
                    ("methods", &operation.methods),
                    ("notMethods", &operation.not_methods),
                ],
                check_method,
            );
            self.values(
                &path,
                [
                    ("paths", &operation.paths),
                    ("notPaths", &operation.not_paths),
                ],
                check_path,
            );
            self.values(
                &path,
                [
                    ("hosts", &operation.hosts),
                    ("notHosts", &operation.not_hosts),
                ],
                check_host,
            );
        }
        for (index, when) in rule.when.iter().enumerate() {
            let path = format!("{path}.when[{index}]");
            if when.key == "source.principal" {
                self.values(
                    &path,
                    [("values", &when.values), ("notValues", &when.not_values)],
                    check_principal,
                );
            }
            if self.is_custom && IDENTITY_KEYS.contains(&when.key.as_str()) {
                self.add(&path, CUSTOM_WITH_IDENTITY);
            }
        }
    }

    fn source(&mut self, path: &str, source: &kinds::Source) {
        self.values(
            path,
            [
                ("principals", &source.principals),
                ("notPrincipals", &source.not_principals),
            ],
            check_principal,
        );
        let accounts = [
            ("serviceAccounts", source.service_accounts.len()),
            ("notServiceAccounts", source.not_service_accounts.len()),
        ];
        for (name, count) in accounts {
            self.check_count(&format!("{path}.{name}"), count, MAX_SERVICE_ACCOUNTS);
        }
        let has_accounts = accounts.iter().any(|(_, count)| *count > 0);
        let names = [
            &source.principals,
            &source.not_principals,
            &source.namespaces,
            &source.not_namespaces,
        ];
        let has_names = names.iter().any(|list| !list.is_empty());
        if has_accounts && has_names {
            self.add(
                path,
                "must not combine serviceAccounts with principals or namespaces; all have to match",
            );
        }
        let has_domains = !source.trust_domains.is_empty() || !source.not_trust_domains.is_empty();
        if self.is_custom && (has_accounts || has_names || has_domains) {
            self.add(path, CUSTOM_WITH_IDENTITY);
        }
    }
}

/// Whether a prefix match makes a mistake in another value of its list harmless, as `/a/*` does for `/a/**`.
fn covers(pattern: &str, value: &str) -> bool {
    let prefix = pattern
        .strip_suffix('*')
        .filter(|prefix| !prefix.is_empty());
    prefix.is_some_and(|prefix| value.starts_with(prefix) && value[prefix.len()..].contains('*'))
}

fn check_method(method: &str) -> Option<&'static str> {
    if method.contains([',', ' ']) {
        return Some("never matches: write each method as an entry of its own");
    }
    let is_lower = method.contains(|c: char| c.is_ascii_lowercase());
    is_lower.then_some("never matches: write methods in upper case")
}

fn check_host(host: &str) -> Option<&'static str> {
    host.contains(['/', ',', ' '])
        .then_some("never matches: write one host, without a scheme or a path")
}

fn check_principal(principal: &str) -> Option<&'static str> {
    let has_scheme = principal.starts_with("spiffe://");
    has_scheme.then_some("never matches: write principals without spiffe://")
}

fn check_path(path: &str) -> Option<&'static str> {
    // An empty value and an invalid template are reported where they are translated.
    if path.is_empty() || path.contains(['{', '}']) {
        return None;
    }
    if !path.starts_with(['/', '*']) {
        return Some("never matches: a path starts with / or *");
    }
    let literal = path.strip_prefix('*').or_else(|| path.strip_suffix('*'));
    let has_star = literal.unwrap_or(path).contains('*');
    has_star
        .then_some("has a * that is not a wildcard: use one * at either end, or {*} for a segment")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::input::istio::authorization_policy::translate;

    #[test]
    fn a_list_in_one_value_and_a_url_for_a_host_are_reported() {
        assert!(super::check_method("GET,POST").is_some() && super::check_method("GET").is_none());
        assert!(
            super::check_host("http://a.example").is_some()
                && super::check_host("a.example:80").is_none()
        );
    }

    #[test]
    fn values_that_cannot_match_are_reported_and_enforced_as_written() {
        let policy = json!({
            "metadata": {"name": "p", "namespace": "shop"},
            "spec": {"targetRefs": [{"kind": "Service", "name": "web"}], "rules": [{
                "from": [{"source": {"principals": ["a/ns/b/sa/c", "spiffe://a/ns/b/sa/c"], "serviceAccounts": ["c"]}}],
                "to": [{"operation": {
                    "notMethods": ["GET", "*", "delete"],
                    "paths": ["*", "/c*", "*.png", "/a/{*}/b", "admin", "/a/*/b", "*a*"],
                }}],
                "when": [{"key": "source.principal", "notValues": ["spiffe://*"]}],
            }]},
        });
        let parsed = translate(&serde_json::from_value(policy).expect("a policy"), "root");
        let fields: Vec<_> = parsed
            .problems
            .iter()
            .map(|problem| &*problem.field)
            .collect();
        let expected = [
            "from[0].source.principals[1]",
            "from[0].source",
            "to[0].operation.notMethods[2]",
            "to[0].operation.paths[4]",
            "to[0].operation.paths[5]",
            "to[0].operation.paths[6]",
            "when[0].notValues[0]",
        ];
        assert_eq!(
            fields,
            expected.map(|field| format!("spec.rules[0].{field}"))
        );
        let status = parsed.value.stricter.expect("a status message");
        assert!(fields.iter().all(|field| status.contains(field)));
        assert_eq!(parsed.value.invalid, None);
        assert_eq!(
            parsed.value.for_waypoints.expect("sent").rules[0]
                .clauses
                .len(),
            3
        );
    }
}
