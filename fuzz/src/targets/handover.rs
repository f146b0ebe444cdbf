// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the state of the connections that a new ztunnel receives in a hot restart. The first byte is the number of
//! sockets that come with it.

pub(crate) fn run(data: &[u8]) {
    if let Some((sockets, state)) = data.split_first() {
        ztunnel::fuzz_batch(state, usize::from(*sockets));
    }
}

#[cfg(test)]
mod tests {
    /// These are also examples of state version 1, which later builds must still accept.
    #[test]
    fn the_seeds_are_valid_states() {
        for (seed, connections) in [
            (&include_bytes!("../../corpus/handover/client")[..], 1),
            (include_bytes!("../../corpus/handover/server"), 1),
            (include_bytes!("../../corpus/handover/relays"), 3),
        ] {
            let parsed = ztunnel::fuzz_batch(&seed[1..], usize::from(seed[0]));
            assert_eq!(parsed, Some(connections));
        }
    }
}
