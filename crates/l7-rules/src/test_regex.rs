// SPDX-License-Identifier: Apache-2.0
//! Regular expressions for the naive oracles of property tests. Each is compiled once: unoptimized, that is slow.

use std::cell::RefCell;
use std::collections::HashMap;

use regex::Regex;

pub(crate) fn is_match(pattern: String, text: &str) -> bool {
    thread_local! {
        static COMPILED: RefCell<HashMap<String, Regex>> = RefCell::default();
    }
    COMPILED.with_borrow_mut(|compiled| {
        let entry = compiled.entry(pattern);
        let regex =
            entry.or_insert_with_key(|pattern| Regex::new(pattern).expect("a valid pattern"));
        regex.is_match(text)
    })
}
