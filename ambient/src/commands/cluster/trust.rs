// SPDX-License-Identifier: Apache-2.0
//! Compares the roots of two clusters, as `/debug/cluster_probe` lists them. Pure.
//!
//! Roots are equal if their subject and key are, because a root that is reissued still verifies the same certificates.
//! Messages give the certificate's SHA-256 fingerprint.

use admin_api::istiod::clusters::{Probe, Root};

use crate::commands::check::Level;

const FIX: &str = "give both clusters intermediate CAs under one root, in the Secret cacerts";

fn contains(roots: &[Root], root: &Root) -> bool {
    roots.iter().any(|other| other.anchor == root.anchor)
}

fn describe<'r>(roots: impl IntoIterator<Item = &'r Root>) -> String {
    let one = |root: &Root| format!("{} (SHA-256 {})", root.subject, root.fingerprint);
    match &Vec::from_iter(roots.into_iter().map(one))[..] {
        [] => "no root".to_owned(),
        roots => roots.join(", "),
    }
}

/// Whether the cluster `local` accepts the certificates of `remote`. Each comes with its control plane's probe.
pub(super) fn of_control_planes(
    (local, probe): (&str, &Probe),
    (remote, remote_probe): (&str, &Probe),
) -> (Level, String) {
    let trusted = &probe.roots;
    let signer = remote_probe.signing_root.as_ref();
    let root = describe(signer);
    match signer.is_some_and(|signer| contains(trusted, signer)) {
        true => (
            Level::Ok,
            format!("{local} trusts the root of {remote}: {root}"),
        ),
        false => (
            Level::Failure,
            format!(
                "no shared root: {remote} signs under {root}, but {local} trusts only {}: {FIX}",
                describe(trusted)
            ),
        ),
    }
}

/// Checks both directions with the remote cluster's ConfigMap, which has its CA's roots, but neither names the one that
/// signs nor has those of the mesh configuration's `caCertificates`.
pub(super) fn of_config_map((local, probe): (&str, &Probe), remote: &str) -> (Level, String) {
    let published = probe.remotes.get(remote);
    let uncertain = |message: String| {
        (
            Level::Warning,
            format!("{message}: check with --remote-context"),
        )
    };
    let theirs = published
        .and_then(|remote| remote.roots.as_deref())
        .unwrap_or_default();
    if theirs.is_empty() {
        let cause = published
            .and_then(|remote| remote.roots_error.as_deref())
            .unwrap_or("it publishes none");
        return uncertain(format!("the roots of {remote} are unknown ({cause})"));
    }

    let ours = &probe.roots;
    let signer = probe.signing_root.as_ref();
    let (known, unknown): (Vec<_>, Vec<_>) = theirs.iter().partition(|root| contains(ours, root));
    let root = describe(signer);
    if known.is_empty() {
        let ours = describe(ours);
        let theirs = describe(theirs);
        let message =
            format!("no shared root: {local} trusts {ours}, but {remote} has {theirs}: {FIX}");
        (Level::Failure, message)
    } else if !signer.is_some_and(|signer| contains(theirs, signer)) {
        uncertain(format!(
            "{local} signs under {root}, which the CA of {remote} does not publish"
        ))
    } else if !unknown.is_empty() {
        uncertain(format!(
            "{remote} may sign under {}, which {local} does not trust",
            describe(unknown)
        ))
    } else {
        (Level::Ok, format!("both trust the root {root}"))
    }
}
