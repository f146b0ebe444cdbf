// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the L2 announcer's parsers of ARP and Neighbor Discovery with an Ethernet frame.

use ipam_core::neighbor::{Advertisement, Solicitation};

pub(crate) fn run(frame: &[u8]) {
    if let Some(request) = Solicitation::parse(frame) {
        let reply = request.reply([2, 0, 0, 0, 0, 1]);
        assert_eq!(Solicitation::parse(&reply), None, "two nodes would loop");
        let padded = [frame, &[0xff; 18]].concat();
        assert_eq!(Solicitation::parse(&padded), Some(request));
    }
    if Advertisement::parse(frame).is_some() {
        assert_eq!(Solicitation::parse(frame), None);
    }
}
