// SPDX-License-Identifier: Apache-2.0
//! Rate limits on all requests to a port of one endpoint, whatever route they match.

use proto::waypoint::PortRateLimit;
use spiffe::SpiffeId;

use super::{BucketStore, RateLimit};

/// Each limit with the clients that it is restricted to, in the order of checking.
#[derive(Debug, Default)]
pub struct PortLimits(Box<[(RateLimit, Box<[String]>)]>);

impl PortLimits {
    pub fn compile(limits: &[PortRateLimit]) -> Result<Self, String> {
        let compile = |wire: &PortRateLimit| {
            let rate = wire.limit.as_ref().ok_or("rate_limit is missing")?;
            let mut limit = RateLimit::compile(wire.name.as_str().into(), rate)?;
            limit.buckets = format!("{} {}", wire.name, wire.key).into();
            Ok((limit, wire.clients.as_slice().into()))
        };
        let compiled: Result<_, String> = limits.iter().map(compile).collect();
        compiled.map(Self)
    }

    /// Counts a request to the endpoint with this uid. Returns the limit that rejects it, if one does.
    pub fn exceeded(
        &self,
        store: &BucketStore,
        endpoint: &str,
        identity: Option<&SpiffeId>,
    ) -> Option<&RateLimit> {
        for (limit, clients) in &self.0 {
            let is_listed = identity.is_some_and(|id| clients.iter().any(|c| c == id.as_str()));
            if !is_listed && !clients.is_empty() {
                continue;
            }
            if (store.take_for(endpoint, limit, identity).retry_after).is_some() {
                return Some(limit);
            }
            if is_listed {
                break;
            }
        }
        None
    }
}
