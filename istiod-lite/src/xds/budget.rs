// SPDX-License-Identifier: Apache-2.0
//! Memory budgets of xDS clients: what a pod or machine, and all those of a namespace, can make a replica hold.
//!
//! Whatever holds memory for a client has a [`Charge`]: the request being read, the stream's state, and each response
//! until it is written. Sizes are estimates. Resources are shared with the cache, and cost a client nothing.

use std::collections::HashMap;
use std::sync::Arc;

use ops::quota::Quota;
use parking_lot::Mutex;

use crate::config::XdsMemoryLimits;

/// What an entry of a list or tree costs besides its text: the string's header, unused capacity and the allocator's
/// rounding.
pub(super) const ENTRY_BYTES: usize = 64;

/// All namespaces together may hold as much as this many of them.
const FULL_NAMESPACES: usize = 4;

/// The cost of holding a text in a collection.
pub(super) fn text_bytes(text: &str) -> usize {
    text.len() + ENTRY_BYTES
}

/// A client needs more memory than it may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum OverBudget {
    #[error(
        "the streams of this client need more than {0} bytes of the control plane's memory (XDS_MAX_CLIENT_BYTES)"
    )]
    Client(usize),
    #[error(
        "the clients of this namespace need more than {0} bytes of the control plane's memory (XDS_MAX_NAMESPACE_BYTES)"
    )]
    Namespace(usize),
    #[error(
        "the clients of all namespaces together have too little left of {0} bytes of the control plane's memory (XDS_MAX_NAMESPACE_BYTES)"
    )]
    AllNamespaces(usize),
}

/// The memory that each client and each namespace holds.
#[derive(Debug)]
pub(super) struct Budgets {
    limits: XdsMemoryLimits,
    held: Mutex<HeldBytes>,
}

#[derive(Debug, Default)]
struct HeldBytes {
    clients: Totals,
    namespaces: Quota,
}

/// Bytes by owner. An owner that holds none has no entry.
#[derive(Debug, Default)]
struct Totals(HashMap<Arc<str>, usize>);

impl Totals {
    fn get(&self, owner: &str) -> usize {
        self.0.get(owner).copied().unwrap_or_default()
    }

    fn set(&mut self, owner: &Arc<str>, bytes: usize) {
        match bytes {
            0 => self.0.remove(owner),
            _ => self.0.insert(Arc::clone(owner), bytes),
        };
    }
}

impl Budgets {
    pub(super) fn new(limits: XdsMemoryLimits) -> Arc<Self> {
        let held = Mutex::default();
        Arc::new(Self { limits, held })
    }

    /// The account of `client`. Without a namespace, only the client's own budget applies.
    pub(super) fn account(self: &Arc<Self>, client: &str, namespace: Option<&str>) -> Account {
        Account {
            budgets: Arc::clone(self),
            client: client.into(),
            namespace: namespace.map(Into::into),
        }
    }
}

/// The budgets that one client draws on.
#[derive(Debug, Clone)]
pub(super) struct Account {
    budgets: Arc<Budgets>,
    client: Arc<str>,
    namespace: Option<Arc<str>>,
}

impl Account {
    /// A charge of no bytes yet.
    pub(super) fn empty_charge(&self) -> Charge {
        Charge {
            account: self.clone(),
            bytes: 0,
        }
    }

    pub(super) fn charge(&self, bytes: usize) -> Result<Charge, OverBudget> {
        let mut charge = self.empty_charge();
        charge.set(bytes)?;
        Ok(charge)
    }

    /// What all streams of the client hold.
    pub(super) fn held_bytes(&self) -> usize {
        self.budgets.held.lock().clients.get(&self.client)
    }
}

/// A part of an account's budgets. Dropping it returns that part.
#[derive(Debug)]
pub(super) struct Charge {
    account: Account,
    bytes: usize,
}

impl Charge {
    /// Changes the charge to `bytes`. A decrease never fails, and a failure changes nothing.
    pub(super) fn set(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if bytes == self.bytes {
            return Ok(());
        }

        let Account {
            budgets,
            client,
            namespace,
        } = &self.account;
        let mut held = budgets.held.lock();

        let of_client = held.clients.get(client) - self.bytes + bytes;
        if of_client > budgets.limits.client {
            return Err(OverBudget::Client(budgets.limits.client));
        }
        if let Some(namespace) = namespace {
            let of_namespace = held.namespaces.held(namespace) - self.bytes + bytes;
            if of_namespace > budgets.limits.namespace {
                return Err(OverBudget::Namespace(budgets.limits.namespace));
            }
            let total = budgets.limits.namespace.saturating_mul(FULL_NAMESPACES);
            if bytes > self.bytes
                && bytes - self.bytes > held.namespaces.room(Some(namespace), total)
            {
                return Err(OverBudget::AllNamespaces(total));
            }
            held.namespaces.release(Some(namespace), self.bytes);
            held.namespaces.take(Some(namespace), bytes);
        }

        held.clients.set(client, of_client);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let _never_fails = self.set(0);
    }
}

#[cfg(test)]
impl Account {
    /// An account with a budget of its own.
    pub(super) fn with_limit(bytes: usize) -> Self {
        let limits = XdsMemoryLimits {
            client: bytes,
            namespace: bytes,
        };
        Budgets::new(limits).account("pod", None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budgets() -> Arc<Budgets> {
        Budgets::new(XdsMemoryLimits {
            client: 100,
            namespace: 150,
        })
    }

    #[test]
    fn the_streams_of_a_client_share_its_budget() {
        let budgets = budgets();
        let stream = || budgets.account("a", Some("shop"));
        let mut first = stream().charge(60).unwrap();
        assert_eq!(stream().charge(41).unwrap_err(), OverBudget::Client(100));

        first.set(59).unwrap();
        assert!(stream().charge(41).is_ok());
    }

    #[test]
    fn a_full_namespace_refuses_only_its_own_clients() {
        let budgets = budgets();
        let charge = |client, namespace| budgets.account(client, namespace).charge(100);
        let _held = charge("a", Some("shop")).unwrap();
        assert_eq!(
            charge("b", Some("shop")).unwrap_err(),
            OverBudget::Namespace(150)
        );
        assert!(charge("c", Some("bank")).is_ok());
        assert!(charge("ztunnel", None).is_ok());
    }

    #[test]
    fn dropped_charges_leave_no_entries() {
        let budgets = budgets();
        let mut charge = budgets.account("a", Some("shop")).charge(60).unwrap();
        assert!(charge.set(101).is_err());
        drop(charge);

        let held = budgets.held.lock();
        assert!(held.clients.0.is_empty());
        assert_eq!(held.namespaces.room(None, 1000), 1000);
    }

    #[test]
    fn namespaces_share_a_total() {
        let budgets = budgets();
        let charge = |name: &str| budgets.account(name, Some(name)).charge(100);
        let _held = ["a", "b", "c", "d", "e"].map(|name| charge(name).unwrap());
        assert_eq!(charge("f").unwrap_err(), OverBudget::AllNamespaces(600));
        assert!(budgets.account("ztunnel", None).charge(100).is_ok());
    }
}
