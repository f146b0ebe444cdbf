// SPDX-License-Identifier: Apache-2.0
//! Validates the HTTPRoutes and GRPCRoutes of Servers.
//!
//! A route may restrict a path that a wider route leaves open. So one with a mistake is never left out: the Servers
//! that it may be meant for deny everything.

use kinds::linkerd::POLICY_GROUP;
use kinds::parse::check_subdomain;
use kinds::restriction::resembles;
use kinds::{Loss, Object, ParentReference};
use serde::Deserialize as _;
use serde_json::Value;

use crate::inbound::Rules;
use crate::problem::Problems;

/// An HTTPRoute or GRPCRoute that has, or was meant to have, a Server among its parents.
#[derive(Debug, Clone, PartialEq)]
pub struct ServerRoute {
    pub(crate) created: Option<i64>,
    /// The parents that are Servers.
    pub parents: Vec<ParentReference>,
    /// Why it attaches to no Server, if so.
    pub refusal: Option<String>,
    pub(crate) hostnames: Vec<String>,
    pub rules: Rules,
    /// The Servers that deny everything because of a mistake in the route. `None` is a lost name, and stands for all.
    pub(crate) denying_servers: Vec<Option<String>>,
}

impl ServerRoute {
    /// `None` for a route that is not meant for a Server. `problems` starts with the object's defects.
    pub(crate) fn parse(
        object: &Object,
        created: Option<i64>,
        problems: &mut Problems,
    ) -> Option<Self> {
        let (parents, hostnames, rules) = match object {
            Object::LinkerdHTTPRoute(o) => (
                &o.spec.parent_refs,
                &o.spec.hostnames,
                Rules::Http(o.spec.rules.clone()),
            ),
            Object::HTTPRoute(o) => (
                &o.spec.parent_refs,
                &o.spec.hostnames,
                Rules::Http(o.spec.rules.clone()),
            ),
            Object::GRPCRoute(o) => (
                &o.spec.parent_refs,
                &o.spec.hostnames,
                Rules::Grpc(o.spec.rules.clone()),
            ),
            _ => return None,
        };
        let has_outbound_fields = match &rules {
            Rules::Http(rules) => rules
                .iter()
                .any(|rule| !rule.backend_refs.is_empty() || rule.timeouts.is_some()),
            Rules::Grpc(rules) => rules.iter().any(|rule| !rule.backend_refs.is_empty()),
        };
        let mut route = Self {
            created,
            parents: Vec::new(),
            refusal: None,
            hostnames: hostnames.clone(),
            rules,
            denying_servers: Vec::new(),
        };

        let mut intended = parents.clone();
        for defect in object.defects() {
            if let Loss::Field { value, .. } = &defect.loss {
                add_misplaced_parents(value, &mut intended);
            }
        }
        let may_be_server =
            |parent: &ParentReference| may_be_server(parent, object, has_outbound_fields);
        if intended.is_empty() && has_lost_parents(object) {
            intended.push(ParentReference::default());
        }
        intended.retain(may_be_server);
        if intended.is_empty() {
            return None;
        }

        for (index, parent) in parents.iter().enumerate() {
            let at = format!("spec.parentRefs[{index}]");
            if is_server(parent, object) {
                route.parents.push(parent.clone());
            } else {
                if may_be_server(parent) {
                    problems.add(
                        at,
                        format!("a Server has the group {POLICY_GROUP} and the kind Server"),
                    );
                }
                continue;
            }

            if let Some((field, reason)) = invalid_field(parent, object) {
                let refusal =
                    format!("{at}.{field}: {reason} for a Server; the route attaches to no Server");
                route.refusal.get_or_insert(refusal);
                problems.add(format!("{at}.{field}"), format!("{reason} for a Server"));
            }
        }
        route.check_hostnames(problems);
        route.check_rules(problems);

        if problems.set_effect("the route's Servers deny all traffic") {
            let names = intended.into_iter().map(|parent| parent.name);
            route.denying_servers = names
                .map(|name| check_subdomain(&name).is_ok().then_some(name))
                .collect();
        }
        Some(route)
    }

    fn check_hostnames(&self, problems: &mut Problems) {
        for (index, host) in self.hostnames.iter().enumerate() {
            if let Err(reason) = check_subdomain(host.strip_prefix("*.").unwrap_or(host)) {
                problems.add(format!("spec.hostnames[{index}]"), reason);
            }
        }
    }

    /// Reports unknown keys, which may be misspelt matches. Gives a rule without matches one that matches everything.
    fn check_rules(&mut self, problems: &mut Problems) {
        fn fill<T: Default>(matches: &mut Vec<T>) {
            if matches.is_empty() {
                matches.push(T::default());
            }
        }

        let mut unknown = Vec::new();
        match &mut self.rules {
            Rules::Http(rules) => {
                for rule in rules {
                    fill(&mut rule.matches);
                    unknown.push(&rule.unknown_fields);
                }
            }
            Rules::Grpc(rules) => {
                for rule in rules {
                    fill(&mut rule.matches);
                    unknown.push(&rule.unknown_fields);
                }
            }
        }
        for (index, fields) in unknown.into_iter().enumerate() {
            for key in fields.keys() {
                problems.add(format!("spec.rules[{index}].{key}"), "is not known");
            }
        }
    }
}

fn has_policy_group(parent: &ParentReference, route: &Object) -> bool {
    let group = parent.group.as_deref().unwrap_or(route.kind().group());
    group.eq_ignore_ascii_case(POLICY_GROUP)
}

fn is_server(parent: &ParentReference, route: &Object) -> bool {
    let kind = parent.kind.as_deref().unwrap_or_default();
    has_policy_group(parent, route) && kind.eq_ignore_ascii_case("Server")
}

fn has_lost_parents(route: &Object) -> bool {
    route
        .defects()
        .iter()
        .any(|defect| defect.field.starts_with("spec.parentRefs"))
}

/// Whether the parent names a Server, or nothing valid in a route that only a Server has a use for.
fn may_be_server(parent: &ParentReference, route: &Object, has_outbound_fields: bool) -> bool {
    match parent.kind.as_deref() {
        Some(kind) if resembles(kind, "Server") => true,
        Some(kind) if resembles(kind, "EgressNetwork") => false,
        _ if has_outbound_fields => false,
        None if has_lost_parents(route) => true,
        _ => has_policy_group(parent, route) && !parent.name.is_empty(),
    }
}

fn is_local(parent: &ParentReference, route: &Object) -> bool {
    parent
        .namespace
        .as_deref()
        .is_none_or(|namespace| namespace == route.namespace())
}

/// The field and the reason.
fn invalid_field(parent: &ParentReference, route: &Object) -> Option<(&'static str, &'static str)> {
    if !is_local(parent, route) {
        Some(("namespace", "must be the route's own namespace"))
    } else if check_subdomain(&parent.name).is_err() {
        Some(("name", "must be a valid name"))
    } else if parent.port.is_some() {
        Some(("port", "must not be set"))
    } else if parent.section_name.is_some() {
        Some(("sectionName", "must not be set"))
    } else {
        None
    }
}

/// Finds the references under a misspelt or misplaced key.
fn add_misplaced_parents(value: &Value, found: &mut Vec<ParentReference>) {
    match value {
        Value::Object(fields) if fields.contains_key("kind") => {
            found.extend(ParentReference::deserialize(value).ok())
        }
        Value::Object(fields) => fields
            .values()
            .for_each(|value| add_misplaced_parents(value, found)),
        Value::Array(items) => items
            .iter()
            .for_each(|value| add_misplaced_parents(value, found)),
        _ => {}
    }
}
