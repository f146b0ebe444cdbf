// SPDX-License-Identifier: Apache-2.0
//! The service accounts that an AuthorizationPolicy names without a wildcard, so that a misspelt one can be reported.

/// One value of `principals` or `serviceAccounts`, or of their negations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedAccount {
    pub field: String,
    /// None if the value has no trust domain.
    pub trust_domain: Option<String>,
    pub namespace: String,
    pub name: String,
}

pub(super) fn collect(
    spec: &kinds::AuthorizationPolicySpec,
    own_namespace: &str,
) -> Vec<NamedAccount> {
    let mut accounts = Vec::new();
    for (position, rule) in spec.rules.iter().enumerate() {
        for (index, kinds::RuleFrom { source, .. }) in rule.from.iter().enumerate() {
            for (list, values) in [
                ("principals", &source.principals),
                ("notPrincipals", &source.not_principals),
                ("serviceAccounts", &source.service_accounts),
                ("notServiceAccounts", &source.not_service_accounts),
            ] {
                for (value_index, value) in values
                    .iter()
                    .enumerate()
                    .filter(|(_, value)| !value.contains('*'))
                {
                    let (trust_domain, namespace, name) = match value.split('/').collect::<Vec<_>>()
                        [..]
                    {
                        [domain, "ns", namespace, "sa", name] => (Some(domain), namespace, name),
                        [namespace, name] if list.ends_with("Accounts") => (None, namespace, name),
                        [name] if list.ends_with("Accounts") => (None, own_namespace, name),
                        _ => continue,
                    };
                    accounts.push(NamedAccount {
                        field: format!(
                            "spec.rules[{position}].from[{index}].source.{list}[{value_index}]"
                        ),
                        trust_domain: trust_domain.map(str::to_owned),
                        namespace: namespace.to_owned(),
                        name: name.to_owned(),
                    });
                }
            }
        }
    }
    accounts
}
