// SPDX-License-Identifier: Apache-2.0
//! The fields that decide a call, quoted from the cluster's objects, so that the reader can compare them with the call.
//!
//! What the user may not read is left out.

use std::collections::BTreeSet;

use admin_api::cause::Code;
use admin_api::explain::Payload;
use admin_api::ztunnel::HopTarget;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kinds::{Document, Kind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ends::Ends;
use super::touched::Touched;
use super::{Explanation, Verdict, remarks};
use crate::client::ztunnels::Ztunnels;
use crate::client::{concurrently, objects};
use crate::commands::finding::object_name;
use crate::json::{parse_leniently, text};
use crate::kubernetes::{Object, Reference};
use crate::spelling::suggestion;

const MAX_OBJECTS: usize = 12;
const MAX_FIELDS: usize = 10;
const MAX_FIELD_CHARS: usize = 400;
const ROUTES: [Kind; 3] = [Kind::HTTPRoute, Kind::GRPCRoute, Kind::VirtualService];
const AT_L7: [Kind; 3] = [
    Kind::RequestAuthentication,
    Kind::DestinationRule,
    Kind::BackendTLSPolicy,
];
/// Their values may be credentials.
const HIDDEN: [&str; 4] = ["jwks", "set", "add", "body"];
/// So may that of a condition on a header or parameter with one of these in its name.
const CREDENTIAL_WORDS: [&str; 8] = [
    "-key",
    "_key",
    "apikey",
    "-token",
    "secret",
    "password",
    "authorization",
    "cookie",
];

#[derive(Serialize)]
pub(super) struct Excerpt {
    pub(super) object: String,
    pub(super) fields: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Targets {
    target_ref: Option<Reference>,
    target_refs: Vec<Reference>,
    parent_refs: Vec<Reference>,
    host: Option<String>,
    #[serde(alias = "hostnames")]
    hosts: Vec<String>,
    gateways: Vec<String>,
}

/// Which objects to quote.
struct Selection<'e> {
    touched: Touched,
    /// NAMESPACE/POD of the waypoints and gateways.
    proxies: Vec<&'e str>,
    /// The name that the client calls, if ztunnel has found no Service for it. It may be that of a headless one, or of its pod.
    unresolved: Option<&'e str>,
}

/// Adds the excerpts, and the remarks on their objects.
pub(super) fn add(explanation: &mut Explanation, ends: &Ends, ztunnels: &Ztunnels) {
    // Objects of the same name may differ in another cluster.
    let steps = explanation.paths[0].steps.iter();
    if steps.clone().any(|step| step.cluster.is_some()) {
        return;
    }
    let hops = steps.clone().flat_map(|step| &step.hop);
    let at_l7 = hops
        .clone()
        .filter(|hop| matches!(hop.to, HopTarget::Waypoint | HopTarget::Ingress));
    let selection = Selection {
        touched: Touched::new(explanation),
        unresolved: explanation.summary.service.is_none().then_some(&ends.host),
        proxies: at_l7
            .flat_map(|hop| &hop.server)
            .map(|server| &*server.workload)
            .collect(),
    };
    let touched = &selection.touched;
    let has_plaintext = hops.clone().any(|hop| {
        hop.client_identity.is_none() && hop.server.as_ref().is_some_and(|server| server.in_mesh)
    });

    let mut lists = BTreeSet::new();
    for (kind, name) in touched
        .objects
        .iter()
        .filter_map(|object| object.split_once(' '))
    {
        // A PeerAuthentication says nothing about a tunnel.
        let kind = Kind::from_name(kind).filter(|kind| match kind {
            Kind::Pod | Kind::Namespace => false,
            Kind::PeerAuthentication => has_plaintext,
            _ => true,
        });
        lists.extend(kind.map(|kind| (kind, name.split('/').next())));
    }
    for namespace in &touched.namespaces {
        let kinds = ROUTES
            .into_iter()
            .chain(AT_L7)
            .filter(|_| !selection.proxies.is_empty());
        lists.extend(
            kinds
                .chain(has_plaintext.then_some(Kind::PeerAuthentication))
                .map(|kind| (kind, Some(&**namespace))),
        );
    }
    // What could have been meant to deny the call, or else what could have been meant to serve it.
    let others: &[Kind] = match explanation.verdict() {
        Verdict::Allowed => &[Kind::ServiceEntry, Kind::Service, Kind::AuthorizationPolicy],
        _ if touched.is_unrouted => &[Kind::Gateway, Kind::IstioGateway],
        _ if explanation.paths[0]
            .deciding_step()
            .fails_with(&Code::NoReadyEndpoint) =>
        {
            &[Kind::ServiceEntry, Kind::Service, Kind::Pod]
        }
        _ => &[Kind::ServiceEntry, Kind::Service],
    };
    lists.extend(
        touched
            .namespaces
            .iter()
            .flat_map(|namespace| others.iter().map(|kind| (*kind, Some(&**namespace)))),
    );
    if touched.is_unrouted {
        lists.retain(|(kind, _)| !ROUTES.contains(kind));
        lists.extend(ROUTES.map(|kind| (kind, None)));
    }

    let listed = concurrently(&Vec::from_iter(lists), |(kind, namespace)| {
        objects::of_kind(&ztunnels.cluster, *kind, *namespace)
    });
    let mut selected = Vec::from_iter(
        listed
            .iter()
            .flatten()
            .flatten()
            .filter(|object| selection.has(object)),
    );
    let call = remarks::Call {
        path: &explanation.paths[0],
        touched,
        destination: &explanation.summary.destination,
        payload: &ends.payload,
        objects: &selected,
    };
    let notes = Vec::from_iter(
        selected
            .iter()
            .flat_map(|object| call.remarks(object))
            .take(MAX_OBJECTS),
    );

    let doubt = call.doubt();
    selected.retain(|object| object.kind() != "Pod");
    selected.sort_by_key(|object| {
        !touched.objects.contains(&object_name(
            object.kind(),
            object.namespace(),
            object.name(),
        ))
    });
    let mut all = Vec::from_iter(selected.into_iter().take(MAX_OBJECTS).map(excerpt));

    let unapplied = listed
        .iter()
        .flatten()
        .flatten()
        .filter(|object| object.kind() == "AuthorizationPolicy" && !selection.has(object));
    let fields = Vec::from_iter(unapplied.take(MAX_FIELDS).map(|policy| {
        let targets = kept(&policy.value["spec"])
            .filter(|(key, _)| key.starts_with("target") || *key == "selector");
        let targets = targets
            .map(|(key, value)| format!("{key}: {}", flow(value)))
            .next();
        format!(
            "{}/{}, for {}",
            policy.namespace(),
            policy.name(),
            targets
                .as_deref()
                .unwrap_or("the mesh pods of its namespace")
        )
    }));
    all.extend(
        (explanation.verdict() == Verdict::Allowed && !fields.is_empty()).then(|| Excerpt {
            object: "AuthorizationPolicies that are not on the path of this call".to_owned(),
            fields,
        }),
    );
    for step in explanation
        .paths
        .iter_mut()
        .filter_map(|path| path.steps.last_mut())
    {
        step.decision.unchecked.extend(doubt.clone());
    }
    explanation.excerpts = all;
    explanation.notes.extend(notes);
}

impl Selection<'_> {
    fn has(&self, object: &Document) -> bool {
        let Object::<Targets> { spec, .. } = parse_leniently(&object.value);
        let is_host = |name: &str, namespace: &str| {
            let matches = |host: &String| {
                host == name
                    || host.starts_with(&format!("{name}.{namespace}.svc."))
                    || name
                        .strip_prefix('*')
                        .is_some_and(|end| host.ends_with(end))
            };
            self.touched.hosts.iter().any(matches)
        };
        let is_on_path = |target: &Reference| {
            let namespace = target.namespace.as_deref().unwrap_or(object.namespace());
            match &*target.kind {
                "" | "Gateway" => self.proxies.iter().any(|pod| {
                    format!("{pod}-").starts_with(&format!("{namespace}/{}-", target.name))
                }),
                _ => is_host(&target.name, namespace),
            }
        };

        let mut targets = spec.target_refs.iter().chain(&spec.target_ref).peekable();
        match object.kind() {
            kind if self.touched.objects.contains(&object_name(
                kind,
                object.namespace(),
                object.name(),
            )) =>
            {
                true
            }
            "AuthorizationPolicy" => false,
            "PeerAuthentication" | "Pod" => true,
            "Service"
                if object.text("/spec/clusterIP") == "None"
                    && self.unresolved.is_some_and(|host| {
                        host.split('.').any(|label| label == object.name())
                    }) =>
            {
                true
            }
            "Service" => is_host(object.name(), object.namespace()),
            "Gateway" => {
                object.text("/spec/gatewayClassName") != crate::commands::waypoint::gateway::CLASS
            }
            "RequestAuthentication" if targets.peek().is_none() => self.touched.has_ingress,
            "VirtualService"
                if self.touched.is_unrouted && spec.gateways.iter().any(|name| name != "mesh") =>
            {
                true
            }
            _ => {
                // A gateway's other routes matter only if none has matched.
                let parents = spec
                    .parent_refs
                    .iter()
                    .filter(|parent| parent.kind == "Service" || self.touched.is_unrouted);
                targets.chain(parents).any(is_on_path)
                    || spec
                        .hosts
                        .iter()
                        .chain(&spec.host)
                        .any(|host| is_host(host, object.namespace()))
            }
        }
    }
}

