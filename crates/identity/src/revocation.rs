// SPDX-License-Identifier: Apache-2.0
//! Certificate revocation, enforced in handshakes and on established connections.
//!
//! ```text
//!  file ─► RevocationList ──replace──► RevocationChecker ◄── handshakes: is this path revoked?
//!                                          │
//!                                          └─► rechecks every connected peer and notifies its PeerValidity
//! ```
//!
//! A handshake with a revoked peer fails, and an established connection is notified when its peer is revoked. Reading
//! the file and closing the connection are up to the callers. A certificate that no CRL lists is accepted.

mod list;
mod recent;

pub use list::{MAX_LIST_BYTES, RevocationList, RevocationListError, RevokedCertificate};

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use self::recent::RecentPaths;
use crate::cert_path::{CertPath, Issuer, PathEntry};

/// The peer's role in the TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRole {
    /// It connected to us.
    Client,
    /// We connected to it.
    Server,
}

/// What a CRL lookup needs to know about one certificate of a peer's verified path. All fields are DER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathCertificate {
    pub serial: Vec<u8>,
    pub issuer_name: Vec<u8>,
    pub issuer_key: Vec<u8>,
}

/// Receives revocation events, for metrics.
pub trait RevocationObserver: Send + Sync {
    /// A revoked peer was rejected in the handshake, or its established connection was terminated.
    fn rejected(&self, peer: PeerRole);
    /// A peer's connection could not be registered: a later revocation will not end it.
    fn untracked(&self, peer: PeerRole);
}

/// The current CRLs and the connected peers that are tracked against them. Clones share their state.
#[derive(Clone)]
pub struct RevocationChecker(Arc<Inner>);

struct Inner {
    list: RwLock<Arc<RevocationList>>,
    peers: Mutex<HashMap<u64, TrackedPeer>>,
    recent_paths: RecentPaths,
    next_id: AtomicU64,
    observer: Box<dyn RevocationObserver>,
}

struct TrackedPeer {
    path: CertPath,
    role: PeerRole,
    notify: oneshot::Sender<Arc<str>>,
}

impl RevocationChecker {
    /// Starts with no CRLs.
    pub fn new(observer: impl RevocationObserver + 'static) -> Self {
        Self(Arc::new(Inner {
            list: RwLock::default(),
            peers: Mutex::default(),
            recent_paths: RecentPaths::default(),
            next_id: AtomicU64::new(0),
            observer: Box::new(observer),
        }))
    }

    /// Replaces the CRLs and notifies the connections of revoked peers. Returns the number of those connections.
    pub fn replace(&self, list: RevocationList) -> usize {
        let list = Arc::new(list);
        // Publish the list before scanning, so that a peer that registers after the scan is checked against it.
        *self.0.list.write() = Arc::clone(&list);
        if list.is_empty() {
            return 0;
        }
        let is_revoked = |_: &u64, peer: &mut TrackedPeer| list.find(&peer.path).is_some();
        let revoked: Vec<_> = self.0.peers.lock().extract_if(is_revoked).collect();
        let count = revoked.len();
        for (_, peer) in revoked {
            self.revoke(peer, &list);
        }
        count
    }

    /// The current CRLs.
    pub fn list(&self) -> Arc<RevocationList> {
        Arc::clone(&self.0.list.read())
    }

    /// The number of connections that would be terminated if their peer were revoked.
    pub fn tracked(&self) -> usize {
        self.0.peers.lock().len()
    }

    /// Registers a peer that another process authenticated, with the result of [`PeerValidity::path`] there.
    pub fn register_path(&self, role: PeerRole, path: Vec<PathCertificate>) -> PeerValidity {
        let entries = path.into_iter().map(|certificate| PathEntry {
            serial: certificate.serial.into(),
            issuer: Arc::new(Issuer {
                name: certificate.issuer_name.into(),
                key: certificate.issuer_key.into(),
            }),
        });
        let path = CertPath(entries.collect());
        self.register(role, Some(path).filter(|path| !path.0.is_empty()))
    }

