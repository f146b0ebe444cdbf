// SPDX-License-Identifier: Apache-2.0
//! Reports a mistaken opt-in to UDP capture or to held SYNs. The node agent acts on these labels.

use kinds::restriction::resembles;
use kinds::{ObjectKey, ProblemKind};

use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::input::kubernetes::pod::UdpObstacle;
use crate::object::{Labels, Problem};

const UDP_LABEL: &str = "culvert.io/udp";

/// Each label, and what an invalid value means.
const LABELS: [(&str, &str); 2] = [
    (UDP_LABEL, "UDP is not captured"),
    ("culvert.io/hold-syn", "it is ignored"),
];

pub(super) fn check(object: impl Fn() -> ObjectKey, labels: &Labels, findings: &mut Findings) {
    for (key, value) in labels {
        for (label, effect) in LABELS {
            let reason = if key == label && value != "enabled" && value != "disabled" {
                format!("{value:?} is neither \"enabled\" nor \"disabled\", so {effect}")
            } else if key != label && key.contains('/') && resembles(key, label) {
                format!("has no effect; did you mean {label}?")
            } else {
                continue;
            };
            let problem = Problem::new(format!("metadata.labels[{key:?}]"), reason);
            add_finding(findings, Code::NoEffect, object(), problem);
        }
    }
}

pub(super) fn report_obstacle(pod: ObjectKey, obstacle: UdpObstacle, findings: &mut Findings) {
    let field = format!("metadata.labels[{UDP_LABEL:?}]");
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
