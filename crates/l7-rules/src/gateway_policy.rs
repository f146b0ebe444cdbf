// SPDX-License-Identifier: Apache-2.0
//! GatewayPolicies: who may use a listener or a route, how much they may send, and how its responses are changed.
//!
//! The policies of a request are listed from the most specific to the least. A client must pass the address lists of all
//! of them, so a route cannot widen its listener's. Of each other setting, the first applies.

mod compression;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use proto::waypoint as wire;

pub use self::compression::{Compression, Encoding};
use crate::authz::rbac::Cidr;

/// A compiled [`wire::GatewayPolicy`].
#[derive(Debug, PartialEq)]
pub struct GatewayPolicy {
    /// `namespace/name`.
    pub name: Arc<str>,
    /// An error is why it refuses all clients.
    addresses: Result<AddressLists, Arc<str>>,
    max_request_body_bytes: Option<u64>,
    keep_request_id: Option<bool>,
    compression: Option<Compression>,
    error_pages: Box<[ErrorPage]>,
}

#[derive(Debug, PartialEq)]
struct AddressLists {
    allow: Box<[Cidr]>,
    deny: Box<[Cidr]>,
}

/// A body that replaces that of an error response.
#[derive(Debug, PartialEq)]
pub struct ErrorPage {
    statuses: Box<[u32]>,
    replaces_responses: bool,
    pub content_type: HeaderValue,
    pub body: Bytes,
}

/// Who has written an error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorSource {
    Gateway,
    /// A backend, an authorizer, a plugin or a route's direct response.
    Application,
}

/// Why a policy refuses a client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressDenial {
    #[error("denied by GatewayPolicy {policy}: {address} is in clientAddresses.deny")]
    Denied { policy: Arc<str>, address: IpAddr },
    #[error("denied by GatewayPolicy {policy}: {address} is not in clientAddresses.allow")]
    NotAllowed { policy: Arc<str>, address: IpAddr },
    #[error("denied by GatewayPolicy {policy}: X-Forwarded-For names no client address")]
    Unknown { policy: Arc<str> },
    #[error("denied by GatewayPolicy {policy}, which is invalid: {reason}")]
    Invalid { policy: Arc<str>, reason: Arc<str> },
}

/// The limit on a request's body, and the policy that sets it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the request body exceeds the limit of {max_bytes} bytes of GatewayPolicy {policy}")]
pub struct BodyLimit {
    pub max_bytes: u64,
    policy: Arc<str>,
}

/// The policies of a listener, a rule or a request, the most specific first. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Policies(Option<Arc<[Arc<GatewayPolicy>]>>);

impl GatewayPolicy {
    pub(crate) fn compile_all(policies: &[wire::GatewayPolicy]) -> Vec<Arc<Self>> {
        policies.iter().map(Self::compile).map(Arc::new).collect()
    }

    fn compile(policy: &wire::GatewayPolicy) -> Self {
        Self {
            name: policy.name.as_str().into(),
            addresses: AddressLists::compile(policy).map_err(Into::into),
            max_request_body_bytes: policy.max_request_body_bytes,
            keep_request_id: policy.keep_request_id,
            compression: policy.compression.as_ref().map(Compression::compile),
            error_pages: policy.error_pages.iter().map(ErrorPage::compile).collect(),
        }
    }

    fn check_address(&self, address: Option<IpAddr>) -> Result<(), AddressDenial> {
        let policy = || Arc::clone(&self.name);
        let lists = self
            .addresses
            .as_ref()
            .map_err(|reason| AddressDenial::Invalid {
                policy: policy(),
                reason: Arc::clone(reason),
            })?;
        if lists.allow.is_empty() && lists.deny.is_empty() {
            return Ok(());
        }

        let address = address.ok_or_else(|| AddressDenial::Unknown { policy: policy() })?;
        let contains = |block: &Cidr| block.contains(address);
        if lists.deny.iter().any(contains) {
            Err(AddressDenial::Denied {
                policy: policy(),
                address,
            })
        } else if !lists.allow.is_empty() && !lists.allow.iter().any(contains) {
            Err(AddressDenial::NotAllowed {
                policy: policy(),
                address,
            })
        } else {
            Ok(())
        }
    }
}

