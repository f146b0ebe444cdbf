// SPDX-License-Identifier: Apache-2.0
//! Referenced Secrets and ConfigMaps that the index does not have, although they may exist.

use kinds::ObjectKey;

/// The stored form of CA certificates that were read and are unusable. It replaces older ones, and trusts no one.
pub(crate) const UNUSABLE_AUTHORITIES: &str = "unusable";

/// Why the index does not have an object. An object that is neither stored nor unread does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unread {
    /// It cannot be read. Proxies keep what they have of it.
    Unknown {
        /// Its CA certificates as another replica has last read them; empty if it had none.
        authorities: Option<String>,
    },
    /// It is over this limit, and counts as absent.
    Refused(String),
}

impl Unread {
    pub(crate) fn stored_authorities(&self) -> Option<&str> {
        match self {
            Self::Unknown { authorities } => authorities
                .as_deref()
                .filter(|pem| *pem != UNUSABLE_AUTHORITIES),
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
