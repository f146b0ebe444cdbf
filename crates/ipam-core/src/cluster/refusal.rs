// SPDX-License-Identifier: Apache-2.0
//! Why the operator does not do what an object or a setting requests.

/// The class of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// No block is free, or a node has too many.
    Exhausted,
    /// The pool does not exist or lacks the family.
    MissingPool,
    /// A field is invalid or unknown.
    InvalidObject,
    /// Another node has the block, or a node's block was replaced.
    BlockConflict,
    /// A block in use is no longer part of its pool.
    RemovedCidr,
    /// The blocks in use have another size.
    ChangedMask,
    /// A CIDR overlaps that of another pool.
    PoolOverlap,
    /// A CIDR contains the address of a node.
    NodeOverlap,
    /// A CIDR or a block overlaps the range of cluster IPs.
    ServiceOverlap,
    /// The node uses another mode.
    ModeSwitch,
    /// A precondition of the migration to multi-pool does not hold.
    Migration,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 11] = [
        Self::Exhausted,
        Self::MissingPool,
        Self::InvalidObject,
        Self::BlockConflict,
        Self::RemovedCidr,
        Self::ChangedMask,
        Self::PoolOverlap,
        Self::NodeOverlap,
        Self::ServiceOverlap,
        Self::ModeSwitch,
        Self::Migration,
    ];

    /// The name in Events, logs and metrics.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    pub(super) fn because(self, message: String) -> Refusal {
        Refusal {
            reason: self,
            message,
        }
    }
}

/// A reason, and a message that names the cause and the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The class.
    pub reason: Reason,
    /// The text for users.
    pub message: String,
}

impl Refusal {
    pub(super) fn prefixed(self, prefix: &str) -> Self {
        self.reason.because(format!("{prefix}: {}", self.message))
    }
}

/// What a [`Report`] is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The operator's own settings.
    Settings,
    /// A CiliumPodIPPool.
    Pool {
        /// Its name.
        name: String,
        /// Its UID.
        uid: String,
    },
    /// A CiliumNode.
    Node {
        /// Its name.
        name: String,
        /// Its UID.
        uid: String,
    },
}

/// A new refusal that no status shows: pools have none, and a corrected node has no error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The object.
    pub subject: Subject,
    /// What was refused.
    pub refusal: Refusal,
}