impl AddressLists {
    fn compile(policy: &wire::GatewayPolicy) -> Result<Self, String> {
        if !policy.invalid.is_empty() {
            return Err(policy.invalid.clone());
        }
        let blocks =
            |list: &[wire::IpBlock]| list.iter().map(Cidr::compile).collect::<Result<_, _>>();
        Ok(Self {
            allow: blocks(&policy.allow)?,
            deny: blocks(&policy.deny)?,
        })
    }
}

impl ErrorPage {
    fn compile(page: &wire::ErrorPage) -> Self {
        let content_type = HeaderValue::from_bytes(page.content_type.as_bytes());
        Self {
            statuses: page.statuses.as_slice().into(),
            replaces_responses: page.replaces_responses,
            content_type: content_type.unwrap_or(HeaderValue::from_static("text/plain")),
            body: Bytes::copy_from_slice(&page.body),
        }
    }

    fn matches(&self, status: StatusCode, source: ErrorSource) -> bool {
        let code = u32::from(status.as_u16());
        (source == ErrorSource::Gateway || self.replaces_responses)
            && self
                .statuses
                .iter()
                .any(|listed| *listed == code || *listed == code / 100)
    }
}

impl Policies {
    /// Whether these have each of the address lists of `other`, which belongs to the same gateway.
    pub(crate) fn has_addresses_of(&self, other: &Self) -> bool {
        let is_open = |lists: &AddressLists| lists.allow.is_empty() && lists.deny.is_empty();
        let mut restricting = other
            .iter()
            .filter(|policy| !policy.addresses.as_ref().is_ok_and(is_open));
        restricting.all(|policy| self.iter().any(|own| own.name == policy.name))
    }

    /// The policies at these positions of a table.
    ///
    /// # Errors
    /// If the table has no such position.
    pub(crate) fn select<'p>(
        table: &[Arc<GatewayPolicy>],
        positions: impl IntoIterator<Item = &'p u32>,
    ) -> Result<Self, String> {
        let find = |position: &u32| {
            let policy = table.get(*position as usize).cloned();
            policy.ok_or_else(|| format!("there is no policy {position}"))
        };
        let policies: Vec<_> = positions.into_iter().map(find).collect::<Result<_, _>>()?;
        Ok(Self((!policies.is_empty()).then(|| policies.into())))
    }

    /// These policies, and then the less specific ones.
    #[must_use]
    pub fn before(&self, wider: &Self) -> Self {
        match (&self.0, &wider.0) {
            (Some(own), Some(wider)) => {
                Self(Some(own.iter().chain(wider.iter()).cloned().collect()))
            }
            (Some(_), None) => self.clone(),
            (None, _) => wider.clone(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn iter(&self) -> impl Iterator<Item = &GatewayPolicy> {
        self.0
            .iter()
            .flat_map(|all| all.iter())
            .map(|policy| &**policy)
    }

    /// `address` is `None` if a trusted proxy has reported one that is unreadable.
    ///
    /// # Errors
    /// If any policy refuses the client.
    pub fn check_address(&self, address: Option<IpAddr>) -> Result<(), AddressDenial> {
        self.iter()
            .try_for_each(|policy| policy.check_address(address))
    }

    /// The name of one that has address lists.
    pub fn with_addresses(&self) -> Option<&str> {
        Some(
            &self
                .iter()
                .find(|policy| policy.check_address(None).is_err())?
                .name,
        )
    }

    pub fn body_limit(&self) -> Option<BodyLimit> {
        self.iter().find_map(|policy| {
            Some(BodyLimit {
                max_bytes: policy.max_request_body_bytes?,
                policy: Arc::clone(&policy.name),
            })
        })
    }

    pub fn keeps_request_id(&self) -> bool {
        self.iter().find_map(|policy| policy.keep_request_id) == Some(true)
    }

    pub fn compression(&self) -> Option<&Compression> {
        self.iter().find_map(|policy| policy.compression.as_ref())
    }

    pub fn error_page(&self, status: StatusCode, source: ErrorSource) -> Option<&ErrorPage> {
        let mut pages = self.iter().flat_map(|policy| &policy.error_pages);
        pages.find(|page| page.matches(status, source))
    }
}