/// One field for each key of the spec, and for each entry of a list of rules.
fn excerpt(object: &Document) -> Excerpt {
    let mut fields = Vec::new();
    let is_shown = |key: &str| object.kind() != "Service" || matches!(key, "ports" | "selector");
    for (key, value) in kept(&object.value["spec"]).filter(|(key, _)| is_shown(key)) {
        match value
            .as_array()
            .filter(|list| list.iter().any(Value::is_object))
        {
            Some(rules) => fields.extend(
                rules
                    .iter()
                    .enumerate()
                    .map(|(index, rule)| format!("{key}[{index}]: {}", flow(rule))),
            ),
            None => fields.push(format!("{key}: {}", flow(value))),
        }
    }

    if fields.len() > MAX_FIELDS {
        let omitted = fields.split_off(MAX_FIELDS).len();
        fields.push(format!("and {omitted} more"));
    }
    for field in &mut fields {
        if let Some((end, _)) = field.char_indices().nth(MAX_FIELD_CHARS) {
            field.replace_range(end.., "…");
        }
    }
    Excerpt {
        object: object_name(object.kind(), object.namespace(), object.name()),
        fields,
    }
}

fn kept(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let is_empty = |value: &Value| {
        value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
    };
    object
        .as_object()
        .into_iter()
        .flatten()
        .filter(move |(key, value)| *key != "group" && !is_empty(value))
}

