// SPDX-License-Identifier: Apache-2.0
//! Compares the roots of two clusters, as `/debug/cluster_probe` lists them. Pure.
//!
//! Roots are equal if their subject and key are, because a root that is reissued still verifies the same certificates.
//! Messages give the certificate's SHA-256 fingerprint.

use serde_json::Value;

use crate::commands::check::Level;
use crate::json::{items, text};

const FIX: &str = "give both clusters intermediate CAs under one root, in the Secret cacerts";

fn contains(roots: &[&Value], root: &Value) -> bool {
    roots.iter().any(|other| other["anchor"] == root["anchor"])
}

fn describe(roots: &[&Value]) -> String {
    let one = |root: &&Value| {
        format!(
            "{} (SHA-256 {})",
            text(&root["subject"]),
            text(&root["fingerprint"])
        )
    };
    match roots.is_empty() {
        true => "no root".to_owned(),
        false => roots.iter().map(one).collect::<Vec<_>>().join(", "),
    }
}

/// Whether the cluster `local` accepts the certificates of `remote`. Each comes with its control plane's probe.
pub(super) fn of_control_planes(
    (local, probe): (&str, &Value),
    (remote, remote_probe): (&str, &Value),
) -> (Level, String) {
    let (trusted, signer) = (items(probe, "roots"), &remote_probe["signingRoot"]);
    let root = describe(&[signer]);
    match contains(&trusted, signer) {
        true => (
            Level::Ok,
            format!("{local} trusts the root of {remote}: {root}"),
        ),
        false => (
            Level::Failure,
            format!(
                "no shared root: {remote} signs under {root}, but {local} trusts only {}: {FIX}",
                describe(&trusted)
            ),
        ),
    }
}

/// Checks both directions with the remote cluster's ConfigMap, which has its CA's roots, but neither names the one that
/// signs nor has those of the mesh configuration's `caCertificates`.
pub(super) fn of_config_map((local, probe): (&str, &Value), remote: &str) -> (Level, String) {
    let published = &probe["remotes"][remote];
    let uncertain = |message: String| {
        (
            Level::Warning,
            format!("{message}: check with --remote-context"),
        )
    };
    let theirs = items(published, "roots");
    if theirs.is_empty() {
        let cause = published["rootsError"]
            .as_str()
            .unwrap_or("it publishes none");
        return uncertain(format!("the roots of {remote} are unknown ({cause})"));
    }
    let (ours, signer) = (items(probe, "roots"), &probe["signingRoot"]);
    let (known, unknown): (Vec<&Value>, Vec<&Value>) = theirs
        .iter()
        .copied()
        .partition(|root| contains(&ours, root));
    let root = describe(&[signer]);
    if known.is_empty() {
        let (ours, theirs) = (describe(&ours), describe(&theirs));
        let message =
            format!("no shared root: {local} trusts {ours}, but {remote} has {theirs}: {FIX}");
        (Level::Failure, message)
    } else if !contains(&theirs, signer) {
        uncertain(format!(
            "{local} signs under {root}, which the CA of {remote} does not publish"
        ))
    } else if !unknown.is_empty() {
        uncertain(format!(
            "{remote} may sign under {}, which {local} does not trust",
            describe(&unknown)
        ))
    } else {
        (Level::Ok, format!("both trust the root {root}"))
    }
}
