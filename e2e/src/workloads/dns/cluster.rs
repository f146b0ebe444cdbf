// SPDX-License-Identifier: Apache-2.0
//! The DNS records of a cluster's Services, and the files through which the lab passes them to its DNS server.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use serde::{Deserialize, Serialize};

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

/// Reads the records files. A pod's lookup is up to eight queries, so a file is parsed again only when its text has changed.
pub(crate) struct RecordsReader {
    state: PathBuf,
    last: RefCell<ParsedFile>,
}

#[derive(Default)]
struct ParsedFile {
    text: Vec<u8>,
    records: Rc<Records>,
}

impl RecordsReader {
    pub(crate) fn new(state: PathBuf) -> Self {
        Self {
            state,
            last: RefCell::default(),
        }
    }

    /// The records of the client's cluster. Empty until the lab has written them.
    pub(crate) fn read(&self, client: IpAddr) -> Rc<Records> {
        let node = Node::from_address(client).unwrap_or(Node::A);
        let text = std::fs::read(records_file(&self.state, node)).unwrap_or_default();

        let mut last = self.last.borrow_mut();
        if last.text != text {
            let records = Rc::new(serde_json::from_slice(&text).unwrap_or_default());
            *last = ParsedFile { text, records };
        }
        Rc::clone(&last.records)
    }
}