    pub(crate) fn recent_paths(&self) -> &RecentPaths {
        &self.0.recent_paths
    }

    /// Counts a peer that was rejected in the handshake.
    pub(crate) fn rejected(&self, role: PeerRole) {
        self.0.observer.rejected(role);
    }

    /// Registers a peer after its handshake. Without a path it is only counted as untracked.
    pub(crate) fn register(&self, role: PeerRole, path: Option<CertPath>) -> PeerValidity {
        let Some(path) = path else {
            self.0.observer.untracked(role);
            return PeerValidity::unconditional();
        };
        let (notify, revoked) = oneshot::channel();
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let peer = TrackedPeer { path, role, notify };
        self.0.peers.lock().insert(id, peer);
        // A list that was installed between the handshake and this registration has missed the peer.
        let list = self.list();
        let missed = {
            let mut peers = self.0.peers.lock();
            match peers.get(&id) {
                Some(peer) if list.find(&peer.path).is_some() => peers.remove(&id),
                _ => None,
            }
        };
        if let Some(peer) = missed {
            self.revoke(peer, &list);
        }
        PeerValidity {
            registration: Some(Registration {
                revoked,
                revocation: self.clone(),
                id,
            }),
            valid_until: None,
        }
    }

    fn revoke(&self, peer: TrackedPeer, list: &RevocationList) {
        if let Some(revoked) = list.find(&peer.path) {
            self.0.observer.rejected(peer.role);
            // The receiver is gone if the connection has closed in the meantime.
            let _ = peer.notify.send(format!("peer's {revoked}").into());
        }
    }
}

impl fmt::Debug for RevocationChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationChecker")
            .field("list", &self.list())
            .field("tracked", &self.tracked())
            .finish()
    }
}

/// Tracks revocation and expiry of a connection's peer authentication. Kept for the lifetime of the connection.
#[derive(Debug)]
pub struct PeerValidity {
    registration: Option<Registration>,
    valid_until: Option<SystemTime>,
}

struct Registration {
    revoked: oneshot::Receiver<Arc<str>>,
    revocation: RevocationChecker,
    id: u64,
}

impl PeerValidity {
    /// A validity that is never revoked.
    pub fn unconditional() -> Self {
        Self {
            registration: None,
            valid_until: None,
        }
    }

    /// Sets the expiry time: the earliest `notAfter` of the connection's certificates.
    #[must_use]
    pub fn until(self, end: SystemTime) -> Self {
        Self {
            valid_until: Some(end),
            ..self
        }
    }

    /// When the authentication expires. Open streams continue after that; new ones need a new connection.
    pub fn valid_until(&self) -> Option<SystemTime> {
        self.valid_until
    }

    /// The path that is checked against the CRLs, leaf first; empty if the peer is not tracked. `None` if the peer is
    /// revoked and [`Self::poll_revoked`] has yet to report it.
    pub fn path(&self) -> Option<Vec<PathCertificate>> {
        let Some(Registration { revocation, id, .. }) = &self.registration else {
            return Some(Vec::new());
        };
        let peers = revocation.0.peers.lock();
        let entries = peers.get(id)?.path.0.iter();
        let path = entries.map(|entry| PathCertificate {
            serial: entry.serial.to_vec(),
            issuer_name: entry.issuer.name.to_vec(),
            issuer_key: entry.issuer.key.to_vec(),
        });
        Some(path.collect())
    }

    /// Resolves with the reason once the peer is revoked; pending until then.
    pub fn poll_revoked(&mut self, cx: &mut Context<'_>) -> Poll<Arc<str>> {
        let Some(registration) = &mut self.registration else {
            return Poll::Pending;
        };
        let revoked = ready!(Pin::new(&mut registration.revoked).poll(cx));
        self.registration = None;
        // The sender is dropped without a message only when this value deregisters it.
        revoked.map_or(Poll::Pending, Poll::Ready)
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.id).finish()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.revocation.0.peers.lock().remove(&self.id);
    }
}
