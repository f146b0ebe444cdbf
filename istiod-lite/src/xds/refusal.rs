// SPDX-License-Identifier: Apache-2.0
//! Why the xDS server refused a client or a request, and the counter of these refusals.

#[derive(Debug, Clone, Copy)]
pub(super) enum Refusal {
    UnservedType,
    StreamLimit,
    /// Too many names, or too long a name.
    NameLimit,
    MemoryBudget,
    Debug,
    /// Authentication failed, for this reason.
    Caller(&'static str),
    Identity,
    Gateway,
    Malformed,
}

impl Refusal {
    pub(super) fn count(self) {
        let reason = match self {
            Self::UnservedType => "type",
            Self::StreamLimit => "stream_limit",
            Self::NameLimit => "name_limit",
            Self::MemoryBudget => "memory_budget",
            Self::Debug => "debug",
            Self::Caller(reason) => reason,
            Self::Identity => "identity",
            Self::Gateway => "gateway",
            Self::Malformed => "malformed",
        };
        metrics::counter!("culvert_xds_refused_total", "reason" => reason).increment(1);
    }
}
