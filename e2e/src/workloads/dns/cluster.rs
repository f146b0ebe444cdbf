// SPDX-License-Identifier: Apache-2.0
//! The DNS records of a cluster's Services, and the files through which the lab passes them to its DNS server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::state::read_json;
use crate::topology::Node;

/// Keyed by lower-case name with a trailing dot.
pub(crate) type Records = BTreeMap<String, BTreeSet<Record>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Record {
    /// A or AAAA.
    Address(IpAddr),
    /// CNAME.
    Alias(String),
    /// SRV: a port and a host.
    Port(u16, String),
}

/// The records file of a node's cluster, in the lab's state directory.
pub(crate) fn records_file(state: &Path, node: Node) -> PathBuf {
    state.join(format!("records-{node}.json"))
}

/// The records of the client's cluster. Empty until the lab has written them.
pub(crate) fn records_for(state: &Path, client: IpAddr) -> Records {
    read_json(&records_file(
        state,
        Node::from_address(client).unwrap_or(Node::A),
    ))
    .unwrap_or_default()
}
