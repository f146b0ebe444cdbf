// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the output of `ambient policy generate`. See `tests/fixtures/v4/README.md`.

use super::manifests::Enforcement;
use super::observe::Observations;

#[test]
fn a_merge_keeps_every_rule_and_comment() {
    let stored = include_str!("../../../tests/fixtures/v4/observed.yaml");
    let mut observations = Observations::new(None);

    observations.merge("shop", stored).unwrap();

    assert_eq!(observations.yaml("shop", Enforcement::DryRun), stored);
}
