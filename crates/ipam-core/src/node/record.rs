// SPDX-License-Identifier: Apache-2.0
//! Allocations, and the journal records that store them. Their JSON is a stored format.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::blocks::NodeBlock;
use crate::Family;
use crate::resource::{DEFAULT_POOL, is_default};

/// Identifies an attachment of a container to a network, as in the CNI specification.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attachment {
    /// The `name` of the network configuration.
    pub network: String,
    /// `CNI_CONTAINERID`.
    pub container_id: String,
    /// `CNI_IFNAME`.
    pub interface: String,
}

/// The timer of an address that has not been confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// Distinguishes this timer from those of earlier allocations of the address.
    pub uuid: String,
    /// When the address is released, as time since boot.
    pub deadline: Duration,
}

/// An address and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The address.
    pub ip: IpAddr,
    /// The pool that it is from.
    pub pool: String,
    /// The block that it is from.
    pub block: IpNet,
    /// `<namespace>/<pod>`, or a fixed name such as `router`.
    pub owner: String,
    /// The pod's UID, if known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pod_uid: String,
    /// Set if CNI ADD allocated it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attachment: Option<Attachment>,
    /// Set until it is confirmed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expiry: Option<Expiry>,
    /// Whether its pool asked, at allocation, that its traffic is not masqueraded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skip_masquerade: bool,
    /// Whether the node itself uses it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved: bool,
    /// Whether it was allocated before the agent started.
    #[serde(skip)]
    pub restored: bool,
}

impl Allocation {
    pub(super) fn new(ip: IpAddr, pool: &str, block: IpNet, owner: &str) -> Self {
        Self {
            ip,
            pool: pool.into(),
            block,
            owner: owner.into(),
            pod_uid: String::new(),
            attachment: None,
            expiry: None,
            skip_masquerade: false,
            reserved: false,
            restored: false,
        }
    }

    /// The address's family.
    pub fn family(&self) -> Family {
        Family::of(self.ip)
    }

    /// The address as listings show it: with the pool in front, unless that is `default`.
    pub fn label(&self) -> String {
        if self.pool == DEFAULT_POOL {
            self.ip.to_string()
        } else {
            format!("{}/{}", self.pool, self.ip)
        }
    }

    /// The owner as listings show it.
    pub fn owner_text(&self) -> String {
        if self.restored {
            format!("{} [restored]", self.owner)
        } else {
            self.owner.clone()
        }
    }
}

/// One change of the allocator's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// These addresses now have these owners and timers.
    Allocated(Vec<Allocation>),
    /// These addresses are free.
    Released(Vec<IpAddr>),
    /// The node now has these blocks.
    Blocks(Vec<NodeBlock>),
}

/// Storage that survives a crash of the agent.
pub trait Journal {
    /// Stores a record. After an error, the record must not be read back.
    fn append(&mut self, record: &Record) -> io::Result<()>;
}

impl Journal for Vec<Record> {
    fn append(&mut self, record: &Record) -> io::Result<()> {
        self.push(record.clone());
        Ok(())
    }
}
