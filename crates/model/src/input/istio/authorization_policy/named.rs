// SPDX-License-Identifier: Apache-2.0
//! The values of an AuthorizationPolicy that name something in the mesh, so that a mistaken one can be reported.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedValue {
    pub field: String,
    pub value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    /// It may start or end with `*`.
    Namespace(String),
    Account(Account),
    Port(u16),
    /// A condition on a verified token, with the ISSUER/SUBJECT that it asks for.
    Token {
        principal: Option<String>,
    },
    /// Why no identity has this form.
    Malformed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Account {
    pub trust_domain: Option<String>,
    pub namespace: String,
    /// It may end with `*`.
    pub name: String,
}

pub(super) fn collect(
    spec: &kinds::AuthorizationPolicySpec,
    own_namespace: &str,
) -> Vec<NamedValue> {
    let mut named = Vec::new();
    let mut add = |path: &str, list: &str, attribute: &str, values: &[String]| {
        for (index, text) in values.iter().enumerate() {
            let value = parse(attribute, text, own_namespace);
            named.extend(value.map(|value| NamedValue {
                field: format!("{path}.{list}[{index}]"),
                value,
            }));
        }
    };

    for (position, rule) in spec.rules.iter().enumerate() {
        for (index, kinds::RuleFrom { source, .. }) in rule.from.iter().enumerate() {
            let path = &format!("spec.rules[{position}].from[{index}].source");
            add(path, "principals", "source.principal", &source.principals);
            add(
                path,
                "notPrincipals",
                "source.principal",
                &source.not_principals,
            );
            add(
                path,
                "serviceAccounts",
                "source.serviceAccount",
                &source.service_accounts,
            );
            add(
                path,
                "notServiceAccounts",
                "source.serviceAccount",
                &source.not_service_accounts,
            );
            add(path, "namespaces", "source.namespace", &source.namespaces);
            add(
                path,
                "notNamespaces",
                "source.namespace",
                &source.not_namespaces,
            );
            add(
                path,
                "requestPrincipals",
                "request.auth.principal",
                &source.request_principals,
            );
            add(
                path,
                "notRequestPrincipals",
                "request.auth.principal",
                &source.not_request_principals,
            );
        }
        for (index, kinds::RuleTo { operation, .. }) in rule.to.iter().enumerate() {
            let path = &format!("spec.rules[{position}].to[{index}].operation");
            add(path, "ports", "destination.port", &operation.ports);
            add(path, "notPorts", "destination.port", &operation.not_ports);
        }
        for (index, when) in rule.when.iter().enumerate() {
            let path = &format!("spec.rules[{position}].when[{index}]");
            add(path, "values", &when.key, &when.values);
            add(path, "notValues", &when.key, &when.not_values);
        }
    }
    named
}

fn parse(attribute: &str, text: &str, own_namespace: &str) -> Option<Value> {
    match attribute {
        _ if text.is_empty() => None,
        "source.principal" => principal(text),
        "source.serviceAccount" => {
            let (namespace, name) = text.split_once('/').unwrap_or((own_namespace, text));
            (!text.contains('*')).then(|| account(None, namespace, name))
        }
        "source.namespace" => {
            let literal = text
                .strip_prefix('*')
                .or(text.strip_suffix('*'))
                .unwrap_or(text);
            let is_name = literal
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
            Some(if is_name {
                Value::Namespace(text.to_owned())
            } else {
                malformed(text, "the name of one namespace")
            })
        }
        "destination.port" => text.parse().ok().map(Value::Port),
        "request.auth.principal" => Some(Value::Token {
            principal: (!text.starts_with('*')).then(|| text.to_owned()),
        }),
        _ => attribute
            .starts_with("request.auth.")
            .then_some(Value::Token { principal: None }),
    }
}

fn principal(text: &str) -> Option<Value> {
    const FORM: &str = "TRUST_DOMAIN/ns/NAMESPACE/sa/ACCOUNT, with at most one * at either end";

    // The policy's lint reports a scheme.
    if text.starts_with("spiffe://") {
        return None;
    }
    let literal = text
        .strip_prefix('*')
        .or(text.strip_suffix('*'))
        .unwrap_or(text);
    Some(match text.split('/').collect::<Vec<_>>()[..] {
        _ if literal.contains(['*', ' ', ',']) => malformed(text, FORM),
        _ if text.starts_with('*') => return None,
        [domain, "ns", namespace, "sa", name] | [domain, "ns", namespace, name @ "*"] => {
            account(Some(domain), namespace, name)
        }
        [_] | [_, "*" | "ns*"] | [_, "ns", ..] if text.ends_with('*') => return None,
        _ => malformed(text, FORM),
    })
}

fn account(trust_domain: Option<&str>, namespace: &str, name: &str) -> Value {
    Value::Account(Account {
        trust_domain: trust_domain.map(str::to_owned),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}

fn malformed(text: &str, form: &str) -> Value {
    Value::Malformed(format!("{text:?} never matches: write {form}"))
}
