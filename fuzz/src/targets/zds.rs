// SPDX-License-Identifier: Apache-2.0
//! Fuzzes both ends of ZDS, the protocol between the node agent and ztunnel.

use ztunnel::zds_fuzzing::{FuzzPacket, run_connection};

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    if *mode == 0 {
        return redirect::zds::server::fuzzing::packet(data);
    }
    let descriptor = match mode & 2 {
        0 => || std::fs::File::open("/dev/null").expect("opens").into(),
        _ => || {
            std::fs::File::open("/proc/self/ns/net")
                .expect("opens")
                .into()
        },
    };
    let packets = crate::input::parts(data).map(|(kind, bytes)| FuzzPacket {
        bytes,
        descriptors: usize::from(kind & 3),
        truncated: kind & 0x80 != 0,
    });
    run_connection(packets, descriptor, mode & 4 == 0);
}
