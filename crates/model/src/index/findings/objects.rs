// SPDX-License-Identifier: Apache-2.0
//! What is kept of single objects for their findings: the results of their lints, and the codes that they suppress.

use std::collections::BTreeMap;

use kinds::{Object, ObjectKey};

use super::Findings;
use super::rules::issuers_at_gateway;
use crate::finding::{Code, Finding, ISTIO_SUPPRESS, SUPPRESS, Severity};
use crate::index::state::State;
use crate::input::istio::virtual_service::lint::claim_match;
use crate::input::lints;
use crate::input::route::RouteId;
use crate::object::NamespacedName;

/// Most objects have no entry.
#[derive(Debug, Default)]
pub(crate) struct ObjectChecks(BTreeMap<ObjectKey, Checked>);

#[derive(Debug, Default, PartialEq)]
struct Checked {
    lints: Vec<Finding>,
    suppressed: Vec<Code>,
    /// The first field of a VirtualService that matches a token's claims.
    claim_match: Option<String>,
}

impl ObjectChecks {
    pub(crate) fn set(&mut self, state: &State, key: &ObjectKey, object: Option<&Object>) {
        match object
            .map(|object| check(state, object))
            .filter(|checked| *checked != Checked::default())
        {
            Some(checked) => self.0.insert(key.clone(), checked),
            None => self.0.remove(key),
        };
    }

    pub(crate) fn findings(&self, state: &State) -> Findings {
        let all = self.0.iter().map(|(key, checked)| {
            let mut findings = checked.lints.clone();
            findings.extend(
                checked
                    .claim_match
                    .as_ref()
                    .and_then(|field| unverified_claims(state, key, field)),
            );
            (key.clone(), findings)
        });
        all.collect()
    }

    /// Removes what is suppressed or less severe.
    pub(crate) fn retain(&self, mut findings: Findings, lowest: Severity) -> Findings {
        findings.retain(|object, list| {
            let suppressed = self
                .0
                .get(object)
                .map_or(&[][..], |checked| &checked.suppressed);
            list.retain(|finding| {
                finding.code.severity() >= lowest && !suppressed.contains(&finding.code)
            });
            !list.is_empty()
        });
        findings
    }
}

fn check(state: &State, object: &Object) -> Checked {
    let mut checked = Checked {
        lints: lints::check(object, state.linkerd()),
        ..Checked::default()
    };
    if let Object::VirtualService(route) = object {
        checked.claim_match = claim_match(&route.spec);
    }

    for key in [SUPPRESS, ISTIO_SUPPRESS] {
        let Some(list) = object.annotations().get(key) else {
            continue;
        };
        let entries = list
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty());
        checked.suppressed.extend(
            Code::ALL
                .iter()
                .filter(|code| entries.clone().any(|entry| code.is_named_by(entry))),
        );

        // Istio has codes that Culvert never reports.
        if key == SUPPRESS
            && let Some(unknown) = entries
                .clone()
                .find(|entry| !Code::ALL.iter().any(|code| code.is_named_by(entry)))
        {
            checked.lints.push(Code::NoEffect.at(
                format!("metadata.annotations[{key:?}]"),
                format!("{unknown:?} is not the code of a finding"),
            ));
        }
    }
    checked
}

fn unverified_claims(state: &State, key: &ObjectKey, field: &str) -> Option<Finding> {
    let name = NamespacedName::new(key.namespace.as_deref()?, key.name.as_str());
    let mut gateways = state.ingress.routes.gateways_of(&RouteId {
        kind: key.kind,
        name,
    });
    let gateway = gateways.find(|gateway| issuers_at_gateway(state, gateway).is_empty())?;
    Some(Code::MissingAuthentication.at(
        field,
        format!("matches a token's claims, but no RequestAuthentication applies to {gateway}"),
    ))
}
