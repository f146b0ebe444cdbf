// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the decoding of an xDS response that arrives in chunks of any size.

pub(crate) fn run(data: &[u8]) {
    if let Some((chunk_size, message)) = data.split_first() {
        xds::fuzzing::read(message, usize::from(*chunk_size) + 1);
    }
}
