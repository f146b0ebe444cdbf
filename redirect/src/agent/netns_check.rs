// SPDX-License-Identifier: Apache-2.0
//! Verifies that a network namespace belongs to a pod. No I/O.
//!
//! The namespace must have all of the pod's IPs, and must not be the host's or another running pod's. Enrolling a pod
//! with another pod's namespace would give that pod the wrong identity, so every enrolment requires this check.

use std::collections::BTreeSet;
use std::net::IpAddr;

use capture::NetnsId;

use crate::agent::checkpoint::Sandbox;

/// Why a network namespace is rejected for a pod.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NetnsMismatch {
    #[error("is the node's own")]
    Host,
    #[error("belongs to pod {pod}, which still runs")]
    InUse { pod: String },
    #[error("has no address {0}")]
    MissingIp(IpAddr),
    #[error("cannot be verified: neither the runtime nor the pod's status has a pod IP")]
    NoPodIp,
}

impl NetnsMismatch {
    /// The value of the `reason` metric label.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::InUse { .. } => "taken",
            Self::MissingIp(_) => "address",
            Self::NoPodIp => "nameless",
        }
    }
}

/// A network namespace, as reported by the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NetnsInfo<'a> {
    pub id: NetnsId,
    /// The addresses of its interfaces.
    pub addresses: &'a BTreeSet<IpAddr>,
}

/// Verifies a namespace against the pod's `ips`. `others` are the sandboxes of other running pods. Their namespaces
/// must be open, so that their IDs cannot have been reused.
///
/// # Errors
/// The first mismatch.
pub(crate) fn verify<'a>(
    netns: NetnsInfo<'_>,
    host: NetnsId,
    ips: &[IpAddr],
    others: impl IntoIterator<Item = &'a Sandbox>,
) -> Result<(), NetnsMismatch> {
    if netns.id == host {
        return Err(NetnsMismatch::Host);
    }
    let mut others = others.into_iter();
    if let Some(owner) = others.find(|other| other.netns_id() == netns.id) {
        let (namespace, name, uid) = (&owner.namespace, &owner.name, &owner.uid);
        let pod = format!("{namespace}/{name} ({uid})");
        return Err(NetnsMismatch::InUse { pod });
    }
    if ips.is_empty() {
        return Err(NetnsMismatch::NoPodIp);
    }
    match ips.iter().find(|ip| !netns.addresses.contains(ip)) {
        Some(missing) => Err(NetnsMismatch::MissingIp(*missing)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: NetnsId = NetnsId { dev: 4, ino: 1 };

    fn sandbox(ino: u64) -> Sandbox {
        Sandbox {
            uid: "u1".into(),
            namespace: "shop".into(),
            name: "db".into(),
            container_id: None,
            netns: "/run/netns/db".into(),
            dev: 4,
            ino,
            ips: vec![],
            captured: true,
        }
    }

    #[track_caller]
    fn check(ino: u64, addresses: &[&str], ips: &[&str], expected: &str) {
        let parse = |texts: &[&str]| -> Vec<IpAddr> {
            texts.iter().map(|text| text.parse().unwrap()).collect()
        };
        let addresses = parse(addresses).into_iter().collect();
        let netns = NetnsInfo {
            id: NetnsId { dev: 4, ino },
            addresses: &addresses,
        };
        let result = verify(netns, HOST, &parse(ips), &[sandbox(7)]);
        assert_eq!(
            result.err().map(|mismatch| mismatch.to_string()).as_deref(),
            Some(expected).filter(|text| !text.is_empty())
        );
    }

    #[test]
    fn namespace_with_all_pod_ips_is_accepted() {
        check(
            2,
            &["127.0.0.1", "10.0.0.1", "fd00::1"],
            &["10.0.0.1", "fd00::1"],
            "",
        );
        check(2, &["10.0.0.1", "192.0.2.1"], &["10.0.0.1"], "");
    }

    #[test]
    fn each_mismatch_is_reported() {
        check(1, &["10.0.0.1"], &["10.0.0.1"], "is the node's own");
        check(
            7,
            &["10.0.0.1"],
            &["10.0.0.1"],
            "belongs to pod shop/db (u1), which still runs",
        );
        check(
            2,
            &["10.0.0.1"],
            &["10.0.0.1", "fd00::1"],
            "has no address fd00::1",
        );
        check(2, &[], &["10.0.0.1"], "has no address 10.0.0.1");
        check(
            2,
            &["10.0.0.1"],
            &[],
            "cannot be verified: neither the runtime nor the pod's status has a pod IP",
        );
    }
}
