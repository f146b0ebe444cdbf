// SPDX-License-Identifier: Apache-2.0
//! What the generated objects allow, and its shortest form as rules. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use network_policy::Labels;

use super::Detail;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Allowed {
    pub policies: BTreeMap<Target, Policy>,
    /// The ports of each host outside the cluster.
    pub hosts: BTreeMap<Host, BTreeSet<u16>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Pods(Labels),
    Service(String),
    ServiceEntry(String),
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Policy {
    pub name: String,
    pub grants: BTreeSet<Grant>,
    /// An ingress gateway admits anyone, because its clients have no identity.
    pub is_public: bool,
}

/// No field has a wildcard, except the `/*` of a route's prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Grant {
    pub principal: String,
    pub port: u16,
    /// `None` for any.
    pub method: Option<String>,
    pub path: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    Name(String),
    Address(IpAddr),
}

impl Host {
    /// `None` for a wildcard, and for any other name that a ServiceEntry cannot have.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Ok(address) = text.parse() {
            return Some(Self::Address(address));
        }
        let is_valid = text
            .split('.')
            .all(|label| kinds::parse::check_label(label).is_ok());
        is_valid.then(|| Self::Name(text.to_owned()))
    }
}

/// Allows each of its principals each of its operations.
#[derive(Debug, PartialEq)]
pub(super) struct Rule<'a> {
    pub principals: Vec<&'a str>,
    pub operations: Vec<Operation<'a>>,
}

/// An empty list matches anything.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Operation<'a> {
    pub ports: Vec<u16>,
    pub methods: Vec<&'a str>,
    pub paths: Vec<&'a str>,
}

impl Policy {
    /// They allow exactly the grants, and depend on nothing else.
    pub(super) fn rules(&self) -> Vec<Rule<'_>> {
        let is_needed = |grant: &&Grant| !self.grants.iter().any(|other| other.widens(grant));
        let needed = self.grants.iter().filter(is_needed);
        let by_principal = group(needed.map(|grant| (&*grant.principal, grant)));

        let by_operations = by_principal
            .into_iter()
            .map(|(principal, grants)| (operations(&grants), principal));
        let rules = group(by_operations).into_iter();
        let mut rules = Vec::from_iter(rules.map(|(operations, principals)| Rule {
            principals,
            operations,
        }));
        rules.sort_by_key(|rule| rule.principals[0]);
        rules
    }
}

impl Grant {
    pub(super) fn detail(&self) -> Detail {
        match (&self.method, &self.path) {
            (_, Some(_)) => Detail::Route,
            (Some(_), None) => Detail::Method,
            (None, None) => Detail::Port,
        }
    }

    /// Whether it allows all that `other` does, and more.
    fn widens(&self, other: &Self) -> bool {
        (&self.principal, self.port) == (&other.principal, other.port)
            && (self.method.is_none() || self.method == other.method)
            && (self.path.is_none() || self.path == other.path)
            && self != other
    }
}

/// Joins the methods of a path, then the paths with the same methods, and then the ports with the same requests.
fn operations<'a>(grants: &[&'a Grant]) -> Vec<Operation<'a>> {
    let named = |values: Vec<Option<&'a str>>| Vec::from_iter(values.into_iter().flatten());
    let methods = group(grants.iter().map(|grant| {
        let request = (grant.port, grant.path.as_deref());
        (request, grant.method.as_deref())
    }));

    // A grant without a path stays apart, or the list of the others would narrow it.
    let paths = group(
        methods
            .into_iter()
            .map(|((port, path), methods)| ((port, named(methods), path.is_some()), path)),
    );
    let ports = group(
        paths
            .into_iter()
            .map(|((port, methods, _), paths)| ((methods, named(paths)), port)),
    );

    let operations = ports
        .into_iter()
        .map(|((methods, paths), ports)| Operation {
            ports,
            methods,
            paths,
        });
    operations.collect()
}

fn group<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}
