// SPDX-License-Identifier: Apache-2.0
//! Boolean expressions over a request's path and method.

use proto::waypoint::RequestCondition;
use proto::waypoint::request_condition::{Kind, List};

use super::RouteRequest;
use crate::pattern::Pattern;

#[derive(Debug, Clone)]
pub(super) enum Expression {
    All(Box<[Self]>),
    Any(Box<[Self]>),
    None(Box<[Self]>),
    Path(Pattern),
    Method(Box<str>),
}

impl Expression {
    /// The decoder's recursion limit bounds the depth.
    pub(super) fn compile(wire: &RequestCondition) -> Result<Self, String> {
        let list = |list: &List| -> Result<Box<[Self]>, String> {
            list.conditions.iter().map(Self::compile).collect()
        };
        Ok(match wire.kind.as_ref().ok_or("unsupported condition")? {
            Kind::All(all) => Self::All(list(all)?),
            Kind::Any(any) => Self::Any(list(any)?),
            Kind::None(none) => Self::None(list(none)?),
            Kind::PathRegex(text) => Self::Path(
                Pattern::new(text).map_err(|error| format!("path expression {text:?}: {error}"))?,
            ),
            Kind::Method(method) => Self::Method(method.as_str().into()),
        })
    }

    pub(super) fn matches(&self, request: &RouteRequest<'_>) -> bool {
        let matches = |expression: &Self| expression.matches(request);
        match self {
            Self::All(all) => all.iter().all(matches),
            Self::Any(any) => any.iter().any(matches),
            Self::None(none) => !none.iter().any(matches),
            Self::Path(pattern) => pattern.matches(request.path.as_bytes()),
            Self::Method(method) => request.method.as_str() == &**method,
        }
    }
}
