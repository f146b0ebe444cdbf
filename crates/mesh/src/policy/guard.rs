// SPDX-License-Identifier: Apache-2.0
//! The policies that must have allowed every call to some ports of a workload.

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::address::NamespacedHostname;

/// The policies of a Service, which guard its target ports, or a CUSTOM policy that selects the workload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guard {
    /// `None` if it guards all ports.
    pub service: Option<NamespacedHostname>,
    /// Whether a policy targets the Service itself, and not only its waypoint.
    pub has_own_policy: bool,
    /// `namespace/name` of the Service's waypoint. Empty if it has none.
    pub waypoint: Box<str>,
    /// The keys of the resources that carry its authorization policies.
    pub policies: Box<[Arc<str>]>,
    /// Whether a waypoint must see every call, for a token or a plugin.
    pub checks_all_ports: bool,
    /// The Service's ports for which that holds otherwise.
    pub checked_ports: Box<[u32]>,
    pub trust_domains: Box<[Box<str>]>,
    /// Equal in clusters that have the same policies for the Service. `None` while no cluster is linked.
    pub digest: Option<NonZeroU64>,
}

impl Guard {
    /// Whether a waypoint must see every call to this port of the Service.
    pub fn checks(&self, port: u16) -> bool {
        self.checks_all_ports || self.checked_ports.contains(&port.into())
    }
}
