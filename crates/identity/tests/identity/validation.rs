// SPDX-License-Identifier: Apache-2.0
//! The validation of peers outside the mesh, and its legacy forms.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

mod chains;
mod openssl;

use std::time::SystemTime;

use identity::PeerRole;
use identity::validation::verify_chain;

use self::chains::Deviation::*;
use self::chains::Position::*;
use self::chains::{Chain, Change, DEVIATIONS, LEGACY_FORMS, POSITIONS, to_pem};

fn accepts_client(changes: &[Change]) -> bool {
    Chain::new(1, changes).is_accepted(PeerRole::Client)
}

#[test]
fn a_legacy_form_is_accepted_only_outside_the_mesh() {
    let is_mesh_peer = |changes: &[Change]| {
        let Chain {
            root,
            intermediates,
            leaf,
        } = Chain::new(1, changes);
        verify_chain(
            &[vec![leaf], intermediates].concat(),
            &to_pem(&root),
            PeerRole::Client,
            SystemTime::now(),
        )
        .is_ok()
    };
    assert!(is_mesh_peer(&[]));
    for form in LEGACY_FORMS {
        assert!(accepts_client(&[form]), "{form:?}");
        assert!(!is_mesh_peer(&[form]), "{form:?}");
    }
}

#[test]
fn each_restriction_applies_to_a_legacy_chain() {
    // Whether the chain is valid with the deviation in its root, its intermediate or its leaf.
    for (deviation, expected) in [
        (Expired, [false; 3]),
        (NotYetValid, [false; 3]),
        (Version1, [true, false, true]),
        (NoBasicConstraints, [true, false, true]),
        (NotCa, [false, false, true]),
        (PathLengthZero, [false, true, true]),
        (OnlySignsCertificates, [true, true, false]),
        (OnlySignsData, [false, false, true]),
        (OnlyServerAuth, [false; 3]),
        (UnknownCritical, [false; 3]),
        (PolicyConstraints, [false; 3]),
        (PermitsName, [true; 3]),
        (ExcludesName, [false, false, true]),
        (OtherSigningKey, [true, false, false]),
        (OtherIssuerName, [true, false, false]),
    ] {
        let actual = POSITIONS
            .map(|position| accepts_client(&[(Leaf, CriticalPolicies), (position, deviation)]));
        assert_eq!(actual, expected, "{deviation:?}");
    }
}

#[test]
fn appending_a_legacy_certificate_changes_no_verdict() {
    let appended = Chain::new(0, &[(Leaf, CriticalPolicies)]).leaf;
    for position in POSITIONS {
        for &deviation in DEVIATIONS {
            let mut chain = Chain::new(1, &[(position, deviation)]);
            let before = chain.is_accepted(PeerRole::Client);
            chain.intermediates.push(appended.clone());
            assert_eq!(
                chain.is_accepted(PeerRole::Client),
                before,
                "{position:?} {deviation:?}"
            );
        }
    }
}

#[test]
fn a_configured_certificate_may_be_presented_while_it_is_valid() {
    for (changes, expected) in [
        (&[][..], true),
        (&[(Root, OnlySignsCertificates)], true),
        (&[(Root, Expired)], false),
    ] {
        let mut chain = Chain::new(0, changes);
        chain.leaf = chain.root.clone();
        assert_eq!(chain.is_accepted(PeerRole::Server), expected, "{changes:?}");
    }
}

#[test]
fn the_name_of_a_configured_certificate_is_not_enough() {
    let mut chain = Chain::new(0, &[]);
    chain.leaf = Chain::new(0, &[]).root;
    assert!(!chain.is_accepted(PeerRole::Client));
}
