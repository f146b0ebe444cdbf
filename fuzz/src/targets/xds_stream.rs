// SPDX-License-Identifier: Apache-2.0
//! A response of a hostile control plane, in pieces of any size.

pub(crate) fn run(data: &[u8]) {
    if let Some((at_once, message)) = data.split_first() {
        xds::fuzzing::read(message, usize::from(*at_once) + 1);
    }
}
