// SPDX-License-Identifier: Apache-2.0
//! Reports a mistaken opt-in to UDP capture, which would leave the traffic in plaintext. The node agent acts on the label.

use kinds::restriction::resembles;
use kinds::{ObjectKey, ProblemKind};

use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::input::kubernetes::pod::UdpObstacle;
use crate::object::{Labels, Problem};

const LABEL: &str = "culvert.io/udp";

pub(super) fn check(object: impl Fn() -> ObjectKey, labels: &Labels, findings: &mut Findings) {
    for (key, value) in labels {
        let reason = if key == LABEL && value != "enabled" && value != "disabled" {
            format!("{value:?} is neither \"enabled\" nor \"disabled\", so UDP is not captured")
        } else if key != LABEL && key.contains('/') && resembles(key, LABEL) {
            format!("has no effect; did you mean {LABEL}?")
        } else {
            continue;
        };
        add_finding(
            findings,
            Code::NoEffect,
            object(),
            Problem::new(format!("metadata.labels[{key:?}]"), reason),
        );
    }
}

pub(super) fn report_obstacle(pod: ObjectKey, obstacle: UdpObstacle, findings: &mut Findings) {
    let field = format!("metadata.labels[{LABEL:?}]");
    let problem = match obstacle {
        UdpObstacle::NoSockets => Problem::new(
            field,
            "the pod has opted in, but its UDP stays in plaintext: ztunnel runs without ENABLE_UDP, or the application \
             had one of the UDP ports 2373 to 2377 first",
        ),
        UdpObstacle::Kernel => Problem::new(
            field,
            "the pod has opted in, but its node's kernel lacks the module nft_tproxy, so it sends UDP in \
             plaintext and receives only replies",
        )
        .of_kind(ProblemKind::NodeFault),
    };
    add_finding(findings, Code::Unprotected, pod, problem);
}