/// YAML's flow style, with few quotes.
fn flow(value: &Value) -> String {
    match value {
        Value::Object(_) => {
            let is_credential = |name: &str| {
                name == "token"
                    || CREDENTIAL_WORDS
                        .iter()
                        .any(|word| name.to_lowercase().contains(word))
            };
            let names_credential = ["name", "key"]
                .into_iter()
                .filter_map(|key| value[key].as_str())
                .any(is_credential);
            let field = |(key, value): (&String, &Value)| {
                let is_value = ["value", "values", "notValues"].contains(&key.as_str());
                let is_hidden = HIDDEN.contains(&key.as_str())
                    || is_value && names_credential
                    || value.is_object() && is_credential(key);
                format!(
                    "{key}: {}",
                    if is_hidden {
                        "(hidden)".to_owned()
                    } else {
                        flow(value)
                    }
                )
            };
            format!("{{{}}}", Vec::from_iter(kept(value).map(field)).join(", "))
        }
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(flow)).join(", ")),
        Value::String(text) if text.contains([',', ' ']) => format!("{text:?}"),
        other => text(other),
    }
}

/// The end of the error for a host that the client cannot resolve, if it is an ExternalName Service, or a ServiceEntry has it or a similar one.
pub(super) fn entry_for(host: &str, ztunnels: &Ztunnels) -> Option<String> {
    let services = objects::of_kind(&ztunnels.cluster, Kind::Service, None).unwrap_or_default();
    let is_alias = |service: &&Document| {
        service.text("/spec/type") == "ExternalName"
            && format!("{host}.{0}.", service.namespace()).starts_with(&format!(
                "{}.{}.",
                service.name(),
                service.namespace()
            ))
    };
    if let Some(alias) = services.iter().find(is_alias) {
        return Some(format!(
            "; Service {}/{} is only a DNS alias: explain a call to {}",
            alias.namespace(),
            alias.name(),
            alias.text("/spec/externalName")
        ));
    }

    let entries = objects::of_kind(&ztunnels.cluster, Kind::ServiceEntry, None).ok()?;
    let is_similar = |entry: &&Document| {
        !suggestion(
            host,
            parse_leniently::<Object<Targets>>(&entry.value)
                .spec
                .hosts
                .iter()
                .map(String::as_str),
        )
        .is_empty()
    };
    let entry = entries.iter().filter(is_similar).max_by_key(|entry| {
        parse_leniently::<Object<Targets>>(&entry.value)
            .spec
            .hosts
            .iter()
            .any(|listed| listed == host)
    })?;
    let Excerpt { object, fields } = excerpt(entry);
    let Object::<Targets> { spec, .. } = parse_leniently(&entry.value);
    let cause = match entry.text("/spec/resolution") {
        _ if spec.hosts.iter().all(|listed| listed != host) => "has only a similar host",
        "" | "NONE" => "has resolution NONE and so gets no address; use DNS, or list addresses",
        _ if entry.value["spec"]["exportTo"][0].is_string() => {
            "has the host, but its exportTo hides it from other namespaces"
        }
        _ => "has the host, but not for this client; `ambient analyze` shows why",
    };
    Some(format!("; {object} {cause} ({})", fields.join("; ")))
}

