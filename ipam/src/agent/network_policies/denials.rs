// SPDX-License-Identifier: Apache-2.0
//! Reports the packets that the policy table drops: in a counter, in the log, and in the agent's health.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::ipam::DeniedPacket;
use network_policy::Direction;
use nftables::packet_log::{LoggedPacket, PacketLog};
use ops::metrics::Metrics;
use tracing::{info, warn};

use super::plan::Plan;
use crate::agent::state::State;

/// Any number would do that other programs on the node are unlikely to use.
pub(super) const LOG_GROUP: u16 = 15008;

const DENIED_PACKETS: &str = "culvert_network_policy_denied_packets_total";
const MAX_RECENT: usize = 32;
const MAX_LINES_PER_SECOND: usize = 20;

pub(super) fn start(
    metrics: &Metrics,
    state: Arc<State>,
    plan: impl Fn() -> Arc<Plan> + Send + 'static,
) -> io::Result<()> {
    metrics.describe(DENIED_PACKETS, "Packets that NetworkPolicies denied, by the first policy that isolates the pod; at most 100 per second for one workload and direction.");
    let log = PacketLog::open(LOG_GROUP)?;
    let mut reporter = Reporter {
        state,
        second: Instant::now(),
        lines: 0,
    };
    let read = move || loop {
        match log.receive() {
            Ok(packet) => reporter.report(&packet, &plan()),
            Err(error) => return warn!(%error, "denied packets are no longer reported"),
        }
    };
    std::thread::Builder::new()
        .name("denied-packets".into())
        .spawn(read)
        .map(drop)
}

struct Reporter {
    state: Arc<State>,
    /// Since when `lines` are counted.
    second: Instant,
    lines: usize,
}

impl Reporter {
    fn report(&mut self, packet: &LoggedPacket, plan: &Plan) {
        let subject = if packet.prefix == Direction::Egress.as_str() {
            (packet.source, Direction::Egress)
        } else {
            (packet.destination, Direction::Ingress)
        };
        let isolated = plan.isolated.get(&subject);
        let policy = isolated.and_then(|pod| pod.denial.policies.first().cloned());
        metrics::counter!(DENIED_PACKETS, "direction" => subject.1.as_str(), "policy" => policy.unwrap_or_default()).increment(1);
        let Some(isolated) = isolated else { return };

        let number = packet.destination_port;
        let denied = DeniedPacket {
            pod: isolated.name.clone(),
            source: packet.source,
            destination: packet.destination,
            port: match i32::from(packet.protocol) {
                libc::IPPROTO_TCP => format!("TCP/{number}"),
                libc::IPPROTO_UDP => format!("UDP/{number}"),
                libc::IPPROTO_SCTP => format!("SCTP/{number}"),
                libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6 => "ICMP".to_owned(),
                other => format!("protocol {other}"),
            },
            reason: isolated.denial.to_string(),
        };

        if self.second.elapsed() >= Duration::from_secs(1) {
            self.second = Instant::now();
            self.lines = 0;
        }
        self.lines += 1;
        if self.lines <= MAX_LINES_PER_SECOND {
            let DeniedPacket {
                pod,
                source,
                destination,
                port,
                reason,
            } = &denied;
            info!(target: "denied", pod, %source, %destination, port, reason, "packet denied");
        }

        let recent = &mut self.state.policy_status.lock().denied;
        recent.retain(|other| *other != denied);
        recent.insert(0, denied);
        recent.truncate(MAX_RECENT);
    }
}
