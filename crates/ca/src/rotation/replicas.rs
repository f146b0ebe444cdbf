// SPDX-License-Identifier: Apache-2.0
//! The records that replicas share about the certificates they have issued, so that none takes a root rotation step
//! that another replica's clients are not ready for. No I/O.
//!
//! A replica's certificates count until they expire, even after the replica is gone. Its own signer and roots count
//! only while its heartbeat changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::{IssuedCert, TrustAnchor};

/// A replica whose record has not changed for this long is assumed to have stopped.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the cached records stay usable while reads fail.
const CACHE_TTL: Duration = Duration::from_secs(30);

/// The state that one replica shares. Roots are identified by [`TrustAnchor::id`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaRecord {
    /// The root that newly issued certificates chain to.
    #[serde(rename = "signs")]
    signing_root: String,
    /// The roots that are delivered with newly issued certificates.
    roots: BTreeSet<String>,
    certificates: Vec<CertGroup>,
    /// Changes on every write, which shows that the replica is alive.
    #[serde(rename = "beat")]
    pub heartbeat: u64,
}

/// Certificates in use that have the same signing root and the same root bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CertGroup {
    /// The root that they chain to.
    #[serde(rename = "under")]
    signing_root: String,
    /// The roots delivered with them. Empty until the settle time has passed.
    roots: BTreeSet<String>,
    count: usize,
    /// The latest expiry among them, in seconds since the Unix epoch.
    #[serde(rename = "until")]
    not_after: u64,
}

impl ReplicaRecord {
    pub(crate) fn new(
        signing_root: &TrustAnchor,
        roots: &BTreeSet<TrustAnchor>,
        certs: &[IssuedCert],
        now: Instant,
    ) -> Self {
        let ids = |roots: &BTreeSet<TrustAnchor>| roots.iter().map(TrustAnchor::id).collect();
        let mut groups: BTreeMap<(String, BTreeSet<String>), (usize, u64)> = BTreeMap::new();
        for cert in certs {
            let roots = if cert.is_settled(now) {
                ids(&cert.roots)
            } else {
                BTreeSet::new()
            };
            let group = groups.entry((cert.signing_root.id(), roots)).or_default();
            group.0 += 1;
            group.1 = group.1.max(unix_seconds(cert.not_after));
        }
        let group = |((signing_root, roots), (count, not_after))| CertGroup {
            signing_root,
            roots,
            count,
            not_after,
        };
        Self {
            signing_root: signing_root.id(),
            roots: ids(roots),
            certificates: groups.into_iter().map(group).collect(),
            heartbeat: 0,
        }
    }

    /// An empty record that stands for `text`. Its heartbeat changes whenever the text does.
    pub fn unparsable(text: &str) -> Self {
        Self {
            heartbeat: xxhash_rust::xxh64::xxh64(text.as_bytes(), 0),
            ..Self::default()
        }
    }

    /// Whether both are equal apart from the heartbeat.
    pub fn same_state(&self, other: &Self) -> bool {
        let Self {
            signing_root,
            roots,
            certificates,
            heartbeat: _,
        } = self;
        (signing_root, roots, certificates)
            == (&other.signing_root, &other.roots, &other.certificates)
    }
}

/// Another replica's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerReplica {
    pub(crate) name: String,
    /// Whether its heartbeat is recent. Only then do its own signer and roots count.
    alive: bool,
    record: ReplicaRecord,
}

/// What blocks a rotation step: a number of certificates or replicas, and their description.
pub(crate) type Blocker = (usize, String);

impl PeerReplica {
    /// The replica's clients, and the replica itself, if they do not trust `root`.
    pub(crate) fn not_trusting(&self, root: &TrustAnchor) -> Vec<Blocker> {
        let root = root.id();
        self.blockers(!self.record.roots.contains(&root), |group| {
            !group.roots.contains(&root)
        })
    }

    /// The replica's certificates, and its signer, if they chain to `root`.
    pub(crate) fn signed_under(&self, root: &TrustAnchor) -> Vec<Blocker> {
        let root = root.id();
        let signing_root = &self.record.signing_root;
        // A replica with an empty record may sign under any root.
        self.blockers(signing_root.is_empty() || *signing_root == root, |group| {
            group.signing_root == root
        })
    }

    fn blockers(
        &self,
        includes_replica: bool,
        matches: impl Fn(&CertGroup) -> bool,
    ) -> Vec<Blocker> {
        let name = &self.name;
        let groups = self.record.certificates.iter();
        let count: usize = groups.filter(|g| matches(g)).map(|g| g.count).sum();
        let certificates =
            (count > 0).then(|| (count, format!("{count} certified by replica {name}")));
        let replica =
            (self.alive && includes_replica).then(|| (1, format!("replica {name} itself")));
        certificates.into_iter().chain(replica).collect()
    }

    /// How many of its certificates are unexpired.
    pub(crate) fn certificates(&self) -> usize {
        let groups = self.record.certificates.iter();
        groups.map(|group| group.count).sum()
    }
}

/// The state of all other replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerReplicas {
    Known(Vec<PeerReplica>),
    /// Other replicas may exist, but their records cannot be read.
    Unknown,
}

/// The cached records of other replicas, and when each last changed.
#[derive(Debug, Default)]
pub(crate) struct ReplicaCache {
    records: BTreeMap<String, (ReplicaRecord, Instant)>,
    read_at: Option<Instant>,
    /// Whether this is the only replica.
    single: bool,
    /// For the only replica: until when the certificates of its previous process may be in use. They are not recorded.
    pub(crate) inherited_until: Option<SystemTime>,
}

impl ReplicaCache {
    /// For a single-replica deployment.
    pub(crate) fn single_replica() -> Self {
        Self {
            single: true,
            ..Self::default()
        }
    }

