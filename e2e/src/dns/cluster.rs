// SPDX-License-Identifier: Apache-2.0
//! The records of a cluster's Services, and the files in which the lab hands them to its DNS server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::state::read_json;
use crate::topology::Node;

/// By name, in lower case and with the last dot.
pub type Records = BTreeMap<String, BTreeSet<Record>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Record {
    /// A or AAAA.
    Address(IpAddr),
    /// CNAME.
    Alias(String),
    /// SRV: a port and a host.
    Port(u16, String),
}

/// Where the records of a node's cluster are, below the lab's state directory.
pub fn records_file(state: &Path, node: Node) -> PathBuf {
    state.join(format!("records-{node}.json"))
}

/// The records of the cluster that a client is in; none until the lab has written them.
pub fn records_for(state: &Path, client: IpAddr) -> Records {
    read_json(&records_file(
        state,
        Node::of_address(client).unwrap_or(Node::A),
    ))
    .unwrap_or_default()
}