/// The unverified claims of each JWT in the request's headers.
pub(super) fn tokens(payload: &Payload) -> Vec<String> {
    let claims_of = |value: &str| {
        let encoded = value[value.find("eyJ")?..].split('.').nth(1)?;
        serde_json::from_slice::<Value>(
            &URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?,
        )
        .ok()
    };
    payload
        .headers
        .iter()
        .filter_map(|(name, value)| {
            Some(format!(
                "the token in {name} has the claims {}",
                claims_of(value)?
            ))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_excerpt_has_each_rule_but_no_key_or_header_value() {
        let spec = json!({"jwtRules": [{"issuer": "a", "jwks": "secret"}, {"headers": {"set": {"a": "secret"}}}]});
        assert_eq!(
            excerpt(&json!({"spec": spec}).into()).fields,
            [
                "jwtRules[0]: {issuer: a, jwks: (hidden)}",
                "jwtRules[1]: {headers: {set: (hidden)}}"
            ]
        );
        let conditions = json!([{"key": "request.headers[X-Api-Key]", "values": ["s3"]}, {"x-api-key": {"exact": "s3"}}]);
        assert!(!flow(&conditions).contains("s3"));
    }

    #[test]
    fn a_tokens_claims_are_shown_without_its_signature() {
        let headers = vec![(
            "authorization".to_owned(),
            "Bearer eyJhIjoxfQ.eyJpc3MiOiJhIn0.c2ln".to_owned(),
        )];
        assert_eq!(
            tokens(&Payload {
                headers,
                ..Payload::default()
            }),
            [r#"the token in authorization has the claims {"iss":"a"}"#]
        );
    }
}