    /// Replaces the records of all other replicas.
    pub(crate) fn update(&mut self, records: BTreeMap<String, ReplicaRecord>, now: Instant) {
        let before = std::mem::take(&mut self.records);
        let dated = records.into_iter().map(|(name, record)| {
            let since = match before.get(&name) {
                Some((previous, since)) if *previous == record => *since,
                _ => now,
            };
            (name, (record, since))
        });
        self.records = dated.collect();
        self.read_at = Some(now);
    }

    /// The other replicas' current state, without expired certificates.
    pub(crate) fn peers(&self, clock: SystemTime, now: Instant) -> PeerReplicas {
        if self.inherited_until.is_some_and(|until| clock < until) {
            return PeerReplicas::Unknown;
        }
        if self.single {
            return PeerReplicas::Known(Vec::new());
        }
        let fresh = |at: Instant| now.saturating_duration_since(at) <= CACHE_TTL;
        if !self.read_at.is_some_and(fresh) {
            return PeerReplicas::Unknown;
        }
        let peers = self.records.iter().map(|(name, (record, since))| {
            let mut record = record.clone();
            record
                .certificates
                .retain(|group| group.not_after > unix_seconds(clock));
            PeerReplica {
                name: name.clone(),
                alive: now.saturating_duration_since(*since) <= HEARTBEAT_TIMEOUT,
                record,
            }
        });
        PeerReplicas::Known(peers.collect())
    }

    /// The replicas that have stopped and have no unexpired certificates.
    pub(crate) fn obsolete(&self, clock: SystemTime, now: Instant) -> Vec<String> {
        let PeerReplicas::Known(peers) = self.peers(clock, now) else {
            return Vec::new();
        };
        let stopped = peers
            .into_iter()
            .filter(|peer| !peer.alive && peer.record.certificates.is_empty());
        stopped.map(|peer| peer.name).collect()
    }
}

fn unix_seconds(at: SystemTime) -> u64 {
    let since = at.duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(
        signing_root: &str,
        roots: &[&str],
        groups: &[(&str, &[&str], u64)],
    ) -> ReplicaRecord {
        let set = |names: &[&str]| {
            names
                .iter()
                .map(|name| TrustAnchor::named(name).id())
                .collect()
        };
        let group = |(signing_root, roots, not_after): &(&str, &[&str], u64)| CertGroup {
            signing_root: TrustAnchor::named(signing_root).id(),
            roots: set(roots),
            count: 3,
            not_after: *not_after,
        };
        ReplicaRecord {
            signing_root: TrustAnchor::named(signing_root).id(),
            roots: set(roots),
            certificates: groups.iter().map(group).collect(),
            heartbeat: 0,
        }
    }

    fn at(second: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(second)
    }

    /// The descriptions of the blockers that `select` returns for each replica.
    fn blockers(
        peers: &PeerReplicas,
        select: impl Fn(&PeerReplica) -> Vec<Blocker>,
    ) -> Vec<String> {
        let PeerReplicas::Known(peers) = peers else {
            return vec!["unknown".to_owned()];
        };
        peers
            .iter()
            .flat_map(select)
            .map(|(_, description)| description)
            .collect()
    }

    #[test]
    fn certificates_count_until_expiry_and_a_replica_until_its_heartbeat_stops() {
        let (old, new) = (TrustAnchor::named("old"), TrustAnchor::named("new"));
        let start = Instant::now();
        let mut cache = ReplicaCache::default();
        assert_eq!(cache.peers(at(0), start), PeerReplicas::Unknown);
        let mut peer_record = record("old", &["old"], &[("old", &["old"], 100)]);
        let records =
            |peer_record: &ReplicaRecord| BTreeMap::from([("b".to_owned(), peer_record.clone())]);
        cache.update(records(&peer_record), start);
        let both = ["3 certified by replica b", "replica b itself"];
        let current = cache.peers(at(0), start);
        assert_eq!(blockers(&current, |peer| peer.signed_under(&old)), both);
        assert_eq!(blockers(&current, |peer| peer.not_trusting(&new)), both);
        assert_eq!(blockers(&current, |peer| peer.signed_under(&new)), [""; 0]);
        assert_eq!(blockers(&current, |peer| peer.not_trusting(&old)), [""; 0]);

        // The replica sends one more heartbeat, then stops.
        let later = |seconds| start + Duration::from_secs(seconds);
        peer_record.heartbeat = 1;
        cache.update(records(&peer_record), later(60));
        cache.update(records(&peer_record), later(140));
        assert_eq!(
            blockers(&cache.peers(at(0), later(140)), |peer| peer
                .signed_under(&old)),
            both
        );
        cache.update(records(&peer_record), later(151));
        let silent = cache.peers(at(99), later(151));
        assert_eq!(blockers(&silent, |peer| peer.signed_under(&old)), both[..1]);
        assert_eq!(cache.obsolete(at(99), later(151)), [""; 0]);
        let expired = cache.peers(at(100), later(151));
        assert_eq!(blockers(&expired, |peer| peer.signed_under(&old)), [""; 0]);
        assert_eq!(cache.obsolete(at(100), later(151)), ["b"]);

        // After 30 s without a successful read, the state is unknown.
        assert_eq!(cache.peers(at(100), later(182)), PeerReplicas::Unknown);
        assert_eq!(cache.obsolete(at(100), later(182)), [""; 0]);
    }

    #[test]
    fn a_single_replica_has_no_peers_to_wait_for() {
        let single = ReplicaCache::single_replica();
        assert_eq!(
            single.peers(at(0), Instant::now()),
            PeerReplicas::Known(Vec::new())
        );
    }
}
