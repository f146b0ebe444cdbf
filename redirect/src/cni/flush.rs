// SPDX-License-Identifier: Apache-2.0
//! Delays CNI DEL until ztunnel has delivered what the pod's containers sent.
//!
//! ztunnel acknowledges bytes before the peer has them, so a Job can exit while they are still in the pod's socket buffers.
//! The plugin waits, and not ztunnel, because no other pod of the node could start while a ZDS request is open.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use capture::contract::OUTBOUND_PORT;
use capture::{Netns, socket_table};

/// Well below the two minutes for which the kubelet waits for the runtime.
const MAX_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns at once for a pod outside the mesh, and for one with nothing in transit.
pub(super) fn wait(netns: &Path) -> io::Result<()> {
    let deadline = Instant::now() + MAX_WAIT;
    Netns::open(netns)?.enter(|| {
        let listeners = socket_table::tcp_listeners()?;
        if !listeners.iter().any(|own| own.port() == OUTBOUND_PORT) {
            return Ok(());
        }

        while socket_table::has_tcp_data_in_transit()? && Instant::now() < deadline {
            #[expect(
                clippy::disallowed_methods,
                reason = "the plugin has no other work, and the kernel sends no event"
            )]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    })?
}
