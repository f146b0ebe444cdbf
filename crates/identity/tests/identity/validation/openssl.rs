// SPDX-License-Identifier: Apache-2.0
//! Compares the verdicts with those of `openssl verify`. `differences` lists where they may differ.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use identity::PeerRole;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::chains::{Chain, Change, DEVIATIONS, LEGACY_FORMS, POSITIONS, to_pem};

const DIFFERENCES: &str = include_str!("differences");
const RANDOM_CHAINS: u64 = 2000;

#[derive(Debug)]
struct Case {
    role: PeerRole,
    intermediates: usize,
    changes: Vec<Change>,
}

/// As in Envoy, a configured certificate need not be self-signed.
fn openssl_accepts(chain: &Chain, role: PeerRole) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let presented = std::iter::once(&chain.leaf).chain(&chain.intermediates);
    fs::write(directory.path().join("root"), to_pem(&chain.root)).unwrap();
    fs::write(
        directory.path().join("chain"),
        String::from_iter(presented.map(to_pem)),
    )
    .unwrap();

    let purpose = match role {
        PeerRole::Client => "sslclient",
        PeerRole::Server => "sslserver",
    };
    let output = Command::new("openssl")
        .args([
            "verify",
            "-partial_chain",
            "-purpose",
            purpose,
            "-trusted",
            "root",
            "-untrusted",
            "chain",
            "chain",
        ])
        .current_dir(&directory)
        .output()
        .expect("openssl is installed");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() || errors.contains("verification failed"),
        "{errors}"
    );
    output.status.success()
}

/// Each deviation alone and beside each legacy form, and then seeded combinations.
fn cases() -> Vec<Case> {
    let all = POSITIONS.iter().flat_map(|&position| {
        DEVIATIONS
            .iter()
            .map(move |&deviation| (position, deviation))
    });
    let all = Vec::from_iter(all);
    let roles = [PeerRole::Client, PeerRole::Server];

    let mut cases = Vec::new();
    for &change in &all {
        for form in LEGACY_FORMS.into_iter().chain([change]) {
            cases.extend(roles.map(|role| Case {
                role,
                intermediates: 2,
                changes: vec![change, form],
            }));
        }
    }
    for seed in 0..RANDOM_CHAINS {
        let random = &mut StdRng::seed_from_u64(seed);
        let count = random.random_range(1..=3);
        let mut changes = Vec::from_iter((0..count).map(|_| *all.choose(random).unwrap()));
        changes.extend(LEGACY_FORMS.get(random.random_range(0..2 * LEGACY_FORMS.len())));
        cases.push(Case {
            role: *roles.choose(random).unwrap(),
            intermediates: random.random_range(0..=3),
            changes,
        });
    }
    cases
}

/// Culvert's verdict, if OpenSSL has another.
fn difference(case: &Case) -> Option<&'static str> {
    let chain = Chain::new(case.intermediates, &case.changes);
    let is_accepted = chain.is_accepted(case.role);
    (is_accepted != openssl_accepts(&chain, case.role)).then_some(if is_accepted {
        "accepts"
    } else {
        "refuses"
    })
}

#[test]
#[ignore = "needs openssl; .ci/full pki runs it"]
fn only_the_listed_verdicts_differ_from_openssl() {
    let lines = DIFFERENCES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let listed = BTreeSet::from_iter(lines.map(str::to_owned));
    let mut seen = BTreeSet::new();
    let mut unexplained = Vec::new();

    // A difference is explained if it is gone without the deviations that are listed for it.
    let cases = cases();
    println!("comparing {} chains", cases.len());
    for mut case in cases {
        while let Some(verdict) = difference(&case) {
            let entry =
                |(position, deviation): &Change| format!("{verdict} {position:?} {deviation:?}");
            let Some(index) = case
                .changes
                .iter()
                .position(|change| listed.contains(&entry(change)))
            else {
                unexplained.push(format!("{verdict} {case:?}"));
                break;
            };
            seen.insert(entry(&case.changes.remove(index)));
        }
    }
    assert!(unexplained.is_empty(), "{}", unexplained.join("\n"));
    assert_eq!(seen, listed, "a listed difference does not occur");
}
