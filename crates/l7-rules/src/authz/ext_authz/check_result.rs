// SPDX-License-Identifier: Apache-2.0
//! The result of an ext_authz check, independent of the protocol.

use bytes::Bytes;
use http::StatusCode;
use http::header::{HeaderMap, HeaderName, HeaderValue};

use super::is_reserved_header;
use crate::provider::CheckError;
use crate::validate;

/// An authorizer's decision.
#[derive(Debug, Clone, PartialEq)]
pub enum CheckResult {
    Allowed(HeaderMutations),
    Denied(DeniedResponse),
}

/// The header changes that an authorizer requires for an allowed request.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct HeaderMutations {
    pub(super) remove: Vec<HeaderName>,
    /// Applied to the request.
    pub(super) upstream: Vec<HeaderMutation>,
    /// Applied to the upstream's response.
    pub(super) downstream: Vec<HeaderMutation>,
}

/// The response that a denied client receives.
#[derive(Debug, Clone, PartialEq)]
pub struct DeniedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// One header mutation.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct HeaderMutation {
    pub(super) name: HeaderName,
    pub(super) value: HeaderValue,
    pub(super) action: AppendAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendAction {
    /// Replaces any existing values.
    Set,
    Append,
    IfAbsent,
    IfPresent,
}

impl HeaderMutations {
    /// Applies the mutations to the request headers.
    pub fn edit_request(&self, request: &mut HeaderMap) {
        let replaced = self
            .upstream
            .iter()
            .filter(|mutation| mutation.action == AppendAction::Set);
        for name in self
            .remove
            .iter()
            .chain(replaced.map(|mutation| &mutation.name))
        {
            validate::remove_header(request, name);
        }
        apply(&self.upstream, request);
    }

    /// The request headers that it writes or removes.
    pub fn request_headers(&self) -> impl Iterator<Item = &HeaderName> {
        let written = self.upstream.iter().map(|mutation| &mutation.name);
        written.chain(&self.remove)
    }

    /// Applies the mutations to the response headers.
    pub fn edit_response(&self, response: &mut HeaderMap) {
        apply(&self.downstream, response);
    }
}

pub(super) fn apply(mutations: &[HeaderMutation], headers: &mut HeaderMap) {
    for mutation in mutations {
        let (name, value) = (&mutation.name, &mutation.value);
        let is_present = headers.contains_key(name);
        match mutation.action {
            AppendAction::IfAbsent if is_present => {}
            AppendAction::IfPresent if !is_present => {}
            AppendAction::Append => {
                // Fails only beyond the header map's capacity, which is more than a message can have.
                let _ = headers.try_append(name.clone(), value.clone());
            }
            AppendAction::Set | AppendAction::IfAbsent | AppendAction::IfPresent => {
                headers.insert(name.clone(), value.clone());
            }
        }
    }
}

impl HeaderMutation {
    /// Validates a mutation requested by the authorizer. Reserved headers are rejected.
    pub(super) fn parse(
        name: &str,
        value: &[u8],
        action: AppendAction,
    ) -> Result<Self, CheckError> {
        let invalid = || CheckError::Header(name.to_owned());
        let parsed: HeaderName = name.parse().map_err(|_| invalid())?;
        if is_reserved_header(&parsed) {
            return Err(invalid());
        }
        Ok(Self {
            name: parsed,
            value: HeaderValue::from_bytes(value).map_err(|_| invalid())?,
            action,
        })
    }
}
