// SPDX-License-Identifier: Apache-2.0
//! The name of a route rule.

use std::fmt;
use std::sync::Arc;

use proto::waypoint::{HttpRoute, HttpRule};

use crate::rate_limit::RateLimit;

/// Identifies a rule in logs, metrics and the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RuleName {
    /// `HTTPRoute`, `GRPCRoute`, or the kind of another source object.
    pub kind: Arc<str>,
    pub namespace: Arc<str>,
    pub route: Arc<str>,
    /// The rule's name, or `#` and its index if it has none.
    pub rule: Arc<str>,
}

impl RuleName {
    /// `None` for a rule that has a name.
    pub fn index(&self) -> Option<usize> {
        self.rule.strip_prefix('#')?.parse().ok()
    }

    /// Compiles the route's rate limit, which all its rules share and which is keyed by the route's name.
    pub(crate) fn rate_limit(route: &HttpRoute) -> Result<Option<Arc<RateLimit>>, String> {
        let Some(limit) = &route.rate_limit else {
            return Ok(None);
        };
        let text = format!("{} {}/{}", route.kind, route.namespace, route.name).into();
        RateLimit::compile(text, limit).map(|limit| Some(Arc::new(limit)))
    }

    pub(crate) fn new(route: &HttpRoute, index: usize, rule: &HttpRule) -> Self {
        Self {
            kind: route.kind.as_str().into(),
            namespace: route.namespace.as_str().into(),
            route: route.name.as_str().into(),
            rule: match rule.name.as_str() {
                "" => format!("#{index}").into(),
                name => name.into(),
            },
        }
    }
}

impl fmt::Display for RuleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, namespace) = (&self.kind, &self.namespace);
        write!(f, "{kind} {namespace}/{} rule {}", self.route, self.rule)
    }
}
