// SPDX-License-Identifier: Apache-2.0
//! Referenced Secrets and ConfigMaps that the index does not have, although they may exist.

use kinds::ObjectKey;

/// Why the index does not have an object. An object that is neither stored nor unread does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unread {
    /// No read has succeeded yet. Proxies keep what they have of it.
    Unknown {
        /// Its CA certificates as an earlier control plane has stored them; empty if it had none.
        authorities: Option<String>,
    },
    /// It is over this limit, and counts as absent.
    Refused(String),
}

impl Unread {
    pub(crate) fn stored_authorities(&self) -> Option<&str> {
        match self {
            Self::Unknown { authorities } => authorities.as_deref(),
            Self::Refused(_) => None,
        }
    }
}

/// Why a reference to an object that the index does not have is not resolved.
pub(crate) fn describe_missing(object: &ObjectKey, unread: Option<&Unread>) -> String {
    match unread {
        None => format!("there is no {object}"),
        Some(Unread::Unknown { .. }) => format!("{object} is not read yet"),
        Some(Unread::Refused(reason)) => format!("{object} is not read: {reason}"),
    }
}
